"""Makes the table of the goals that the recorded results miss."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from benchmarks.families import GOALS
from benchmarks.report.headlines import Results, by_name, table
from benchmarks.results import Goal, number

# fmt: off
ABANDONED: Mapping[str, tuple[Goal, str]] = {
    "life_release_vs_logical": (Goal(most=2), "CPU for a release of new files, in times that of logical replication"),
    "life_release": (Goal(most=2), "CPU for a release without triggers and comparing, in times the CPU of writing the rows once"),
    "life_disk_bytes": (Goal(most=250), "bytes in nsync's tables for a new file"),
    "life_time_growth": (Goal(most=10), "how many times the CPU grows with ten times the files, in the worst workload"),
    "life_one_dataset_vs_released": (Goal(most=1 / 3), "CPU for a changeset of one small dataset, in times that of release 0.2.0"),
    "commit_to_visible_vs_released": (Goal(most=0.5), "delay until an idle peer shows a dataset, in times that of release 0.2.0"),
    "release_vs_client": (Goal(least=60), "rate of new files at a peer, in times that of `rucio.client`"),
    "capture_trigger_share_pg": (Goal(most=0.05), "the triggers' share of the time in which Rucio registers files"),
    "real_withdraw": (Goal(most=3), "CPU for a withdrawal, in times that for changing a column of the same files"),
    "real_undo": (Goal(most=3), "CPU for undoing a withdrawal, in times that for changing a column"),
}
# fmt: on
"""The goals that were missed and that nobody works on, with what their rows measure."""


def missed(results: Results) -> Iterator[str]:
    lines = []
    for name, row in by_name(results).items():
        if name in ABANDONED:
            goal, subject = ABANDONED[name]
            if not goal.met(row.value):
                lines.append((subject, number(row.value), f"{goal}, abandoned"))
        elif name in GOALS and not GOALS[name].met(row.value):
            lines.append((f"`{name}`: {row.what}", number(row.value), str(GOALS[name])))
    if lines:
        yield from table(("measure", "result", "missed goal"), lines)
    else:
        yield "No recorded result misses its goal."
