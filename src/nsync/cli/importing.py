"""`nsync import`: registers data that are elsewhere (docs/operator/importing_records.md)."""

from __future__ import annotations

import sys

import click

from nsync.cli import library, param_types
from nsync.cli.import_records import records
from nsync.cli.import_rucio import rucio
from nsync.cli.options import examples, json_option, yes_option
from nsync.cli.output import Terminal, as_json
from nsync.common import exit_codes
from nsync.common.clocks import wall_ms
from nsync.common.wording import printable

# ---- `nsync import source`: lists, approves and forgets the other Rucios that are imported.


@click.command("list", epilog=examples("nsync import source list"))
@json_option()
def list_(json_: bool) -> None:
    """List the sources, with the amount and the age of their imported data."""
    sources, now_ms = library.remotes.listing(library.remotes.own_database()), wall_ms()
    if json_:
        as_json([source.as_json(now_ms) for source in sources])
        return
    for source in sources:
        lines = [f"{source.name}  {source.url}", source.said(now_ms), source.problem]
        waits = f"the removal of {source.waiting} {'waits for approval' if source.waits else 'is approved'}"
        if any(source.waiting):
            lines.append(waits)
        click.echo("\n  ".join(map(printable, filter(None, lines))))
    if not sources:
        click.echo("No other Rucio is imported.")


@click.command(epilog=examples("nsync import source approve rucio.example.org"))
@click.argument("name", type=param_types.NAME)
@yes_option()
def approve(name: str, yes: bool) -> None:
    """Approve the pending removals of the source NAME, or its restore from a backup.

    Run the import with --dry-run first, to see what would change.
    """
    record = library.remotes.approve(library.remotes.own_database(), name, Terminal(yes))
    click.echo("Approved. " + ("The running import goes on." if record.runs(wall_ms()) else "Run the import again."))


@click.command(epilog=examples("nsync import source forget rucio.example.org"))
@click.argument("name", type=param_types.NAME)
@click.option("--remove-data", is_flag=True, help="Also remove all that it has imported, here and at all members.")
@yes_option("With --remove-data: do not ask for confirmation.")
def forget(name: str, remove_data: bool, yes: bool) -> None:
    """Stop watching the source NAME. Its data stay, and a later import reuses them.

    Exit codes: 0 forgotten, 1 failed, 4 something could not be removed, so the source stays.
    """
    outcomes = library.remotes.forget(library.remotes.own_database(), name, remove_data, Terminal(yes))
    for outcome in outcomes:
        for _, text in outcome.notes:
            click.echo(printable(f"{outcome.did}  {outcome.result}  {text}"))
    if any(outcome.result == "refused" for outcome in outcomes):
        sys.exit(exit_codes.ATTENTION)
    click.echo(f"{name} is forgotten, and its data {'are removed' if remove_data else 'stay'}.")


@click.group(commands=[list_, approve, forget], epilog=examples("nsync import source list"))
def source() -> None:
    """Show and manage the other Rucios that are imported."""


@click.group(
    "import", commands=[records, rucio, source], epilog=examples("nsync import records records/ --scope ska.open")
)
def import_() -> None:
    """Register files that are already on storage, without copying them.

    Each dataset is written atomically. Run a command again to resume, or to import changes.
    """
