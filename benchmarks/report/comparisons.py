"""Lists the lines of the benchmark page, each with nsync's figure beside a rival or a baseline.

A recorded row that no line names only detects regressions, unless it misses its goal.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from benchmarks.families import is_missed
from benchmarks.life import through_library, used
from benchmarks.life.workloads import WORKLOADS
from benchmarks.report.headlines import NOT_MEASURED, Results, by_name, table
from benchmarks.results import Row, number


class Line(NamedTuple):
    """Describes a line of a table. `task` can have figures of the row, in braces."""

    row: str
    task: str
    unit: str
    rival: Optional[str]
    """What nsync is compared with; None if nothing was measured beside it."""
    figures: tuple[str, str] = ("ours", "rival")
    """The names of the two figures. Without one named "ours", nsync's is the value of the row."""


# fmt: off
TABLES: Mapping[str, Sequence[Line]] = {
    "records": (
        Line("life_json_keys", "publishing {units} files with four JSON keys each", "CPU µs a file", "plain files"),
        Line("life_many_json_keys", "the same with ten keys", "CPU µs a file", "plain files"),
        Line("life_erratum", "a new version of the first record, with the same files", "CPU µs a file", "publishing plain files"),
        Line("life_audit", "an audit of such files that finds nothing", "CPU µs a file", "publishing plain files"),
    ),
    "arrival": (
        Line("commit_to_visible_ms", "a public dataset of 5 files appears at an idle peer, median (the slowest took {slowest} ms)", "ms", "logical replication"),
        Line("locks_hidden_later_s", "a peer hides a suspended record, behind a changeset whose row a user holds", "s", "an idle peer"),
        Line("locks_parked_mib", "the memory for {units} files that are parked for a lock (parking them took {wall_s} s)", "MiB", None),
        Line("steady_vs_core", "one member publishes small changes for {seconds} s without a growing delay (at most {lag} s), with one core for each member", "changes/s", "Rucio's core makes them on one core"),
        Line("eight_members_lag_s", "the longest delay while 8 members on one machine each commit {rate} changes a second", "s", None),
        Line("release_vs_client", "{units} new files are registered at a peer, over HTTP", "files/s", "a script with `rucio.client`, on the same files"),
        Line("release_vs_client", "the same", "files/s", "that script, if it leaves out GUIDs and events", ("ours", "rival_no_meta")),
        Line("age_old_cpu_ms", "a new member joins after {units} small changesets, at round trips of 200 ms to its peer and 1 ms to its database", "s", "the same data in one changeset", ("wall_s", "at_once_wall_s")),
    ),
    "host": (
        Line("capture_wall_ratio_pg", "Rucio registers and attaches {units} shared files", "s", "without the triggers"),
        Line("guests_cost_own_users_ms", "a local user reads and writes", "CPU ms", "without nsync in the server"),
        Line("own_time_beside_stock_guest", "a local user reads, while a guest's Rucio client asks without a pause", "ms", "an idle server"),
        Line("own_time_beside_guest", "the same, while a guest ignores `Retry-After` on 4 connections", "ms", "an idle server"),
        Line("own_time_beside_readers", "the same, while a reader does that with searches", "ms", "an idle server"),
        Line("own_time_beside_flood", "the same, while a guest floods the server on 8 connections", "ms", "an idle server"),
    ),
    "large": (
        Line("real_replica_largest", "one new replica in a record of {units} files", "CPU s", "in a record of 5 files"),
        Line("real_replica_container", "one new replica below a container of {units} files", "CPU s", "in a record of 5 files"),
        Line("real_title_largest", "a new title for a record of {units} files", "CPU s", "for a record of 5 files"),
        Line("real_json", "JSON metadata for each of {units} files", "CPU s", "changing a column of each"),
        Line("real_withdraw", "withdrawing a record of {units} files", "CPU s", "changing a column of each"),
        Line("real_undo", "undoing that withdrawal", "CPU s", "changing a column of each"),
        Line("real_page_largest", "the web page of a record of {units} files", "s", "listing 100 files"),
        Line("real_page_container", "the web page of a container of {units} files", "s", "listing 100 files"),
    ),
    "used": tuple(Line(f"used_{name}", title, "CPU s", "pristine members", ("used_s", "pristine_s")) for name, title in used.TITLES.items()),
    "transfers": (
        Line("download_vs_rucio_reader", "download {units} files of 1 MB, without an account", "files/s", "`rucio download`"),
        Line("download_vs_rucio_account", "the same with an account", "files/s", "`rucio download`"),
        Line("download_vs_curl_reader", "download one file of {units} MB, without an account", "MB/s", "`curl`"),
        Line("download_vs_xrdcp", "download {units} MB by `root://`, at a round trip of 150 ms", "s", "`xrdcp`"),
        Line("stream_vs_uproot_root", "stream 2 of 40 branches by `root://`, at that round trip", "s", "uproot alone"),
        Line("stream_vs_uproot_https", "the same by `https://`", "s", "uproot alone"),
        Line("upload_vs_rucio", "upload {units} files of 1 MB", "files/s", "`rucio upload`"),
        Line("upload_small_vs_rucio", "upload {units} files of 1 kB", "files/s", "`rucio upload`"),
        Line("upload_far", "a guest uploads {units} files of 1 kB, at a round trip of 280 ms", "files/s", "nsync with only 4 threads"),
        Line("upload_far_few", "the same for {units} files", "files/s", "nsync with only 4 threads"),
        Line("verify_vs_download_large", "verify {units} MB in files of 250 MB, with `--read`", "MB/s", "a download with adler32"),
        Line("verify_vs_download_small", "the same for {units} files of 100 kB", "files/s", "a download with adler32"),
        Line("import_records_vs_client", "import {units} records of 7 files", "records/s", "registering with `rucio.client`"),
        Line("import_rucio_vs_listing", "import {units} replicas from another Rucio", "replicas/s", "only listing them there"),
    ),
    "searches": (
        Line("search_first_page_ms", "the first 20 hits for words among {units} records, median", "ms", "among a tenth of them"),
        Line("search_by_filter_ms", "a filter that none of {units} documents meets", "ms", None),
        Line("query_one_did_ms", "one DID by its name", "ms", "Rucio's `get_did`"),
        Line("query_first_page_in_scope_ms", "100 DIDs of a scope by a prefix", "ms", "Rucio's `list_dids`"),
        Line("query_collections_in_scope_ms", "100 datasets of a scope", "ms", "Rucio's `list_dids`"),
        Line("query_worst_s", "metadata that none of {units} DIDs has, until the answer or the refusal", "s", None),
        Line("public_files_per_s", "list a dataset of {units} files, in pages", "files/s", "Rucio's `list_replicas`, in one piece"),
    ),
    "library": (
        Line("library_bulk", "`Namespace`: publish and pull each of {units} files", "CPU µs", "writing the rows with `sqlite3`"),
        Line("library_map", "`Namespace`: write each of {units} keys of a map", "CPU µs", "pycrdt", ("write", "rival_write")),
        Line("library_map", "send each key to a new copy", "CPU µs", "pycrdt", ("send", "rival_send")),
        Line("library_map", "write and send one more key", "CPU µs", "pycrdt", ("single", "rival_single")),
        Line("library_map", "remove a key at both copies", "CPU µs", "pycrdt", ("remove", "rival_remove")),
    ),
    "follow": (
        Line("follow_vs_core", "write each of {files} new files", "CPU µs", "Rucio's own bulk functions", ("us", "core_us")),
        Line("follow_one_replica", "one changed replica in the dataset of these files", "CPU ms", "in a dataset of 10 files", ("large_ms", "small_ms")),
        Line("follow_memory", "the memory for these files", "MiB", None),
    ),
}
# fmt: on
"""The lines of each table, by the name of its mark on the page."""

CRDT_LINES = {
    "crdt_map_bulk": "write each of {units} keys of a map and send it to a new copy, CPU µs",
    "crdt_map_memory": "the peak memory of this, bytes for each key",
    "crdt_map_loop": "the same with a call for each key, CPU µs",
    "crdt_map_dicts": "a tenth as many keys, whose values are dicts of four fields, CPU µs",
    "crdt_map_overwrite": "overwrite each tenth key at both copies, CPU µs",
    "crdt_map_remove": "remove each tenth key at both copies, CPU µs",
    "crdt_map_single": "write and send one more key, CPU µs",
    "crdt_map_writers": "a write by one of four copies with overlapping keys, until all have it, CPU µs",
    "crdt_map_authors": "merge each of {authors} copies that wrote one key, CPU µs",
}
"""The tasks of the table that has two rivals, by their rows."""


def our_cell(figure: str, row: Row) -> str:
    return f"**{figure}** ([goal missed](#which-goals-are-missed))" if is_missed(row) else f"**{figure}**"


def crdt(results: Results) -> Iterator[str]:
    """Yields the table of `nsync.crdt`."""
    if "crdt" not in results:
        yield f"This is {NOT_MEASURED}."
        return
    rows, cells = by_name(results), []
    for row, task in CRDT_LINES.items():
        figures = {name: number(value) for name, value in rows[row].figures.items()}
        cells.append((task.format(**figures), our_cell(figures["ours"], rows[row]), figures["rival"], figures["loro"]))
    yield from table(("task", "`nsync.crdt`", "pycrdt", "loro"), cells)


def library_life(results: Results) -> Iterator[str]:
    """Yields the table of the library beside the node."""
    if "library.life" not in results:
        yield f"This is {NOT_MEASURED}."
        return
    rows, cells = by_name(results), []
    for name, workload in WORKLOADS.items():
        row = rows[f"library_life_{name}"]
        figures = {figure: number(value) for figure, value in row.figures.items()}
        ratios = [f"{figures[database]} ({figures[f'{database}_tenth']})" for database in through_library.DATABASES]
        size, node = f"{figures['units']} {workload.unit}s", f"{figures['rival']} µs"
        cells.append((workload.title, size, node, *ratios, our_cell(number(row.value), row)))
    yield from table(("workload", "size", "the node, CPU for each", "SQLite", "PostgreSQL", "the worst"), cells)


def compared(lines: Sequence[Line], results: Results) -> Iterator[str]:
    """Yields the table of those lines whose rows are recorded."""
    rows = by_name(results)
    cells = [_cells(line, rows[line.row]) for line in lines if line.row in rows]
    if cells:
        yield from table(("task", "nsync", "compared with", "its result"), cells)
    else:
        yield f"This is {NOT_MEASURED}."


def _cells(line: Line, row: Row) -> tuple[str, str, str, str]:
    figures = {name: number(value) for name, value in {"ours": row.value, **row.figures}.items()}
    our_figure, rival_figure = line.figures
    task, ours = line.task.format(**figures), our_cell(f"{figures[our_figure]} {line.unit}", row)
    if line.rival is None:
        return task, ours, "", ""
    return task, ours, line.rival, f"{figures[rival_figure]} {line.unit}"
