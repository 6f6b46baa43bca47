"""Reads all that the dashboard shows at once, from one snapshot."""

from __future__ import annotations

from typing import NamedTuple

from nsync.clocks import wall_ms
from nsync.instance import config
from nsync.instance.snapshot import snapshot
from nsync.monitoring import instances, peers, problems, status
from nsync.monitoring.instances import InstanceRow
from nsync.monitoring.peers import PeerReport
from nsync.monitoring.problems import Problems
from nsync.monitoring.status import CheckedInstance
from nsync.preservation.copies import report as copy_list
from nsync.preservation.copies.report import CopySpread
from nsync.preservation.copies.staleness import Doubts


class Overview(NamedTuple):
    """Holds the state of one instance and its peers."""

    status: CheckedInstance
    instances: list[InstanceRow]
    problems: Problems
    peers: list[PeerReport]
    copies: CopySpread


def report() -> Overview:
    """Reads the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        found = status.report_of(tx.connection, settings, wall_ms())
        grouped = problems.grouped(tx, found.report.summary)
        rows = instances.rows(settings.me.name, found.report.summary, grouped.to_do())
        spread = copy_list.spread(tx, Doubts(tx, settings, wall_ms()))
        return Overview(found, rows, grouped, peers.listing_of(tx.connection, settings), spread)
