"""Updates the catalogue in SQL after each changeset (R3.3, R6.1-R6.7).

The statements of a changeset are indexed, and their keys are collected in `changed_keys`. So are
the keys of older statements that the changeset affects: those of other organisations that their
home now sees, those whose grant it revokes, and those that a closed key loses. Then `derive`
computes the entries of the changed keys. So the cost grows with the change, not with the state.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, Optional

from sqlalchemy import Connection, select

from nsync.core.catalogue import large_fields
from nsync.core.catalogue.derive import derive, key_batches
from nsync.core.catalogue.entries import Conflict, Entry, stated_entries
from nsync.core.catalogue.explain import Explanation, RuledStatement, entries_needed, explain
from nsync.core.catalogue.opendata import UniqueName, claimed_name
from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import Derived, DidStatements, Link, LinkEnd
from nsync.core.charter.charter import Charter, Instance, organisation_of
from nsync.core.charter.permissions import VOID, WAITING, Ruling, Rulings
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import Header
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, anchor_of, fact_of, key_of, scope_of
from nsync.core.namespace.ops import (
    GRANT_KIND,
    REVOKE_KIND,
    STATEMENTS_KIND,
    Retract,
    Statement,
    numbered,
    stored_op,
)
from nsync.core.namespace.sheets import SHEET_KIND, read_sheet
from nsync.crdt import Slot
from nsync.store import schema
from nsync.store.catalogue import rules_version
from nsync.store.catalogue.changes import Changes, SheetFiles
from nsync.store.catalogue.did_names import DidNames
from nsync.store.catalogue.entries import CatalogueTables, ChangedFact
from nsync.store.catalogue.index import INDEX_COLUMNS, NO_HASHES, IndexRows, create_name_hashes, name_hashes
from nsync.store.catalogue.packed_files import PackedFiles
from nsync.store.catalogue.statements import LocatedStatement, Statements
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.logs.op_reader import DecodedOp, StoredSheet, read_op
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

_DECIDER = schema.decider.c


PART_OPS = 4096
"""How many ops are read at once."""
PART_SHEETS = 64
"""About how many sheets the rules decide at once."""

CountedLogs = Mapping[bytes, Mapping[int, int]]
"""How far each branch of each log counts, by author (`Branches.counted_until`)."""


class Catalogue:
    """Reads and updates the catalogue within one transaction. Make one for each transaction."""

    def __init__(self, connection: Connection, branches: Branches) -> None:
        self.connection = connection
        self.branches = branches
        self.changed_keys: set[Any] = set()
        """The keys whose entries must be derived again, in their wire form."""
        self.until: Optional[dict[int, int]] = None
        """While the catalogue is rebuilt: up to which seq each branch is read."""
        self.pending_statements = 0
        """How many statements were indexed since the catalogue was updated."""
        self._unjudged: list[LogPosition] = []
        """Ops that may be void, and were not judged yet."""
        self._revoked: list[LogPosition] = []
        self._sheets: list[SheetFiles] = []
        """The sheets that were added since the catalogue was updated."""
        self.single_files: list[SheetFiles] = []
        """New files in sheets about which the rules decide one by one, until their facts are
        listed."""

    @cached_property
    def tables(self) -> CatalogueTables:
        """Returns the tables of the catalogue."""
        return CatalogueTables(self.names)

    @cached_property
    def changes(self) -> Changes:
        """Returns the facts whose entries changed."""
        return Changes(self.connection, self.packed.entries)

    @property
    def charter(self) -> Charter:
        """Returns the charter by which statements are judged."""
        return self.branches.charter

    @cached_property
    def rulings(self) -> Rulings:
        """Returns the rulings on statements, as the logs are now."""
        return Rulings(self.charter, self.branches)

    @cached_property
    def statements(self) -> Statements:
        """Returns the reader of statements."""
        return Statements(self.names, self.branches, self.rulings, name_hashes(self.connection))

    @cached_property
    def names(self) -> DidNames:
        """Returns the names of all DIDs, with those of the packed files."""
        return DidNames(self.connection)

    @cached_property
    def packed(self) -> PackedFiles:
        """Returns what reads and writes packed files."""
        return PackedFiles(self.statements, self.tables, self.branches)

    # ---- what `derive` asks

    def slots(self, wanted: Collection[Key]) -> Mapping[Key, Sequence[Slot]]:
        return self.statements.slots(wanted)

    def about(self, dids: Collection[Did]) -> Mapping[Did, DidStatements]:
        return self.statements.about(dids)

    def entries(self, facts: Collection[Fact]) -> dict[Fact, Entry]:
        facts = self.names.without_new(facts)
        found = self.tables.entries(facts)
        others = [fact for fact in facts if fact not in found]
        return {**found, **self.packed.entries(others)} if others else found

    def conflicts(self, facts: Collection[Fact]) -> dict[Fact, list[Conflict]]:
        """Returns the conflicts of each of `facts`, sorted."""
        return self.tables.conflicts(facts)

    def links_to(self, nodes: Collection[LinkEnd]) -> Iterable[Link]:
        besides = {(sheet.branch, sheet.first, sheet.size - 1) for sheet in self._sheets}
        return self.statements.links_to(nodes, besides, self.until)

    def late_attachments(self, home_statements: Mapping[Did, Optional[Sequence[Slot]]]) -> Iterable[Attachment]:
        """Returns the attachments with a conflict, and those that no statement of the home has
        seen.

        An attachment can be hidden because one of its ends is missing, or by a rule. Only a rule
        leaves a conflict.
        """
        found: set[Attachment] = set()
        for did, slots in home_statements.items():
            found |= self.tables.attachment_conflicts(did)
            if slots is not None:
                seen = self.branches.closure(LogPosition(slot.dot.branch, slot.dot.seq - 1) for slot in slots)
                found |= self.statements.unseen_attachments(did, seen)
        return found

    def claimants(self, names: Collection[UniqueName]) -> Iterable[Did]:
        return self.statements.claimants(names)

    def dids_in(self, scopes: Collection[str]) -> Iterable[Did]:
        return self.names.shown_in(scopes)

    # ---- one segment

    def counted_logs(self, everybody: bool = False) -> CountedLogs:
        """Returns how far the logs count before a change, for `update` to compare. While a key is
        open, its log loses nothing unless the charter changes. So only closed keys are included,
        unless `everybody` is set."""
        keys = [
            key for instance in self.charter.instances for key in instance.keys if everybody or key.ends is not None
        ]
        return {key.author: self.branches.counted_until(key.author) for key in keys}

    def add_seen(self, branch: BranchRow, grown: Mapping[int, tuple[int, int]]) -> None:
        """Adds the keys of statements that the author of `branch` decides about and sees only now.
        They may begin to count, or change their order."""
        for other, (before, now) in grown.items():
            self._add_decided(other, before, now, branch.author)

    def index_segment(self, branch: BranchRow, header: Header, ops: Sequence[bytes], catalogue: bool) -> None:
        """Indexes the ops of a segment. With `catalogue`, also adds the keys whose entries may
        change."""
        if self.statements.hashes is NO_HASHES:
            self.statements.hashes = create_name_hashes(self.connection)
        index_rows = IndexRows(self.statements.hashes, branch.id)
        decided: list[tuple[str, int, int]] = []
        grants, revocations = [], []
        instance = self.charter.name_of(branch.author)
        for seq, raw in numbered(ops, header.first, header.n):
            wire = stored_op(raw)
            if wire[0] == STATEMENTS_KIND:
                op = read_op(header.stamp, wire, len(raw))
                decided += self._index_op(LogPosition(branch.id, seq), op, instance, index_rows, catalogue)
            elif wire[0] == SHEET_KIND:
                sheet = self.statements.reader.remember_sheet(branch.id, seq, header.stamp, read_sheet(wire))
                for position, op in self._index_sheet(sheet, instance, index_rows):
                    decided += self._index_op(position, op, instance, index_rows, catalogue)
            elif wire[0] == GRANT_KIND:
                grants.append((branch.id, seq))
            elif wire[0] == REVOKE_KIND:
                revocations.append((branch.id, seq, wire[1], wire[2]))
        bulk_insert(self.connection, schema.about.name, INDEX_COLUMNS, sorted(index_rows.rows))
        bulk_insert(self.connection, schema.decider.name, ("home", "branch", "seq"), decided)
        bulk_insert(self.connection, schema.grant.name, ("branch", "seq"), grants)
        bulk_insert(
            self.connection, schema.revocation.name, ("branch", "seq", "grant_segment", "grant_seq"), revocations
        )
        self._revoked += [LogPosition(branch.id, seq) for _, seq, _, _ in revocations]

    def _index_op(
        self, position: LogPosition, op: DecodedOp, instance: str, index_rows: IndexRows, catalogue: bool
    ) -> list[tuple[str, int, int]]:
        """Indexes one op of `instance`. Returns the rows that say which others decide about it."""
        self.pending_statements += len(op.values)
        index_rows.add(position.seq, op.values)
        if catalogue:
            self.statements.reader.remember(position, op)
            self.changed_keys.update(op.values)
        deciders, is_void = self.who_decides(op.values, instance)
        if deciders or is_void:
            self._unjudged.append(position)
        return [(home, *position) for home in deciders]

    def _index_sheet(
        self, stored: StoredSheet, instance: str, index_rows: IndexRows
    ) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Packs the files of a sheet, and yields the ops that are indexed one by one: about files
        that are known already, or about which others may decide."""
        branch, first, _, sheet = stored
        alone: Collection[int] = range(len(sheet.names))
        if not any(self.who_decides(sheet.statements(0), instance)):
            alone = set(self.names.pack(branch, first, sheet.scope, sheet.names))
            packed = [index for index in range(len(sheet.names)) if index not in alone]
            if packed:
                index_rows.add_ends(first, sheet)
                self._sheets.append(SheetFiles(branch, first, len(sheet.names), packed))
                self.pending_statements += len(packed)
                last = LogPosition(branch, first + packed[-1])
                self.statements.reader.remember(last, stored.op(last.seq))  # for `_shows_all`
        for index in alone:
            yield LogPosition(branch, first + index), stored.op(first + index)

    # ---- updates

    def update(self, before: CountedLogs) -> None:
        """Updates the catalogue, and adds the facts whose entries change to `changes`. `before`
        comes from `counted_logs`."""
        self.changed_keys |= rules_version.outdated_keys(self.connection, self.statements)
        self.__dict__.pop("rulings", None)
        self.statements.use_rulings(self.rulings)
        for position in self._revoked:
            self._add_revoked(position)
        self._add_recounted(before)
        self._revoked.clear()
        for changed in self.derive():
            self.changes.put(changed)
        self.list_facts(self.single_files)
        self.single_files.clear()

    def use_charter(self, charter: Charter) -> None:
        """Judges by another charter from now on (store.catalogue.charter_change)."""
        self.branches.use_charter(charter)
        self.__dict__.pop("rulings", None)
        self.statements.use_rulings(self.rulings)

    def who_decides(self, values: Mapping[Any, Any], instance: str) -> tuple[set[str], bool]:
        """Returns the other organisations that decide about the statements of an op by `instance`,
        and whether one of these is void by all rules: its scope has no home, or its key belongs to
        another instance."""
        charter, own = self.charter, organisation_of(instance)
        homes, is_void = set(), False
        for key, value in values.items():
            fact = key[2:] if key[0] == fields.ATTRIBUTE else key
            if fact[0] == fields.RSE:
                is_void |= fact[1] != instance
                continue
            home = charter.home(fact[1])
            if home is None:
                is_void = True
            elif home.name != own:
                homes.add(home.name)
            if fact[0] == fields.REPLICA:
                is_void |= fact[3] != instance
            elif isinstance(value, str) and claimed_name(key, value) is not None:
                doi_home = charter.doi_home(value)
                if doi_home is not None and doi_home.name != own:
                    homes.add(doi_home.name)
        return homes, is_void

    def count_void(self) -> int:
        """Returns how many of the statements that were indexed since the last call are void."""
        count = 0
        for position, op in self.statements.ops(self._unjudged):
            for key in op.values:
                slot = self.statements.slot_of(key, position, op)
                count += not self.branches.counts(position) or self.rulings.ruling(key_of(key), slot).standing == VOID
        self._unjudged.clear()
        return count

    def mark_behind(self) -> None:
        """Records that the catalogue does not contain the latest changesets. It stays as it is
        until `rebuild`."""
        rules_version.mark_behind(self.connection)
        self.changed_keys, self.pending_statements, self._revoked[:], self._sheets[:] = set(), 0, [], []

    @property
    def is_behind(self) -> bool:
        """Tells whether the catalogue must be rebuilt before it can be updated."""
        return rules_version.needs_rebuild(self.connection)

    def derive(self) -> Iterator[list[ChangedFact]]:
        """Derives the entries of all changed keys. Returns the facts whose entries changed, in
        batches. The files of sheets come to `changes` by themselves."""
        yield from self._derive_changed()
        sheets, self._sheets = self._sheets, []
        for some in chunks(sheets, PART_SHEETS):
            all_shown = self._shows_all(some)
            for sheet in some:
                if all_shown or self._shows_all([sheet]):
                    self.changes.sheets.append(sheet)
                else:
                    self.single_files.append(sheet)
                    self.changed_keys.update(key for op in self.packed.ops_of(sheet) for key in op.values)
                    yield from self._derive_changed()
        self.pending_statements = 0

    def _derive_changed(self) -> Iterator[list[ChangedFact]]:
        keys, self.changed_keys = set(map(key_of, self.changed_keys)), set()
        rules_version.note_large_values(self.connection, keys)
        for batch in list(key_batches(list(keys))):
            derived = derive(self, SlotReader(self.rulings), batch)
            yield self._write(derived)
            keys.difference_update(batch)
            links = (one for one in self.links_to(derived.ends) if one not in derived.entries and one not in keys)
            while part := set(islice(links, PART_OPS)):
                yield self._write(derive(self, SlotReader(self.rulings), part))

    @collector_paused()
    def _write(self, derived: Derived) -> list[ChangedFact]:
        """Stores what was derived. Returns the facts whose entries changed."""
        known = self.names.without_new(derived.entries)
        before = self.entries([fact for fact in known if fact not in derived.before])
        before.update((fact, entry) for fact, entry in derived.before.items() if entry is not None)
        moved = {anchor_of(fact) for fact in known if fact in before and derived.entries[fact] != before[fact]}
        self.packed.unpack(self.statements.packed_ops(moved))
        return self.tables.update(derived, before, self.conflicts(known))

    # ---- sheets

    def _shows_all(self, sheets: Sequence[SheetFiles]) -> bool:
        """Tells whether the catalogue shows all that sheets state about these files.

        The ops of a sheet differ only in values that no rule compares. So the rules decide about
        the last one. If it is shown as stated, the others are too, unless something else is stated
        about them, and that has been derived already.
        """
        keys, stated = set[Key](), dict[Fact, Entry]()
        for position, op in self.statements.ops(LogPosition(one.branch, one.first + one.indexes[-1]) for one in sheets):
            keys.update(map(key_of, op.values))
            stated.update(stated_entries(op.values, self.packed.origin(position)))
        derived = derive(self, SlotReader(self.rulings), keys)
        return all(derived.entries[fact] == entry and not derived.conflicts[fact] for fact, entry in stated.items())

    def list_facts(self, sheets: Iterable[SheetFiles]) -> None:
        """Adds the facts of `sheets` to `changes`, one by one."""
        for sheet in sheets:
            self.changes.add(self.packed.facts_of(sheet))

    def pages(self, scope: Optional[str], most: int) -> Iterator[dict[Fact, Entry]]:
        """Yields all that is shown, or what is shown in one scope. First come the stored entries,
        `most` at once, and then those of as many packed files."""
        yield from self.tables.pages(scope, most)
        yield from self.packed.pages(scope, most)

    def add_again(self, branch: int, first: int, last: int) -> None:
        """Adds the keys and sheets of an applied segment, to derive them again."""
        singles = set(range(first, last + 1))
        for stored in self.statements.reader.sheets_in(branch, first, last):
            dids = [Did(stored.sheet.scope, name) for name in stored.sheet.names]
            packed = self.names.packed(dids)
            indexes = [i for i, did in enumerate(dids) if packed.get(did) == (branch, stored.first + i)]
            singles.difference_update(stored.first + index for index in indexes)
            if indexes:
                self._sheets.append(SheetFiles(branch, stored.first, len(dids), indexes))
        for _, op in self.statements.ops([LogPosition(branch, seq) for seq in sorted(singles)]):
            self.changed_keys.update(op.values)

    # ---- other keys whose entries may change

    def _add_decided(self, branch: int, after: int, until: int, decider: bytes) -> None:
        """Adds the keys of ops in a part of `branch` that the organisation of `decider` decides
        about."""
        query = select(_DECIDER.seq).where(_DECIDER.branch == branch, _DECIDER.seq > after, _DECIDER.seq <= until)
        query = query.where(_DECIDER.home == organisation_of(self.charter.name_of(decider)))
        self._add_keys([LogPosition(branch, seq) for seq in self.connection.execute(query).scalars()])

    def _add_keys(self, positions: Collection[LogPosition], scope: Optional[str] = None) -> None:
        """Adds the keys of the ops at `positions`; only those in `scope`, if it is given."""
        for _, op in self.statements.ops(positions):
            self.changed_keys |= {key for key in op.values if scope is None or scope_of(key) == scope}

    def _add_revoked(self, revocation: LogPosition) -> None:
        """Adds the keys of the statements that become void by a revocation: those of the grantee
        that the revocation has not seen."""
        dot, charter = self.branches.dot(revocation), self.charter
        seen, home = self.branches.past(revocation), charter.organisation(organisation_of(charter.name_of(dot.author)))
        if home is None or not self.branches.counts(revocation):
            return
        for given in self.branches.grants_of(home):
            grantee = charter.by_name(given.grant.to)
            if dot in given.revocations and grantee is not None:
                for branch in self.branches.all_of(grantee):
                    query = select(_DECIDER.seq).where(
                        _DECIDER.branch == branch.id, _DECIDER.seq > seen.get(branch.id, 0)
                    )
                    query = query.where(_DECIDER.home == home.name)
                    self._add_keys(
                        [LogPosition(branch.id, seq) for seq in self.connection.execute(query).scalars()],
                        given.grant.scope,
                    )

    def _add_recounted(self, before: CountedLogs) -> None:
        """Adds the keys of the statements that begin or cease to count, and of those that their
        authors decide about."""
        for author, counted_before in before.items():
            counted_now = self.branches.counted_until(author)
            moved = {
                branch: sorted((seq, counted_now[branch]))
                for branch, seq in counted_before.items()
                if seq != counted_now[branch]
            }
            for branch, (low, high) in moved.items():
                one = self.branches.by_id[branch]
                for some in chunks(range(max(one.first, low + 1), min(high, one.applied) + 1), PART_OPS):
                    self._add_keys([LogPosition(branch, seq) for seq in some])
            if moved:
                for branch in self.branches.by_id:
                    self._add_decided(branch, 0, 1 << 62, author)

    # ---- what the bridge asks

    def values(self, wanted: Collection[Key]) -> Mapping[Key, Sequence[Slot]]:
        """Returns the effective slots of each key that has any, with large values (R3.8)."""
        return large_fields.slots_of(self, SlotReader(self.rulings), wanted)

    def waiting_statements(self, instance: Instance, wanted: Collection[Key]) -> dict[Key, Slot]:
        """Returns the last statement of `instance` about each of `wanted`, if it waits for the
        home."""
        last_statements = self.statements.last_statements(instance, wanted)
        return {
            key: slot for key, slot in last_statements.items() if self.rulings.ruling(key, slot).standing == WAITING
        }

    def allowed_statements(self, instance: Instance, statements: Iterable[Statement]) -> list[Statement]:
        """Returns those of `statements` that would not be void if `instance` made them now."""
        rulings = self.rulings
        return [
            s
            for s in statements
            if rulings.may_say(instance, s.key, isinstance(s, Retract), None if isinstance(s, Retract) else s.value)
        ]

    def history(self, key: Key) -> list[tuple[LocatedStatement, Optional[Ruling]]]:
        """Returns every applied statement about `key` as `Statements.history` does, with those that
        name a large value of it. The text of a large value is read only while it stands."""
        found = self.statements.history(key)
        if isinstance(key, Attribute) and large_values.can_be_large(key.field):
            texts = {slot.dot: slot for slot in self.values([key]).get(key, ())}
            for one, ruling in self.statements.history(Attribute(key.fact, large_values.large_field(key.field))):
                slot = texts.get(one.slot.dot, one.slot._replace(value="a large value"))
                found.append((one._replace(slot=slot), ruling))
        return sorted(found, key=lambda pair: pair[0].slot.order)

    def explain(self, key: Key) -> Explanation:
        """Explains what the catalogue shows about `key`: every statement and its effect, the rule
        that decided, and what would change the result."""
        void = Ruling(VOID, "its key is closed, and it lies outside the part of the log that still counts")
        statements = [RuledStatement(one.slot, ruling or void) for one, ruling in self.history(key)]
        fact = fact_of(key)
        return explain(
            SlotReader(self.rulings),
            key,
            statements,
            self.entries(entries_needed(key)),
            self.conflicts([fact]).get(fact, []),
        )
