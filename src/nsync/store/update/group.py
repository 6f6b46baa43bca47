"""Applies the small changesets of a backlog in groups, which read and write the tables together
(R7.3, ADR 48).

The rules derive each changeset of a group in memory (`pending`). So `Catalogue.changes` has what it
would have if the changeset were applied singly. The index and the catalogue are written when the
group ends. That is before each changeset which needs them, and which `Updater` then applies:

    it has several segments, or its key is revoked
    it grants or revokes, or acknowledges a statement that has waited for that
    it has a run, or a statement about a withdrawal
    it has a sheet that is large, has a known file, or is not shown as stated
    it concerns many older links

A *sheet* has the ops about many new files, in columns. A *run* makes one kind of change to many
files.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.core.charter.charter import organisation_of
from nsync.core.charter.permissions import VOID
from nsync.core.charter.verbs import needs_acknowledgement
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import Header
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Key, ends_of, fact_of, typed_key
from nsync.core.namespace.ops import STATEMENTS_KIND, count_ops, stored_op
from nsync.core.namespace.runs import common_topic
from nsync.core.namespace.sheets import SHEET_KIND, Sheet, read_sheet
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.catalogue import rules_version, sizes
from nsync.store.catalogue.acknowledgements import decider_rows
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.catalogue.entries import changed_fact
from nsync.store.catalogue.index import INDEX_COLUMNS, NO_HASHES, IndexRows
from nsync.store.logs import read
from nsync.store.logs.branches import BranchRow
from nsync.store.logs.op_reader import RETRACT, DecodedOp, StoredSheet, read_op
from nsync.store.logs.waiting import StoredChangeset
from nsync.store.sql import query_cache
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.update.affected import NewlySeen
from nsync.store.update.deriver import Deriver
from nsync.store.update.indexer import who_decides
from nsync.store.update.pending import NotInMemory, PendingState
from nsync.store.update.updater import Updater, advance

FACTS_MAX = 8192
"""After how many facts or statements in memory a group ends."""
AHEAD_TIMES = 4
"""For how many times as many ops as a log has in the group the tables are read ahead. So a group
that ends early has read little in vain."""
AHEAD_OPS_MAX, AHEAD_STATEMENTS_MAX = 256, 2048
"""For how many ops and statements they are read ahead at most."""
SHEET_FILES_MAX = 40
"""How many files a sheet in a group may have. The rules decide about each. `Updater` asks them only
about one, and is faster from there on."""
SEEN_OPS_MAX = 256
"""How many ops of others a changeset in a group may acknowledge."""

_WITHDRAWN = (fields.ATTRIBUTE, fields.WITHDRAWN)
_DECIDER = schema.decider.c


class GroupUpdater:
    """Applies changesets as `Updater` does, within one transaction. Nobody else may use the index
    or the catalogue before `end_group`."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._ops_ahead = read.OpsAhead(catalogue.connection)
        self._group: Optional[_Group] = None

    def apply(self, changeset: StoredChangeset, deps: Sequence[list[LogPosition]]) -> int:
        """Applies `changeset`, whose segments have these `deps`. Returns how many of its statements
        are void."""
        catalogue, (branch, header) = self._catalogue, changeset.segments[0]
        seen: NewlySeen = {}
        if self._may_join(changeset):
            seen, deps = catalogue.branches.extend_past(branch.id, header.first, deps[0]), [[]]
            self._group = group = self._group or _Group(catalogue)
            try:
                ops = self._ops_ahead.signed_ops(catalogue.charter, branch.id, header)
                void_count = group.apply(branch, header, ops, seen)
            except NotInMemory:
                pass
            else:
                if group.is_full:
                    self.end_group()
                return void_count
        self.end_group()
        updater = Updater(catalogue, self._ops_ahead)
        updater.affected.add_seen(branch, seen)
        return updater.apply(changeset, deps, derives=True)

    def _may_join(self, changeset: StoredChangeset) -> bool:
        catalogue = self._catalogue
        key = catalogue.charter.key_of(changeset.branch.author)
        if len(changeset.segments) > 1 or key is None or key.ends is not None:
            return False
        return catalogue.statements.hashes is not NO_HASHES and rules_version.is_current(catalogue.connection)

    def end_group(self) -> None:
        """Stores what is pending."""
        group, self._group = self._group, None
        if group is not None:
            group.store()


class _Op(NamedTuple):
    """An op of a changeset."""

    position: LogPosition
    decoded: DecodedOp
    sheet: Optional[StoredSheet] = None
    """The sheet in which it came, if any."""


class _Group:
    """Holds the changesets whose heads have moved, and which are not in the index and the catalogue
    yet."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue, self._connection = catalogue, catalogue.connection
        self._state = PendingState(catalogue)
        self._keys: set[Key] = set()
        self._named: set[Fact] = set()
        """The DIDs that the pending statements name, and their RSEs and scopes."""
        self._index_rows: list[tuple[int, int, int, int]] = []
        self._sheets: dict[int, dict[int, Sheet]] = defaultdict(dict)
        """The sheets to be packed, by branch and first seq."""
        self._decided: dict[tuple[str, int], list[int]] = defaultdict(list)
        """The pending ops about which another organisation decides, by its name and the branch."""
        self._stored_decided: dict[tuple[int, int], Sequence[int]] = {}
        """The stored ones that a branch had not seen, by this branch and theirs."""
        self._op_counts: Counter[int] = Counter()
        self._read_until: dict[int, int] = {}

    @property
    def is_full(self) -> bool:
        """Tells whether the group takes as much memory as it may."""
        has_many = max(len(self._state), len(self._index_rows)) >= FACTS_MAX
        return has_many or self._state.value_bytes >= sizes.PART_BYTES

    def apply(self, branch: BranchRow, header: Header, raw_ops: Sequence[bytes], seen: NewlySeen) -> int:
        """Derives a changeset of one segment, and fills `Catalogue.changes`. Returns how many of
        its statements are void. After NotInMemory, the group can only be stored."""
        catalogue, instance = self._catalogue, self._catalogue.charter.name_of(branch.author)
        ops = list(_decoded(branch.id, header.first, header.stamp, raw_ops))
        keys = self._acknowledged_keys(branch.id, organisation_of(instance), seen)
        self._read_ahead(branch.id, header)
        packed = self._sheets_to_pack(ops, instance)
        single_ops = [op for op in ops if op.sheet is None or op.sheet.first not in packed]
        packed_ops = [op for op in ops if op.sheet is not None and op.sheet.first in packed]
        in_sheets = {fact_of(typed_key(key)) for op in packed_ops for key in op.decoded.values}

        advance(catalogue.branches, branch, header)  # the rules know only what is applied
        statements, void_count = [], 0
        for position, op, _ in ops:
            for key in map(typed_key, op.values):
                slot = catalogue.statements.slot_of(key, position, op)
                ruling = catalogue.rulings.ruling(key, slot)
                statements.append((key, slot, ruling.effective))
                if ruling.validity == VOID:
                    void_count += 1
        self._state.add(statements)
        keys.update(key for key, _, _ in statements)
        results, changed = self._state.derive(keys)
        if not in_sheets.issubset(fact for fact, _ in changed):
            raise NotInMemory("a sheet is not shown as it is stated")

        # Nothing fails from here on, so all or nothing of the changeset is stored with the group.
        self._state.keep(results)
        self._index(branch.id, instance, single_ops, packed.values())
        self._note(keys)
        self._op_counts[branch.id] += len(ops)
        catalogue.changes.put([changed_fact(fact, before) for fact, before in changed if fact not in in_sheets])
        catalogue.changes.sheets += map(_all_files, packed.values())
        return void_count

    def _acknowledged_keys(self, branch: int, organisation: str, seen: NewlySeen) -> set[Key]:
        """Returns the keys of the statements that `organisation` decides about and sees only now.
        That may change their order, but here it must make none of them valid."""
        positions = []
        for other, (before, now) in seen.items():
            stored = self._unseen_stored(branch, organisation, other, before)
            for seqs in (stored, self._decided.get((organisation, other), ())):
                positions += [
                    LogPosition(other, seq) for seq in seqs[bisect_right(seqs, before) : bisect_right(seqs, now)]
                ]
        if len(positions) > SEEN_OPS_MAX:
            raise NotInMemory("it acknowledges many ops")
        keys = set()
        for _, op in self._catalogue.statements.ops(positions):
            _require_plain(op)
            for wire, value in op.values.items():
                if needs_acknowledgement(key := typed_key(wire), value is RETRACT, value):
                    raise NotInMemory("it acknowledges a statement that has waited")
                keys.add(key)
        return keys

    def _unseen_stored(self, branch: int, organisation: str, other: int, after: int) -> Sequence[int]:
        if query_cache.is_known_empty(self._connection, schema.decider):
            return ()
        if (branch, other) not in self._stored_decided:
            is_unseen = (_DECIDER.branch == other, _DECIDER.seq > after, _DECIDER.home == organisation)
            query = select(_DECIDER.seq).where(*is_unseen).order_by(_DECIDER.seq)
            self._stored_decided[branch, other] = self._connection.scalars(query).all()
        return self._stored_decided[branch, other]

    def _read_ahead(self, branch: int, header: Header) -> None:
        """Lets the state read what this changeset and the next ones of its branch will need. These
        ops are not verified yet, and only say what to read."""
        count = min(AHEAD_TIMES * self._op_counts[branch], AHEAD_OPS_MAX)
        if not count or header.last <= self._read_until.get(branch, 0):
            return
        self._read_until[branch] = header.last + count
        raw_ops = read.ops_of(self._connection, branch, header.first, header.last + count)
        statements: list[tuple[Key, Any]] = []
        try:
            for position, op, _ in _decoded(branch, header.first, header.stamp, raw_ops):
                statements += zip(map(typed_key, op.values), op.values.values())
                if len(statements) >= AHEAD_STATEMENTS_MAX:
                    self._read_until[branch] = position.seq
                    break
        except NotInMemory:
            pass  # the group ends there
        self._state.read_ahead(statements)

    def _sheets_to_pack(self, ops: Iterable[_Op], instance: str) -> dict[int, StoredSheet]:
        """Returns the sheets by their first seq. As in `Indexer`, these are not the ones about
        which others decide. No earlier statement may name their files."""
        sheets = {}
        for position, op, stored in ops:
            if stored is None or position.seq != stored.first:
                continue
            if not any(who_decides(self._catalogue.charter, op.values, instance)):
                sheets[stored.first] = stored
        files = _files_in(stored.sheet for stored in sheets.values())
        if len(set(files)) < len(files) or not self._named.isdisjoint(files) or not self._state.are_new(files):
            raise NotInMemory("a sheet has a file that is known")
        return sheets

    def _index(self, branch: int, instance: str, ops: Iterable[_Op], sheets: Iterable[StoredSheet]) -> None:
        """Collects the rows that `Indexer` would write."""
        statements = self._catalogue.statements
        index_rows = IndexRows(statements.hashes, branch)
        for stored in sheets:
            statements.reader.remember_sheet(*stored)
            index_rows.add_ends(stored.first, stored.sheet)
            self._sheets[branch][stored.first] = stored.sheet
        for position, op, _ in ops:
            statements.reader.remember(position, op)
            index_rows.add(position.seq, op.values)
            homes, _ = who_decides(self._catalogue.charter, op.values, instance)
            for home, _, seq in decider_rows(homes, position, op.values):
                self._decided[home, branch].append(seq)
        self._index_rows += index_rows.rows

    def _note(self, keys: set[Key]) -> None:
        self._keys |= keys
        for fact in set(map(fact_of, keys)):
            self._named.update(ends_of(fact) or (fact,))
        rules_version.note_large_values(self._connection, keys)

    def store(self) -> None:
        """Writes the index, and then the entries and conflicts as they are after all changesets."""
        if not self._keys:
            return
        catalogue, files = self._catalogue, set[Did]()
        for branch, sheets in self._sheets.items():
            not_packed = catalogue.names.pack(branch, sheets)
            assert not not_packed, "the files are new"
            files.update(_files_in(sheets.values()))
        bulk_insert(self._connection, schema.about.name, INDEX_COLUMNS, sorted(self._index_rows), is_plain=True)
        deciders = [(home, branch, seq) for (home, branch), seqs in self._decided.items() for seq in seqs]
        bulk_insert(self._connection, schema.decider.name, ("home", "branch", "seq"), deciders)
        Deriver(catalogue).store(self._keys, self._state.result(files))


def _decoded(branch: int, seq: int, stamp: Stamp, raw_ops: Iterable[bytes]) -> Iterator[_Op]:
    """Yields the ops of a branch from `seq` on. Raises NotInMemory at one that ends a group."""
    for raw in raw_ops:
        count = count_ops(raw)
        if count > SHEET_FILES_MAX or (wire := stored_op(raw))[0] not in (STATEMENTS_KIND, SHEET_KIND):
            raise NotInMemory("it is a grant, a revocation, a large sheet, or of an unknown kind")
        if wire[0] == SHEET_KIND:
            stored = StoredSheet(branch, seq, stamp, read_sheet(wire))
            yield from (_Op(LogPosition(branch, at), stored.op(at), stored) for at in range(seq, seq + count))
        else:
            _require_plain(op := read_op(stamp, wire, len(raw)))
            yield _Op(LogPosition(branch, seq), op)
        seq += count


def _files_in(sheets: Iterable[Sheet]) -> list[Did]:
    return [Did(sheet.scope, name) for sheet in sheets for name in sheet.names]


def _all_files(stored: StoredSheet) -> SheetFiles:
    size = len(stored.sheet.names)
    return SheetFiles(stored.branch, stored.first, size, range(size))


def _require_plain(op: DecodedOp) -> None:
    if common_topic(op.values) is not None or any(key[:2] == _WITHDRAWN for key in op.values):
        raise NotInMemory("it is a run, or about a withdrawal")
