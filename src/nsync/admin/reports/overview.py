"""Reads all that the dashboard shows at once, from one snapshot."""

from __future__ import annotations

from typing import NamedTuple

from nsync.admin import peers, status
from nsync.admin.copies import copy_list
from nsync.admin.copies.copy_list import CopySpread
from nsync.admin.copies.doubts import Doubts
from nsync.admin.peers import PeerReport
from nsync.admin.reports import instances, problems
from nsync.admin.reports.instances import InstanceRow
from nsync.admin.reports.problems import Problems
from nsync.admin.reports.snapshot import snapshot
from nsync.admin.status import CheckedInstance
from nsync.clocks import wall_ms
from nsync.node import config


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
