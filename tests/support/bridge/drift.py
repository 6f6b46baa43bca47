"""Finds and repairs drift, as `nsync diff` does."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple, Optional

from nsync.rucio_bridge.diagnosis.drift.compare import (
    DRIFT,
    Comparison,
    Difference,
)
from nsync.rucio_bridge.diagnosis.drift.repair import RepairResult
from tests.support.databases.instances import Instance


class Found(NamedTuple):
    """Holds what a comparison has found."""

    differences: list[Difference]
    counts: Counter[str]

    @property
    def drifts(self) -> set[tuple[str, str]]:
        """Returns the entry and the field of each drift, or what is wrong with the whole row."""
        return {(str(one.fact), one.field or one.what) for one in self.differences if one.standing == DRIFT}


def diff(one: Instance, scope: Optional[str] = None) -> Found:
    """Compares Rucio's rows with the catalogue, as `nsync diff` does."""
    with one.bridge.database.reading() as tx:
        finder = Comparison(tx)
        found = list(finder.differences(scope))
        assert finder.compared or scope
        return Found(found, finder.counts)


def repair_all(one: Instance) -> RepairResult:
    """Repairs all drift, as `nsync diff --repair` does."""
    one.now_ms += 1000
    return one.bridge.repair_drift(None, one.now_ms)
