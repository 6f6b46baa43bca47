"""Shows a curator on stderr what `nsync upload` is about to do to a record, and asks."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import click

from nsync.cli.output import Terminal, warn
from nsync.common.wording import counted, meant, printable, size
from nsync.errors import ConfigError

if TYPE_CHECKING:
    from nsync.client import UploadedRecord

FILES_SHOWN = 20
"""Limits the files that are named if nobody is asked."""
FOR_EVER = (
    "Anybody can then read the files. Their names and checksums, the dataset's metadata, the document and the DOI stay"
    " in the logs of all members for ever."
)
_STATES = {"DRAFT": "is a draft", "PUBLIC": "becomes public", "SUSPENDED": "stays SUSPENDED"}


def amount(record: UploadedRecord) -> str:
    """Returns a text such as "2 files (7 B)"."""
    return f"{counted(len(record.files), 'file')} ({size(sum(record.files.values()))})"


def sharing(record: UploadedRecord) -> str:
    """Returns a text such as "shares 2 files with its predecessor cms.open:v1"."""
    return printable(f"shares {counted(len(record.unchanged), 'file')} with its predecessor {record.predecessor}")


def show_changes(record: UploadedRecord) -> None:
    """Lists each file that a draft loses."""
    _print([*(f"to replace: {path}" for path in record.replaced), *(f"to remove: {path}" for path in record.removed)])


def confirm_changes(record: UploadedRecord, yes: bool) -> None:
    """Asks for these changes. --yes is no answer: scripts give it, and rely on a refusal."""
    answer = Terminal(yes).offer(f"Change these files of {record.did}?")
    if answer is None:
        raise ConfigError(f"{record.did} has other files, so nothing is changed; if the folder is right, add --replace")
    if not answer:
        raise click.Abort


def confirm_draft(record: UploadedRecord, yes: bool) -> None:
    """Warns of what matters for a draft. One that is shared is shown whole, and a terminal
    asked."""
    if not _is_shared_draft(record):
        show_warnings(warnings_of(record))
        return
    show(record, yes)
    if Terminal(yes).offer(f"Share the files of {record.did}?") is False:
        raise click.Abort


def _is_shared_draft(record: UploadedRecord) -> bool:
    return record.is_shared and record.state == "DRAFT"


def show(record: UploadedRecord, yes: bool = False) -> None:
    """Prints a record. The warnings come last, where a long list does not hide them. With `yes`
    nobody reviews the files, so only the first ones are named."""
    from nsync.client import as_text

    is_public = record.state == "PUBLIC"
    _print([f"{record.did} {_STATES[record.state]}, with {amount(record)}:"])
    files = list(_file_lines(record))
    if yes and len(files) > FILES_SHOWN:
        files[FILES_SHOWN:] = [f"  and {len(files) - FILES_SHOWN} more (--dry-run lists all)"]
    _print(files)
    if record.predecessor is not None:
        _print([f"It {sharing(record)}."])
    _print(["Its document:"])
    _print(f"  {line}" for line in json.dumps(record.document, indent=2, ensure_ascii=False).split("\n"))
    if record.metadata:
        _print(["Its metadata, for missing keys:", f"  {json.dumps(record.metadata, ensure_ascii=False)}"])
    _print(["Its citation:", f"  {as_text(record.citation)}"])
    show_warnings(warnings_of(record))
    if is_public:
        click.echo(FOR_EVER, err=True)


def _file_lines(record: UploadedRecord) -> Iterator[str]:
    """Yields a line for each file. Those of a new version say how it differs from the old one."""
    shared = set(record.unchanged)
    for path, count in record.files.items():
        marks = filter(None, ("shared" if path in shared else None, record.differences.get(path)))
        yield f"  {path}  {size(count)}  {', '.join(marks)}".rstrip()
    yield from (f"  {path}  {mark}" for path, mark in record.differences.items() if path not in record.files)


def warnings_of(record: UploadedRecord) -> Iterator[str]:
    """Yields all that a curator should know of a record."""
    citation = record.citation
    if citation.missing:
        yield f"the citation has no {', '.join(citation.missing)}; see --document and --doi"
    for key in record.document:
        if key not in citation.missing and (wanted := meant(key, citation.missing)) is not None:
            yield f"the document has the key {key!r}. Did you mean {wanted!r}?"
    if not citation.licence:
        yield 'the record has no licence; give its document one, such as "license": "CC0-1.0"'
    if _is_shared_draft(record):
        yield "this draft is shared at once: users of all members can read its files, whose names stay in the logs"
    yield from record.warnings


def show_warnings(warnings: Iterable[str]) -> None:
    """Prints warnings without their control characters."""
    for warning in warnings:
        warn(printable(warning))


def _print(lines: Iterable[str]) -> None:
    for line in lines:
        click.echo(printable(line), err=True)
