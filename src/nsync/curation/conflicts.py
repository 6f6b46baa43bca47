"""Reads the conflicts, each with its merge rule and with the instances that can resolve it.

A conflict is the same at every instance, and mostly only one of them can end it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timezone
from enum import Flag, auto
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple, Optional

from more_itertools import chunked
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from nsync.common.wording import hint
from nsync.core.catalogue import collections, derive, dids, identity, large_fields, opendata, readings
from nsync.core.catalogue.entries import Conflict, DidEntry, Entry
from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Attachment, Constituent, Did, Key, Rse, Scope, ends_of, fact_of, scope_of
from nsync.instance import config, names
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_bridge.completeness import RemovalNote, Retractions, removal_notes
from nsync.rucio_bridge.diagnosis.reasons import OF_LOGS, Cause, Wait, Waits, of_parked
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.parked import ParkedFact
from nsync.store import schema
from nsync.store.catalogue.changes import PART_FACTS
from nsync.store.catalogue.conflict_rows import conflict_in
from nsync.store.logs import progress
from nsync.store.parked_codes import BatchKind, ReasonCode
from nsync.store.sql.long_keys import key_in
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction

_CONFLICT = schema.conflict.c


class Party(Flag):
    """Names an instance by its part in a conflict."""

    LOSER = auto()
    """The instance whose statement was overruled."""
    WINNER = auto()
    HOME = auto()
    """The instances of the home of the DID; for an attachment, of the collection."""
    HOME_OF_CHILD = auto()
    LINKER = auto()
    """The instances that made an attachment. The texts of these conflicts name no
    instance."""


RESOLVED_BY = {
    identity.RULE: Party.LOSER,
    readings.NEWEST_RULE: Party.LOSER | Party.WINNER,
    large_fields.RULE: Party.LOSER,
    dids.META_RULE: Party.HOME,
    collections.TYPES_RULE: Party.LINKER,
    collections.MIXED_RULE: Party.LOSER,
    collections.CYCLE_RULE: Party.LOSER,
    collections.ATTACHABLE_RULE: Party.LOSER | Party.HOME_OF_CHILD,
    collections.CLOSED_RULE: Party.LOSER | Party.HOME,
    derive.MARK_RULE: Party.HOME,
    opendata.CLOSE_RULE: Party.HOME,
    opendata.REOPEN_RULE: Party.LOSER,
    opendata.STATE_RULE: Party.HOME,
    **dict.fromkeys(opendata.UNIQUE_RULES.values(), Party.LOSER),
}
"""Lists who can end a conflict, by its merge rule. The home takes the part of an instance that has
left the federation."""


class OpenConflict(NamedTuple):
    """Holds a conflict, what it is about, and who can end it."""

    key: Key
    conflict: Conflict
    who: tuple[str, ...]
    """The instances of which one must act. It is empty if all that could have left."""

    @property
    def subject(self) -> str:
        """Returns the name by which an operator finds it: that of the DID, the collection or the
        RSE."""
        return subject_of(self.key)

    def as_json(self) -> dict[str, Any]:
        """Returns the conflict as `nsync conflict list --json` prints it."""
        return {"about": str(self.key), **conflict_json(self.conflict), "who": self.who}


def listing(tx: Transaction, name: Optional[str] = None) -> list[OpenConflict]:
    """Returns all conflicts, or those of which `name` is one of the `names_of`."""
    return _with_who(
        tx,
        [conflict for conflict in progress.conflicts(tx.connection) if name is None or name in names_of(conflict[0])],
    )


def first_of_each_rule(tx: Transaction, me: str, most: int) -> Iterator[tuple[list[OpenConflict], int]]:
    """Yields for each merge rule at most `most` conflicts, and the number of the others. Those that
    the instance `me` has lost come first."""
    is_lost_here = _CONFLICT.loser_instance == me
    query = select(schema.conflict).order_by(is_lost_here.desc(), _CONFLICT.key, _CONFLICT.loser).limit(most)
    counts = select(_CONFLICT.rule, func.count()).group_by(_CONFLICT.rule).order_by(_CONFLICT.rule)
    for rule, count in tx.connection.execute(counts).all():
        rows = tx.connection.execute(query.where(_CONFLICT.rule == rule))
        found = [(key_in(row), conflict_in(row)) for row in rows]
        yield _with_who(tx, found), count - len(found)


def names_of(key: Key) -> set[str]:
    """Returns the names by which an operator may ask for a key: those of the DIDs and RSEs that it
    is or links, and their scopes."""
    nodes = _nodes(key)
    return {*map(_name, nodes), *(str(node[1]) for node in nodes if not isinstance(node, Rse))}


def subject_of(key: Key) -> str:
    """Returns the name of the DID, scope or RSE that a key is about; for an attachment, that of the
    collection."""
    return _name(_nodes(key)[0])


def home_instances(charter: Charter, scope: Optional[str]) -> list[str]:
    """Returns the instances of the home of `scope` that have not left."""
    home = None if scope is None else charter.home(scope)
    return [] if home is None else [instance.name for instance in home.instances if not instance.is_closed]


def _nodes(key: Key) -> tuple[Key, ...]:
    fact = fact_of(key)
    return ends_of(fact) or (fact,)


def _name(node: Key) -> str:
    if isinstance(node, Rse):
        return f"{node.instance}/{node.rse}"
    return node.scope if isinstance(node, Scope) else str(node)


def _with_who(tx: Transaction, found: Sequence[tuple[Key, Conflict]]) -> list[OpenConflict]:
    linkers: dict[Key, list[str]] = {}
    for links in chunks([key for key, conflict in found if RESOLVED_BY.get(conflict.rule) is Party.LINKER]):
        for key, slots in tx.catalogue.slots(links).items():
            linkers[key] = [tx.charter.name_of(slot.dot.author) for slot in slots if not slot.retract]
    return [
        OpenConflict(key, conflict, _who(tx.charter, key, conflict, linkers.get(key, []))) for key, conflict in found
    ]


def _who(charter: Charter, key: Key, conflict: Conflict, linkers: list[str]) -> tuple[str, ...]:
    """Returns the instances that can end a conflict; those of the home if all of them have left."""
    child = key.child.scope if isinstance(key, (Attachment, Constituent)) else None
    parties = {
        Party.LOSER: [conflict.loser_instance],
        Party.WINNER: [conflict.winner_instance],
        Party.HOME: home_instances(charter, scope_of(key)),
        Party.HOME_OF_CHILD: home_instances(charter, child),
        Party.LINKER: linkers,
    }
    able = RESOLVED_BY.get(conflict.rule, Party.LOSER)
    members = {instance.name for instance in charter.instances if not instance.is_closed}
    who: set[str] = set()
    for party, instances in parties.items():
        if party in able:
            who.update(members.intersection(instances))
    return tuple(sorted(who or parties[Party.HOME]))


# ---- Reads what waits for a decision, the conflicts and the parked facts: for `nsync conflict
# list` and `nsync conflict show`.
#
# A changeset of a million files may be parked. So the parked facts are read while they are used,
# and only within the `with` of `listing`.


class BatchReport(NamedTuple):
    """Describes a parked batch."""

    waits: dict[str, int]
    """How many facts of each kind it has."""
    since: str
    accept: str
    """What accepting it would do, as far as this is known without trying it."""


class Unresolved:
    """Reads the conflicts and parked facts of one snapshot: all, or those that `name` names."""

    def __init__(self, tx: RucioTransaction, name: Optional[str] = None) -> None:
        self._tx, self._name, self._waits = tx, name, Waits(tx)
        self._all_batches = parked.summary(tx.session)
        self.instance = tx.me.name
        self.conflicts = listing(tx, name)
        self.batches = self._counts()
        """How many of these facts each batch has, the oldest batch first."""
        notes = removal_notes(tx.connection).values()
        self.removals = [note for note in notes if name is None or name in names_of(note.record)]
        """The own records that grantees have erased or shrunk."""

    def __bool__(self) -> bool:
        return bool(self.conflicts or self.batches or self.removals)

    @cached_property
    def unapplied(self) -> list[Wait]:
        """Returns why changes of others are not written, although they are not parked."""
        return list(self._waits.why(causes=OF_LOGS | {Cause.POSTPONED}))

    @property
    def needs_attention(self) -> bool:
        """Tells whether there is more than what the operator hides, or the node is still doing."""
        is_parked = any(batch.kind is not BatchKind.HIDDEN for batch in self._all_batches.values())
        is_failing = any(not wait.is_passing for wait in self.unapplied)
        return bool(self.conflicts or self.removals or is_parked or is_failing)

    def _counts(self) -> dict[str, int]:
        if self._name is None or self._name in self._all_batches:
            return {
                batch: parked_batch.facts
                for batch, parked_batch in self._all_batches.items()
                if self._name in (None, batch)
            }
        counts = Counter(parked_fact.batch for parked_fact in self.facts())
        return {batch: counts[batch] for batch in self._all_batches if batch in counts}

    def facts(self, causes: Optional[bool] = None) -> Iterator[ParkedFact]:
        """Yields the parked facts, the oldest first. `causes`: only those that do not fit
        themselves, or only the others."""
        if self._name is None or self._name in self._all_batches:
            return parked.listing(self._tx.session, self._name, causes)
        return (
            parked_fact
            for parked_fact in parked.listing(self._tx.session, causes=causes)
            if self._name in names_of(parked_fact.fact)
        )

    # ---- of all batches

    def misfits(self) -> Iterator[Wait]:
        """Yields the facts that this Rucio cannot take or hides, in the order of their reasons."""
        return self._waits.why(causes=[Cause.PARKED, Cause.TWIN, Cause.HIDDEN])

    def behind_misfits(self) -> Iterator[Wait]:
        """Yields the facts that only wait for others, in the order of their reasons."""
        return self._waits.why(causes=[Cause.BEHIND_PARKED])

    def leftovers(self) -> Iterator[Wait]:
        """Yields the facts that left the shared namespace and stay in this Rucio."""
        return self._waits.why(causes=[Cause.LEFTOVER])

    @property
    def blocked(self) -> int:
        """Returns how many facts are parked, without the hidden ones and the leftovers."""
        return parked.count_waiting(self._tx.connection)

    @property
    def waiting(self) -> int:
        """Returns how many facts only wait for others that are not hidden."""
        shown = (batch for batch in self._all_batches.values() if batch.kind is not BatchKind.HIDDEN)
        return sum(batch.facts - batch.causes for batch in shown)

    # ---- in detail

    def details(self, most: Optional[int] = None) -> Iterator[dict[str, Any]]:
        """Yields each fact as JSON, with what Rucio's tables hold in its place. With `most`, the
        facts that do not fit come first."""
        facts = self.facts() if most is None else islice(chain(self.facts(True), self.facts(False)), most)
        rows = Rows(self._tx.session, self.instance)
        for part in chunked(facts, PART_FACTS):
            wanted = [parked_fact.fact for parked_fact in part]
            with scope_names.in_effect(self._tx.connection):
                here, shown = rows.read(wanted), self._tx.catalogue.entries(wanted)
            yield from (
                {**fact_json(row), "here": _row(here.get(row.fact), shown.get(row.fact), row.code)} for row in part
            )

    def missing(self, note: RemovalNote) -> list[str]:
        """Returns the DIDs and links that the record of `note` lacks."""
        with scope_names.in_effect(self._tx.connection):
            return list(map(str, sorted(Retractions(self._tx).missing(note))))

    def removals_json(self, in_detail: bool) -> dict[str, Any]:
        """Returns the field `removals` of `--json`; nothing if there are none."""
        removals = [
            {
                "record": str(note.record),
                "authors": sorted(note.since),
                "missing": self.missing(note) if in_detail else [str(note.example)],
            }
            for note in self.removals
        ]
        return {"removals": removals} if removals else {}

    def batch_reports(self) -> dict[str, BatchReport]:
        """Describes each batch that has one of the facts."""
        return {batch: self._batch_report(batch) for batch in self.batches}

    def _batch_report(self, batch: str) -> BatchReport:
        summary, session = self._all_batches[batch], self._tx.session
        refused = list(parked.listing(session, batch, causes=True))
        causes = {parked_fact.fact for parked_fact in refused}
        kinds: Counter[str] = Counter()
        stay = 0
        for parked_fact in parked.listing(session, batch):
            kinds[type(parked_fact.fact).__name__.lower()] += 1
            stay += parked_fact.fact in causes or not causes.isdisjoint(ends_of(parked_fact.fact))
        blocking = [row for row in refused if row.code is ReasonCode.LOCKED or row.stands_for_batch]
        if blocking or (refused and summary.kind is BatchKind.HIDDEN):
            would = of_parked((blocking or refused)[0]).advice
        elif summary.kind is BatchKind.WHOLE:
            would = (
                f"'nsync conflict accept \"{batch}\" --partial' would write about {summary.facts - stay} and leave"
                f" {stay}; --dry-run shows which"
            )
        else:
            would = parked.why_not_accepted(batch, summary.kind)
        return BatchReport(dict(sorted(kinds.items())), _time(summary.since_ms), would)

    def unknown_name(self) -> Optional[str]:
        """Says that the name is that of no DID, scope, RSE or batch here; None if it is."""
        if self or self._name is None:
            return None
        tx, (scope, _, name) = self._tx, self._name.partition(":")
        if scope and name:
            return names.no_did(tx.connection, tx.charter, Did(scope, name))
        rses = [subject_of(rse.fact) for rse in Rows(tx.session, self.instance).all_rses()]
        known = {*self._all_batches, *rses, *names.scopes(tx.connection, tx.charter)}
        if self._name in known:
            return None
        return f"there is no parked changeset, scope or RSE {self._name!r} here{hint(self._name, known)}"


@contextmanager
def unresolved(name: Optional[str] = None) -> Iterator[Unresolved]:
    """Reads what is unresolved at the instance that rucio.cfg names: everything, or what concerns
    one DID (SCOPE:NAME), scope, RSE (INSTANCE/RSE) or batch. Raises ConfigError."""
    settings = config.read_public()
    with reading(get_engine()) as connection, Session(connection) as session:
        yield Unresolved(RucioTransaction(session, settings.charter, settings.me), name)


def conflict_json(conflict: Conflict) -> dict[str, str]:
    """Returns a conflict as `--json` prints it."""
    return {field: getattr(conflict, field) for field in ("rule", "winner", "loser", "resolve", "stamps")}


def fact_json(row: ParkedFact) -> dict[str, Any]:
    """Returns a parked fact as `--json` prints it."""
    return {
        "fact": str(row.fact),
        "batch": row.batch,
        "reason": row.reason,
        "is_cause": row.is_cause,
        "since_ms": row.since_ms,
        "since": _time(row.since_ms),
    }


def _row(row: Optional[Entry], shown: Optional[Entry], code: ReasonCode) -> str:
    if row is None:
        return "no row"
    if isinstance(row, DidEntry) and isinstance(shown, DidEntry) and not row.identity.agrees(shown.identity):
        return f"another DID of this name: {row.identity}"
    if isinstance(row, DidEntry) and code is ReasonCode.TWIN:
        return f"another DID of this name: a private {row.identity}"
    return "it has a row"


def _time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, timezone.utc).isoformat(timespec="seconds")
