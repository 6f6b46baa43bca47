"""Makes the figures of the README and of docs/operator/capacity.md from the recorded results.

A sentence whose rows are not measured is left out, or says so.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Optional

from benchmarks.families import GOALS, is_missed
from benchmarks.life.family import times_logical, whole_us
from benchmarks.life.workloads import ATTACHMENTS, BULK, WORKLOADS
from benchmarks.report.recorded import Result
from benchmarks.results import Row

Results = Mapping[str, Result]

COLUMNS, FILES, CHANGED_FILES = 100, 10_000_000, 1_000_000
"""The width of prose, and the sizes for which capacity is computed."""
NOT_MEASURED = "not yet measured"
LOGICAL = "PostgreSQL's logical replication"
CHANGES = ("second_replica", "replicas_deleted", "mirror_replica", "column_changed")
"""The workloads that change each file of the release."""


def fill(text: str, first: str = "") -> list[str]:
    indent = " " * len(first)
    return textwrap.wrap(text, COLUMNS, initial_indent=first, subsequent_indent=indent, break_on_hyphens=False)


def table(heads: Sequence[str], lines: Sequence[Sequence[str]]) -> list[str]:
    first, *others = (f"| {' | '.join(cells)} |" for cells in (heads, *lines))
    return [first, "|---" * len(heads) + "|", *others]


def by_name(results: Results) -> dict[str, Row]:
    return {row.name: row for result in results.values() for row in result.rows}


def _about(value: float) -> str:
    """Returns a value with two digits."""
    return f"{float(f'{value:.2g}'):,.10g}"


def goals_missed(results: Results) -> str:
    rows = [row for row in by_name(results).values() if row.name in GOALS]
    return f"nsync misses {sum(map(is_missed, rows))} of the {len(rows)} goals that its benchmarks measure."


# ---- the README


def readme(results: Results) -> Iterator[str]:
    """Yields the five figures that a user asks for, each beside its rival. The last one includes
    the workload with the worst ratio to logical replication."""
    rows, lines = by_name(results), []
    if release := rows.get("release_vs_client"):
        ours, theirs, no_meta = (_about(release.figures[side]) for side in ("ours", "rival", "rival_no_meta"))
        question = f"How fast are {release.figures['units']:,.0f} new files registered at another Rucio?"
        rival = f"a script with `rucio.client`: {theirs} files/s, or {no_meta} files/s without GUIDs and events"
        lines.append((question, f"{ours} files/s", rival))
    if delay := rows.get("commit_to_visible_ms"):
        question = "How soon does a new dataset of five files appear at another Rucio?"
        lines.append((question, f"{_about(delay.value)} ms", f"{LOGICAL}: {_about(delay.figures['rival'])} ms"))
    for name, verb in (("upload_vs_rucio", "upload"), ("download_vs_rucio_reader", "download")):
        if transfer := rows.get(name):
            ours, theirs = (f"{_about(transfer.figures[side])} files/s" for side in ("ours", "rival"))
            lines.append((f"How fast does a user {verb} files of 1 MB?", ours, f"`rucio {verb}`: {theirs}"))
    if "life_release" in rows:
        lines.append(_cost(rows))
    yield from table(("question", "nsync", "compared with"), lines) if lines else [f"This is {NOT_MEASURED}."]


def _cost(rows: Mapping[str, Row]) -> tuple[str, str, str]:
    """Returns the README's line about the CPU: for new files, and for the worst workload."""
    workloads = {name: rows[f"life_{name}"].figures for name in WORKLOADS if f"life_{name}" in rows}
    name = max(workloads, key=lambda name: times_logical(workloads[name]))
    usual, worst = workloads["release"], workloads[name]
    ours = f"{_about(whole_us(usual) / 1000)} ms for each new file; "
    ours += f"{_about(whole_us(worst) / 1000)} ms in the worst case ({WORKLOADS[name].title})"
    theirs = f"{LOGICAL}: {_about(usual['logical'] / 1000)} ms for each new file; "
    theirs += f"{_about(worst['logical'] / 1000)} ms in that case"
    return "How much CPU time does sharing take, at both ends together?", ours, theirs


# ---- capacity


def _bytes_per_file(rows: Mapping[str, Row], workload: str) -> tuple[float, float]:
    """Returns the size of nsync's and of Rucio's tables after a workload, for each file of the
    release."""
    figures = rows[f"life_{workload}"].figures
    return figures["nsync_bytes"], figures["rucio_bytes"]


def _small_dataset_kb(rows: Mapping[str, Row]) -> list[float]:
    """Returns how much a small public dataset adds to nsync's tables, and to Rucio's."""
    files, datasets = rows["life_release"].figures["units"], rows["life_datasets_public"].figures["units"]
    sizes = zip(_bytes_per_file(rows, CHANGES[-1]), _bytes_per_file(rows, "datasets_public"))
    return [(after - before) * files / datasets / 1000 for before, after in sizes]


def portal(results: Results) -> Iterator[str]:
    if "real_size" not in results:
        yield f"This is {NOT_MEASURED}."
        return
    rows = by_name(results)
    load, sizes = rows["real_load_minutes"], rows["real_disk_bytes"].figures
    largest_ms = rows["real_replica_largest"].figures["ours"] * 1000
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
        sizes = (f"{_about(size * FILES / 1e9)} GB" for size in _bytes_per_file(rows, name))
        lines.append((f"{'then' if at else 'after'} {BULK[name].title}", *sizes))
    yield from table(("ten million files, with indexes", "nsync's tables", "Rucio's tables"), lines)
    ours, theirs = map(_about, _small_dataset_kb(rows))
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
            "publishing one million attachments or detachments of known files",
            by_cpu(list(ATTACHMENTS), "sender", CHANGED_FILES),
            "all the time",
        ),
        ("receiving these", by_cpu(list(ATTACHMENTS), "receiver", CHANGED_FILES), "all the time"),
        (
            "catching up with ten million files and their history",
            by_cpu(["new_member"], "receiver", FILES),
            "for each changeset",
        ),
        ("`nsync diff` of ten million files", by_rate("diff_files_per_s"), "no, but it keeps a snapshot open"),
        ("`nsync bridge rebuild` of ten million new files", by_rate("rebuild_files_per_s"), "all the time"),
    ]
    yield from table(("task", "takes about", "holds the [write lock](../reference/database.md#the-write-lock)"), tasks)


def audit(results: Results) -> Iterator[str]:
    row = by_name(results).get("life_audit")
    if row is None:
        yield f"Its cost is {NOT_MEASURED}."
        return
    each_us = row.figures["ours"]
    yield from fill(
        f"An audit that finds nothing takes {_about(each_us)} CPU µs for each of your own files, with the checks"
        f" of completeness after it. That is {_duration(each_us * CHANGED_FILES / 1e6)} a day for a million files."
    )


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
