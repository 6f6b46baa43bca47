"""Compares Rucio's rows with the catalogue, and repairs other instances' data on request."""

from nsync.rucio_bridge.diagnosis.drift.compare import (
    DRIFT,
    EXTRA,
    OUTRULED,
    STANDINGS,
    UNHEARD,
    UNPUBLISHED,
    WITHHELD,
    Comparison,
    Difference,
)
from nsync.rucio_bridge.diagnosis.drift.repair import FACTS_MAX, RepairResult, bystanders_of

__all__ = [
    "DRIFT",
    "EXTRA",
    "FACTS_MAX",
    "OUTRULED",
    "STANDINGS",
    "UNHEARD",
    "UNPUBLISHED",
    "WITHHELD",
    "Comparison",
    "Difference",
    "RepairResult",
    "bystanders_of",
]
