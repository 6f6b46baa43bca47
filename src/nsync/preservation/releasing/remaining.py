"""Finds out who would still have an intact copy of the files that lose their protection here.

Rucio's rows only say whom to ask. A copy remains if it counts (`copies.definition`), and its
storage has just confirmed it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Optional

from nsync.core.charter.charter import organisation_of
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.preservation.releasing.marks import IS_LASTING_LOCK
from nsync.preservation.releasing.outside import AddressedCopy, AskStorage
from nsync.preservation.verify import local_copies
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.foreign_storage import normal_addresses
from nsync.rucio_access.tables import bystanders
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.replica_marks import MarkedReplica, plain_id
from nsync.rucio_bridge.copies.count import Counting, JudgedFile
from nsync.rucio_bridge.copies.definition import is_cache
from nsync.rucio_bridge.copies.reasons import REASONS, SAME_ADDRESS
from nsync.rucio_bridge.sums import Sums
from nsync.store.catalogue import withdrawals

ENOUGH = 2
"""How many other organisations must have a file, so that its release needs no option."""


class CopyLoss(NamedTuple):
    """Counts the replicas that would lose their protection."""

    files: int = 0
    last: int = 0
    """For how many of them no other intact copy was found."""
    second: int = 0
    """For how many of them only one other organisation has one."""
    example: Optional[Did] = None
    """Names a last copy, or else a second one."""
    why: str = ""
    """Why its other replicas are no copies."""
    replaced: int = 0
    """How many further ones have an intact copy under a lasting rule at another RSE here."""
    withdrawn: int = 0
    """How many of the last copies are of files that their home has withdrawn."""


@dataclass
class _Search:
    """The search for the other copies of one replica."""

    did: Did
    unasked: deque[AddressedCopy] = field(default_factory=deque)
    """The replicas that count by Rucio's rows, and whose storage was not asked yet."""
    holders: set[str] = field(default_factory=set)
    """The organisations in which another instance has confirmed an intact copy."""
    stays_here: bool = False
    """Whether a lasting rule protects an intact copy at another RSE of this instance."""
    faults: list[str] = field(default_factory=list)
    """Why other replicas are no copies."""

    def next_to_ask(self) -> Optional[AddressedCopy]:
        """Takes the next replica that could add a holder; None if the search is over."""
        while self.unasked and not self.stays_here and len(self.holders) < ENOUGH:
            other = self.unasked.popleft()
            if organisation_of(other.rse.fact.instance) not in self.holders:
                return other
        return None


class RemainingCopies:
    """Looks once at all replicas of a command, page by page."""

    def __init__(
        self,
        database: RucioDatabase,
        ask: AskStorage,
        aliases: Callable[[str], Collection[str]],
        must_read: bool,
        heard: Optional[Collection[str]],
        failed: Mapping[MarkedReplica, str],
    ) -> None:
        """With `must_read`, a copy counts only if all its bytes are read. If `heard` is given, only
        the copies of these instances count. Those that have `failed` before do not."""
        self._database = database
        self._ask = ask
        self._aliases = aliases
        """Returns the other names of a host, since two RSEs may name one storage differently."""
        self._must_read = must_read
        self._heard = heard
        self.failed = dict(failed)
        """The other replicas that their storage has not confirmed, each with the fault."""
        self.loss = CopyLoss()
        self.files_seen = self.bytes_seen = 0
        self.datasets: set[Did] = set()
        """The shared datasets of these files."""
        self.instances: set[str] = set()
        """The other instances whose copies count by the rows."""
        self.bystanders: set[Did] = set()
        """The local collections that need a last copy."""

    def look_at(self, page: Sequence[MarkedReplica]) -> None:
        """Adds some replicas to `loss`. No transaction is open while storages are asked."""
        with self._database.reading() as tx:
            searches = self._searches(tx, page)
        while self._ask_one_more_each(searches):
            pass
        for search in searches:
            self._add(search)
        if last := [search.did for search in searches if not search.holders and not search.stays_here]:
            with self._database.reading() as tx:
                self.bystanders |= bystanders.of(tx.session, last)
                covering = withdrawals.covering(tx.catalogue, last)
            withdrawn = [did for did in last if did in covering]
            self.loss = self.loss._replace(withdrawn=self.loss.withdrawn + len(withdrawn))
        self.files_seen += len(page)

    def _ask_one_more_each(self, searches: Sequence[_Search]) -> bool:
        """Asks for one more replica of each file that needs it. Returns False if none does."""
        questions = []
        for search in searches:
            if (other := search.next_to_ask()) is not None:
                questions.append((search, other))
        faults = self._ask([other for _, other in questions], self._must_read)
        for (search, other), fault in zip(questions, faults):
            if fault:
                search.faults.append(fault)
                self.failed[MarkedReplica(other.copy.did, other.rse.id)] = fault
            elif other.rse.fact.instance == self._database.me.name:
                search.stays_here = True
            else:
                search.holders.add(organisation_of(other.rse.fact.instance))
        return bool(questions)

    def _add(self, search: _Search) -> None:
        """Adds a finished search to `loss`. The example is the first last copy, or else the first
        second copy."""
        loss = self.loss
        if search.stays_here:
            self.loss = loss._replace(replaced=loss.replaced + 1)
            return
        is_example = False
        if not search.holders:
            is_example = loss.last == 0
            loss = loss._replace(last=loss.last + 1)
        elif len(search.holders) < ENOUGH:
            is_example = loss.example is None
            loss = loss._replace(second=loss.second + 1)
        if is_example:
            loss = loss._replace(example=search.did, why=some_of(search.faults))
        self.loss = loss._replace(files=loss.files + 1)

    # ---- whom to ask

    def _searches(self, tx: RucioTransaction, page: Sequence[MarkedReplica]) -> list[_Search]:
        """Reads all replicas of the marked files, and begins a search for each marked one that
        still exists."""
        files = {replica.did for replica in page}
        replicas_of = _replicas_by_file(tx, files)
        judged = Counting(Sums(tx)).of_files(files)
        protected = _protected(tx, files)
        searches = []
        for did, rse_id in page:
            released = replicas_of[did].get(rse_id)
            if released is None:
                continue
            others = [other for other in replicas_of[did].values() if other is not released and other.copy.is_available]
            # Own RSEs come first, since a copy that stays here ends the search.
            others.sort(key=lambda other: (other.rse.fact.instance != tx.me.name, other.rse.name))
            searches.append(self._search(released, others, judged[did], protected))
            self.datasets.update(judged[did].datasets)
            self.bytes_seen += released.copy.bytes
        return searches

    def _search(
        self,
        released: AddressedCopy,
        others: Sequence[AddressedCopy],
        judged: JudgedFile,
        protected: Collection[MarkedReplica],
    ) -> _Search:
        """Sorts the other replicas of a file into those to ask for, and those that do not count."""
        search = _Search(released.copy.did)
        seen_addresses = normal_addresses(released.copy.pfns, self._aliases)
        # If another RSE has the very same file, the reaper would delete that too. Then no replica
        # is asked for, and the release counts as that of a last copy.
        for other in others:
            if not seen_addresses.isdisjoint(normal_addresses(other.copy.pfns, self._aliases)):
                search.faults.append(f"it is the same file as at {other.rse.name}, which the reaper would delete too")
                return search
        if judged.reasons.get(released.rse.id) == SAME_ADDRESS:  # known also where no address can be made
            search.faults.append(REASONS[SAME_ADDRESS])
            return search

        for other in others:
            addresses = normal_addresses(other.copy.pfns, self._aliases)
            if other.rse.fact.instance == self._database.me.name:
                why = _why_not_here(other, protected)
            else:
                why = self._why_not_at(other, judged)
            why = why or self.failed.get(MarkedReplica(other.copy.did, other.rse.id), "")
            if not why and not seen_addresses.isdisjoint(addresses):
                why = REASONS[SAME_ADDRESS]
            if why:
                search.faults.append(f"the files at {other.rse.name} do not count: {why}")
            else:
                search.unasked.append(other)
                seen_addresses |= addresses
        return search

    def _why_not_at(self, other: AddressedCopy, judged: JudgedFile) -> str:
        """Says why the replica of another instance must not be relied on; empty if it may. It adds
        the instance to `instances` if the replica counts by the rows."""
        instance = other.rse.fact.instance
        reason = judged.reasons.get(other.rse.id)
        if reason is None:
            return "the RSE is closed for reading, or their holder no longer lists them"
        if reason:
            return REASONS[reason]
        home = self._database.charter.home(other.copy.did.scope)
        is_at_home = home is not None and home.name == organisation_of(instance)
        if not judged.datasets and not is_at_home:
            return "they are in no shared dataset, so their holder may be deleting them without notice"
        self.instances.add(instance)
        if self._heard is not None and instance not in self._heard:
            return f"there was no exchange with the node of {instance}, so it may be deleting them too"
        return ""


def _why_not_here(other: AddressedCopy, protected: Collection[MarkedReplica]) -> str:
    """Says why a replica at another own RSE must not be relied on; empty if it may."""
    if MarkedReplica(other.copy.did, other.rse.id) in protected and not is_cache(other.rse):
        return ""
    return "no permanent rule protects them"


def _replicas_by_file(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, dict[str, AddressedCopy]]:
    """Returns all replicas of these files, by file and RSE id."""
    copies = local_copies.with_addresses(tx.session, list(local_copies.of_files(tx.session, files).values()))
    rses = tx.rows.rses({copy.rse_id for copy in copies})
    by_file: dict[Did, dict[str, AddressedCopy]] = defaultdict(dict)
    for copy in copies:
        by_file[copy.did][copy.rse_id] = AddressedCopy(rses[copy.rse_id], copy)
    return by_file


def _protected(tx: RucioTransaction, files: Collection[Did]) -> set[MarkedReplica]:
    """Returns the replicas of these files that have a lasting lock."""
    columns = f"l.scope, l.name, {plain_id('l.rse_id')} AS rse, ({IS_LASTING_LOCK}) AS lasts"
    rows = look_up(tx.session, columns, "locks l", ("l.scope", "l.name"), list(map(names_of, files)))
    return {MarkedReplica(Did(external(scope), name), rse_id) for scope, name, rse_id, lasts in rows if lasts}
