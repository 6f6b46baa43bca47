"""`nsync demo`: show on a new testbed how instances share open data."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Optional

import click
from click.core import ParameterSource
from rich.box import SIMPLE
from rich.console import Console
from rich.progress import SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Table

from nsync.cli import progress
from nsync.cli.options import examples, json_option
from nsync.cli.testbed import program
from nsync.errors import NsyncError
from nsync.testbed import control, embedded, layout, preflight, status
from nsync.testbed.demo import story as demonstration
from nsync.testbed.supervisor import Plan, Say, locked, open_layout


@click.command(epilog=examples("nsync demo", "nsync demo --instances 2 --keep"))
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path, resolve_path=True),
    help="The testbed's directory. Default: a new temporary directory.",
)
@click.option(
    "--instances",
    "count",
    type=click.IntRange(2, len(layout.NAMES)),
    default=3,
    show_default=True,
    help="How many Rucio instances.",
)
@click.option(
    "--files", "file_count", type=click.IntRange(1, 1000), default=10, show_default=True, help="Files in each dataset."
)
@click.option("--keep", is_flag=True, help="Leave the testbed running.")
@json_option("Print the result as JSON; progress goes to standard error.")
def demo(directory: Optional[Path], count: int, file_count: int, keep: bool, json_: bool) -> None:
    """Show on a new testbed how instances share open data.

    The chapters are instances, generated data, synchronisation, authorisation, query, upload and
    download, readers, copies, and taking data back. Each result is checked in the instances'
    databases or on their disks.

    If --dir names the testbed of deploy/compose, this happens in its containers, and they keep
    running.

    Exit codes: 0 done, 1 failed (the message says why and what to do), 2 wrong usage.
    """
    preflight.check()
    testbed_dir = directory or Path(tempfile.mkdtemp(prefix="nsync-demo-"))
    testbed_dir.mkdir(exist_ok=True, parents=True)

    def say(line: str) -> None:
        click.echo(line, err=json_)

    if layout.exists(testbed_dir) and layout.load(testbed_dir).in_containers:
        _print(_run_in_containers(layout.load(testbed_dir), file_count, say), json_)
        return
    if layout.exists(testbed_dir):
        raise NsyncError(
            f"there is a testbed in {testbed_dir} already, and the demonstration makes a new one; remove it, or"
            " give another --dir"
        )
    # The user of PostgreSQL has a directory below. Other permissions stay as they are.
    testbed_dir.chmod(testbed_dir.stat().st_mode | stat.S_IXGRP | stat.S_IXOTH)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the testbed is always stopped
    _print(_run_demo(testbed_dir, count, file_count, keep, say), json_)
    nsync = program()
    if keep:
        where = shlex.quote(str(testbed_dir))
        say(f"The testbed is still running. Its page for readers: {layout.load(testbed_dir).instances[0].page_url}")
        say(f'  to use it:  eval "$({nsync} testbed env --dir {where} atlas)" && rucio opendata did list')
        say(f"  to stop it: {nsync} testbed down --dir {where}")
        return
    if directory is None:
        shutil.rmtree(testbed_dir)
    say(f"For a testbed with these data to play in, run: {nsync} demo --keep")


def _run_demo(testbed_dir: Path, count: int, file_count: int, keep: bool, say: Say) -> demonstration.Report:
    """Starts the testbed and runs the demonstration. Stops the testbed, unless all went well and
    `keep` is set."""
    start = _lasting_testbed if keep else _passing_testbed
    planned = open_layout(testbed_dir, Plan(count), say)
    say(f"Starting {count} Rucio instances in {testbed_dir}")
    try:
        with ExitStack() as stack:
            with _start_progress() as report_step:
                stack.enter_context(start(planned, report_step))
            return demonstration.run(layout.load(testbed_dir), file_count, say)
    except BaseException:
        say(f"data and logs are in {testbed_dir}")
        raise


@contextmanager
def _start_progress() -> Iterator[Say]:
    """Yields a function that shows the last step of the start in one line."""
    columns = SpinnerColumn(), TimeElapsedColumn(), TextColumn("{task.description}", markup=False)
    with progress.shown(lambda task: task.description, *columns) as bar:
        task = bar.add_task("loading Rucio")
        yield lambda step: bar.update(task, description=step)


@contextmanager
def _passing_testbed(planned: layout.Layout, say: Say) -> Iterator[None]:
    """Runs a testbed that ends with the block."""
    planned = planned.sharing({"atlas": (demonstration.SCOPE,)}).with_daemons()
    with locked(planned.directory), (planned.directory / "supervisor.log").open("w", encoding="utf-8") as log:

        def say_and_log(line: str) -> None:
            print(line, file=log, flush=True)
            say(line)

        with embedded.running(embedded.WarmSupervisor(planned, True, say_and_log)):
            yield


@contextmanager
def _lasting_testbed(planned: layout.Layout, say: Say) -> Iterator[None]:
    """Starts a testbed in the background. It is stopped only if the block fails."""
    options = [f"--instances={len(planned.instances)}", f"--share={demonstration.SHARE}", "--daemons"]
    control.start_detached(planned.directory, options, say)
    try:
        yield
    except BaseException:
        control.down(layout.load(planned.directory))
        raise


def _run_in_containers(testbed: layout.Layout, file_count: int, say: Say) -> demonstration.Report:
    """Runs the demonstration in the federation of Compose. It can do so only once."""
    if click.get_current_context().get_parameter_source("count") is not ParameterSource.DEFAULT:
        raise click.UsageError(f"the containers have {len(testbed.instances)} instances; leave out --instances")
    for each in status.instance_statuses(testbed):
        if each.cut:
            raise NsyncError(f"{each.name} is cut off; run 'nsync testbed heal --dir {testbed.directory}' first")
        if not status.healthy(each):
            raise NsyncError(f"a service of {each.name} does not answer; on the host, run: docker compose up --wait")
    try:
        (testbed.directory / "demonstrated").touch(exist_ok=False)
    except FileExistsError as error:
        raise NsyncError(
            "the demonstration has run in these containers already, and needs empty instances; on the host, this"
            " deletes all their data: docker compose down --volumes && docker compose up --wait"
        ) from error
    return demonstration.run(testbed, file_count, say)


def _print(report: demonstration.Report, json_: bool) -> None:
    if json_:
        click.echo(json.dumps(asdict(report), indent=2))
        return
    Console().print(_table(report))
    click.echo(
        "All checks have passed:\n"
        "  - The shared rows were equal in all databases, also after a cut network.\n"
        "  - A user of another instance could upload after a grant, and not before.\n"
        "  - One query found the public records of all instances.\n"
        f"  - {report.downloaded_files} files of other instances arrived with the right SHA-256.\n"
        f"  - A reader without an account found a record, and read {report.streamed_events} events.\n"
        "  - What was damaged or lost on a disk came back from a mirror.\n"
        "  - A withdrawn record was gone from the Rucio of all other instances.\n"
    )


def _table(report: demonstration.Report) -> Table:
    table = Table("instance", box=SIMPLE)
    for heading in ("datasets", "files", "replicas", "conflicts", "visible after"):
        table.add_column(heading, justify="right")
    for row in report.rows:
        table.add_row(
            row.instance,
            str(row.datasets),
            str(row.files),
            str(row.replicas),
            str(row.conflicts),
            f"{row.visible_s:.1f} s",
            style="green",
        )
    return table
