"""Finds where Rucio's rows differ from the catalogue, by entry and field, and tells who can resolve
each difference (R7.5).

This is the work of `nsync diff`. For example, an administrator at cms has edited the metadata of a
dataset of atlas. No instance has published that change, so it is reported as *drift*.

Both sides are read as catalogue entries (`Rows`), in parts of PART_FACTS, and compared as
`incoming.materialise` compares them. Packed files that agree with their rows column by column are
left out (`packed_rows`). Then follow the rows that no entry stands for (`UnexpectedRows`). Each
difference has a standing:

  drift        Nobody published it: a local edit of another instance's data. `repair` writes the
               catalogue's entry back on request.
  unheard      This instance may publish it and has not. A full audit publishes it.
  unpublished  The same, but its name is in the outbox, or an audit is under way.
  outruled     This instance published it. It waits for the home, or a merge rule prefers
               another statement ('nsync explain').
  withheld     It cannot be shared, or waits for a misread option ('nsync did withheld').
  kept         A leftover row: it left the namespace, and stays because users here made it, or
               something here depends on it.
  parked       It does not fit this Rucio ('nsync conflict list'). It is only counted.

These words, and "standing" for the kind of a difference, are part of the output of `nsync diff`.

Private rows are never reported. The same rule as in `drain` decides what is private. Only what the
catalogue has is compared, so no sizes of collections, no accounts and no dates. This instance's own
replicas are compared if their RSE is shared.

The comparison runs in Python, because SQL can neither decode entries nor normalise their values. So
both sides are read in full under one long snapshot, and sorting may need temporary files. Entries
in columns would double the writes and repeat the normalisation in two SQL dialects. A digest per
scope would cost as much, and would not locate the difference.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Optional

from more_itertools import chunked

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry, state_values
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.permissions import owner_of
from nsync.core.namespace import fields
from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    Replica,
    Rse,
    Scope,
    did_of,
    ends_of,
    fact_of,
    scope_of,
)
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables import istape, metadata
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rows import REPLICAS, matches
from nsync.rucio_access.tables.rse_rows import shared_attributes
from nsync.rucio_bridge.diagnosis.drift.packed_rows import compare_packed
from nsync.rucio_bridge.diagnosis.drift.unexpected_rows import RowGroup, UnexpectedRows, group_of, groups_of
from nsync.rucio_bridge.diagnosis.extent import Extent
from nsync.rucio_bridge.diagnosis.reasons import OUTGOING, Cause, Wait, Waits
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.outgoing.differences import statement_about
from nsync.rucio_bridge.outgoing.sharing import Sharing, links_among, named_dids
from nsync.rucio_bridge.outgoing.statements import StatementMaker, says_the_same
from nsync.rucio_bridge.status import changed_fields, parked, twins, waiting_states
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks
from nsync.store.withheld import field_name

PART_FACTS = 5000
"""How many facts are in memory together, with their entries and rows."""

AVAILABILITY = "availability"
"""The field of a file that tells whether it is lost. It is not shared."""
MISSING, EXTRA, OTHER = "missing row", "row too much", "other value"
STANDINGS = DRIFT, UNHEARD, UNPUBLISHED, OUTRULED, WITHHELD, LEFTOVER, PARKED = (
    "drift",
    "unheard",
    "unpublished",
    "outruled",
    "withheld",
    "kept",  # the public name of a leftover row
    "parked",
)

_STANDING_BY_CAUSE = {Cause.UNSIGNED: UNPUBLISHED, Cause.UNCAPTURED: UNHEARD, Cause.UNCONFIRMED: UNHEARD}
"""The standing of an own change that waits. With any other cause it is WITHHELD."""

_IDENTITY = ("type", "bytes", "adler32", "md5")
"""The names of the parts of an identity, in its order."""


class Pair(NamedTuple):
    """The two sides of one fact. None stands for a side that is missing."""

    entry: Optional[Entry]
    """The catalogue's entry."""
    row: Optional[Entry]
    """The entry that the row amounts to."""


class _Finding(NamedTuple):
    """A difference whose standing is not known yet."""

    fact: Fact
    field: Field
    statement: Optional[Statement]
    """What would publish the row's value; None if nothing can."""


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
    """Why the row is left over, or why no repair helps."""
    wait: Optional[Wait] = None
    """Why the row's value is not published, if this instance may publish it."""

    @property
    def is_local_suspension(self) -> bool:
        """Tells whether users here have suspended another instance's DID. No repair lifts that."""
        return (self.standing, self.field, self.row) == (DRIFT, fields.OPENDATA, fields.SUSPENDED)

    @property
    def is_lifted_suspension(self) -> bool:
        """Tells whether users here have made a DID PUBLIC that its home has suspended."""
        is_lifted = (self.field, self.catalogue, self.row) == (fields.OPENDATA, fields.SUSPENDED, fields.PUBLIC)
        return is_lifted and self.standing in (DRIFT, OUTRULED)

    @property
    def resolve(self) -> str:
        """Says what resolves the difference."""
        if self.standing == LEFTOVER:
            return self.why
        if self.standing == OUTRULED:
            return "'nsync explain' says what it waits for, or which change is preferred"
        if self.is_local_suspension:
            return "it was suspended here, which no repair undoes; only 'rucio opendata did update --state public' does"
        if self.standing == DRIFT:
            return self.why or self._repair_advice()
        if self.standing == UNHEARD and isinstance(self.fact, (Scope, Rse)) and self.what == MISSING:
            return "scopes and RSEs stay shared when they are deleted here: create it again in Rucio"
        if self.standing == UNHEARD and self.field == fields.OPENDATA and self.row is None:
            return "open data do not become drafts again: set the state once more in Rucio"
        assert self.wait is not None
        return f"{self.wait.reason}; {self.wait.advice}"

    def _repair_advice(self) -> str:
        command = "'nsync diff --repair'"
        if self.what == EXTRA:
            return f"{command} removes the row, unless it is a DID that a local account made, or local rules need it"
        if self.what == MISSING or self.catalogue is not None:
            return f"{command} writes what {self.owner} has published"
        if self.field in metadata.COLUMNS or self.field.startswith(fields.JSON_PREFIX):
            return "a user here has added it, and it may stay; --repair --delete-local-keys deletes all such keys"
        return f"{command} deletes it, since {self.owner} has no such value"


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
        self.waits = Waits(tx)
        self.compared = 0
        """How many entries of the catalogue were compared."""
        self.counts: Counter[str] = Counter()
        """How many differences have each standing. For PARKED it counts facts."""

    def differences(self, scope: Optional[str] = None) -> Iterator[Difference]:
        """Yields all differences, or those in one scope."""
        # The entries come first: from how many of them have a row, `UnexpectedRows` can tell where
        # there are no other rows.
        present: Counter[RowGroup] = Counter()
        for page in self._pages(scope, present):
            yield from self._classified(self._mismatches(page, present))
            yield from self._lost(page)
        for facts in UnexpectedRows(self.tx, self._is_own, scope).parts(present):
            yield from self.unexpected(facts)
        yield from self._leftovers(scope)
        yield from self._paused(scope)

    def suspects(self, scope: str) -> Iterator[Fact]:
        """Yields facts of one scope, among them all whose rows differ, even if they are parked."""
        present: Counter[RowGroup] = Counter()
        for page in self._pages(scope, present):
            yield from self._mismatches(page, present)
        for facts in UnexpectedRows(self.tx, self._is_own, scope).parts(present):
            yield from set(facts).difference(self.catalogue.entries(facts))

    def _pages(self, scope: Optional[str], present: Counter[RowGroup]) -> Iterator[Mapping[Fact, Entry]]:
        """Yields the entries that must be compared one by one. Counts all others in `present`."""
        yield from self.catalogue.tables.pages(scope, PART_FACTS)
        for agreeing, suspect in compare_packed(self.tx, scope):
            for sheet, files in agreeing:
                for group in groups_of(sheet, self._rse_ids):
                    present[group] += files
                    self.compared += files
            yield from map(self.catalogue.packed.entries_of, chunks(suspect, PART_FACTS))

    def target(self, entry: Optional[Entry], row: Optional[Entry]) -> Optional[Entry]:
        """Returns what a repair makes of a row. The private values that only the row has stay."""
        if self.tx.private.patterns and isinstance(entry, DidEntry) and isinstance(row, DidEntry):
            entry = self.tx.private.with_local_values(entry, row)
        return metadata.with_local_keys(entry, row) if self._keeps_local_keys else entry

    def differences_of(self, facts: Collection[Fact]) -> Iterator[Difference]:
        """Yields the differences of `facts`."""
        entries, rows = istape.as_written(self.rows, self.catalogue.entries(facts)), self.rows.read(facts)
        yield from self._classified({fact: Pair(entries[fact], rows.get(fact)) for fact in facts if fact in entries})
        yield from self._lost(entries)
        yield from self.unexpected([fact for fact in facts if fact not in entries])

    def unexpected(self, facts: Collection[Fact]) -> Iterator[Difference]:
        """Yields those of `facts` that have a row but no entry, and are neither private nor
        withdrawn."""
        unshown = set(facts) - self.catalogue.entries(facts).keys()
        rows = {fact: row for fact, row in self.rows.read(unshown).items() if not self._was_never_available(fact, row)}
        withdrawn = self.sharing.withdrawn(named_dids(rows))
        # What was made here before a grant is reported without its content, which a repair leaves.
        local = self.sharing.before_grant.whole(map(did_of, links_among(rows)))
        for link in links_among(rows):
            if did_of(link) in local:
                del rows[link]
        private = twins.with_content(self.tx, named_dids(rows))
        pairs = {
            fact: Pair(None, row)
            for fact, row in rows.items()
            if fact not in withdrawn and withdrawn.isdisjoint(ends_of(fact)) and not self._is_of_twin(fact, private)
        }
        if pairs:
            shared = self.sharing.shared(FactSet(pairs)).among(pairs)
            yield from self._classified(pairs, shared | self.sharing.before_grant.whole(pairs))

    def _is_of_twin(self, fact: Fact, private: Collection[Did]) -> bool:
        """Tells whether a row belongs to twins or their content (R7.27). A row that changes what
        another instance shares does not: a link in its collection, or a replica at its RSE."""
        if not private:
            return False
        if isinstance(fact, Replica):
            return fact.did in private and fact.rse.instance == self.me.name
        if isinstance(fact, (Attachment, Constituent)):
            return did_of(fact) in private or (fact.child in private and self._is_own(did_of(fact).scope))
        return fact in private

    def _lost(self, shown: Collection[Fact]) -> Iterator[Difference]:
        """Yields the files of others that the necromancer here has marked as lost. Only their home
        can know that."""
        foreign = [names_of(did) for did in shown if isinstance(did, Did) and not self._is_own(did.scope)]
        rows = look_up(self.session, "d.scope, d.name", _LOST, ("d.scope", "d.name"), foreign)
        lost = {Did(external(scope), name) for scope, name in rows}
        for did in sorted(lost - parked.among(self.session, lost)):
            self.counts[DRIFT] += 1
            yield Difference(did, OTHER, AVAILABILITY, "AVAILABLE", "LOST", DRIFT, self.owner(did))

    def _leftovers(self, scope: Optional[str]) -> Iterator[Difference]:
        """Yields the rows that stay here although their facts left the namespace (R5.7)."""
        leftovers = (
            leftover for leftover in parked.leftovers(self.session) if scope in (None, scope_of(leftover.fact))
        )
        for part in chunked(leftovers, PART_FACTS):
            rows = self.rows.read([leftover.fact for leftover in part])
            self.counts[LEFTOVER] += len(part)
            for leftover in part:
                fact = leftover.fact
                yield Difference(fact, EXTRA, "", None, rows.get(fact), LEFTOVER, self.owner(fact), leftover.reason)

    def _paused(self, scope: Optional[str]) -> Iterator[Difference]:
        """Yields what `publish_max` has paused. Its new content is private, and is not read."""
        for wait in self.waits.why(None, [Cause.PAUSED]):
            if (fact := wait.fact) is not None and scope in (None, scope_of(fact)):
                self.counts[WITHHELD] += 1
                if self.catalogue.entries([fact]):
                    yield Difference(fact, OTHER, "content", None, "new files", WITHHELD, self.owner(fact), wait=wait)
                else:
                    yield Difference(fact, EXTRA, "", None, None, WITHHELD, self.owner(fact), wait=wait)

    def _was_never_available(self, fact: Fact, row: Entry) -> bool:
        """Tells whether this is a replica of this instance that capture does not publish, since it
        was never available (R7.2)."""
        is_mine = isinstance(fact, Replica) and fact.rse.instance == self.me.name
        return is_mine and isinstance(row, ReplicaEntry) and row.state != fields.AVAILABLE

    @collector_paused()
    def _mismatches(self, entries: Mapping[Fact, Entry], present: Counter[RowGroup]) -> dict[Fact, Pair]:
        """Returns the entries of a page that differ from their rows. Counts in `present` what has a
        row."""
        entries, rows = istape.as_written(self.rows, entries), self.rows.read(entries.keys())
        self.compared += len(entries)
        present.update(group_of(fact, self._rse_ids) for fact in rows)
        return {
            fact: Pair(entry, rows.get(fact)) for fact, entry in entries.items() if not matches(entry, rows.get(fact))
        }

    # ---- standings

    def _classified(
        self, pairs: Mapping[Fact, Pair], shared: Optional[Collection[Fact]] = None
    ) -> Iterator[Difference]:
        """Yields the differences in `pairs` with their standings, and counts them. `shared` is
        given for rows that the catalogue does not show, and has those that a drain would share."""
        if emptying := self.sharing.parts.emptying:  # later parts retract these (ADR 38)
            pairs = {fact: pair for fact, pair in pairs.items() if emptying.isdisjoint(named_dids([fact]))}
        if not pairs:
            return
        reported = self._without_parked(pairs, counts_them=shared is None)
        # Private values go before the fields are compared, so that none is taken for a difference.
        reported.update(self._without_private(reported))
        unwritten = changed_fields.fields_of(self.tx.connection, reported)
        findings = self._findings(reported)
        standings = self._standings({finding.statement for finding in findings if finding.statement is not None})
        judged = [(finding, self._standing_of(finding, standings, pairs[finding.fact], shared)) for finding in findings]

        unpublished = {finding.fact for finding, standing in judged if standing == UNHEARD}
        waits = {
            (wait.fact, wait.row and wait.row.field): wait
            for wait in self.waits.why(Extent(reported, unpublished), OUTGOING)
        }
        for (fact, field, _), standing in judged:
            if standing is None:
                continue
            # A listed field is withheld for its own reason, whatever else keeps its fact back.
            wait = None if standing == DRIFT else waits.get((fact, field_name(field.name)))
            if wait is None and standing == UNHEARD:
                wait = waits[fact, None]
            kind = standing if wait is None else _STANDING_BY_CAUSE.get(wait.cause, WITHHELD)
            self.counts[kind] += 1
            why = unwritten.get(fact, {}).get(field.name) or ""
            yield Difference(fact, _what_differs(field, pairs[fact]), *field, kind, self.owner(fact), why, wait)

    def _without_parked(self, pairs: Mapping[Fact, Pair], counts_them: bool) -> dict[Fact, Pair]:
        """Leaves out the facts that nsync has not written, because they are parked or their state
        is postponed. Also leaves out those in a scope that is private here: there the rows are
        other data than the entries."""
        in_private_scopes = EntryChecks(self.tx).in_private_scopes(pairs)
        unwritten = parked.among(self.session, pairs)
        unwritten.update(fact for fact in in_private_scopes if pairs[fact].entry is not None)
        unwritten.update(waiting_states.among(self.tx.connection, pairs))
        self.counts[PARKED] += len(unwritten) if counts_them else 0
        return {fact: pair for fact, pair in pairs.items() if fact not in unwritten and fact not in in_private_scopes}

    def _findings(self, pairs: Mapping[Fact, Pair]) -> list[_Finding]:
        """Returns a finding for each field that differs, or for the whole row if a side is
        missing."""
        missing_replicas = [fact for fact, pair in pairs.items() if isinstance(fact, Replica) and pair.row is None]
        other_sizes = self._other_sizes(missing_replicas)
        findings = []
        for fact, (entry, row) in pairs.items():
            for field in other_sizes[fact] if fact in other_sizes else fields_of(entry, row):
                findings.append(_Finding(fact, field, statement_of(fact, field, row)))
        return findings

    def _standing_of(
        self,
        finding: _Finding,
        standings: Mapping[Optional[Statement], str],
        pair: Pair,
        shared: Optional[Collection[Fact]],
    ) -> Optional[str]:
        """Returns the standing of a finding, with UNHEARD for all that this instance has yet to
        publish; None if it is not reported."""
        fact, field, statement = finding
        if statement is not None:
            standing = standings[statement]
        else:  # no statement can say it, so it only matters whose it is
            standing = UNHEARD if self.owner(fact) == self.me.name else DRIFT
        if shared is not None and not self._is_reported(fact, statement, standing, fact in shared):
            return None
        if standing == DRIFT and field.name and self._is_local_key(field, pair.entry, pair.row):
            return None
        return standing

    def _is_local_key(self, field: Field, entry: Optional[Entry], row: Optional[Entry]) -> bool:
        """Tells whether `field` is metadata that users here have added, and that a repair keeps."""
        if field.name == fields.OPENDATA_META:
            return bool(getattr(self.target(entry, row), "opendata_meta", None) == field.row)
        target = self.target(entry, row) if field.catalogue is None else None
        return isinstance(target, DidEntry) and field.name in dict(target.meta)

    def _without_private(self, pairs: Mapping[Fact, Pair]) -> dict[Fact, Pair]:
        """Returns the DIDs about which this instance may publish, each without what is private."""
        # These statements only ask for the permission, and are never made.
        probes = [Assert(Attribute(did, fields.DOI), "") for did in pairs if isinstance(did, Did)]
        entries, rows = {}, {}
        for probe in self.catalogue.allowed_statements(self.me, probes):
            did = fact_of(probe.key)
            entry, row = pairs[did]
            if entry is not None and row is not None:
                entries[did], rows[did] = entry, row
        return {did: Pair(entries[did], row) for did, row in self.maker.without_private(rows, entries).items()}

    def _standings(self, statements: Collection[Statement]) -> dict[Optional[Statement], str]:
        """Returns the standing of each statement that the rows would make: UNHEARD if a drain would
        make it, OUTRULED if this instance has made it, and otherwise DRIFT."""
        new_statements = set(self.maker.new_statements(list(statements)).statements)
        rest = [statement for statement in statements if statement not in new_statements]
        return {
            **dict.fromkeys(rest, DRIFT),
            **dict.fromkeys(self.outruled(rest), OUTRULED),
            **dict.fromkeys(new_statements, UNHEARD),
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
        """Finds the foreign replicas that only seem to be missing, because their rows have another
        size than the rows of their files. Each comes with the difference of its size from the
        catalogue, or with none if it is the file's row that is wrong."""
        entries = self.catalogue.entries({replica.did for replica in missing})
        by_rse: dict[Rse, list[Replica]] = {}
        for replica in missing:
            by_rse.setdefault(replica.rse, []).append(replica)
        differences: dict[Fact, list[Field]] = {}
        for rse, replicas in by_rse.items():
            local = self.rows.rse_of(rse)
            if local is None or rse.instance == self.me.name:
                continue
            for replica, row_size in self._sizes_at(local.id, replicas):
                entry = entries.get(replica.did)
                if isinstance(entry, DidEntry) and (size := entry.identity.size) is not None:
                    differences[replica] = [Field("bytes", size, row_size)] if row_size != size else []
        return differences

    def _sizes_at(self, rse_id: str, replicas: Collection[Replica]) -> Iterator[tuple[Replica, Optional[int]]]:
        """Yields those of `replicas` that have a row at this RSE, each with the size in it."""
        by_names = {names_of(replica.did): replica for replica in replicas}
        source = f"{REPLICAS.name} c JOIN rses s ON s.id = c.rse_id AND s.id = :rse"
        columns, on = "c.scope, c.name, c.bytes", ("c.scope", "c.name")
        for scope, name, size in look_up(self.session, columns, source, on, list(by_names), rse=rse_id):
            yield by_names[scope, name], size

    def outruled(self, statements: Sequence[Statement]) -> set[Statement]:
        """Returns the statements that this instance has made already. They wait for the home, or
        another one is preferred."""
        keys = [statement.key for statement in statements]
        slots, waiting = self.catalogue.values(keys), self.catalogue.waiting_statements(self.me, keys)
        reader = SlotReader(self.catalogue.rulings)
        made_already = set()
        for statement in statements:
            if isinstance(statement, Retract) and statement.key not in waiting:
                continue  # it has cancelled what it could, so what remains is another's
            own = waiting.get(statement.key) or reader.own_statement(self.me.name, slots.get(statement.key, ()))
            if says_the_same(own, statement):
                made_already.add(statement)
        return made_already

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
    `rows.matches` is true."""
    if isinstance(entry, DidEntry) and isinstance(row, DidEntry):
        return _did_fields(entry, row)
    if isinstance(entry, RseEntry) and isinstance(row, RseEntry):
        return _rse_fields(entry, row)
    if isinstance(entry, ReplicaEntry) and isinstance(row, ReplicaEntry):
        return _unequal([Field("path", entry.path, row.path), Field(fields.STATE, entry.state, row.state)])
    return []


def _did_fields(entry: DidEntry, row: DidEntry) -> list[Field]:
    """Returns the differences of a DID: in its identity, its states, and its metadata."""
    identity = map(Field, _IDENTITY, entry.identity, row.identity)
    # A size or a checksum that only one side has is no difference.
    on_both_sides = [field for field in identity if field.catalogue is not None and field.row is not None]
    state_names = (fields.CLOSED, fields.OPENDATA, fields.DOI, fields.RECORD)
    states = map(Field, state_names, state_values(entry), state_values(row))
    stated = metadata.stated_fields(entry)
    of_metadata = [Field(name, stated.get(name), value) for name, value in metadata.differences(row, entry).items()]
    return _unequal([*on_both_sides, *states]) + of_metadata


def _rse_fields(entry: RseEntry, row: RseEntry) -> list[Field]:
    differing = []
    if entry.protocols != row.protocols and not release.same_protocols(entry.protocols, row.protocols):
        differing.append(Field(fields.PROTOCOLS, entry.protocols, row.protocols))
    attributes = shared_attributes(dict(entry.attributes))
    if attributes != row.attributes:
        differing.append(Field(fields.ATTRIBUTES, attributes, row.attributes))
    return differing


def _unequal(compared: Sequence[Field]) -> list[Field]:
    return [field for field in compared if field.catalogue != field.row]


def _what_differs(field: Field, pair: Pair) -> str:
    if field.name:
        return OTHER
    return MISSING if pair.row is None else EXTRA


def fields_of(entry: Optional[Entry], row: Optional[Entry]) -> list[Field]:
    """Returns the fields that differ; the whole row if one side is missing."""
    if entry is None or row is None:
        return [Field("", entry, row)]
    return compare_fields(entry, row)


def statement_of(fact: Fact, field: Field, row: Optional[Entry]) -> Optional[Statement]:
    """Returns the statement by which somebody would publish the row's value of this field; None if
    no statement can."""
    is_whole_row = not field.name
    if is_whole_row and row is None:
        if isinstance(fact, (Scope, Rse)):
            return None  # they do not leave the namespace by themselves
        return Retract(fact)
    if isinstance(fact, Did) and isinstance(row, DidEntry):
        if is_whole_row or field.name in _IDENTITY:
            return Assert(fact, row.identity)
        return statement_about(fact, field.name, field.row)
    if isinstance(fact, Replica):
        if not isinstance(row, ReplicaEntry):
            return None  # its size differs, which is never stated
        if field.name == fields.STATE:
            return Assert(Attribute(fact, field.name), row.state)
        return Assert(fact, row.path)
    return Assert(fact, True) if is_whole_row else Assert(Attribute(fact, field.name), field.row)
