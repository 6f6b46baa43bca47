"""Holds measured rows and their goals, records them, and makes the page from what is recorded.

Each family is recorded with its command, commit and machine. The tables of
docs/developer/benchmarks.md are made from the files in recorded/, and a test checks that they
agree.
"""

from __future__ import annotations

import json
import os
import platform
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Optional

FOLDER = Path(__file__).parent
ROWS, GROWTH = FOLDER / "recorded/rows.json", FOLDER / "recorded/growth.json"
DOCUMENT = FOLDER.parent / "docs/developer/benchmarks.md"
BEGIN, END = "<!-- measured: {} -->", "<!-- end of measured -->"
BASELINE, NSYNC, CLIENT = "the rows alone, INSERT … SELECT", "nsync", "Rucio's client"
"""Names the three ways in GROWTH."""


class Goal(NamedTuple):
    """Says what a row should reach (`least`), or not exceed (`most`)."""

    least: Optional[float] = None
    most: Optional[float] = None

    def met(self, value: float) -> bool:
        return (self.least is None or value >= self.least) and (self.most is None or value <= self.most)

    def __str__(self) -> str:
        return f"≥ {number(self.least)}" if self.least is not None else f"≤ {number(self.most or 0)}"


GOALS: Mapping[str, Goal] = {
    "push_visible_p99_ms_8_nodes": Goal(most=1000),
    "end_to_end_vs_baseline_pg": Goal(least=0.5),
    "receive_vs_baseline_pg": Goal(least=0.7),
    "end_to_end_vs_client_copy_pg": Goal(least=60),
    "first_publish_rows_per_s": Goal(least=50_000),
    "bytes_on_disk_per_file": Goal(most=250),
    "wire_bytes_per_file": Goal(most=40),
    "capture_trigger_share_pg": Goal(most=0.05),
    "rss_mib_1m_file_changeset": Goal(most=512),
    "rss_mib_1m_replica_changeset": Goal(most=512),
    "idle_cycle_ms": Goal(most=20),
    "guests_cost_own_users_ms": Goal(most=0.2),
    "own_time_beside_guest": Goal(most=2),
    "own_time_beside_stock_guest": Goal(most=2),
    "own_time_beside_readers": Goal(most=2),
    "import_records_vs_client": Goal(least=20),
    "import_records_rss_mib": Goal(most=512),
    "import_rucio_vs_listing": Goal(least=0.7),
    "upload_vs_rucio": Goal(least=5),
    "upload_folder_vs_released": Goal(least=1),
    "download_vs_rucio_reader": Goal(least=3),
    "download_vs_rucio_account": Goal(least=3),
    "download_vs_curl_reader": Goal(least=0.8),
    "download_vs_curl_account": Goal(least=0.8),
    "download_growth_mib_reader": Goal(most=200),
    "download_growth_mib_account": Goal(most=200),
    "query_first_page_in_scope_ms": Goal(most=30),
    "query_first_page_everywhere_ms": Goal(most=10),
    "query_one_did_ms": Goal(most=2),
    "query_worst_s": Goal(most=5),
    "search_growth_median": Goal(most=2),
    "search_growth_worst": Goal(most=2),
    "copies_growth": Goal(most=2),
    "copies_json_growth": Goal(most=2),
    "status_growth": Goal(most=2),
    "copies_rss_mib": Goal(most=512),
    "status_rss_mib": Goal(most=512),
    "verify_vs_download_large": Goal(least=0.8),
    "verify_rss_mib": Goal(most=512),
}


class Row(NamedTuple):
    """Holds one measurement. `what` continues the number: its unit, and what was measured beside it
    in the same run."""

    name: str
    value: float
    what: str


class Run(NamedTuple):
    """Says how a family was measured."""

    command: str
    commit: str
    machine: str
    load: str


# ---- measuring


class Spent(NamedTuple):
    """Holds the CPU seconds of the process, and the seconds of the clock."""

    cpu_s: float
    wall_s: float


def timed(work: Callable[[], object]) -> Spent:
    cpu, wall = time.process_time(), time.perf_counter()
    work()
    return Spent(time.process_time() - cpu, time.perf_counter() - wall)


def median(spent: Sequence[Spent]) -> Spent:
    return Spent(*(statistics.median(column) for column in zip(*spent)))


# ---- recording


def this_run(command: str) -> Run:
    """Describes the run that begins now."""
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=FOLDER, capture_output=True, text=True, check=False).stdout.strip()
    machine = f"{_processor()}, {os.cpu_count()} CPUs, {_memory_gib():.0f} GiB, Python {platform.python_version()}"
    return Run(command, commit or "unknown", machine, f"{os.getloadavg()[0]:.1f} at the start")


def record(family: str, run: Run, rows: Sequence[Row]) -> None:
    """Replaces what is recorded of a family, in the file and on the page."""
    known = json.loads(ROWS.read_text(encoding="utf-8"))
    known[family] = {**run._asdict(), "rows": {row.name: [float(f"{row.value:.5g}"), row.what] for row in rows}}
    ROWS.write_text(json.dumps(known, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    write_page()


def write_page() -> None:
    DOCUMENT.write_text(page(), encoding="utf-8")


def page() -> str:
    """Returns the page, with the tables that the recorded files give."""
    text = DOCUMENT.read_text(encoding="utf-8")
    for name, table in (("rows", _rows), ("runs", _runs), ("growth", _growth)):
        before, begin, rest = text.partition(BEGIN.format(name))
        text = "\n".join([before + begin, *table(), rest[rest.index(END) :]])
    return text


def _rows() -> list[str]:
    lines = ["| family | row | result |", "|---|---|---|"]
    for family, found in json.loads(ROWS.read_text(encoding="utf-8")).items():
        for at, (name, (value, what)) in enumerate(found["rows"].items()):
            lines.append(f"| {'' if at else family} | `{name}` | **{number(value)}** {what} |")
    return lines


def _runs() -> list[str]:
    """Returns a table of the runs on each machine."""
    machines: dict[str, dict[Run, None]] = {}
    for found in json.loads(ROWS.read_text(encoding="utf-8")).values():
        machines.setdefault(found["machine"], {})[Run(*(found[field] for field in Run._fields))] = None
    lines = []
    for machine, runs in machines.items():
        lines += ["", f"On {machine}:", "", "| `python -m benchmarks …` | commit | load |", "|---|---|---|"]
        lines += [f"| `{run.command}` | {run.commit} | {run.load} |" for run in runs]
    return lines[1:]


def _growth() -> list[str]:
    lines = ["| files in the namespace | files a second | of the baseline's rate | times the stock client |"]
    lines.append("|---|---|---|---|")
    for size, rates in json.loads(GROWTH.read_text(encoding="utf-8")).items():
        ours = rates[NSYNC]
        lines.append(f"| {int(size):,} | {ours:,.0f} | {ours / rates[BASELINE]:.2f} | {ours / rates[CLIENT]:.0f} |")
    return lines


def line(row: Row) -> str:
    """Returns a row for the terminal, with its goal."""
    goal = GOALS.get(row.name)
    verdict = f" (goal {goal}: {'met' if goal.met(row.value) else 'MISSED'})" if goal else ""
    return f"{row.name}: {number(row.value)} {row.what}{verdict}"


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor() or platform.machine()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())


def _memory_gib() -> float:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
