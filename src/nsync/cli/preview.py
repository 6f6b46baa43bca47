"""Prints the answer of `nsync serve --dry-run`, and the same lists for the dry run of an import."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

import click
from rich.progress import SpinnerColumn, TextColumn, TimeElapsedColumn

from nsync.cli import library, progress
from nsync.cli.output import stream_lists, warn
from nsync.common import exit_codes
from nsync.common.wording import counted, printable, size

if TYPE_CHECKING:
    from nsync.importing.writer.previews import ImportPreview
    from nsync.instance.config import Settings
    from nsync.rucio_bridge.node.dry_run import DryRun
    from nsync.rucio_bridge.outgoing.preview import KeySummary, Preview, RecordSummary, RseSummary, ScopeSummary

LINES_MAX, KEY_LINES_MAX = 20, 100
"""How many entries of a list the text has, so that it fits a few screens."""


def show(settings: Settings, json_: bool) -> None:
    """Makes a dry run, and prints it after the rollback. Exits unless it is complete."""
    logging.getLogger("nsync").setLevel(logging.CRITICAL)  # the log would speak of things as done
    columns = SpinnerColumn(), TimeElapsedColumn(), TextColumn("{task.description}")
    with progress.shown(lambda task: task.description, *columns) as bar:
        task = bar.add_task("reading what is shared")
        result = library.installation.rehearse(settings, lambda step: bar.update(task, description=step))
    if json_:
        _print_json(result)
    else:
        _print_text(result)
    for warning in result.warnings:
        warn(warning)
    if not result.is_all:
        sys.exit(exit_codes.UNFINISHED)


def _print_json(result: DryRun) -> None:
    preview = result.preview
    head = {
        "is_all": result.is_all,
        "incomplete": result.incomplete,
        "warnings": result.warnings,
        **{name: dict(sorted(getattr(result, name).items())) for name in ("published", "changesets", "applied")},
        "shared_scopes": result.shared_scopes,
        "private_keys": result.private_keys,
    }
    lists: dict[str, Iterable[Any]] = {
        "records": (record._asdict() for record in preview.records()),
        "scopes": (scope._asdict() for scope in preview.scopes()),
        "rses": (rse._asdict() for rse in preview.rses()),
        "keys": (key._asdict() for key in preview.metadata()),
        "grants": ({"to": grant.to, "scope": grant.scope, "verbs": grant.verbs} for grant in preview.grants),
        "withheld": (row for _, row in preview.withheld()),
        "parked": result.parked,
    }
    stream_lists(head, lists)


def _print_text(result: DryRun) -> None:
    preview = result.preview
    if not result.is_all:
        click.echo(f"INCOMPLETE: {result.incomplete}.")
    click.echo(f"would publish: {_counts(result.published, result.is_all)}")
    click.echo(f"would apply changesets: {_counts(result.changesets, result.is_all)}")
    click.echo(f"would apply changes: {_counts(result.applied, result.is_all)}")
    for fact, reason in result.parked[:LINES_MAX]:
        click.echo(f"would park {fact}: {reason}")
    _print_rest(len(result.parked) - LINES_MAX)

    _print_list("Records that are new or change", map(_record, preview.records()))
    _print_list("Scopes that are shared as a whole, also outside records", result.shared_scopes)
    _print_list("New DIDs, by scope", map(_scope, preview.scopes()))
    _print_rses_and_keys(preview)
    _print_list("Grants", (f"{', '.join(grant.verbs)} to {grant.to} in {grant.scope}" for grant in preview.grants))
    _print_list("Withheld, so others do not get it", (text for text, _ in preview.withheld()))
    _print_private_keys(result.private_keys)


def print_import(preview: ImportPreview) -> None:
    """Prints what the node would publish after an import."""
    has_any = bool(preview.lists.rses()) or next(preview.lists.metadata(), None) is not None
    click.echo(f"\nThe node would then publish{':' if has_any else ' no new RSE, replica or metadata value.'}")
    _print_rses_and_keys(preview.lists)
    _print_private_keys(preview.private_keys)


def _print_rses_and_keys(preview: Preview) -> None:
    _print_list("RSEs", map(_rse, preview.rses()))
    title = "Metadata keys, the rarest first, each with one value (! marks one that looks personal)"
    _print_list(title, map(_key, preview.metadata()), KEY_LINES_MAX)


def _print_private_keys(keys: Sequence[str]) -> None:
    click.echo(f"\nFields that stay private ([nsync] private_metadata): {', '.join(keys) or 'none'}")


def _counts(counts: Mapping[str, int], is_all: bool) -> str:
    listed = ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
    if is_all:
        return listed or "nothing"
    return f"at least {listed}" if listed else "not known"


def _print_list(title: str, lines: Iterable[str], most: int = LINES_MAX) -> None:
    rest = iter(lines)
    if first := list(islice(rest, most)):
        click.echo(f"\n{title}:")
    for line in first:  # users' values must not control the terminal
        click.echo("  " + printable(line))
    _print_rest(sum(1 for _ in rest))


def _print_rest(count: int) -> None:
    if count > 0:
        click.echo(f"  and {count} more; --json lists all")


def _record(record: RecordSummary) -> str:
    return f"{record.did}: {record.state}, {counted(record.files, 'new file')}, {size(record.bytes)}"


def _scope(scope: ScopeSummary) -> str:
    counts = f"{counted(scope.collections, 'collection')}, {counted(scope.files, 'file')}, {size(scope.bytes)}"
    return f"{scope.scope}: {counts}, such as {scope.sample}"


def _rse(rse: RseSummary) -> str:
    attributes = f" ({', '.join(rse.attributes)})" if rse.attributes else ""
    sample = f", such as {rse.sample}" if rse.sample else ""
    addresses = ", ".join(rse.addresses) or "no address"
    return f"{rse.rse}{attributes} at {addresses}: {counted(rse.replicas, 'new replica')}{sample}"


def _key(key: KeySummary) -> str:
    mark = "!" if key.looks_personal else " "
    others = ", and other values" if key.has_other_values else ""
    return f'{mark} {key.key} ({key.kind}, {counted(key.dids, "DID")}): "{key.sample}" in {key.sample_did}{others}'
