"""Holds what a family yields: rows, and their goals."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple, Optional


class Row(NamedTuple):
    """Holds one measurement. `what` continues the number: its unit, and what was measured beside it
    in the same run. `figures` has further numbers, from which the pages are made. Usually `ours`
    and `rival` are the two sides of a comparison in one unit, and `units` is its size."""

    name: str
    value: float
    what: str
    figures: Mapping[str, float] = {}


class Goal(NamedTuple):
    """Says what a row should reach (`least`), or not exceed (`most`)."""

    least: Optional[float] = None
    most: Optional[float] = None

    def met(self, value: float) -> bool:
        return (self.least is None or value >= self.least) and (self.most is None or value <= self.most)

    def __str__(self) -> str:
        return f"≥ {number(self.least)}" if self.least is not None else f"≤ {number(self.most or 0)}"


class Spent(NamedTuple):
    """Holds the CPU seconds of the process, and the seconds of the clock."""

    cpu_s: float
    wall_s: float


def timed(work: Callable[[], object]) -> Spent:
    cpu, wall = time.process_time(), time.perf_counter()
    work()
    return Spent(time.process_time() - cpu, time.perf_counter() - wall)


def number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
