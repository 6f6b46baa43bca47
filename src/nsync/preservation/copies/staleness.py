"""Tells why a stored count may not be true now. A count without a doubt is *settled*."""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple, Optional

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Subject
from nsync.instance.config import PublicSettings
from nsync.preservation.copies import job
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.completeness import concerned_by_outbox
from nsync.store import comparisons
from nsync.wording import age

NEW, INCOMPLETE, OLD, CHANGED = "new", "incomplete", "old", "changed"


class StaleReason(NamedTuple):
    """Says why a count is not settled."""

    code: str
    text: str


_NEW = StaleReason(NEW, "the node has not counted it yet")
_CHANGED = StaleReason(CHANGED, "it has changed since it was counted")


class Staleness:
    """Answers within one snapshot of the database."""

    def __init__(self, tx: RucioTransaction, settings: PublicSettings, now_ms: int) -> None:
        self._tx, self._subject = tx, Subject(tx.connection, now_ms, settings)

    def of(self, dataset: PublicDataset) -> Optional[StaleReason]:
        """Returns the most serious doubt about a dataset; None if it is settled."""
        is_new = not dataset.counted_ms and dataset.did not in self._incomplete
        return _NEW if is_new else self._about(dataset.did, dataset.is_due)

    def of_container(self, did: Did) -> Optional[StaleReason]:
        """Returns a doubt about which datasets a container has."""
        return self._about(did, bool(copies.due_among(self._tx.connection, [did])))

    def of_list(self, home: Optional[str]) -> Optional[str]:
        """Says why public datasets of one organisation, or of any, may have no row yet."""
        if self.of_all is not None:
            return self.of_all.text
        tx, changed = self._tx, list(map(names_of, self.changed))
        rows = look_up(tx.session, "o.scope, o.name, o.state = 'P'", "dids_opendata o", ("o.scope", "o.name"), changed)
        public = [Did(external(scope), name) for scope, name, is_public in rows if is_public]
        is_behind = not copies.basis(tx.connection) or copies.has_due_containers(tx.connection, home)
        if is_behind or len(copies.of(tx.connection, public)) < len(public):
            return "the node has yet to look for new public datasets"
        homes = {did: tx.charter.home(did.scope) for did in copies.unlisted(tx.connection)}
        absent = [str(did) for did, organisation in homes.items() if home in (None, organisation and organisation.name)]
        return f"this Rucio lacks or withholds {some_of(absent)}; 'nsync did list' says why" if absent else None

    @cached_property
    def of_all(self) -> Optional[StaleReason]:
        """Returns a doubt that concerns each count."""
        here = self._subject.summary
        if here.is_stalled:
            return StaleReason(OLD, "the node cannot write to the database; 'nsync status' says why")
        if not here.runs:
            seen = "" if here.seen_s is None else f" (last seen {age(here.seen_s)} ago)"
            return StaleReason(OLD, f"the node is not running{seen}; start it with 'nsync serve'")
        if self._subject.schema_problem or self._subject.missing_triggers:
            return StaleReason(OLD, "the node does not notice changes in this Rucio; 'nsync status' says why")
        if self._captured is None:
            return StaleReason(OLD, "the node has yet to read changes that can concern any dataset")
        if job.has_old_basis(self._tx):
            return StaleReason(OLD, "RSEs, grants or members have changed since the node counted")
        return None

    @property
    def is_counting(self) -> bool:
        """Tells whether a working node has changes to fetch, publish or count. Waiting then ends
        doubts."""
        subject, connection = self._subject, self._tx.connection
        here = subject.summary
        if not here.runs or here.has_left or subject.schema_problem or subject.missing_triggers:
            return False
        return bool(here.waiting or job.has_old_basis(self._tx) or copies.tally(connection).due)

    @property
    def changed(self) -> set[Did]:
        """Returns what the changes in the outbox concern, unless there is a doubt `of_all`."""
        return set() if self.of_all else self._captured or set()

    @property
    def remarks(self) -> list[str]:
        """Returns what this instance may not have heard of. No count can be newer than that."""
        report = self._subject.report
        silent = [
            f"{peer.name} {'yet' if peer.failing_s is None else f'for {age(peer.failing_s)}'}"
            for peer in report.summary.peers
            if report.summary.runs and (peer.failing_s is not None or not peer.answers)
        ]
        remarks = []
        if silent:
            remarks.append(f"no exchange with {some_of(silent)}, so copies there may have changed")
        if report.progress.behind:
            remarks.append("this instance is still catching up with the others")
        return remarks

    def _about(self, did: Did, is_due: bool) -> Optional[StaleReason]:
        if did in self._short:
            return StaleReason(INCOMPLETE, self._short[did])
        if found := self._incomplete.get(did):
            what = "it" if found[0] == did else f"{found[0]}, which holds it,"
            return StaleReason(
                INCOMPLETE, f"{what} is incomplete here ({found[1]}); 'nsync did status {found[0]}' says why"
            )
        return self.of_all or (_CHANGED if is_due or did in self.changed else None)

    @cached_property
    def _short(self) -> dict[Did, str]:
        return comparisons.short_records(self._tx.connection)

    @cached_property
    def _incomplete(self) -> dict[Did, tuple[Did, str]]:
        return copies.incomplete(self._tx.connection)

    @cached_property
    def _captured(self) -> Optional[set[Did]]:
        """Returns the DIDs in the outbox, the datasets that it concerns, and the collections that
        wait for an audit; None for any."""
        roots = audit.waiting_roots(self._tx.connection)
        if roots is None:
            return None
        concerned = concerned_by_outbox(self._tx)
        if concerned is None:
            return None
        return concerned.datasets.union(self._tx.rows.collections_below(roots, set))
