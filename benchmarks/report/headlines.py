"""Makes the figures of the README and of docs/operator/capacity.md from the recorded results.

A sentence whose rows are not measured is left out, or says so.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Optional

from benchmarks.life.family import times_logical
from benchmarks.life.workloads import BULK
from benchmarks.report.recorded import Result
from benchmarks.results import Row

Results = Mapping[str, Result]

COLUMNS, FILES, CHANGED_FILES = 100, 10_000_000, 1_000_000
"""Give the width of prose, and the sizes for which capacity is computed."""
NOT_MEASURED = "not yet measured"
CHANGES = ("second_replica", "replicas_deleted", "mirror_replica", "column_changed")
"""Names the workloads that change each file of the release."""


def fill(text: str, first: str = "") -> list[str]:
    indent = " " * len(first)
    return textwrap.wrap(text, COLUMNS, initial_indent=first, subsequent_indent=indent, break_on_hyphens=False)


def table(heads: Sequence[str], lines: Sequence[Sequence[str]]) -> list[str]:
    first, *others = (f"| {' | '.join(cells)} |" for cells in (heads, *lines))
    return [first, "|---" * len(heads) + "|", *others]


def by_name(results: Results) -> dict[str, Row]:
    return {row.name: row for result in results.values() for row in result.rows}


def _about(*values: float) -> str:
    """Returns a value with two digits, or the range of several."""
    ends = dict.fromkeys(f"{float(f'{value:.2g}'):,.10g}" for value in (min(values), max(values)))
    return " to ".join(ends)


# ---- the README


def readme(results: Results) -> Iterator[str]:
    rows = by_name(results)
    texts = _life(rows) if "life" in results else [f"The speed from Rucio to Rucio is {NOT_MEASURED}."]
    if "live" in results:
        texts.append(
            f"**Delay:** a small dataset is visible at an idle peer {_about(rows['commit_to_visible_ms'].value)} ms"
            f" after its commit. The delay reached {_about(rows['eight_members_lag_s'].value)} s when eight members"
            " shared the machine and all wrote continuously."
        )
    for text in texts:
        yield from fill(text, "- ")


def _life(rows: Mapping[str, Row]) -> list[str]:
    others = [times_logical(rows[f"life_{name}"].figures) for name in (*CHANGES, "datasets_public", "datasets_shared")]
    release = rows["life_release"].figures
    return [
        f"**New files:** sharing a large release takes {_about(times_logical(release))} times the CPU of PostgreSQL's logical"
        " replication, which signs and merges nothing. This includes the triggers, both nodes and their databases,"
        " comparing the result and counting copies, but not HTTP, TLS or compression.",
        f"**Other bulk changes:** adding or deleting replicas, changing a column and publishing many small datasets take"
        f" {_about(*others)} times its CPU, measured in the same way.{_attachments(rows)} Single small changes cost far"
        " more per file.",
        f"**Disk:** a new file takes {_about(release['nsync_bytes'] + release['rucio_bytes'])} bytes at every member,"
        " including Rucio's own rows and all indexes.",
    ]


def _attachments(rows: Mapping[str, Row]) -> str:
    if "life_attached" not in rows:
        return ""
    attached, detached = (_about(times_logical(rows[name].figures)) for name in ("life_attached", "life_detached"))
    return f" Attaching known files to a second dataset takes {attached} times, and detaching them {detached} times."


# ---- capacity


def portal(results: Results) -> Iterator[str]:
    if "real_size" not in results:
        yield f"This is {NOT_MEASURED}."
        return
    rows = by_name(results)
    load, sizes = rows["real_load_minutes"], rows["real_disk_bytes"].figures
    largest_ms = rows["real_unit_ms"].value * rows["real_replica_largest"].value
    lines = [
        ("publishing, receiving, comparing and counting them", f"{_about(load.value)} CPU minutes"),
        ("one new replica in the largest record, with all that follows", f"{_about(largest_ms)} CPU ms"),
        ("the memory of a node, at most", f"{rows['real_memory_mib'].value:.0f} MiB"),
        ("nsync's tables at one member", f"{_about(sizes['nsync_bytes'] / 1e9)} GB"),
        ("Rucio's tables there", f"{_about(sizes['rucio_bytes'] / 1e9)} GB"),
    ]
    yield from table((f"{load.figures['units']:,.0f} public files, two members", "measured"), lines)


def joining(results: Results) -> Iterator[str]:
    if "age" not in results:
        yield f"The time to join is {NOT_MEASURED}."
        return
    rows = by_name(results)
    each_s = (rows["age_old_cpu_ms"].value + rows["age_round_trips"].value) / 1000  # a round trip takes 1 ms
    histories = (("ten years of 100 changes a day", 365_000), ("ten years of one change in 10 s", 31_500_000))
    lines = [(history, f"{count:,}", f"{_about(count * each_s / 3600)} hours") for history, count in histories]
    yield from table(("history", "changesets", "a new member joins in about"), lines)


def disk(results: Results) -> Iterator[str]:
    if "life" not in results:
        yield f"The size of the tables is {NOT_MEASURED}."
        return
    lines, rows = [], by_name(results)
    for at, name in enumerate(("release", *CHANGES)):
        sizes = (
            f"{_about(rows[f'life_{name}'].figures[f'{whose}_bytes'] * FILES / 1e9)} GB" for whose in ("nsync", "rucio")
        )
        lines.append((f"{'then' if at else 'after'} {BULK[name].title}", *sizes))
    yield from table(("ten million files, with indexes", "nsync's tables", "Rucio's tables"), lines)
    before, small = rows[f"life_{CHANGES[-1]}"].figures, rows["life_datasets_public"].figures
    files = rows["life_release"].figures["units"]
    ours, theirs = (
        _about((small[name] - before[name]) * files / small["units"] / 1000) for name in ("nsync_bytes", "rucio_bytes")
    )
    yield ""
    yield f"A PUBLIC dataset of 1 to 10 files takes {ours} kB in nsync's tables, and {theirs} kB in Rucio's."


def memory(results: Results) -> Iterator[str]:
    rows = by_name(results)
    if "life" not in results:
        yield f"The memory for large changesets is {NOT_MEASURED}."
        return
    files = rows["life_release"].figures["units"]
    yield from fill(
        f"With changesets of {files:,.0f} files, no node needed more than {rows['life_memory_mib'].value:.0f} MiB."
    )


def time(results: Results) -> Iterator[str]:
    rows = by_name(results)

    def by_rate(name: str, rows_a_file: int = 1) -> str:
        return _duration(FILES * rows_a_file / rows[name].value if name in rows else None)

    def by_cpu(workloads: Sequence[str], side: str, files: int) -> str:
        found = [rows[f"life_{name}"].figures[side] * files / 1e6 for name in workloads if f"life_{name}" in rows]
        return _duration(max(found, default=None))

    tasks = [
        ("first publication of ten million files", by_rate("first_publish_rows_per_s", 3), "part by part"),
        ("publishing ten million new files", by_cpu(["release"], "sender", FILES), "for each changeset"),
        ("receiving them", by_cpu(["release"], "receiver", FILES), "for each changeset"),
        ("comparing and counting them, both sides together", by_cpu(["release"], "checks", FILES), "no"),
        (
            "publishing a change of one million files, made at once",
            by_cpu(CHANGES, "sender", CHANGED_FILES),
            "all the time",
        ),
        ("receiving it", by_cpu(CHANGES, "receiver", CHANGED_FILES), "all the time"),
        (
            "catching up with ten million files and their history",
            by_cpu(["new_member"], "receiver", FILES),
            "for each changeset",
        ),
        ("`nsync diff` of ten million files", by_rate("diff_files_per_s"), "no, but it keeps a snapshot open"),
        ("`nsync bridge rebuild` of ten million new files", by_rate("rebuild_files_per_s"), "all the time"),
    ]
    yield from table(("task", "takes about", "holds the [write lock](databases.md)"), tasks)


def _duration(seconds: Optional[float]) -> str:
    if seconds is None:
        return NOT_MEASURED
    if seconds >= 7200:
        return f"{_about(seconds / 3600)} hours"
    return f"{_about(seconds / 60)} minutes" if seconds >= 120 else f"{_about(seconds)} seconds"


def network(results: Results) -> Iterator[str]:
    wire = by_name(results).get("life_wire_bytes")
    size = f"about {_about(wire.value * FILES / 1e6)} MB" if wire else NOT_MEASURED
    yield f"The traffic between two nodes for ten million new files is {size}."
