"""Compares Rucio's rows with the catalogue, and repairs other instances' data on request."""

from nsync.rucio_bridge.drift.compare import STANDINGS, UNHEARD, UNPUBLISHED, Comparison, Difference
from nsync.rucio_bridge.drift.repair import RepairResult

__all__ = ["STANDINGS", "UNHEARD", "UNPUBLISHED", "Comparison", "Difference", "RepairResult"]
