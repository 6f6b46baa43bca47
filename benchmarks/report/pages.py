"""Makes the tables of docs/developer/benchmarks.md and its picture, and puts all that is made from
the recorded results between the marks of the pages."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from benchmarks.families import FAMILIES, GOALS, is_missed
from benchmarks.life.family import times_logical, whole_us
from benchmarks.life.workloads import WORKLOADS
from benchmarks.report import comparisons, headlines, picture, recorded
from benchmarks.report.headlines import Results, fill, table
from benchmarks.results import Row, number

PAGE, PICTURE = "docs/developer/benchmarks.md", "docs/developer/workloads.svg"
_BLOCK = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end of measured -->)", re.DOTALL)


def made(root: Path) -> dict[str, str]:
    """Returns the text that each file should have. The picture is missing until `life` is
    measured."""
    results = recorded.read(root)

    def replaced(block: re.Match[str]) -> str:
        return block[1] + "".join(f"{line}\n" for line in _lines(block[2], results)) + block[3]

    paths = (PAGE, "README.md", "docs/operator/capacity.md")
    texts = {path: _BLOCK.sub(replaced, (root / path).read_text(encoding="utf-8")) for path in paths}
    if "life" in results:
        texts[PICTURE] = picture.draw([_line(name, row) for name, row in _workload_rows(results).items()])
    return texts


def write(root: Path) -> None:
    for path, text in made(root).items():
        (root / path).write_text(text, encoding="utf-8")


def _lines(mark: str, results: Results) -> list[str]:
    """Returns the lines after a mark, with the commits of their figures."""
    if mark == "run":
        return list(_run(results))
    block = _BLOCKS[mark]
    lines = list(block(results))
    # A commit is named if the block would differ without its results, so none can be forgotten.
    commits = [
        commit
        for commit in sorted({result.run.commit for result in results.values()})
        if list(block({family: result for family, result in results.items() if result.run.commit != commit})) != lines
    ]
    if not commits:
        return lines
    *others, last = commits
    note = f"Measured on commits {', '.join(others)} and {last}." if others else f"Measured on commit {last}."
    return [*lines, "", *fill(note)]


def _workload_rows(results: Results) -> dict[str, Row]:
    rows = headlines.by_name(results)
    return {name: rows[f"life_{name}"] for name in WORKLOADS if f"life_{name}" in rows}


def _line(name: str, row: Row) -> picture.Line:
    return picture.Line(WORKLOADS[name].title, whole_us(row.figures), row.figures["logical"])


def _workloads(results: Results) -> Iterator[str]:
    if "life" not in results:
        yield f"The workloads are {headlines.NOT_MEASURED}."
        return
    yield from (f"![The CPU of each workload with nsync and with logical replication.]({Path(PICTURE).name})", "")
    heads = ("workload", "size", "nsync, CPU for each", "logical replication", "times as much")
    yield from table(heads, [_cells(name, row) for name, row in _workload_rows(results).items()])


def _cells(name: str, row: Row) -> tuple[str, ...]:
    workload, figures = WORKLOADS[name], row.figures
    size = f"{number(figures['units'])} {workload.unit}s"
    ours, rival = comparisons.our_cell(f"{number(whole_us(figures))} µs", row), f"{number(figures['logical'])} µs"
    return workload.title, size, ours, rival, number(times_logical(figures))


def _missed(results: Results) -> Iterator[str]:
    """Lists each row that misses its goal, with enough digits to show a narrow miss."""
    yield headlines.goals_missed(results)
    lines = [
        (f"`{row.name}`", str(GOALS[row.name]), f"**{row.value:,.5g}** {row.what}")
        for _, row in sorted(headlines.by_name(results).items())
        if is_missed(row)
    ]
    if lines:
        yield from ("", *table(("row", "goal", "result"), lines))


def _run(results: Results) -> Iterator[str]:
    """Names each commit and machine with its families, the fewest first. Recording can be resumed,
    so equal commits do not mean one run."""
    runs: dict[recorded.Run, list[str]] = {}
    for family in FAMILIES:
        if family in results:
            runs.setdefault(results[family].run, []).append(family)
    for run, families in sorted(runs.items(), key=lambda item: len(item[1])):
        if len(runs) == 1:
            subject = "All figures"
        else:
            subject = f"The figures of {', '.join(f'`{family}`' for family in families)}"
        loads = [load for family in families if (load := results[family].load) is not None]
        busy = f" The load was at most {max(loads)} when a family began." if loads else ""
        yield from fill(f"{subject} were measured on commit {run.commit}, with {run.machine}.{busy}", "- ")
    if missing := [f"`{family}`" for family in FAMILIES if family not in results]:
        yield from fill(f"These families are {headlines.NOT_MEASURED}: {', '.join(missing)}.", "- ")


_BLOCKS: Mapping[str, Callable[[Results], Iterator[str]]] = {
    "workloads": _workloads,
    **{mark: partial(comparisons.compared, lines) for mark, lines in comparisons.TABLES.items()},
    "crdt": comparisons.crdt,
    "library_life": comparisons.library_life,
    "missed": _missed,
    "headlines": headlines.readme,
    "portal": headlines.portal,
    "disk": headlines.disk,
    "memory": headlines.memory,
    "time": headlines.time,
    "audit": headlines.audit,
    "joining": headlines.joining,
    "network": headlines.network,
}
"""The function that yields the lines after each mark, by the name of the mark."""
