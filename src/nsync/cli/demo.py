"""`nsync demo`: show on a new testbed how instances share open data."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import stat
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Optional

import click
from click.core import ParameterSource
from rich.box import SIMPLE
from rich.console import Console
from rich.table import Table

from nsync.cli.options import examples, json_option
from nsync.cli.testbed import program
from nsync.errors import NsyncError
from nsync.testbed import control, layout, preflight, status
from nsync.testbed.demo import story as demonstration
from nsync.testbed.supervisor import Say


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

    Each instance publishes a dataset with the stock client. All instances must show the same rows,
    and serve each other's files. Then one instance is cut off while both sides change, and all must
    agree again. A reader without an account finds and opens a record whose home is down. Finally,
    one instance mirrors a release of another, which loses two files and gets them back.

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
    if keep:
        nsync, where = program(), shlex.quote(str(testbed_dir))
        say(
            f'the testbed is still running; to use it: eval "$({nsync} testbed env --dir {where} atlas)" && rucio'
            " opendata did list"
        )
        say(f"the page for readers: {layout.load(testbed_dir).instances[0].page_url}")
        say(f"stop it: {nsync} testbed down --dir {where}")
    elif directory is None:
        shutil.rmtree(testbed_dir)


def _run_demo(testbed_dir: Path, count: int, file_count: int, keep: bool, say: Say) -> demonstration.Report:
    """Starts the testbed and runs the demonstration. Stops the testbed, unless all went well and
    `keep` is set."""
    control.start_detached(testbed_dir, [f"--instances={count}", f"--share={demonstration.SHARE}", "--daemons"], say)
    try:
        report = demonstration.run(layout.load(testbed_dir), file_count, say)
    except BaseException:
        control.down(layout.load(testbed_dir))
        say(f"data and logs are in {testbed_dir}")
        raise
    if not keep:
        control.down(layout.load(testbed_dir))
    return report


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
    else:
        Console().print(_table(report))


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
