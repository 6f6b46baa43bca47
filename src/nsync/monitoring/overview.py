"""Reads all that the dashboard shows at once, from one snapshot."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from nsync.common.clocks import wall_ms
from nsync.instance import config
from nsync.instance.open import snapshot
from nsync.monitoring import instances, peers, status
from nsync.monitoring.causes import Cause
from nsync.monitoring.checks.table import CHECKS
from nsync.monitoring.instances import InstanceRow
from nsync.monitoring.peers import PeerReport
from nsync.monitoring.status import CheckedInstance
from nsync.preservation.copies import report as copy_list
from nsync.preservation.copies.report import CopyOverview
from nsync.preservation.copies.staleness import Staleness


class Overview(NamedTuple):
    """The state of one instance and its peers."""

    status: CheckedInstance
    instances: list[InstanceRow]
    peers: list[PeerReport]
    copies: CopyOverview


def report() -> Overview:
    """Reads the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    me = settings.me.name
    with snapshot(settings) as tx:
        checked = status.report_of(tx.connection, settings, wall_ms())
        to_do = Counter(cause.who or me for cause in checked.causes if cause.who or not cause.is_note)
        rows = instances.rows(me, checked.report.summary, to_do)
        copies = copy_list.overview(tx, Staleness(tx, settings, wall_ms()))
        return Overview(checked, rows, peers.listing_of(tx.connection, settings), copies)


def title(cause: Cause) -> str:
    """Says in a few words what is wrong."""
    return CHECKS[cause.code].describe(cause.things)
