"""`nsync publish`: makes many drafts PUBLIC at once (docs/user/releasing.md)."""

from __future__ import annotations

import warnings
from collections import defaultdict
from typing import TYPE_CHECKING, Any

import click

from nsync.cli import param_types, record_review
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import AskingOnStderr, as_json
from nsync.common.wording import counted, printable, size
from nsync.errors import some_of

if TYPE_CHECKING:
    from nsync.client import Release, UploadedRecord

TITLE_CHARS_MAX = 60
"""Limits the title in the line of a record."""


class _DryRun(Exception):
    """Ends a release after its review."""

    def __init__(self, release: Release) -> None:
        self.release = release


@click.command(
    epilog=examples(
        "nsync publish --dry-run 'cms.open:2027-*'",
        "nsync publish 'cms.open:2027-*' cms.open:guide-v2",
    )
)
@click.option(
    "--include",
    multiple=True,
    type=param_types.TEXT,
    metavar="PATTERN",
    help="Publish matching files although they are hidden, or their names look like secrets.",
)
@click.option("--dry-run", is_flag=True, help="Check and show what would be published, and change nothing.")
@yes_option("Publish without asking for confirmation. All checks still apply.")
@json_option()
@click.argument("drafts", nargs=-1, required=True, type=param_types.DID)
def publish(drafts: tuple[str, ...], include: tuple[str, ...], dry_run: bool, yes: bool, json_: bool) -> None:
    """Make DRAFTS (SCOPE:NAME) PUBLIC together, all of them or none. Their names and metadata stay
    in all members' logs for ever.

    Make the drafts with 'nsync upload --record'. To publish one folder in one step, use
    'nsync upload --publish' instead.

    A name with * is a pattern. It must match at least one draft or PUBLIC record. A record that is
    PUBLIC already stays as it is. If the command is interrupted, run it again.

    A draft container is published with all that it contains, also with the drafts in it.

    Each draft gets the same checks as with 'nsync upload --publish'. The command then shows a
    summary, and asks. If a draft changes after that summary, nothing is published.

    Other members get all these records in one changeset. 'nsync did status' tells the operator
    which members have a record.

    Exit codes: 0 done, 1 failed, 2 wrong usage.
    """
    from nsync.client import NsyncClient

    def review(release: Release) -> None:
        _show(release)
        if dry_run:
            raise _DryRun(release)
        if release.records:
            AskingOnStderr(yes).confirm(f"Publish {counted(len(release.records), 'record')}?")

    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # as the command 'rucio' does
    try:
        release = NsyncClient().publish(drafts, review, include=include)
    except _DryRun as ended:
        release = ended.release
    if json_:
        as_json({**_as_json(release), "dry_run": dry_run})
    elif dry_run:
        click.echo("nothing is changed, since this is a dry run")
    elif release.records:
        click.echo(f"PUBLIC in this Rucio now: {_amount(release)}")
    else:
        click.echo("nothing is changed, since all these records are PUBLIC already")


def _show(release: Release) -> None:
    """Prints a line for each draft on stderr, and each warning once."""
    if release.already_public:
        click.echo(f"PUBLIC in this Rucio already: {some_of(release.already_public)}", err=True)
    if not release.records:
        return
    click.echo(f"To become public: {_amount(release)}", err=True)
    warned: dict[str, list[str]] = defaultdict(list)
    for record in release.records:
        title = record.citation.title[:TITLE_CHARS_MAX]
        line = f"  {record.did}  {_content(record)}  {record.doi or 'no DOI'}  {title}"
        click.echo(printable(line), err=True)
        if record.predecessor is not None:
            click.echo(f"    {record_review.sharing(record)}", err=True)
        for warning in record_review.warnings_of(record):
            warned[warning].append(record.did)
    record_review.show_warnings(f"{some_of(dids)}: {warning}" for warning, dids in warned.items())
    click.echo(record_review.FOR_EVER, err=True)


def _content(record: UploadedRecord) -> str:
    if not record.collections:
        return record_review.amount(record)
    content = f"container of {counted(len(record.collections), 'collection')}"
    return f"{content}, with {record_review.amount(record)} in no other record" if record.files else content


def _amount(release: Release) -> str:
    return f"{counted(len(release.records), 'record')} with {counted(release.files, 'file')} ({size(release.bytes)})"


def _as_json(release: Release) -> dict[str, Any]:
    records = [
        {
            "did": record.did,
            "doi": record.doi,
            "files": len(record.files),
            "bytes": sum(record.files.values()),
            "predecessor": record.predecessor,
            "unchanged": len(record.unchanged),
            "warnings": list(record_review.warnings_of(record)),
        }
        for record in release.records
    ]
    return {
        "records": records,
        "already_public": release.already_public,
        "files": release.files,
        "bytes": release.bytes,
    }
