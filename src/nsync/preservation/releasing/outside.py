"""Reaches what lies outside this database: storages, the DNS, and through the node the peers."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import NamedTuple

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Place
from nsync.preservation.verify import bad_copies, local_copies, probe
from nsync.preservation.verify.bad_copies import BadCopy
from nsync.preservation.verify.credentials import operator_access
from nsync.preservation.verify.local_copies import NEVER_ASKED, FileCopy
from nsync.preservation.verify.probe import Probed, Prober
from nsync.preservation.verify.probe_pool import FINDINGS, ProbePool
from nsync.preservation.verify.request import VerifyRequest
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql.transactions import retried

THREADS = 8
POLL_S = 0.3
RESTART_S_MAX = 15.0
"""How long a node may be away, as it is when the charter changes."""
EXCHANGE_S_MAX = 120.0
"""How long peers may take to answer. The node stores what it has heard at least every 30 s."""
FAILING_S_MAX = 15.0
"""How long a peer is waited for whose last exchange has failed."""


class AddressedCopy(NamedTuple):
    """A replica with its addresses."""

    rse: LocalRse
    copy: FileCopy


AskStorage = Callable[[Sequence[AddressedCopy], bool], list[str]]
"""Checks replicas, by reading all their bytes if the flag is set. Returns for each what is wrong
with it, and an empty text if it is right."""


class Outside:
    """Connects one instance's release of copies with storages and peers. Tests replace it."""

    def __init__(self, database: RucioDatabase) -> None:
        self._database = database

    @contextmanager
    def storages(self, tick: Callable[[], None]) -> Iterator[AskStorage]:
        """Provides a function that asks storages as `nsync verify` does. `tick` is called while an
        answer takes long."""
        me = self._database.me
        access = operator_access(me.url)
        with (
            Prober(False, access) as quick,
            Prober(True, access) as reading,
            closing(ProbePool((quick, reading), me.name, VerifyRequest(threads=THREADS), tick)) as pool,
        ):
            yield partial(self._ask, pool, tick)

    def _ask(
        self, pool: ProbePool, tick: Callable[[], None], files: Sequence[AddressedCopy], must_read: bool
    ) -> list[str]:
        """Does what `AskStorage` describes."""
        # All questions are queued before the first answer is awaited, so they run in parallel.
        questions = [None if local_copies.never_asked(rse) else pool.ask(rse, copy, must_read) for rse, copy in files]
        faults = []
        for (rse, copy), question in zip(files, questions):
            if question is None:
                faults.append(f"{rse.name} was not asked: {NEVER_ASKED[local_copies.never_asked(rse) or '']}")
            elif (answer := pool.answer(question)) is None:
                faults.append(pool.halts[rse.id].text)
            elif answer.outcome in FINDINGS:
                faults.append(self._note_bad(rse, copy, answer))
            elif answer.outcome == probe.RIGHT:
                faults.append("")
            else:
                faults.append(answer.text or answer.outcome)
            tick()
        return faults

    @retried
    def _note_bad(self, rse: LocalRse, copy: FileCopy, answer: Probed) -> str:
        """Returns what the operator is told of a bad replica. An own one is also stored as bad,
        unless its row has changed since it was read."""
        if rse.fact.instance != self._database.me.name:
            return f"{answer.text}; it counts as a copy until {rse.fact.instance} runs 'nsync verify', so tell them"
        with self._database.writing_rucio(snapshot=False) as tx:
            if copy.is_like(local_copies.of_files(tx.session, [copy.did]).get((rse.id, copy.did))):
                bad = BadCopy(rse.id, copy.did, FINDINGS[answer.outcome], answer.reason, wall_ms(), wall_ms())
                bad_copies.note_found(tx, bad)
        return f"{answer.text}; run 'nsync verify'"

    def aliases(self, host: str) -> Collection[str]:
        """Returns the canonical name and the IP addresses of a host; none if the DNS does not know
        it. A copy at such a host cannot be read either."""
        try:
            answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
        except (OSError, UnicodeError):
            return ()
        return {name for *_, canonical, address in answers for name in (canonical, str(address[0])) if name}

    def let_node_work(self) -> bool:
        """Waits for a moment. Tells whether a node runs."""
        end_s = time.monotonic() + RESTART_S_MAX
        while time.monotonic() < end_s:
            time.sleep(POLL_S)
            with self._database.quick_read() as tx:
                if any(node.runs(wall_ms()) for node in running_nodes.load(tx.connection)):
                    return True
        return False

    @retried
    def _ask_to_exchange(self, peers: Collection[str]) -> int:
        """Asks the node to contact these peers now. Returns how many ops this instance has
        signed."""
        with self._database.writing() as tx:
            for name in peers:
                peer_table.ask_reset(tx.connection, name, wall_ms())
            own_branch = tx.branches.own_branch(tx.me.author)
            return 0 if own_branch is None else tx.branches.by_id[own_branch].last

    def exchange(self, peers: Collection[str], since_ms: int) -> set[str]:
        """Waits until these peers have all that this instance has signed, and all that they had
        signed by then is applied here. Returns those for which that has happened in time."""
        signed_ops = self._ask_to_exchange(peers)
        began_s = time.monotonic()
        first_answers: dict[str, PeerRecord] = {}
        done: set[str] = set()
        while self.let_node_work():
            with self._database.quick_read() as tx:
                records = [record for record in peer_table.load(tx.connection) if record.name in peers]
                for record in records:
                    if (record.heads_ms or 0) >= since_ms and _has_own_ops(tx, record, signed_ops):
                        # Only the first such answer is awaited, since a busy peer always stays
                        # ahead.
                        first_answers.setdefault(record.name, record)
                done = {name for name, record in first_answers.items() if _is_applied(tx, record)}
            if not _is_worth_waiting(set(peers) - done, records, waited_s=time.monotonic() - began_s):
                break
        return done


def _has_own_ops(tx: RucioTransaction, peer: PeerRecord, seq: int) -> bool:
    """Tells whether a peer has the branch on which this database signs, up to `seq`."""
    own_branch = tx.branches.own_branch(tx.me.author)
    for head in peer.heads or ():
        if head.author == tx.me.author and head.seq >= seq:
            position = tx.branches.find(head.author, Place(head.seq, head.hash))
            if position is not None and position.branch == own_branch:
                return True
    return own_branch is None


def _is_applied(tx: RucioTransaction, peer: PeerRecord) -> bool:
    """Tells whether this database has the peer's own log up to the heads that the peer has sent."""
    for head in peer.heads or ():
        if tx.charter.key_of(head.author) is None or tx.charter.name_of(head.author) != peer.name:
            continue
        is_here = tx.branches.find(head.author, Place(head.seq, head.hash)) is not None
        if not is_here and not tx.branches.is_finished(head.author):
            return False
    return True


def _is_worth_waiting(awaited: set[str], records: Sequence[PeerRecord], waited_s: float) -> bool:
    """Tells whether to wait longer for these peers. Failing ones are given up sooner."""
    if waited_s > EXCHANGE_S_MAX:
        return False
    if waited_s > FAILING_S_MAX:
        awaited = awaited - {record.name for record in records if record.failures}
    return bool(awaited)
