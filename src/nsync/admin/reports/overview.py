"""Reads all that the dashboard shows at once, from one snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from shlex import quote
from typing import NamedTuple

from nsync.admin import peers, status
from nsync.admin.peers import PeerReport
from nsync.admin.reports.conflicts import subject_of
from nsync.admin.reports.snapshot import snapshot
from nsync.admin.status import InstanceStatus
from nsync.clocks import wall_ms
from nsync.node import config
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.database import RucioTransaction
from nsync.store.logs import progress

DECISIONS_MAX = 20
"""Limits the conflicts, and the parked facts, that are listed one by one."""


class Overview(NamedTuple):
    """Holds the state of one instance and its peers."""

    status: InstanceStatus
    peers: list[PeerReport]
    decisions: list[tuple[str, str]]


def report() -> Overview:
    """Reads the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        found = status.report_of(tx.connection, settings, wall_ms())
        return Overview(found, peers.listing_of(tx.connection, settings), list(_decisions(tx)))


def _decisions(tx: RucioTransaction) -> Iterator[tuple[str, str]]:
    for key, one in progress.conflicts(tx.connection, DECISIONS_MAX):
        text = f"{key}\nin effect: {one.winner}\noverruled: {one.loser}\nto resolve: {one.resolve}"
        yield text, f"nsync conflict show {quote(subject_of(key))}"
    causes = (one for one in parked.listing(tx.session, causes=True) if one.reason != parked.HIDDEN_REASON)
    for fact in islice(causes, DECISIONS_MAX):
        text = fact.reason if fact.batch.endswith(parked.LEFT) else f"{fact.fact} is parked: {fact.reason}"
        yield text, f"nsync conflict show {quote(subject_of(fact.fact))}"
