"""`nsync upload`: adds files to a dataset, all of them or none (docs/user/uploading.md)."""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from typing import Optional

import click
from rich.console import Console
from rich.progress import Progress

from nsync.cli.inputs import forms
from nsync.cli.options import examples, json_option
from nsync.cli.output import FILE, as_json


@click.command(
    epilog=examples(
        "nsync upload --rse CMS_DISK atlas.common:together result.txt",
        "nsync upload --instance atlas --rse ATLAS_DISK atlas.common:together a.root b.root",
    )
)
@click.option("--rse", type=forms.NAME, required=True, help="Where to store the files.")
@click.option("--instance", type=forms.NAME, help="Store the files at this instance, as 'nsync login INSTANCE' does.")
@json_option()
@click.argument("dataset", type=forms.DID)
@click.argument("files", nargs=-1, required=True, type=FILE)
def upload(rse: str, instance: Optional[str], json_: bool, dataset: str, files: tuple[Path, ...]) -> None:
    """Upload FILES into DATASET (SCOPE:NAME), which may be one of another instance.

    Others see all files at once, when the last one is stored. If the command is interrupted, run it
    again: it continues.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    scope, _, name = dataset.partition(":")
    if instance is not None:
        _run_at(instance, rse, json_, dataset, files)
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    from nsync.client import NsyncClient

    with Progress(console=Console(stderr=True), disable=json_ or not sys.stderr.isatty(), transient=True) as progress:
        task = progress.add_task("uploading", total=len(files))
        NsyncClient().upload(rse, scope, name, files, lambda count: progress.advance(task, count))
    if json_:
        as_json({"dataset": dataset, "rse": rse, "files": len(files)})
    else:
        click.echo(f"in {dataset} now: {', '.join(path.name for path in files)}")


def _run_at(instance: str, rse: str, json_: bool, dataset: str, files: tuple[Path, ...]) -> None:
    """Starts this command again at `instance`. Rucio reads its configuration only once."""
    from nsync.cli.user.login import log_in

    environment = dict(os.environ)
    for variable, value in log_in(instance).items():
        environment.pop(variable, None)
        if value is not None:
            environment[variable] = value
    command = [sys.executable, "-m", "nsync", "upload", "--rse", rse, *(["--json"] if json_ else [])]
    os.execve(sys.executable, [*command, "--", dataset, *map(str, files)], environment)  # noqa: S606 - no shell
