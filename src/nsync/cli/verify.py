"""`nsync verify`: checks this instance's copies of public data, and has Rucio repair bad ones."""

from __future__ import annotations

import json
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Optional

import click
from rich import progress
from rich.console import Console

from nsync.cli import library, param_types
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import Terminal, as_json
from nsync.common import exit_codes
from nsync.common.wording import counted, printable, size
from nsync.preservation.verify import request
from nsync.preservation.verify.request import BadReplicaReport, VerifyReport, VerifyRequest, VerifyWatcher

CONTINUOUS_BYTES_PER_S = 50_000_000
"""The default rate of a continuous verification: 130 TB a month, which users hardly notice."""
EVERY_S = 7 * 86_400.0
"""How often a continuous verification checks a dataset by default."""
THREADS_MAX = 64
"""Limits the files that are checked at a time. Each has a connection and a buffer."""
PRINTED_MAX = 20
"""Limits the bad files that the text names at the end."""


def _share(text: str) -> float:
    if (match := re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]+)?) ?%", text.strip())) is None or float(match[1]) > 100:
        raise ValueError("is not a percentage; write a value from 0% to 100%")
    return float(match[1]) / 100


def _period(text: str) -> float:
    if (match := re.fullmatch(r"([1-9][0-9]{0,5}) ?(s|min|h|d)", text.strip())) is None:
        raise ValueError("is not a valid period; write a number and its unit, such as 30d, 12h, 10min or 5s")
    return float(int(match[1]) * request.UNITS_S[match[2]])


_RATE = param_types.Form("size", lambda text: param_types.bytes_in(text.strip().removesuffix("/s")))
_SIZE = param_types.Form("size", param_types.bytes_in)
_SHARE, _PERIOD = param_types.Form("share", _share), param_types.Form("period", _period)


@click.command(
    epilog=examples(
        "nsync verify",
        "nsync verify atlas.open:run1",
        "nsync verify --continuous --rate 100MB",
    )
)
@click.argument("data", type=param_types.DATA_OR_NAME, nargs=-1, metavar="[DID|DOI]...")
@click.option("--rse", "rses", type=param_types.NAME, multiple=True, help="Verify only this RSE. May be repeated.")
@click.option(
    "--read/--no-read",
    default=True,
    show_default=True,
    help="Read all bytes. --no-read only asks the storage for its checksums: it finds lost files, but no bit rot, and"
    " its copies do not count as verified.",
)
@click.option(
    "--rate",
    type=_RATE,
    help="Verify at most this many bytes per second, such as 100MB. Default: no limit, or 50MB with --continuous.",
)
@click.option(
    "--threads",
    type=click.IntRange(1, THREADS_MAX),
    default=4,
    show_default=True,
    help="How many files to verify in parallel.",
)
@click.option(
    "--max-bad",
    type=_SHARE,
    default="10%",
    show_default=True,
    help="Ask before any repair if more than this percentage of an RSE's files is bad.",
)
@click.option("--continuous", is_flag=True, help="Run until Ctrl-C or SIGTERM.")
@click.option("--every", type=_PERIOD, help="With --continuous: verify each dataset at this interval. Default: 7d.")
@click.option(
    "--repair-after",
    type=_PERIOD,
    help="The grace period before an unreadable file is repaired; with --continuous, also a missing file. Default: 6h.",
)
@click.option(
    "--repair-limit", type=_SIZE, help="With --continuous: repair at most this many bytes per day. Default: 1TB."
)
@click.option("--restart", is_flag=True, help="Start from the beginning instead of resuming.")
@click.option("--print-unit", is_flag=True, help="Print a systemd unit that runs this command with --continuous.")
@yes_option("Repair even if --max-bad is exceeded. Without --continuous, also skip the grace period.")
@json_option("Print JSON. With --continuous: one line for each round.")
def verify(
    data: tuple[str, ...],
    rses: tuple[str, ...],
    read: bool,
    rate: Optional[int],
    threads: int,
    max_bad: float,
    continuous: bool,
    every: Optional[float],
    repair_after: Optional[float],
    repair_limit: Optional[int],
    restart: bool,
    print_unit: bool,
    yes: bool,
    json_: bool,
) -> None:
    """Verify this instance's copies of all public data, or of the named datasets.

    It reads each file, and compares its checksums. Suspended data, mirrored data, kept copies and
    the records that are linked as parts of a named record are included.

    A missing, damaged or unreadable file is declared bad, and Rucio fetches it again. This happens
    only if a local rule locks the file, and another copy has just been read and found intact.
    Otherwise nothing changes in Rucio, and the reason is reported. An outage or a refusal of the
    storage never counts as damage. Tape, and files without a checksum, are not verified.

    The results at shared RSEs are signed, and 'nsync copies' shows them everywhere. An interrupted
    verification resumes when you restart it. If several commands run at once with the same data,
    --rse and --read, they share the work.

    Exit codes: 0 all files are intact (with --no-read: present), 1 failed, 3 files were left out,
    4 files are bad, 5 a storage system is down, 130 interrupted.
    """
    if continuous:
        rate = rate or CONTINUOUS_BYTES_PER_S
        every = every or EVERY_S
    elif every is not None or print_unit:
        raise click.UsageError("--every and --print-unit need --continuous")
    elif repair_limit is not None:
        raise click.UsageError("--repair-limit needs --continuous")
    if print_unit and (yes or restart or json_):
        raise click.UsageError("--print-unit does not go with --yes, --restart or --json")
    options = VerifyRequest(data, rses, read, rate, threads, max_bad, yes, every, restart)
    if repair_after is not None:
        options = options._replace(repair_after_s=repair_after)
    if repair_limit is not None:
        options = options._replace(repair_bytes=repair_limit)
    if print_unit:
        click.echo(library.verifying.unit_text(options), nl=False)
    elif continuous:
        _verify_continuously(options, json_)
    else:
        _verify_once(options, json_)


@contextmanager
def _rounds(options: VerifyRequest) -> Iterator[Iterator[VerifyReport]]:
    """Provides the reports of a verification's rounds, with a progress bar while they run."""
    with (
        _ended_by_sigterm(),
        _bar() as bar,
        closing(library.verifying.verify(options, _Watcher(bar, options.is_continuous))) as rounds,
    ):
        yield rounds


def _verify_once(options: VerifyRequest, json_: bool) -> None:
    """Prints the report of one round, and exits with its code."""
    try:
        with _rounds(options) as rounds:
            report = next(rounds)
    except KeyboardInterrupt:
        click.echo(f"Interrupted. To resume: {options.command}", err=True)
        sys.exit(exit_codes.INTERRUPTED)
    if json_:
        as_json(_json(report))
    else:
        _print(report)
    sys.exit(_exit_code(report))


def _verify_continuously(options: VerifyRequest, json_: bool) -> None:
    """Prints the rounds that have checked something or differ from the one before, until the
    command is interrupted."""
    with suppress(KeyboardInterrupt), _rounds(options) as rounds:
        last_problems = None
        for report in rounds:
            problems = (report.bad_files, report.unchecked, report.stopped)
            if report.files or problems != last_problems:
                if json_:
                    click.echo(json.dumps(_json(report)))
                else:
                    _print(report._replace(bad=()))  # the watcher has logged each bad file
            last_problems = problems


def _exit_code(report: VerifyReport) -> int:
    if report.bad_files or report.stopped or report.right < report.files:
        return exit_codes.ATTENTION
    if any(unchecked.cause == request.DOWN for unchecked in report.unchecked):
        return exit_codes.UNREACHABLE
    return exit_codes.UNFINISHED if report.unchecked else exit_codes.OK


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


# ---- output


def _bar() -> progress.Progress:
    columns = (progress.BarColumn, progress.DownloadColumn, progress.TransferSpeedColumn, progress.TimeRemainingColumn)
    return progress.Progress(
        "{task.description}",
        *(column() for column in columns),
        console=Console(stderr=True, soft_wrap=True),
        transient=True,
        redirect_stdout=sys.stdout.isatty(),
        disable=not sys.stderr.isatty(),
    )


class _Watcher(VerifyWatcher, Terminal):
    """Shows the progress at a terminal. A continuous verification asks nothing, and logs each bad
    file."""

    def __init__(self, bar: progress.Progress, is_continuous: bool) -> None:
        Terminal.__init__(self, yes=is_continuous)
        self._bar, self._task, self._is_continuous = bar, bar.add_task("planning", total=None), is_continuous

    def planned(self, files: int, size: int) -> None:
        self._bar.reset(self._task, total=size, description=f"{files} files")

    def advanced(self, size: int) -> None:
        if not self._bar.disable:
            self._bar.advance(self._task, size)

    def found(self, bad: BadReplicaReport) -> None:
        if self._is_continuous:
            self.note(printable(str(bad)))

    def offer(self, question: str) -> Optional[bool]:
        self._bar.live.stop()
        try:
            return super().offer(question)
        finally:
            self._bar.start()


def _json(report: VerifyReport) -> dict[str, Any]:
    return {
        "files": report.files,
        "bytes": report.bytes,
        "right": report.right,
        "method": "checksum" if report.by_checksum else "read",
        "bad_files": report.bad_files,
        "bad": [
            {
                "scope": replica.did.scope,
                "name": replica.did.name,
                **{key: getattr(replica, key) for key in ("rse", "finding", "text", "declared", "why")},
                "also_bad": [{"instance": instance, "rse": rse} for instance, rse in replica.also_bad],
            }
            for replica in report.bad
        ],
        "unchecked": [unchecked._asdict() for unchecked in report.unchecked],
        "stopped": report.stopped,
    }


def _print(report: VerifyReport) -> None:
    """Prints the first bad files, those that need the operator before the declared ones, and then
    what was not verified, and a summary."""
    named = sorted(report.bad, key=lambda replica: replica.declared)[:PRINTED_MAX]
    lines = []
    for replica in named:
        # The line "stopped" gives the long reason once for all postponed files.
        lines.append(str(replica._replace(why="not declared") if replica.is_postponed else replica))
    if named and (more := report.bad_files - len(named)):
        lines.append(f"and {more} more bad files (--json lists more)")
    lines += [str(unchecked) for unchecked in report.unchecked]
    if report.stopped:
        lines.append(f"stopped: {report.stopped}")
    lines.append(_summary(report))
    click.echo("\n".join(map(printable, lines)))


def _summary(report: VerifyReport) -> str:
    """Returns the last line, with the numbers of intact, bad and unverified files."""
    unchecked_files = sum(unchecked.files for unchecked in report.unchecked)
    if not (report.files or report.bad_files or unchecked_files):
        return "there is no copy of public data to verify here"
    counts = {
        "present" if report.by_checksum else "intact": report.right,
        "bad": report.files - report.right,
        "not verified": unchecked_files,
    }
    outcome = ", ".join(f"{count} {label}" for label, count in counts.items() if count)
    if (others := report.bad_files - counts["bad"]) > 0:  # found before or after their dataset's check
        outcome += f"{'; ' if outcome else ''}other checks have found {counted(others, 'bad file')}"
    files = counted(report.files, "file")
    if not report.files:
        return f"verified {files}: {outcome}"
    if report.by_checksum:
        return (
            f"asked the storage about {files} ({size(report.bytes)}): {outcome}. --no-read cannot find damage that"
            " came after a file was written, so these copies are not verified"
        )
    return f"verified {files} ({size(report.bytes)}) by reading: {outcome}"
