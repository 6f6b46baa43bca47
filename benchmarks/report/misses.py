"""Makes the table of the goals that the recorded results miss."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from benchmarks.families import GOALS
from benchmarks.report.headlines import Results, by_name, table
from benchmarks.results import Goal, number

ABANDONED: Mapping[str, Goal] = {
    "life_release_vs_logical": Goal(most=2),
    "life_release": Goal(most=2),
    "life_disk_bytes": Goal(most=250),
    "life_time_growth": Goal(most=10),
    "life_one_dataset_vs_released": Goal(most=1 / 3),
    "commit_to_visible_vs_released": Goal(most=0.5),
    "release_vs_client": Goal(least=60),
    "capture_trigger_share_pg": Goal(most=0.05),
    "real_withdraw": Goal(most=3),
    "real_undo": Goal(most=3),
}
"""The goals that were missed and that nobody works on."""

# fmt: off
SUBJECTS: Mapping[str, str] = {
    "life_release_vs_logical": "CPU for a release of new files, in times that of logical replication",
    "life_release": "CPU for a release without triggers and comparing, in times the CPU of writing the rows once",
    "life_disk_bytes": "bytes in nsync's tables for a new file",
    "life_time_growth": "how many times the CPU grows with ten times the files, in the worst workload",
    "life_one_dataset_vs_released": "CPU for a changeset of one small dataset, in times that of release 0.2.0",
    "commit_to_visible_vs_released": "delay until an idle peer shows a dataset, in times that of release 0.2.0",
    "release_vs_client": "rate of new files at a peer, in times that of `rucio.client`",
    "capture_trigger_share_pg": "the triggers' share of the time in which Rucio registers files",
    "real_withdraw": "CPU for a withdrawal, in times that for changing a column of the same files",
    "real_undo": "CPU for undoing a withdrawal, in times that for changing a column",
    "life_replicas_deleted": "CPU for deleting all replicas of an RSE, without triggers and comparing, in times the CPU of deleting the rows once",
    "life_column_changed": "CPU for changing a column of each file, without triggers and comparing, in times the CPU of changing the rows once",
    "idle_statements_per_s": "SQL statements a second of an idle node with 7 peers, with BEGIN, SET and COMMIT",
    "import_rucio_vs_listing": "rate of an import from another Rucio, in times that of only listing the replicas there",
}
# fmt: on
"""What the rows with a missed goal measure, in plain words. A test asks for those of a new miss."""


def missed(results: Results) -> Iterator[str]:
    goals, lines = {**GOALS, **ABANDONED}, []
    for name, row in by_name(results).items():
        goal = goals.get(name)
        if goal is None or goal.met(row.value):
            continue
        shown = number(row.value)
        if str(goal).endswith(f" {shown}"):  # rounded, it would seem to meet the goal
            shown = f"{row.value:g}"
        subject = SUBJECTS.get(name, f"`{name}`: {row.what}")
        lines.append((subject, shown, f"{goal}, abandoned" if name in ABANDONED else str(goal)))
    if lines:
        yield from table(("measure", "result", "missed goal"), lines)
    else:
        yield "No recorded result misses its goal."
