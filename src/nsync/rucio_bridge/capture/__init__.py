"""Notices which rows users of this Rucio have changed: by triggers, polls and audits."""

from nsync.rucio_bridge.capture.outbox import request_publication
from nsync.rucio_bridge.capture.outbox_watch import Watch
from nsync.rucio_bridge.capture.outgoing import Outgoing, at_private_rses, count_outgoing
from nsync.rucio_bridge.capture.partitions import audit_lost_partitions
from nsync.rucio_bridge.capture.polling import PollingSettings

__all__ = [
    "Outgoing",
    "PollingSettings",
    "Watch",
    "at_private_rses",
    "audit_lost_partitions",
    "count_outgoing",
    "request_publication",
]
