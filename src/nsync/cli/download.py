"""`nsync download`: fetches files of the shared namespace (docs/user/downloading.md)."""

from __future__ import annotations

import json
import logging
import re
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Optional

import click
from rich.progress import BarColumn, DownloadColumn, Task, TimeRemainingColumn, TransferSpeedColumn

from nsync.cli import param_types, progress
from nsync.cli.options import examples, from_option, json_option, suspended_option
from nsync.cli.output import fail, warn
from nsync.cli.selection import FILTER_NAME_HELP, SelectingCommand, parts_choice
from nsync.client.download import Download, FileResult, FilesMissing, results
from nsync.client.download.download import PARALLEL, PARALLEL_MAX
from nsync.client.reader import Reader
from nsync.client.reader.name_filter import name_filter
from nsync.client.storage import retries
from nsync.common import exit_codes
from nsync.common.wording import counted, printable, size

_COUNTED = {
    results.DONE: "fetched",
    results.ALREADY_DONE: "already here and verified",
    results.AVAILABLE: "can be fetched",
    results.FAIL_VALIDATE: "damaged",
    results.FILE_NOT_FOUND: "missing",
    results.FAILED: "missing",
}
"""Gives the label in the summary for the state of a file."""
_MAY_BE_LOST = "may be lost"
_UNVERIFIED = "cannot be verified"


@click.command(
    cls=SelectingCommand,
    epilog=examples(
        "nsync download atlas.open:d1",
        "nsync download --from https://rucio.example.org 10.5072/atlas.d1 --filter-name '*.root' --dir data",
    ),
)
@click.argument("dids", type=param_types.NAME, nargs=-1)
@click.option("--doi", type=param_types.NAME, help="Download the open data with this DOI.")
@from_option()
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    show_default=True,
    help="Where to put the files.",
)
@click.option("--filter-name", help=FILTER_NAME_HELP)
@click.option("--filter-regexp", help="Only files whose names contain this regular expression.")
@click.option("--limit", type=click.IntRange(1), help="Download at most this many of the matching files.")
@click.option("--rse", type=param_types.NAME, help="Read only from this RSE, or from several, such as 'A_DISK|B_DISK'.")
@click.option(
    "--patience",
    "patience_s",
    type=param_types.Quantity("a number of seconds", 0),
    help=f"How many seconds to retry failing storage.  [default: {retries.VARIABLE}, or {retries.PATIENCE_S}]",
)
@click.option(
    "--parallel",
    type=click.IntRange(1, PARALLEL_MAX),
    default=PARALLEL,
    show_default=True,
    help="How many files to fetch at a time.",
)
@click.option(
    "--true-names/--did-names",
    default=None,
    help="Name files by their paths in their record, or by their DIDs as 'rucio download' does. Default: true names,"
    " except for a single file, and in a folder that has the files under DID names already.",
)
@parts_choice
@suspended_option()
@click.option("--dry-run", is_flag=True, help="Only list the files, and where they would come from.")
@click.option("--verify", is_flag=True, help="Only verify the checksums of the local files.")
@json_option()
def download(
    dids: tuple[str, ...],
    doi: Optional[str],
    url: Optional[str],
    directory: Path,
    filter_name: Optional[str],
    filter_regexp: Optional[str],
    limit: Optional[int],
    rse: Optional[str],
    patience_s: Optional[float],
    parallel: int,
    true_names: Optional[bool],
    with_parts: Optional[bool],
    allow_suspended: bool,
    dry_run: bool,
    verify: bool,
    json_: bool,
) -> None:
    """Download DIDS, wherever their replicas are. Each is SCOPE:NAME (the name may contain *), a
    DOI or a record id.

    Existing files are skipped if their checksums match. After an interruption, run the same command
    to resume. Each missing file is reported with the cause.

    Exit codes: 0 all files are downloaded; 1 failed, a file is missing, a record is incomplete, or
    its parts are left out (see --parts); 2 wrong usage; 130 Ctrl-C.
    """
    if not dids and not doi:
        fail("name what to download: SCOPE:NAME, a DOI or a record id", exit_codes.USAGE)
    is_preview = dry_run and not verify  # a verification writes nothing either
    is_wanted = name_filter(filter_name, filter_regexp)
    report = _Report(json_, is_preview, true_names)
    rses = [name.strip() for name in re.split("[|,]", rse)] if rse else []
    try:
        with _warnings_shown(), Reader(url) as reader:
            what = [*dids, *(reader.resolve(doi, as_doi=True) if doi else ())]
            may_list = allow_suspended or verify  # a verification fetches nothing, so it may list suspended data
            job = Download(
                reader,
                what,
                directory,
                is_wanted,
                may_list,
                limit=limit,
                rses=rses,
                patience_s=patience_s,
                true_names=true_names,
                with_parts=with_parts,
                or_path=is_wanted,
            )
            with job, report.of(job) as on_bytes:
                if is_preview:
                    file_results = job.preview()
                elif verify:
                    file_results = job.verify(parallel, on_bytes)
                else:
                    file_results = job.fetch(parallel, on_bytes)
                with closing(file_results):
                    for result in file_results:
                        report.add(result)
    except KeyboardInterrupt:
        fail("interrupted; run the same command to resume", exit_codes.INTERRUPTED)
    except FilesMissing:  # the report has named each gap
        sys.exit(exit_codes.FAILED)


class _Report:
    """Prints each result on stdout at once, and the progress and the summary on stderr."""

    def __init__(self, is_json: bool, is_preview: bool, true_names: Optional[bool]) -> None:
        self._is_json, self._is_preview, self._true_names = is_json, is_preview, true_names
        self._counts: Counter[str] = Counter()
        self._problems: Counter[str] = Counter()
        self._fetched_bytes = 0

    @contextmanager
    def of(self, job: Download) -> Iterator[Callable[[int], object]]:
        """Surrounds the results, and gives the function that is told of bytes. The JSON and the
        summary are complete also after an error."""
        for sentence in job.empty:
            warn(sentence)
        began_s = time.monotonic()
        if self._is_json:
            click.echo("[", nl=False)
        try:
            columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
            with progress.shown(lambda task: self._progress(job, task), *columns) as bar:
                task = bar.add_task("", total=job.bytes, visible=not self._is_preview)
                yield lambda count: bar.advance(task, count)
        finally:
            if self._is_json:
                click.echo("\n]")
            for sentence in job.incomplete:
                click.echo(f"Error: {sentence}", err=True)
            click.echo(self._summary(job, time.monotonic() - began_s), err=True)

    def add(self, result: FileResult) -> None:
        """Prints the result of one file, and then counts it. In JSON, each but the first gets a
        comma before it."""
        if self._is_json:
            line = json.dumps(result._asdict(), default=str)
            print(f"{',' if self._counts else ''}\n{line}", end="", flush=True)
        else:
            details: list[str] = [str(result.bytes), ", ".join(result.rses)] if self._is_preview else [result.state]
            is_renamed = not result.paths[0].as_posix().endswith(result.did.partition(":")[2])
            if self._true_names or (self._true_names is None and is_renamed):
                details += map(str, result.paths)
            cells = [result.did, *details, "SUSPENDED" if result.suspended else "", result.reason]
            print(printable("  ".join(filter(None, cells))), flush=True)  # the progress bar takes over sys.stdout
        if result.may_be_lost:
            self._counts[_MAY_BE_LOST] += 1
        elif result.problem == results.NO_CHECKSUM:
            self._counts[_UNVERIFIED] += 1
        else:
            self._counts[_COUNTED[result.state]] += 1
        if result.problem:
            self._problems[result.problem] += 1
        if result.state == results.DONE:
            self._fetched_bytes += result.bytes

    def _progress(self, job: Download, task: Task) -> str:
        files = f"{sum(self._counts.values())} of {counted(job.length, 'file')}"
        return f"{files}, {size(int(task.completed))} of {size(job.bytes)}, after {task.elapsed or 0:.0f} s"

    def _summary(self, job: Download, seconds: float) -> str:
        counts = {label: self._counts[label] for label in (*_COUNTED.values(), _MAY_BE_LOST, _UNVERIFIED)}
        counts["not finished"] = job.length - sum(counts.values())
        text = ", ".join(f"{count} {label}" for label, count in counts.items() if count)
        if self._problems:
            text += f" ({printable(', '.join(f'{code}: {count}' for code, count in sorted(self._problems.items())))})"
        if job.beyond_limit:
            text += f"; --limit leaves out {job.beyond_limit} more"
        if job.incomplete:
            text += "; that is not all that was asked for"
        if self._fetched_bytes:
            text += f"; {size(self._fetched_bytes)} in {seconds:.1f} s"
        noun = "file" if job.length == 1 else "files"
        return f"{job.length} {noun}, {size(job.bytes)}: {text}"


class _WarningPrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(f"Warning: {record.getMessage()}", file=sys.stderr)  # the progress bar takes over sys.stderr


@contextmanager
def _warnings_shown() -> Iterator[None]:
    log, printer = logging.getLogger("nsync"), _WarningPrinter(logging.WARNING)
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    log.addHandler(printer)
    did_propagate, log.propagate = log.propagate, False
    try:
        yield
    finally:
        log.removeHandler(printer)
        log.propagate = did_propagate
