"""Compares each public collection in this Rucio with what its home holds (R7.9)."""

from nsync.rucio_bridge.completeness.advice import ADVICE, Actor, home_of, how_to_make_available
from nsync.rucio_bridge.completeness.digests import RowDigester
from nsync.rucio_bridge.completeness.grantee_removals import RemovalNote, Retractions, removal_notes
from nsync.rucio_bridge.completeness.losses import ERASED_MAX, erased, lost
from nsync.rucio_bridge.completeness.parts import (
    NotPublic,
    container_shortfalls,
    inventories,
    not_public,
    records_around,
)
from nsync.rucio_bridge.completeness.verdicts import CurrentVerdicts, concerned_by_outbox, current_sums

__all__ = [
    "ADVICE",
    "ERASED_MAX",
    "Actor",
    "CurrentVerdicts",
    "NotPublic",
    "RemovalNote",
    "Retractions",
    "RowDigester",
    "concerned_by_outbox",
    "container_shortfalls",
    "current_sums",
    "erased",
    "home_of",
    "how_to_make_available",
    "inventories",
    "lost",
    "not_public",
    "records_around",
    "removal_notes",
]
