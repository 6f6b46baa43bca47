"""`nsync upload`: adds files to a dataset, all of them or none (docs/user/uploading.md)."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Optional

import click
from rich.progress import MofNCompleteColumn, Progress, Task

from nsync.cli import param_types, progress
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json
from nsync.errors import some_of
from nsync.wording import counted

NAMES_MAX = 10
"""Limits the names in the line that ends an upload."""


@click.command(
    epilog=examples(
        "nsync upload --rse CMS_DISK atlas.common:together result.txt",
        "nsync upload --rse CMS_DISK --create cms.open:run1 /data/run1",
        "nsync upload --instance atlas --rse ATLAS_DISK atlas.common:together a.root b.root",
    )
)
@click.option("--rse", type=param_types.NAME, required=True, help="Where to store the files.")
@click.option(
    "--instance", type=param_types.NAME, help="Store the files at this instance, as 'nsync login INSTANCE' does."
)
@click.option("--create", is_flag=True, help="Create the dataset if it is missing, together with its files.")
@click.option("--skip", is_flag=True, help="Report and skip empty folders, special files and broken links.")
@json_option()
@click.argument("dataset", type=param_types.DID)
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
def upload(
    rse: str, instance: Optional[str], create: bool, skip: bool, json_: bool, dataset: str, files: tuple[Path, ...]
) -> None:
    """Upload FILES and folders into DATASET (SCOPE:NAME), which may belong to another instance.

    The folder /data/run1 gives names like run1/raw/a.root. Others see all files at once, when the
    last one is stored. If the command is interrupted, run it again to resume.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    scope, _, name = dataset.partition(":")
    if instance is not None:
        flags = [flag for flag, is_given in (("--create", create), ("--skip", skip), ("--json", json_)) if is_given]
        _run_at(instance, ["--rse", rse, *flags, "--", dataset, *map(str, files)])
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    from nsync.client import NsyncClient
    from nsync.client.upload_files import name_of

    skipped: list[dict[str, str]] = []

    def note(path: str, kind: str) -> None:
        skipped.append({"path": path, "kind": kind})
        click.echo(f"skipped: {path!r} ({kind})", file=sys.stderr)

    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    with progress.shown(_progress_line, *columns) as bar:
        task = bar.add_task("listing", total=None)

        def show(step: str, done: int, total: int) -> None:
            (bar.update if done else bar.reset)(task, description=step, completed=done, total=total)

        NsyncClient().upload(rse, scope, name, files, create=create, on_skipped=note if skip else None, progress=show)
        count = int(bar.tasks[0].total or 0)
    if json_:
        as_json({"dataset": dataset, "rse": rse, "files": count, "skipped": skipped})
    else:
        left_out = {file["path"] for file in skipped}
        names = [f"{name_of(path)}/" if path.is_dir() else name_of(path) for path in files if str(path) not in left_out]
        total = f" ({count} files)" if count > len(names) else ""
        click.echo(f"in {dataset} now: {some_of(names, NAMES_MAX)}{total}")


def _progress_line(task: Task) -> str:
    files = "" if task.total is None else f", {task.completed:.0f} of {counted(int(task.total), 'file')}"
    return f"{task.description}{files}, after {task.elapsed or 0:.0f} s"


def _run_at(instance: str, arguments: Sequence[str]) -> None:
    """Starts this command again at `instance`. Rucio reads its configuration only once."""
    from nsync.cli.login import log_in

    environment = dict(os.environ)
    for variable, value in log_in(instance).items():
        environment.pop(variable, None)
        if value is not None:
            environment[variable] = value
    command = [sys.executable, "-m", "nsync", "upload", *arguments]
    os.execve(sys.executable, command, environment)  # noqa: S606 - no shell
