"""Draws the workloads beside logical replication, as SVG.

The same figures give the same bytes, so a test can tell whether the picture is that of the file. It
has a background of its own, so it can be read on a light and on a dark page.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from html import escape
from typing import NamedTuple

from benchmarks.results import number

WIDTH, LEFT, RIGHT, TOP, ROW, BOTTOM = 820, 300, 670, 78, 32, 52
"""The layout, in pixels."""
NSYNC_X, LOGICAL_X = 750, 800
"""The right ends of the two columns of values."""
_STYLE = """<style>
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.back { fill: #ffffff } .grid { stroke: #d8dee4 } .gap { stroke: #afb8c1; stroke-width: 2 }
.nsync { fill: #0969da } .logical { fill: #bc4c00 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .back { fill: #0d1117 } .grid { stroke: #2a313c } .gap { stroke: #59636e }
  .nsync { fill: #58a6ff } .logical { fill: #f0883e }
}
</style>"""


class Line(NamedTuple):
    """Holds the CPU microseconds for each file, dataset or changeset of one workload."""

    title: str
    nsync: float
    logical: float


class _Axis(NamedTuple):
    """Places values between two powers of ten."""

    least: int
    most: int

    def x(self, value: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * (math.log10(value) - self.least) / (self.most - self.least), 1)


def draw(lines: Sequence[Line]) -> str:
    powers = [math.log10(value) for line in lines for value in (line.nsync, line.logical)]
    axis = _Axis(math.floor(min(powers)), math.floor(max(powers)) + 1)
    bottom = TOP + ROW * len(lines)
    size = f'width="{WIDTH}" height="{bottom + BOTTOM}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {bottom + BOTTOM}">',
        _STYLE,
        f'<rect class="back" {size} rx="6"/>',
        *_legend(),
        *_grid(axis, bottom),
        *(part for at, line in enumerate(lines) for part in _line(line, axis, TOP + ROW * at + ROW // 2)),
    ]
    return "\n".join([*parts, "</svg>\n"])


def _legend() -> Iterator[str]:
    yield from (_circle(24, 26), _text(36, 26, "nsync", "start"))
    yield from (
        _square(106, 26),
        _text(118, 26, "logical replication, which signs, verifies and merges nothing", "start"),
    )


def _grid(axis: _Axis, bottom: int) -> Iterator[str]:
    for power in range(axis.least, axis.most + 1):
        x = axis.x(10**power)
        yield f'<path class="grid" d="M{x} {TOP}V{bottom}"/>'
        yield _text(x, bottom + 13, number(10**power), "middle")
    yield from (_circle(NSYNC_X - 8, TOP - 12), _square(LOGICAL_X - 8, TOP - 12))
    yield _text((LEFT + RIGHT) / 2, bottom + 35, "CPU µs for each file, dataset or changeset; less is better", "middle")


def _line(line: Line, axis: _Axis, y: int) -> Iterator[str]:
    ours, theirs = axis.x(line.nsync), axis.x(line.logical)
    yield _text(LEFT - 14, y, line.title, "end")
    yield f'<path class="gap" d="M{theirs} {y}H{ours}"/>'
    yield from (_square(theirs, y), _circle(ours, y))
    yield _text(NSYNC_X, y, number(line.nsync), "end", "nsync")
    yield _text(LOGICAL_X, y, number(line.logical), "end", "logical")


def _circle(x: float, y: int) -> str:
    return f'<circle class="nsync" cx="{x}" cy="{y}" r="6"/>'


def _square(x: float, y: int) -> str:
    return f'<rect class="logical" x="{x - 5:.1f}" y="{y - 5}" width="10" height="10"/>'


def _text(x: float, y: int, text: str, anchor: str, kind: str = "label") -> str:
    return f'<text class="{kind}" x="{x:.1f}" y="{y + 4}" text-anchor="{anchor}">{escape(text)}</text>'
