"""Finds where Rucio's rows differ from the catalogue, by entry and field, and tells who can resolve
each difference (R7.5).

Both sides are read as catalogue entries (`Rows`), in parts of PART_FACTS, and compared as
`materialise` compares them. Packed files that agree with their rows column by column are left out
(`packed_rows`). Then follow the rows that no entry stands for (`UnexpectedRows`). Each difference
has a standing:

  drift        Nobody published it: a local edit of another instance's data. `repair` writes the
               catalogue's entry back on request.
  unheard      This instance may publish it and has not. A full audit publishes it.
  unpublished  The same, but its name is in the outbox, or an audit is under way.
  outruled     This instance published it. It waits for the home, or a merge rule prefers
               another statement ('nsync explain').
  withheld     It cannot be shared ('nsync did withheld').
  kept         It left the namespace, and its row stays: users here made it, or something here
               depends on it.
  parked       It does not fit this Rucio ('nsync conflict list'). It is only counted.

Private rows are never reported. The same rule as in `drain` decides what is private. Only what
the catalogue has is compared, so no sizes of collections, no accounts and no dates. This instance's
own replicas are compared if their RSE is shared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple, Optional

from sqlalchemy import func, select

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry, state_values
from nsync.core.catalogue.readings import SlotReader, shown
from nsync.core.charter.permissions import owner_of
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Replica, Rse, Scope, ends_of, fact_of, scope_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rows import REPLICAS, matches
from nsync.rucio_access.tables.rse_rows import shared_attributes
from nsync.rucio_bridge import changed_fields, parked, waiting_states
from nsync.rucio_bridge.capture.outbox_facts import facts_in
from nsync.rucio_bridge.drain.differences import statement_about
from nsync.rucio_bridge.drain.sharing import Sharing, named_dids
from nsync.rucio_bridge.drain.statements import StatementMaker
from nsync.rucio_bridge.drift.packed_rows import compare_packed
from nsync.rucio_bridge.drift.unexpected_rows import RowGroup, UnexpectedRows, group_of, groups_of
from nsync.rucio_bridge.materialise.checks import EntryChecks
from nsync.store import schema, withheld
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

PART_FACTS = 5000
"""How many facts are in memory together, with their entries and rows."""
OUTBOX_MAX = 100_000
"""How many names in the outbox are read. If there are more, everything that this instance may
publish counts as unpublished."""

AVAILABILITY = "availability"
"""The field of a file that tells whether it is lost. It is not shared."""
MISSING, EXTRA, OTHER = "missing row", "row too much", "other value"
STANDINGS = DRIFT, UNHEARD, UNPUBLISHED, OUTRULED, WITHHELD, KEPT, PARKED = (
    "drift",
    "unheard",
    "unpublished",
    "outruled",
    "withheld",
    "kept",
    "parked",
)

Pair = tuple[Optional[Entry], Optional[Entry]]
"""Stands for the catalogue's entry, and the entry that the row amounts to."""


class Difference(NamedTuple):
    """Describes one difference."""

    fact: Fact
    what: str
    """MISSING, EXTRA or OTHER."""
    field: str
    catalogue: Any
    row: Any
    standing: str
    owner: str
    """Who decides about it: the home of the scope, or the instance of the RSE."""
    why: str = ""
    """Why the row is kept or withheld, or why no repair helps."""

    @property
    def resolve(self) -> str:
        """Says what resolves the difference."""
        if self.standing in (KEPT, WITHHELD):
            return self.why
        if self.standing == UNPUBLISHED:
            return "the node publishes it"
        if self.standing == OUTRULED:
            return "'nsync explain' says what it waits for, or which statement is preferred"
        if self.standing == DRIFT:
            if self.why:
                return self.why
            does = "removes the row" if self.what == EXTRA else f"writes what {self.owner} has published"
            if self.what == OTHER and self.catalogue is None:
                does = f"deletes it, since {self.owner} has no such value"
            return f"'nsync diff --repair' {does}"
        if isinstance(self.fact, (Scope, Rse)) and self.what == MISSING:
            return "scopes and RSEs do not leave the namespace by themselves: make it again in Rucio"
        if self.field == fields.OPENDATA and self.row is None:
            return "open data do not become drafts again: set the state once more in Rucio"
        return "'nsync bridge audit' lets the node publish what the row says; or change the row back in Rucio"


class Comparison:
    """Compares the rows with the catalogue within one transaction, which sees one moment. It writes
    nothing."""

    def __init__(self, tx: RucioTransaction, keeps_local_keys: bool = False) -> None:
        """`keeps_local_keys`: metadata that users here have added to foreign DIDs are no drift."""
        self.tx, self._keeps_local_keys = tx, keeps_local_keys
        self.session, self.catalogue, self.rows = tx.session, tx.catalogue, tx.rows
        self.charter, self.me = tx.charter, tx.me
        self.sharing = Sharing(tx)
        self.maker = StatementMaker(tx, self.sharing.scopes)
        self.compared = 0
        """How many entries of the catalogue were compared."""
        self.counts: Counter[str] = Counter()
        """How many differences have each standing. For PARKED it counts facts."""

    def differences(self, scope: Optional[str] = None) -> Iterator[Difference]:
        """Yields all differences, or those in one scope."""
        present: Counter[RowGroup] = Counter()
        for page in self._pages(scope, present):
            yield from self._classified(self._mismatches(page, present))
            yield from self._lost(page)
        for facts in UnexpectedRows(self.tx, self._is_own, scope).parts(present):
            yield from self.unexpected(facts)
        yield from self._kept(scope)

    def _pages(self, scope: Optional[str], present: Counter[RowGroup]) -> Iterator[Mapping[Fact, Entry]]:
        """Yields the entries that must be compared one by one. Counts all others in `present`."""
        yield from self.catalogue.tables.pages(scope, PART_FACTS)
        for agreeing, others in compare_packed(self.tx, scope):
            for sheet, files in agreeing:
                for group in groups_of(sheet, self._rse_ids):
                    present[group] += files
                    self.compared += files
            yield from map(self.catalogue.packed.entries_of, chunks(others, PART_FACTS))

    def target(self, entry: Optional[Entry], row: Optional[Entry]) -> Optional[Entry]:
        """Returns what a repair makes of a row."""
        return metadata.with_local_keys(entry, row) if self._keeps_local_keys else entry

    def differences_of(self, facts: Collection[Fact]) -> Iterator[Difference]:
        """Yields the differences of `facts`."""
        entries, rows = self.catalogue.entries(facts), self.rows.read(facts)
        yield from self._classified({fact: (entries.get(fact), rows.get(fact)) for fact in facts if fact in entries})
        yield from self._lost(entries)
        yield from self.unexpected([fact for fact in facts if fact not in entries])

    def unexpected(self, facts: Collection[Fact]) -> Iterator[Difference]:
        """Yields those of `facts` that have a row but no entry, and are not private."""
        unshown = set(facts) - self.catalogue.entries(facts).keys()
        rows = {fact: row for fact, row in self.rows.read(unshown).items() if not self._was_never_available(fact, row)}
        gone = self.sharing.withdrawn(named_dids(rows))
        rows = {fact: row for fact, row in rows.items() if fact not in gone and gone.isdisjoint(ends_of(fact))}
        if rows:
            shared = self.sharing.shared(FactSet(rows)).among(rows)
            yield from self._classified({fact: (None, row) for fact, row in rows.items()}, shared)

    def _lost(self, shown: Collection[Fact]) -> Iterator[Difference]:
        """Yields the files of others that the necromancer here has marked as lost. Only their home
        can know that."""
        foreign = [names_of(did) for did in shown if isinstance(did, Did) and not self._is_own(did.scope)]
        rows = look_up(self.session, "d.scope, d.name", _LOST, ("d.scope", "d.name"), foreign)
        lost = {Did(external(scope), name) for scope, name in rows}
        for did in sorted(lost - parked.among(self.session, lost)):
            self.counts[DRIFT] += 1
            yield Difference(did, OTHER, AVAILABILITY, "AVAILABLE", "LOST", DRIFT, self.owner(did))

    def _kept(self, scope: Optional[str]) -> Iterator[Difference]:
        """Yields the rows that stay here although their facts left the namespace (R5.7)."""
        kept = (parked_fact for parked_fact in parked.kept(self.session) if scope in (None, scope_of(parked_fact.fact)))
        while part := list(islice(kept, PART_FACTS)):
            rows = self.rows.read([parked_fact.fact for parked_fact in part])
            self.counts[KEPT] += len(part)
            for parked_fact in part:
                yield Difference(
                    parked_fact.fact,
                    EXTRA,
                    "",
                    None,
                    rows.get(parked_fact.fact),
                    KEPT,
                    self.owner(parked_fact.fact),
                    parked_fact.reason,
                )

    def _was_never_available(self, fact: Fact, row: Entry) -> bool:
        """Tells whether this is a replica of this instance that capture does not publish, since it
        was never available (R7.2)."""
        is_mine = isinstance(fact, Replica) and fact.rse.instance == self.me.name
        return is_mine and isinstance(row, ReplicaEntry) and row.state != fields.AVAILABLE

    @collector_paused()
    def _mismatches(self, entries: Mapping[Fact, Entry], present: Counter[RowGroup]) -> dict[Fact, Pair]:
        """Returns the entries of a page that differ from their rows. Counts in `present` what has a
        row."""
        rows = self.rows.read(entries.keys())
        self.compared += len(entries)
        present.update(group_of(fact, self._rse_ids) for fact in rows)
        return {fact: (entry, rows.get(fact)) for fact, entry in entries.items() if not matches(entry, rows.get(fact))}

    # ---- standings

    def _classified(
        self, pairs: Mapping[Fact, Pair], shared: Optional[Collection[Fact]] = None
    ) -> Iterator[Difference]:
        """Yields the differences in `pairs` with their standings. `shared`: for rows that the
        catalogue does not show, those that capture shares."""
        if not pairs:
            return
        private = EntryChecks(self.tx).in_private_scopes(pairs)
        waiting = parked.among(self.session, pairs) | {fact for fact in private if pairs[fact][0] is not None}
        waiting.update(waiting_states.among(self.tx.connection, pairs))
        self.counts[PARKED] += len(waiting) if shared is None else 0
        reported = {fact: pair for fact, pair in pairs.items() if fact not in waiting and fact not in private}
        reported.update(self._without_private(reported))
        left_out = {
            (withheld_value.fact, withheld_value.field): withheld_value
            for withheld_value in withheld.of(self.tx.connection, reported)
        }
        unwritten = changed_fields.fields_of(self.tx.connection, reported)
        sizes = self._other_sizes(
            [fact for fact, (_, row) in reported.items() if isinstance(fact, Replica) and row is None]
        )
        found = [
            (fact, field, statement_of(fact, field, row))
            for fact, (entry, row) in reported.items()
            for field in (sizes[fact] if fact in sizes else fields_of(entry, row))
        ]
        standings = self._standings({statement for _, _, statement in found if statement is not None})
        for fact, field, statement in found:
            standing = standings.get(statement) or (UNHEARD if self.owner(fact) == self.me.name else DRIFT)
            if shared is not None and not self._is_reported(fact, statement, standing, fact in shared):
                continue
            if standing == DRIFT and field.name and self._is_local_key(field, *pairs[fact]):
                continue
            if standing == UNHEARD and self._is_pending(fact):
                standing = UNPUBLISHED
            why = ""
            if standing != DRIFT and (one := left_out.get((fact, shown(field.name)))) is not None:
                standing, why = WITHHELD, f"{one.reason}; {one.fix}"
            elif (taken := unwritten.get(fact, {}).get(field.name)) is not None:
                why = taken
            self.counts[standing] += 1
            what = OTHER if field.name else MISSING if pairs[fact][1] is None else EXTRA
            yield Difference(fact, what, *field, standing, self.owner(fact), why)

    def _is_local_key(self, field: Field, entry: Optional[Entry], row: Optional[Entry]) -> bool:
        target = self.target(entry, row) if field.catalogue is None else None
        return isinstance(target, DidEntry) and field.name in dict(target.meta)

    def _without_private(self, pairs: Mapping[Fact, Pair]) -> dict[Fact, Pair]:
        """Returns the DIDs about which this instance may publish, each without what is private."""
        dids = [Assert(Attribute(did, fields.DOI), "") for did in pairs if isinstance(did, Did)]
        mine = [fact_of(statement.key) for statement in self.catalogue.allowed_statements(self.me, dids)]
        entries = {did: entry for did in mine if (entry := pairs[did][0]) is not None}
        rows = {did: row for did in entries if (row := pairs[did][1]) is not None}
        return {did: (entries[did], row) for did, row in self.maker.without_private(rows, entries).items()}

    def _standings(self, statements: Collection[Statement]) -> dict[Optional[Statement], str]:
        """Returns the standings of statements that the rows would make."""
        unpublished = set(self.maker.new_statements(list(statements)))
        rest = [statement for statement in statements if statement not in unpublished]
        return {
            **dict.fromkeys(rest, DRIFT),
            **dict.fromkeys(self._outruled(rest), OUTRULED),
            **dict.fromkeys(unpublished, UNHEARD),
        }

    def _is_reported(self, fact: Fact, statement: Optional[Statement], standing: str, is_shared: bool) -> bool:
        """Tells whether a row that the catalogue does not show is reported. Private data are not,
        nor are copies of foreign files at this instance's RSEs."""
        if standing != DRIFT:
            return is_shared
        if self.owner(fact) in (self.me.name, NOBODY):
            return False
        return is_shared or statement is None or not self.catalogue.allowed_statements(self.me, [statement])

    def _other_sizes(self, missing: Sequence[Replica]) -> dict[Fact, list[Field]]:
        """Finds the replicas that only seem to be missing: their rows, or those of their files,
        have another size than the catalogue."""
        entries = self.catalogue.entries({fact.did for fact in missing})
        by_rse: dict[Rse, list[Replica]] = {}
        for fact in missing:
            by_rse.setdefault(fact.rse, []).append(fact)
        found: dict[Fact, list[Field]] = {}
        for rse, facts in by_rse.items():
            local = self.rows.rse_of(rse)
            if local is None or rse.instance == self.me.name:
                continue
            by_names = {names_of(fact.did): fact for fact in facts}
            source = f"{REPLICAS.name} c JOIN rses s ON s.id = c.rse_id AND s.id = :rse"
            columns, on = "c.scope, c.name, c.bytes", ("c.scope", "c.name")
            for scope, name, size in look_up(self.session, columns, source, on, list(by_names), rse=local.id):
                fact = by_names[scope, name]
                entry = entries.get(fact.did)
                if isinstance(entry, DidEntry) and entry.identity.size is not None:
                    wanted = entry.identity.size
                    found[fact] = [Field("bytes", wanted, size)] if size != wanted else []
        return found

    def _outruled(self, statements: Sequence[Statement]) -> set[Statement]:
        """Returns the statements that this instance has made already. They wait for the home, or
        another one is preferred."""
        wanted = [statement.key for statement in statements]
        slots, waits = self.catalogue.values(wanted), self.catalogue.waiting_statements(self.me, wanted)
        reader = SlotReader(self.catalogue.rulings)
        found = set()
        for statement in statements:
            mine = waits.get(statement.key) or reader.own_statement(self.me.name, slots.get(statement.key, ()))
            if mine is not None and (
                mine.retract if isinstance(statement, Retract) else not mine.retract and mine.value == statement.value
            ):
                found.add(statement)
        return found

    # ---- what is under way

    def _is_pending(self, fact: Fact) -> bool:
        """Tells whether the node will publish the fact without being asked."""
        if self._audited is None or self._audited & {scope_of(fact)}:
            return True
        return self._outbox is None or fact in self._outbox or any(end in self._outbox for end in ends_of(fact))

    @cached_property
    def _audited(self) -> Optional[set[Optional[str]]]:
        """Returns the scopes for which audits are requested; None for all."""
        asked = set(self.session.execute(select(schema.audit.c.scope)).scalars())
        return None if None in asked else asked

    @cached_property
    def _outbox(self) -> Optional[set[Fact]]:
        """Returns the facts that the outbox names; None if there are too many."""
        columns = schema.outbox.c
        if self.session.execute(select(func.count()).select_from(schema.outbox)).scalar_one() > OUTBOX_MAX:
            return None
        rows = self.session.execute(select(columns.kind, columns.a, columns.b, columns.c, columns.d).distinct())
        return facts_in(self.tx, list(map(tuple, rows)))

    # ---- leaves

    @cached_property
    def _rse_ids(self) -> dict[Rse, str]:
        return {rse.fact: rse.id for rse in self.rows.all_rses() if not rse.deleted}

    def owner(self, fact: Fact) -> str:
        """Returns who decides about `fact`."""
        alone, scope = owner_of(fact), scope_of(fact)
        home = self.charter.home(scope) if scope is not None else None
        return alone or (home.name if home is not None else NOBODY)

    def _is_own(self, scope: str) -> bool:
        home = self.charter.home(scope)
        return home is None or home.name == self.me.organisation


NOBODY = "nobody"
_LOST = "(SELECT scope, name FROM dids WHERE availability = 'L') d"


# ---- Compares one row with its entry, field by field. Pure.


class Field(NamedTuple):
    """Holds a field with two different values. The field "" stands for the whole row."""

    name: str
    catalogue: Any
    row: Any


def compare_fields(entry: Entry, row: Entry) -> list[Field]:
    """Returns the fields in which a row differs from the catalogue. There are none if
    `rows.matches` holds."""
    if isinstance(entry, DidEntry) and isinstance(row, DidEntry):
        names = ("type", "bytes", "adler32", "md5")
        pairs = zip(names, entry.identity, row.identity)
        found = [
            Field(name, one, other)
            for name, one, other in pairs
            if one != other and one is not None and other is not None
        ]
        plain = (fields.CLOSED, fields.OPENDATA, fields.DOI, fields.RECORD)
        found += [
            Field(name, one, other)
            for name, one, other in zip(plain, state_values(entry), state_values(row))
            if one != other
        ]
        ours = metadata.stated_fields(entry)
        return found + [Field(name, ours.get(name), value) for name, value in metadata.differences(row, entry).items()]
    if isinstance(entry, RseEntry) and isinstance(row, RseEntry):
        protocols = row.protocols if release.same_protocols(entry.protocols, row.protocols) else entry.protocols
        wanted = shared_attributes(dict(entry.attributes))
        both = ((fields.PROTOCOLS, protocols, row.protocols), (fields.ATTRIBUTES, wanted, row.attributes))
        return [Field(name, shared, here) for name, shared, here in both if shared != here]
    if isinstance(entry, ReplicaEntry) and isinstance(row, ReplicaEntry):
        values = (("path", entry.path, row.path), (fields.STATE, entry.state, row.state))
        return [Field(name, shared, here) for name, shared, here in values if shared != here]
    return []


def fields_of(entry: Optional[Entry], row: Optional[Entry]) -> list[Field]:
    """Returns the fields that differ; the whole row if one side is missing."""
    if entry is None or row is None:
        return [Field("", entry, row)]
    return compare_fields(entry, row)


def statement_of(fact: Fact, field: Field, row: Optional[Entry]) -> Optional[Statement]:
    """Returns the statement by which somebody would publish the row's value of this field; None if
    no statement can."""
    if row is None and not field.name:
        return None if isinstance(fact, (Scope, Rse)) else Retract(fact)
    if isinstance(fact, Did) and isinstance(row, DidEntry):
        is_identity = field.name in ("", "type", "bytes", "adler32", "md5")
        return Assert(fact, row.identity) if is_identity else statement_about(fact, field.name, field.row)
    if isinstance(fact, Replica):
        if not isinstance(row, ReplicaEntry):
            return None  # its size
        return Assert(Attribute(fact, field.name), row.state) if field.name == fields.STATE else Assert(fact, row.path)
    return Assert(Attribute(fact, field.name), field.row) if field.name else Assert(fact, True)
