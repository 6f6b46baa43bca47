"""Tells why a stored count may be out of date. A count without such a reason is *settled*."""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple, Optional

from nsync.common.wording import age
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Subject
from nsync.instance.config import PublicSettings
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.completeness import concerned_by_outbox
from nsync.rucio_bridge.copies import job
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import PublicDataset
from nsync.store import comparisons

NEW, INCOMPLETE, OLD, CHANGED = "new", "incomplete", "old", "changed"


class StaleReason(NamedTuple):
    """Says why a count is not settled. In JSON, the code has the key `doubt`."""

    code: str
    text: str


_NEW = StaleReason(NEW, "the node has not counted it yet")
_CHANGED = StaleReason(CHANGED, "it has changed since it was counted")


class Staleness:
    """Finds the reasons why counts are not settled, within one snapshot of the database."""

    def __init__(self, tx: RucioTransaction, settings: PublicSettings, now_ms: int) -> None:
        self._tx = tx
        self._subject = Subject(tx.connection, now_ms, settings)

    def of(self, dataset: PublicDataset) -> Optional[StaleReason]:
        """Returns the most serious reason why a dataset's count is not settled; None if it is."""
        if not dataset.counted_ms and dataset.did not in self._incomplete:
            return _NEW
        return self._about(dataset.did, dataset.is_due)

    def of_container(self, did: Did) -> Optional[StaleReason]:
        """Returns why the list of a container's datasets may be out of date; None if it is not."""
        return self._about(did, bool(copies.due_among(self._tx.connection, [did])))

    def of_list(self, home: Optional[str]) -> Optional[str]:
        """Says why public datasets of the organisation `home`, or of any, may be missing from the
        table of counts; None if none can be."""
        if self.of_all is not None:
            return self.of_all.text
        if self._may_have_new_datasets(home):
            return "the node has yet to look for new public datasets"
        absent = []
        for did in copies.unlisted(self._tx.connection):
            its_home = self._tx.charter.home(did.scope)
            if home is None or (its_home is not None and its_home.name == home):
                absent.append(str(did))
        if absent:
            return f"this Rucio lacks or withholds {some_of(absent)}; 'nsync did list' says why"
        return None

    def _may_have_new_datasets(self, home: Optional[str]) -> bool:
        """Tells whether the node has yet to list a container, or to add a DID that a user has just
        made PUBLIC."""
        tx = self._tx
        changed = list(map(names_of, self.changed))
        rows = look_up(tx.session, "o.scope, o.name, o.state = 'P'", f"{OPEN.name} o", ("o.scope", "o.name"), changed)
        changed_public = [Did(external(scope), name) for scope, name, is_public in rows if is_public]
        if not copies.basis(tx.connection) or copies.has_due_containers(tx.connection, home):
            return True
        return len(copies.of(tx.connection, changed_public)) < len(changed_public)

    @cached_property
    def of_all(self) -> Optional[StaleReason]:
        """Returns a reason that concerns every count, if there is one."""
        node = self._subject.summary
        if node.is_stalled:
            return StaleReason(OLD, "the node cannot write to the database; 'nsync status' says why")
        if not node.runs:
            seen = "" if node.seen_s is None else f" (last seen {age(node.seen_s)} ago)"
            return StaleReason(OLD, f"the node is not running{seen}; start it with 'nsync serve'")
        if self._subject.schema_problem or self._subject.missing_triggers:
            return StaleReason(OLD, "the node does not notice changes in this Rucio; 'nsync status' says why")
        if self._captured is None:
            return StaleReason(OLD, "the node has not read all local changes yet, and they may concern any dataset")
        if job.has_old_basis(self._tx):
            return StaleReason(OLD, "RSEs, grants or members have changed since the node counted the copies")
        return None

    @property
    def is_counting(self) -> bool:
        """Tells whether a working node has changes to fetch, publish or count. If so, counts will
        settle when the caller waits."""
        subject = self._subject
        node = subject.summary
        if not node.runs or node.has_left or subject.schema_problem or subject.missing_triggers:
            return False
        return bool(node.waiting or job.has_old_basis(self._tx) or copies.tally(self._tx.connection).due)

    @property
    def changed(self) -> set[Did]:
        """Returns the DIDs that changes in the outbox concern. It is empty if `of_all` has a
        reason, since no count is settled then."""
        if self.of_all:
            return set()
        return self._captured or set()

    @property
    def remarks(self) -> list[str]:
        """Returns sentences about news of the others that this instance may not have received. Even
        a settled count knows nothing of those."""
        report = self._subject.report
        silent_peers = []
        for peer in report.summary.peers if report.summary.runs else ():
            if peer.failing_s is not None:
                silent_peers.append(f"{peer.name} for {age(peer.failing_s)}")
            elif not peer.answers:
                silent_peers.append(f"{peer.name} yet")
        remarks = []
        if silent_peers:
            remarks.append(f"no exchange with {some_of(silent_peers)}, so copies there may have changed")
        if report.progress.behind:
            remarks.append("this instance is still catching up with the others")
        return remarks

    def _about(self, did: Did, is_due: bool) -> Optional[StaleReason]:
        """Returns the most serious reason for a dataset or container. Missing files come first,
        since another count would not bring them."""
        if did in self._short_records:
            return StaleReason(INCOMPLETE, self._short_records[did])
        if did in self._incomplete:
            collection, cause = self._incomplete[did]
            what = "it" if collection == did else f"{collection}, which contains it,"
            text = f"{what} is incomplete here ({cause}); 'nsync did status {collection}' says why"
            return StaleReason(INCOMPLETE, text)
        if self.of_all is not None:
            return self.of_all
        if is_due or did in self.changed:
            return _CHANGED
        return None

    @cached_property
    def _short_records(self) -> dict[Did, str]:
        return comparisons.short_records(self._tx.connection)

    @cached_property
    def _incomplete(self) -> dict[Did, tuple[Did, str]]:
        return copies.incomplete(self._tx.connection)

    @cached_property
    def _captured(self) -> Optional[set[Did]]:
        """Returns the DIDs in the outbox, the datasets that they concern, and the collections that
        wait for an audit. Returns None if the changes can concern any dataset."""
        roots = audit.waiting_roots(self._tx.connection)
        if roots is None:
            return None
        concerned = concerned_by_outbox(self._tx)
        if concerned is None:
            return None
        return concerned.datasets.union(self._tx.rows.collections_below(roots, set))
