"""Checks what must hold after the faults: the honest instances agree, and their result is correct.

agreement    every row of every shared table is the same
catalogue    catalogue and conflicts equal those of the reference for the same segments
kept         what one of them acknowledged, all of them have
shown        nothing that was visible anywhere has vanished, unless it was retracted
released     no segment of an honest author still waits
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nsync.core.log.segment import segment_name
from nsync.core.namespace.keys import Fact
from tests.models.reference.world import History
from tests.support.simulator.host import Host
from tests.support.simulator.ledger import Ledger, require
from tests.support.simulator.peer import Peer
from tests.support.stores.outcomes import by_the_rules, outcome_of

DIFFERENCES_SHOWN = 3


def check_agreement(hosts: Sequence[Host]) -> None:
    """Raises BrokenPromise unless all hosts hold the same."""
    first, *others = hosts
    mine = first.peer.tables()
    for other in others:
        for table, rows in other.peer.tables().items():
            only = [
                sorted(map(repr, set(a) - set(b)))[:DIFFERENCES_SHOWN]
                for a, b in ((mine[table], rows), (rows, mine[table]))
            ]
            require(
                rows == mine[table],
                f"{table} differs: only {first.name} has {only[0]}; only {other.name} has {only[1]}",
            )


def check_catalogue(name: str, peer: Peer) -> None:
    """Raises BrokenPromise unless what `peer` shows follows from the segments that it has
    applied."""
    segments = sorted(peer.applied_segments(), key=lambda s: (s.header.stamp, s.header.author))  # a causal order
    found, wanted = outcome_of(*peer.catalogue()), by_the_rules(History(peer.charter, segments))
    _compare(f"the catalogue of {name}", found.shown, wanted.shown)
    _compare(f"the conflicts of {name}", found.reports, wanted.reports)


def check_kept(ledger: Ledger, hosts: Sequence[Host]) -> None:
    """Raises BrokenPromise unless each of `hosts` has what any of them acknowledged."""
    acknowledged = {hash_: host.name for host in hosts for hash_ in ledger.acknowledged[host.name]}
    for host in hosts:
        lost = sorted(set(acknowledged) - {row.hash for row in host.peer.rows()})
        for hash_ in lost[:1]:
            header = ledger.headers[hash_]
            name = segment_name(header.author, header.first, header.last)
            require(False, f"{acknowledged[hash_]} had {name}, and {host.name} never got it")


def check_released(ledger: Ledger, hosts: Sequence[Host]) -> None:
    """Raises BrokenPromise if a segment of one of `hosts` still waits at another one that has all
    its deps."""
    authors: dict[bytes, str] = {host.author: host.name for host in hosts}
    for host in hosts:
        stored = {row.hash for row in host.peer.rows()}
        for row in host.peer.rows():
            if row.author in authors and not row.is_applied:
                what = f"{segment_name(row.author, row.first, row.last)} of {authors[row.author]}"
                require(
                    not ledger.past(row.hash) <= stored,
                    f"{what} is not applied at {host.name}, which has all that it names",
                )


def check_shown(ledger: Ledger, hosts: Sequence[Host]) -> None:
    """Raises BrokenPromise unless each of `hosts` shows every permanent dataset that one of them
    has ever shown."""
    wanted = {one for host in hosts for one in ledger.shown[host.name]} - ledger.void
    for host in hosts:
        gone = sorted(wanted - host.peer.permanent_datasets())
        require(not gone, f"{', '.join(gone)} was seen, nobody has taken it back, and {host.name} does not show it")


def _compare(what: str, found: Mapping[Fact, object], wanted: Mapping[Fact, object]) -> None:
    for key in sorted({*found, *wanted}, key=str):
        require(
            found.get(key) == wanted.get(key),
            f"{what}: {key} is {found.get(key)}, and the reference says {wanted.get(key)}",
        )
