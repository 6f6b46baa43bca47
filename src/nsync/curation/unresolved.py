"""Reads what waits for a decision, the conflicts and the parked facts: for `nsync conflict list`
and `nsync conflict show`.

A changeset of a million files may be parked. So the parked facts are read while they are used, and
only within the `with` of `listing`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from itertools import chain, islice
from typing import Any, NamedTuple, Optional

from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import Did, ends_of
from nsync.curation import conflicts
from nsync.curation.conflicts import names_of, subject_of
from nsync.instance import config, names
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host.engine import get_engine
from nsync.rucio_bridge.parked import ParkedFact
from nsync.rucio_bridge.tables import scope_names
from nsync.rucio_bridge.tables.rows import Rows
from nsync.store.catalogue.changes import PART_FACTS
from nsync.store.sql.transactions import reading
from nsync.wording import hint


class BatchReport(NamedTuple):
    """Describes a parked batch."""

    waits: dict[str, int]
    """Says how many facts of each kind it has."""
    since: str
    accept: str
    """Says what accepting it would do, as far as this is known without trying it."""


class Unresolved:
    """Reads the conflicts and parked facts of one snapshot: all, or those that `name` names."""

    def __init__(self, tx: RucioTransaction, name: Optional[str] = None) -> None:
        self._tx, self._name = tx, name
        self._all_batches = parked.summary(tx.session)
        self.instance = tx.me.name
        self.conflicts = conflicts.listing(tx, name)
        self.batches = self._counts()
        """Says how many of these facts each batch has, the oldest batch first."""

    def __bool__(self) -> bool:
        return bool(self.conflicts or self.batches)

    def _counts(self) -> dict[str, int]:
        if self._name is None or self._name in self._all_batches:
            return {batch: one.facts for batch, one in self._all_batches.items() if self._name in (None, batch)}
        counts = Counter(one.batch for one in self.facts())
        return {batch: counts[batch] for batch in self._all_batches if batch in counts}

    def facts(self, causes: Optional[bool] = None) -> Iterator[ParkedFact]:
        """Yields the parked facts, the oldest first. `causes`: only those that do not fit
        themselves, or only the others."""
        if self._name is None or self._name in self._all_batches:
            return parked.listing(self._tx.session, self._name, causes)
        return (one for one in parked.listing(self._tx.session, causes=causes) if self._name in names_of(one.fact))

    # ---- of all batches

    def causes_by_reason(self) -> Iterator[ParkedFact]:
        """Yields the facts that this Rucio cannot take, in the order of their reasons."""
        return (one for one in parked.by_reason(self._tx.session, causes=True) if not one.batch.endswith(parked.LEFT))

    def waiting_by_reason(self) -> Iterator[ParkedFact]:
        """Yields the facts that only wait for others, in the order of their reasons."""
        return parked.by_reason(self._tx.session, causes=False)

    def kept(self) -> Iterator[ParkedFact]:
        """Yields the facts that left the shared namespace and stay in this Rucio."""
        return parked.kept(self._tx.session)

    @property
    def waiting(self) -> int:
        """Returns how many facts only wait for others."""
        return sum(one.facts - one.causes for one in self._all_batches.values())

    @property
    def has_unwritten(self) -> bool:
        """Tells whether any batch waits to be written."""
        return not all(batch.endswith(parked.LEFT) for batch in self._all_batches)

    # ---- in detail

    def details(self, most: Optional[int] = None) -> Iterator[dict[str, Any]]:
        """Yields each fact as JSON, with what Rucio's tables hold in its place. With `most`, the
        facts that do not fit come first."""
        facts = self.facts() if most is None else islice(chain(self.facts(True), self.facts(False)), most)
        rows = Rows(self._tx.session, self.instance)
        while part := list(islice(facts, PART_FACTS)):
            wanted = [one.fact for one in part]
            with scope_names.in_effect(self._tx.connection):
                here, shown = rows.read(wanted), self._tx.catalogue.entries(wanted)
            yield from ({**fact_json(one), "here": _row(here.get(one.fact), shown.get(one.fact))} for one in part)

    def batch_reports(self) -> dict[str, BatchReport]:
        """Describes each batch that has one of the facts."""
        return {batch: self._batch_report(batch) for batch in self.batches}

    def _batch_report(self, batch: str) -> BatchReport:
        summary, session = self._all_batches[batch], self._tx.session
        causes = {one.fact for one in parked.listing(session, batch, causes=True)}
        kinds: Counter[str] = Counter()
        stay = 0
        for one in parked.listing(session, batch):
            kinds[type(one.fact).__name__.lower()] += 1
            stay += one.fact in causes or not causes.isdisjoint(ends_of(one.fact))
        if batch == parked.changeset_name(batch):
            would = (
                f"'nsync conflict accept \"{batch}\" --partial' would write about {summary.facts - stay} and leave"
                f" {stay}; --dry-run shows which"
            )
        else:
            would = parked.why_not_accepted(batch, summary.facts)
        return BatchReport(dict(sorted(kinds.items())), _time(summary.since_ms), would)

    def unknown_name(self) -> Optional[str]:
        """Says that the name is that of no DID, scope, RSE or batch here; None if it is."""
        if self or self._name is None:
            return None
        tx, (scope, _, name) = self._tx, self._name.partition(":")
        if scope and name:
            return names.no_did(tx.connection, tx.charter, Did(scope, name))
        rses = [subject_of(one.fact) for one in Rows(tx.session, self.instance).all_rses()]
        known = {*self._all_batches, *rses, *names.scopes(tx.connection, tx.charter)}
        if self._name in known:
            return None
        return f"there is no batch, scope or RSE {self._name!r} here{hint(self._name, known)}"


@contextmanager
def listing(name: Optional[str] = None) -> Iterator[Unresolved]:
    """Reads what is unresolved at the instance that rucio.cfg names: everything, or what concerns
    one DID (SCOPE:NAME), scope, RSE (INSTANCE/RSE) or batch. Raises ConfigError."""
    settings = config.read_public()
    with reading(get_engine()) as connection, Session(connection) as session:
        yield Unresolved(RucioTransaction(session, settings.charter, settings.me), name)


def fact_json(one: ParkedFact) -> dict[str, Any]:
    """Returns a parked fact as `--json` prints it."""
    return {**one._asdict(), "fact": str(one.fact), "since": _time(one.since_ms)}


def _row(row: Optional[Entry], shown: Optional[Entry]) -> str:
    if row is None:
        return "no row"
    if isinstance(row, DidEntry) and isinstance(shown, DidEntry) and not row.identity.agrees(shown.identity):
        return f"another DID of this name: {row.identity}"
    return "it has a row"


def _time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, timezone.utc).isoformat(timespec="seconds")
