"""Makes the tables of docs/developer/benchmarks.md and its picture, and puts all that is made from
the recorded results between the marks of the pages."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from benchmarks.families import FAMILIES
from benchmarks.life.family import times_logical
from benchmarks.life.workloads import WORKLOADS
from benchmarks.report import headlines, picture, recorded
from benchmarks.report.headlines import Results, fill, table
from benchmarks.results import Row, number

PAGE, PICTURE = "docs/developer/benchmarks.md", "docs/developer/workloads.svg"
_BLOCK = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end of measured -->)", re.DOTALL)


def made(root: Path) -> dict[str, str]:
    """Returns the text that each file should have. The picture is missing until `life` is
    measured."""
    results = recorded.read(root)

    def replaced(block: re.Match[str]) -> str:
        return block[1] + "".join(f"{line}\n" for line in _BLOCKS[block[2]](results)) + block[3]

    paths = (PAGE, "README.md", "docs/operator/capacity.md")
    texts = {path: _BLOCK.sub(replaced, (root / path).read_text(encoding="utf-8")) for path in paths}
    if "life" in results:
        texts[PICTURE] = picture.draw([_line(name, row) for name, row in _workload_rows(results).items()])
    return texts


def write(root: Path) -> None:
    for path, text in made(root).items():
        (root / path).write_text(text, encoding="utf-8")


def _workload_rows(results: Results) -> dict[str, Row]:
    rows = {row.name: row for row in results["life"].rows}
    return {name: rows[f"life_{name}"] for name in WORKLOADS}


def _line(name: str, row: Row) -> picture.Line:
    return picture.Line(WORKLOADS[name].title, row.value, row.figures["logical"] / row.figures["floor"])


def _workloads(results: Results) -> Iterator[str]:
    if "life" not in results:
        yield "The workloads are not yet measured."
        return
    rows = _workload_rows(results)
    yield from (f"![The CPU of each workload with nsync and with logical replication.]({Path(PICTURE).name})", "")
    heads: tuple[str, ...] = (
        "workload",
        "all, × logical replication",
        "transfer, × bare rows",
        "triggers",
        "comparing",
    )
    yield from table(heads, [_ratios(name, row) for name, row in rows.items()])
    yield from ("", "The same in CPU microseconds for each file, dataset or changeset:", "")
    heads = ("workload", "size", "sender", "receiver", "logical replication", "bare rows (least to most)", "growth")
    yield from table(heads, [_microseconds(name, row) for name, row in rows.items()])


def _ratios(name: str, row: Row) -> tuple[str, ...]:
    us = row.figures
    beside = [number(us[key] / us["floor"]) if us[key] else "" for key in ("writer", "checks")]
    return (
        WORKLOADS[name].title,
        f"**{number(times_logical(us))}**",
        number(row.value),
        *beside,
    )


def _microseconds(name: str, row: Row) -> tuple[str, ...]:
    (title, unit, _), us = WORKLOADS[name], {key: number(value) if value else "" for key, value in row.figures.items()}
    floors = f"{us['floor']} ({us['floor_least']} to {us['floor_most']})"
    return title, f"{us['units']} {unit}s", us["sender"], us["receiver"], us["logical"], floors, us.get("growth", "")


def _rows(results: Results) -> Iterator[str]:
    lines = []
    for family in FAMILIES:
        if family not in results:
            lines.append((f"`{family}`", headlines.NOT_MEASURED))
            continue
        label = f"`{family}`"
        for row in filter(_is_listed, results[family].rows):
            lines.append((label, f"**{number(row.value)}** {row.what}"))
            label = ""
    yield from table(("family", "result"), lines)


def _is_listed(row: Row) -> bool:
    """Leaves out the workloads, which have their own tables, and comparisons with past releases."""
    is_workload = row.name in {f"life_{name}" for name in WORKLOADS}
    return not is_workload and "_vs_released" not in row.name


def _run(results: Results) -> Iterator[str]:
    """Names the one run of all results, or else the commit of each family."""
    runs, machines = {one.run for one in results.values()}, sorted({one.run.machine for one in results.values()})
    if len(runs) == 1:
        (run,), loads = runs, [one.load for one in results.values() if one.load is not None]
        load = f" The load was at most {max(loads)} when a family began." if loads else ""
        yield from fill(f"All figures are from one run of commit {run.commit}, on {run.machine}.{load}")
        return
    for at, machine in enumerate(machines):
        there = [name for name in FAMILIES if name in results and results[name].run.machine == machine]
        named = ", ".join(f"`{name}` at {results[name].run.commit}" for name in there)
        opening = "" if at else "The figures are from several runs, and each describes nsync at its own commit. "
        yield from fill(f"{opening}On {machine}: {named}.")


_BLOCKS: Mapping[str, Callable[[Results], Iterator[str]]] = {
    "workloads": _workloads,
    "rows": _rows,
    "run": _run,
    "headlines": headlines.readme,
    "portal": headlines.portal,
    "disk": headlines.disk,
    "memory": headlines.memory,
    "time": headlines.time,
    "joining": headlines.joining,
    "network": headlines.network,
}
"""Gives for the name of each mark the lines that follow it."""
