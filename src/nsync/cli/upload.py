"""`nsync upload`: adds files to a dataset, all of them or none, and can make it a record
(docs/user/uploading.md)."""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, Optional

import click
from rich.progress import MofNCompleteColumn, Progress, Task

from nsync.cli import param_types, progress
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, as_json, warn
from nsync.errors import some_of
from nsync.wording import counted, size

if TYPE_CHECKING:
    from nsync.client import UploadedRecord

NAMES_MAX = 10
"""Limits the names in the line that ends an upload."""
LISTED_MAX = 100
"""Limits the files that are shown one by one before a publication. More are summed by folder."""


@click.command(
    epilog=examples(
        "nsync upload --rse CMS_DISK atlas.common:together result.txt",
        "nsync upload --rse CMS_DISK --create cms.open:run1 /data/run1",
        "nsync upload --rse CMS_DISK --document muons.json --doi 10.5072/cms.mu --publish cms.open:muons-v1 muons/",
        "nsync upload --instance atlas --rse ATLAS_DISK atlas.common:together a.root b.root",
    )
)
@click.option("--rse", type=param_types.NAME, required=True, help="Where to store the files.")
@click.option(
    "--instance", type=param_types.NAME, help="Store the files at this instance, as 'nsync login INSTANCE' does."
)
@click.option("--create", is_flag=True, help="Create the dataset if it is missing, together with its files.")
@click.option("--skip", is_flag=True, help="Report and skip empty folders, special files and broken links.")
@click.option("--record", is_flag=True, help="Make the dataset a draft record, whose files keep their true names.")
@click.option(
    "--document",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A JSON file with the record's title, authors and so on. Implies --record.",
)
@click.option("--doi", type=param_types.TEXT, metavar="DOI", help="The record's DOI. Implies --record.")
@click.option("--publish", is_flag=True, help="Close the record and make it PUBLIC, for ever. Implies --record.")
@yes_option("Publish without asking for confirmation.")
@json_option()
@click.argument("dataset", type=param_types.DID)
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
def upload(
    rse: str,
    instance: Optional[str],
    create: bool,
    skip: bool,
    record: bool,
    document: Optional[Path],
    doi: Optional[str],
    publish: bool,
    yes: bool,
    json_: bool,
    dataset: str,
    files: tuple[Path, ...],
) -> None:
    """Upload FILES and folders into DATASET (SCOPE:NAME), which may belong to another instance.

    Others see all files at once, when the last one is stored. If the command is interrupted, run it
    again to resume. The folder /data/run1 gives names like run1/raw/a.root.

    A record is created if it is missing, and consists of exactly these files. They are named after
    it, as in muons-v1--raw--a.root, so each version of a folder can be a record, and any file name
    works. The document, the DOI and your permissions are checked before anything is stored.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    scope, _, name = dataset.partition(":")
    if instance is not None:  # this replaces the process, and does not return
        values = {"--rse": rse, "--document": document, "--doi": doi}
        flags = {"--create": create, "--skip": skip, "--record": record, "--publish": publish, "--yes": yes}
        _run_at(instance, [*_options(values, {**flags, "--json": json_}), "--", f'"{dataset}"', *map(str, files)])
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    from nsync.client import NsyncClient
    from nsync.client.upload_record import read_document

    made: Optional[UploadedRecord] = None
    with closing(_UploadReport(yes)) as report:
        callbacks: dict[str, Any] = {"on_skipped": report.skip if skip else None, "progress": report.advance}
        if record or publish or document is not None or doi is not None:
            content = None if document is None else read_document(document)
            made = NsyncClient().upload_record(rse, scope, name, files, content, doi, publish, report.ask, **callbacks)
        else:
            NsyncClient().upload(rse, scope, name, files, create=create, **callbacks)
    if json_:
        of_record = {} if made is None else {"state": made.state, "doi": made.doi}
        as_json({"dataset": dataset, "rse": rse, "files": report.total, "skipped": report.skipped, **of_record})
    else:
        click.echo(_uploaded(dataset, files, report) if made is None else _recorded(made))


class _UploadReport:
    """Shows on stderr what an upload does, and asks before it publishes."""

    def __init__(self, yes: bool) -> None:
        self._yes, self._shown = yes, ExitStack()
        self._bar: Optional[Progress] = None
        self.total = 0
        self.skipped: list[dict[str, str]] = []
        self._show()

    def close(self) -> None:
        self._shown.close()

    def skip(self, path: str, kind: str) -> None:
        self.skipped.append({"path": path, "kind": kind})
        click.echo(f"skipped: {path!r} ({kind})", file=sys.stderr)

    def advance(self, step: str, done: int, total: int) -> None:
        assert self._bar is not None
        self.total = total
        if done:
            self._bar.update(self._task, description=step, completed=done, total=total)
        else:  # a new step begins
            self._bar.reset(self._task, description=step, completed=done, total=total)

    def ask(self, record: UploadedRecord) -> None:
        self.close()  # the bar would overwrite the question
        _describe(record)
        AskingOnStderr(self._yes).confirm(f"Publish {record.did}?")
        self._show()

    def _show(self) -> None:
        columns = (*Progress.get_default_columns(), MofNCompleteColumn())
        self._bar = self._shown.enter_context(progress.shown(_progress_line, *columns))
        self._task = self._bar.add_task("listing", total=None)


def _describe(record: UploadedRecord) -> None:
    """Prints all that a publication makes public."""
    from nsync.client import as_text
    from nsync.client.reader import printable

    lines = [
        f"{record.did} becomes public, with {_amount(list(record.files.values()))}:",
        *(f"  {line}" for line in _listed(record.files)),
        "Its document:",
        *(f"  {line}" for line in json.dumps(record.document, indent=2, ensure_ascii=False).split("\n")),
        "Its citation:",
        f"  {as_text(record.citation)}",
    ]
    for line in lines:
        click.echo(printable(line), err=True)
    if hidden := [repr(path) for path in record.files if "/." in f"/{path}"]:
        warn(f"hidden files become public too: {some_of(hidden)}")
    if record.citation.missing:
        warn(f"the citation has no {', '.join(record.citation.missing)}; see --document and --doi")
    for warning in record.warnings:
        warn(printable(warning))
    click.echo(
        "Anybody can then read the files. Their names and checksums, the dataset's metadata, the document and the DOI"
        " stay in the logs of all members for ever.",
        err=True,
    )


def _listed(files: Mapping[str, int]) -> list[str]:
    """Returns a line for each file with its size. Many files are summed by their top folder."""
    if len(files) <= LISTED_MAX:
        return [f"{path}  {size(count)}" for path, count in files.items()]
    at_top = defaultdict(list)
    for path, count in files.items():
        first, slash, _ = path.partition("/")
        at_top[first + slash].append(count)
    return [f"{name}  {_amount(sizes) if name.endswith('/') else size(sizes[0])}" for name, sizes in at_top.items()]


def _amount(sizes: Sequence[int]) -> str:
    return f"{counted(len(sizes), 'file')} ({size(sum(sizes))})"


def _uploaded(dataset: str, files: Sequence[Path], report: _UploadReport) -> str:
    from nsync.client.upload_files import name_of

    left_out = {file["path"] for file in report.skipped}
    names = [f"{name_of(path)}/" if path.is_dir() else name_of(path) for path in files if str(path) not in left_out]
    total = f" ({report.total} files)" if report.total > len(names) else ""
    return f"in {dataset} now: {some_of(names, NAMES_MAX)}{total}"


def _recorded(record: UploadedRecord) -> str:
    content = _amount(list(record.files.values())) + (f" and the DOI {record.doi}" if record.doi else "")
    if record.state == "PUBLIC":
        return f"{record.did} is PUBLIC in this Rucio, with {content}"
    return f"{record.did} is a draft with {content}; to publish it, run the same command with --publish"


def _progress_line(task: Task) -> str:
    files = "" if task.total is None else f", {task.completed:.0f} of {counted(int(task.total), 'file')}"
    return f"{task.description}{files}, after {task.elapsed or 0:.0f} s"


def _options(values: Mapping[str, object], flags: Mapping[str, bool]) -> list[str]:
    given = [f"{option}={value}" for option, value in values.items() if value is not None]
    return given + [flag for flag, is_given in flags.items() if is_given]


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
