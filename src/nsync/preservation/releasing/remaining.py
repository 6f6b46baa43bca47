"""Finds out who would still have a right copy of the files that lose their protection here.

Rows only say whom to ask. A copy remains if it counts (`copies.definition`), and its storage has
just answered rightly.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Optional

from nsync.core.charter.charter import organisation_of
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.foreign_storage import normal_addresses
from nsync.preservation.copies.count import Counting, JudgedFile
from nsync.preservation.copies.definition import is_cache
from nsync.preservation.copies.reasons import REASONS, SAME_ADDRESS
from nsync.preservation.releasing.marks import IS_LASTING_LOCK
from nsync.preservation.releasing.outside import AddressedCopy, AskStorage
from nsync.preservation.verify import local_copies
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.replica_marks import MarkedReplica, plain_id
from nsync.rucio_bridge.sums import Sums

ENOUGH = 2
"""With how many other organisations a copy here may go without an option."""


class CopyLoss(NamedTuple):
    """Counts the replicas that would lose their protection."""

    files: int = 0
    last: int = 0
    """For how many of them no other right copy was found."""
    second: int = 0
    """For how many of them only one other organisation has one."""
    example: Optional[Did] = None
    """Names a last copy, or else a second one."""
    why: str = ""
    """Why its other replicas are no copies."""
    replaced: int = 0
    """How many further ones have a right copy under a lasting rule at another RSE here."""


@dataclass
class _Search:
    """The search for the other copies of one replica."""

    did: Did
    unasked: deque[AddressedCopy] = field(default_factory=deque)
    holders: set[str] = field(default_factory=set)
    """The organisations whose other instances have answered rightly."""
    stays_here: bool = False
    """Whether a lasting rule protects a right copy at another RSE of this instance."""
    faults: list[str] = field(default_factory=list)

    def next_to_ask(self) -> Optional[AddressedCopy]:
        while self.unasked and not self.stays_here and len(self.holders) < ENOUGH:
            other = self.unasked.popleft()
            if organisation_of(other.rse.fact.instance) not in self.holders:
                return other
        return None


class RemainingCopies:
    """Looks once at all replicas of a command, page by page."""

    def __init__(
        self, database: RucioDatabase, ask: AskStorage, must_read: bool, heard: Optional[Collection[str]]
    ) -> None:
        """With `must_read`, all bytes of one other copy of each file are read. If `heard` is given,
        only the copies of these instances count."""
        self._database, self._ask, self._must_read, self._heard = database, ask, must_read, heard
        self.loss = CopyLoss()
        self.files_seen = self.bytes_seen = 0
        self.datasets: set[Did] = set()
        """The shared datasets of these files."""
        self.instances: set[str] = set()
        """The other instances whose copies count by the rows."""

    def look_at(self, page: Sequence[MarkedReplica]) -> None:
        """Adds some replicas to `loss`. No transaction is open while storages are asked."""
        with self._database.reading() as tx:
            searches = self._searches(tx, page)
        while questions := [(search, other) for search in searches if (other := search.next_to_ask()) is not None]:
            first = [(search, other) for search, other in questions if not search.holders]
            further = [(search, other) for search, other in questions if search.holders]
            self._ask_about(first, self._must_read)
            self._ask_about(further, must_read=False)
        for search in searches:
            if search.stays_here:
                self.loss = self.loss._replace(replaced=self.loss.replaced + 1)
            else:
                self._add(search)
        self.files_seen += len(page)

    def _ask_about(self, questions: Sequence[tuple[_Search, AddressedCopy]], must_read: bool) -> None:
        faults = self._ask([other for _, other in questions], must_read)
        for (search, other), fault in zip(questions, faults):
            if fault:
                search.faults.append(fault)
            elif other.rse.fact.instance == self._database.me.name:
                search.stays_here = True
            else:
                search.holders.add(organisation_of(other.rse.fact.instance))

    def _add(self, search: _Search) -> None:
        loss = self.loss._replace(files=self.loss.files + 1)
        if not search.holders:
            is_example, loss = not loss.last, loss._replace(last=loss.last + 1)
        elif len(search.holders) < ENOUGH:
            is_example, loss = loss.example is None, loss._replace(second=loss.second + 1)
        else:
            is_example = False
        self.loss = loss._replace(example=search.did, why=some_of(search.faults)) if is_example else loss

    # ---- whom to ask

    def _searches(self, tx: RucioTransaction, page: Sequence[MarkedReplica]) -> list[_Search]:
        files = {replica.did for replica in page}
        rows = local_copies.with_addresses(tx.session, list(local_copies.of_files(tx.session, files).values()))
        rses = tx.rows.rses({copy.rse_id for copy in rows})
        stored: dict[Did, dict[str, AddressedCopy]] = defaultdict(dict)
        for copy in rows:
            stored[copy.did][copy.rse_id] = AddressedCopy(rses[copy.rse_id], copy)
        judged, protected = Counting(Sums(tx)).of_files(files), _protected(tx, files)
        searches = []
        for did, rse_id in page:
            if (own := stored[did].get(rse_id)) is not None:
                others = [other for other in stored[did].values() if other is not own and other.copy.is_available]
                others.sort(key=lambda other: (other.rse.fact.instance != tx.me.name, other.rse.name))
                searches.append(self._search(own, others, judged[did], protected))
                self.datasets.update(judged[did].datasets)
                self.bytes_seen += own.copy.bytes
        return searches

    def _search(
        self,
        own: AddressedCopy,
        others: Sequence[AddressedCopy],
        judged: JudgedFile,
        protected: Collection[MarkedReplica],
    ) -> _Search:
        search, seen = _Search(own.copy.did), normal_addresses(own.copy.pfns)
        for other in others:
            if not seen.isdisjoint(normal_addresses(other.copy.pfns)):
                search.faults.append(f"it is the same file as at {other.rse.name}, which the reaper would delete too")
                return search
        if judged.reasons.get(own.rse.id) == SAME_ADDRESS:  # known also where no address can be made
            search.faults.append(REASONS[SAME_ADDRESS])
            return search
        for other in others:
            addresses = normal_addresses(other.copy.pfns)
            if other.rse.fact.instance == self._database.me.name:
                is_held = MarkedReplica(search.did, other.rse.id) in protected and not is_cache(other.rse)
                why = "" if is_held else "no permanent rule protects them"
            else:
                why = self._why_not_at(other, judged)
            if not why and not seen.isdisjoint(addresses):
                why = REASONS[SAME_ADDRESS]
            if why:
                search.faults.append(f"the files at {other.rse.name} do not count: {why}")
            else:
                search.unasked.append(other)
                seen |= addresses
        return search

    def _why_not_at(self, other: AddressedCopy, judged: JudgedFile) -> str:
        """Says why the replica of another instance must not be relied on; empty if it may."""
        instance, reason = other.rse.fact.instance, judged.reasons.get(other.rse.id)
        if reason is None:
            return "the RSE is closed for reading, or their holder has retracted them"
        if reason:
            return REASONS[reason]
        home = self._database.charter.home(other.copy.did.scope)
        if not judged.datasets and (home is None or home.name != organisation_of(instance)):
            return "they are in no shared dataset, so their holder may be deleting them without notice"
        self.instances.add(instance)
        if self._heard is not None and instance not in self._heard:
            return f"there was no exchange with the node of {instance}, so it may be deleting them too"
        return ""


def _protected(tx: RucioTransaction, files: Collection[Did]) -> set[MarkedReplica]:
    """Returns the replicas of these files that have a lasting lock."""
    columns = f"l.scope, l.name, {plain_id('l.rse_id')} AS rse, ({IS_LASTING_LOCK}) AS lasts"
    rows = look_up(tx.session, columns, "locks l", ("l.scope", "l.name"), list(map(names_of, files)))
    return {MarkedReplica(Did(external(scope), name), rse_id) for scope, name, rse_id, lasts in rows if lasts}
