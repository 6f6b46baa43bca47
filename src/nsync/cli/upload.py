"""`nsync upload`: adds files to a dataset, all of them or none, and can make it a record
(docs/user/uploading.md)."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Optional

import click
from rich.progress import MofNCompleteColumn, Progress, Task

from nsync.cli import param_types, progress, record_review
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, as_json
from nsync.common.wording import counted
from nsync.errors import some_of

if TYPE_CHECKING:
    from nsync.client import UploadedRecord

NAMES_MAX = 10
"""Limits the names in the line that ends an upload."""


class _Options(NamedTuple):
    """Holds the options that are the same at any instance."""

    rse: Optional[str]
    create: bool
    skip: bool
    exclude: tuple[str, ...]
    include: tuple[str, ...]
    record: bool
    document: Optional[Path]
    doi: Optional[str]
    predecessor: Optional[str]
    publish: bool
    replace: bool
    take_doi: bool
    dry_run: bool
    yes: bool
    json_: bool

    @property
    def is_record(self) -> bool:
        return self.record or self.publish or (self.document, self.doi, self.predecessor) != (None, None, None)

    def check(self, files: Sequence[Path]) -> None:
        if not files and not self.is_record:
            raise click.UsageError("Missing argument 'FILES...'.")
        if files and self.rse is None:
            raise click.UsageError("Missing option '--rse'.")
        if not files and (self.exclude or self.replace):
            raise click.UsageError("--exclude and --replace need FILES")
        if not self.is_record and (self.replace or self.take_doi or self.dry_run):
            raise click.UsageError("--replace, --take-doi and --dry-run are for records; add --record")

    def as_arguments(self) -> Iterator[str]:
        for name, given in self._asdict().items():
            option = "--" + name.rstrip("_").replace("_", "-")
            for value in given if isinstance(given, tuple) else [given]:
                if value not in (None, False):
                    yield option if value is True else f"{option}={value}"


class _DryRun(Exception):
    """Ends an upload after its review."""


@click.command(
    epilog=examples(
        "nsync upload --rse CMS_DISK atlas.common:together result.txt",
        "nsync upload --rse CMS_DISK --create cms.open:run1 /data/run1",
        "nsync upload --rse CMS_DISK --document muons.json --doi 10.5072/cms.mu --publish cms.open:muons-v1 muons/",
        "nsync upload --rse CMS_DISK --predecessor cms.open:muons-v1 --document v2.json cms.open:muons-v2 muons/",
        "nsync upload --instance atlas --rse ATLAS_DISK atlas.common:together a.root b.root",
    )
)
@click.option("--rse", type=param_types.NAME, help="Where to store the files.")
@click.option(
    "--instance", type=param_types.NAME, help="Store the files at this instance, as 'nsync login INSTANCE' does."
)
@click.option("--create", is_flag=True, help="Create the dataset if it is missing, together with its files.")
@click.option(
    "--skip",
    is_flag=True,
    help="Report and leave out the files that would be refused, such as secrets and empty folders.",
)
@click.option(
    "--exclude",
    multiple=True,
    type=param_types.TEXT,
    metavar="PATTERN",
    help="Leave out matching files. Write PATTERN as in .gitignore, with or without the folder's name.",
)
@click.option(
    "--include",
    multiple=True,
    type=param_types.TEXT,
    metavar="PATTERN",
    help="Upload matching files although they are hidden, are links or pointers, or look like secrets.",
)
@click.option(
    "--record", is_flag=True, help="Make the dataset a draft record, which remembers the original path of each file."
)
@click.option(
    "--document",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A JSON file with the record's title, authors and so on. Implies --record.",
)
@click.option("--doi", type=param_types.TEXT, metavar="DOI", help="The record's DOI. Implies --record.")
@click.option(
    "--predecessor",
    type=param_types.DID_OR_NONE,
    help="The older version of the record, or 'none' to remove that link. Unchanged files are shared with it, not"
    " stored again. Implies --record.",
)
@click.option(
    "--publish",
    is_flag=True,
    help="Close the record, and publish it. Its names stay in all logs for ever. Implies --record.",
)
@click.option("--replace", is_flag=True, help="Replace and remove files of a draft without asking.")
@click.option("--take-doi", is_flag=True, help="Move the DOI from a withdrawn record to this one.")
@click.option("--dry-run", is_flag=True, help="Check and show the record with all its files, and change nothing.")
@yes_option("Publish without asking for confirmation. All checks still apply.")
@json_option()
@click.argument("dataset", type=param_types.DID)
@click.argument("files", nargs=-1, type=click.Path(path_type=Path))
def upload(dataset: str, files: tuple[Path, ...], instance: Optional[str], **given: Any) -> None:
    """Upload FILES and folders into DATASET (SCOPE:NAME), which may belong to another instance.

    Others see all files at once, when the last one is stored. If the command is interrupted, run it
    again to resume. The folder /data/run1 gives names like run1/raw/a.root.

    With --record or --publish, DATASET becomes an open-data record with exactly these files. It is
    created if it is missing. Uploading again updates a draft to match the folder. The DID of each
    file begins with the record's name, as in muons-v1--raw--a.root, so two versions of a folder do
    not collide, and any file name works.

    With --predecessor, the record is a new version that stores only what has changed. When it
    becomes PUBLIC, each of the two records links to the other. Repeat --predecessor whenever you
    upload the FILES of a draft again: otherwise the draft loses its predecessor, and stores all
    files itself.

    Without FILES, the record keeps its files. To correct a SUSPENDED record, leave out FILES and
    --publish; it stays SUSPENDED. If it has lost the true names (original paths) of its files, give
    its unchanged folder to restore them.

    All is checked before anything is stored. Secrets, and pointers of Git LFS or git-annex, are
    always refused. If the data become public or shared, the command also refuses hidden files,
    links that leave the folder, an --exclude that matches nothing, embargoes, lifetimes, and a
    document that counts more files than the record has.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    options = _Options(**given)
    options.check(files)
    if instance is not None:  # this replaces the process, and does not return
        _run_at(instance, [*options.as_arguments(), "--", f'"{dataset}"', *map(str, files)])
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    with closing(_UploadReport(options)) as report, suppress(_DryRun):
        _upload(dataset, files, options, report)
    made = report.record
    if options.json_:
        answer = {"dataset": dataset, "rse": options.rse or "", "files": report.total, "skipped": report.skipped}
        if made is not None:
            answer.update(files=len(made.files), state=made.state, doi=made.doi)
        if made is not None and (made.replaced or made.removed):
            answer.update(replaced=made.replaced, removed=made.removed)
        if made is not None and made.predecessor is not None:
            answer.update(predecessor=made.predecessor, unchanged=len(made.unchanged))
        as_json({**answer, "dry_run": True} if options.dry_run else answer)
    elif options.dry_run:
        click.echo("nothing is changed, since this is a dry run")
    else:
        click.echo(_uploaded(dataset, files, report) if made is None else _recorded(made))


def _upload(dataset: str, files: Sequence[Path], options: _Options, report: _UploadReport) -> None:
    from nsync.client import NsyncClient
    from nsync.client.upload.record import read_document

    scope, _, name = dataset.partition(":")
    where = (options.rse or "", scope, name)
    common: dict[str, Any] = {"exclude": options.exclude, "on_excluded": report.skip, "progress": report.advance}
    common.update(include=options.include, on_skipped=report.skip if options.skip else None)
    if not options.is_record:
        NsyncClient().upload(*where, files, create=options.create, **common)
        return
    document = None if options.document is None else read_document(options.document)
    record = NsyncClient().upload_record(
        *where,
        files or None,
        document,
        options.doi,
        options.publish,
        replace=True,  # the review decides
        take_doi=options.take_doi,
        predecessor=options.predecessor,
        on_review=report.review,
        on_publish=report.ask,
        **common,
    )
    if options.publish and not report.has_asked:  # the record was public already
        report.close()
        record_review.show_warnings(record.warnings)


class _UploadReport:
    """Shows on stderr what an upload does, and asks before it publishes or replaces."""

    def __init__(self, options: _Options) -> None:
        self._options, self._shown = options, ExitStack()
        self._bar: Optional[Progress] = None
        self.total = 0
        self.has_asked = False
        self.skipped: list[dict[str, str]] = []
        self.record: Optional[UploadedRecord] = None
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

    def review(self, record: UploadedRecord) -> None:
        self.close()  # the bar would overwrite a question
        self.record, options = record, self._options
        record_review.show_changes(record)
        if options.dry_run:
            record_review.show(record)
            raise _DryRun
        if not options.publish:  # first, since its warnings name who loses the old files
            record_review.confirm_draft(record, options.yes)
        if (record.replaced or record.removed) and not options.replace:
            record_review.confirm_changes(record, options.yes)
        self._show()

    def ask(self, record: UploadedRecord) -> None:
        self.close()
        self.has_asked = True
        record_review.show(record, self._options.yes)
        AskingOnStderr(self._options.yes).confirm(f"Publish {record.did}?")
        self._show()

    def _show(self) -> None:
        columns = (*Progress.get_default_columns(), MofNCompleteColumn())
        self._bar = self._shown.enter_context(progress.shown(_progress_line, *columns))
        self._task = self._bar.add_task("listing", total=None)


def _uploaded(dataset: str, files: Sequence[Path], report: _UploadReport) -> str:
    from nsync.client.upload.files import name_of

    left_out = {file["path"] for file in report.skipped}
    names = [f"{name_of(path)}/" if path.is_dir() else name_of(path) for path in files if str(path) not in left_out]
    total = f" ({report.total} files)" if report.total > len(names) else ""
    return f"in {dataset} now: {some_of(names, NAMES_MAX)}{total}"


def _recorded(record: UploadedRecord) -> str:
    content = record_review.amount(record) + (f" and the DOI {record.doi}" if record.doi else "")
    if record.predecessor is not None:
        content += f", and {record_review.sharing(record)}"
    if record.state == "PUBLIC":
        return f"{record.did} is PUBLIC in this Rucio, with {content}"
    if record.state == "SUSPENDED":
        return f"{record.did} stays SUSPENDED, with {content}"
    return f"{record.did} is a draft with {content}; to publish it, run the same command with --publish"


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
