"""`nsync log`, `nsync explain` and `nsync did status`: show who made which statements about a DID,
why the catalogue shows what it shows, and which instances have it. The group `nsync did` is here
too."""

from __future__ import annotations

from typing import Optional

import click

from nsync.cli import library, param_types, redact, texts
from nsync.cli.did import confirm, hide, kept, list_, release, unhide, withheld
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json
from nsync.cli.withdraw import withdraw, withdrawn
from nsync.core.namespace.keys import SUSPENDED

OPS_READ_MAX = 100_000

_limit_option = click.option(
    "--limit",
    type=click.IntRange(1, OPS_READ_MAX),
    default=texts.OPS_READ,
    show_default=True,
    help="Read at most this many log entries, newest first.",
)


@click.command(epilog=examples("nsync log atlas.open:run1", "nsync log atlas.open:run1 --limit 1000"))
@click.argument("did", type=param_types.DID_OR_DOI)
@_limit_option
@json_option()
def log(did: str, limit: int, json_: bool) -> None:
    """List all statements about DID (SCOPE:NAME, or a DOI): their author, their position in the
    author's log, their time by the author's clock, and their effect.

    This includes its attachments to and from other DIDs, and its replicas. The order is causal: a
    statement comes after all statements that its author had seen.

    Exit codes: 0 done, 1 failed, or there are no statements.
    """
    report = library.did_report.log(library.did_report.did_in(did), limit)
    if json_:
        as_json(report.as_json())
        return
    for statement in report.statements:
        click.echo(texts.statement(statement))
    if report.cut:
        click.echo(f"older statements are left out (--limit, now {limit})")


@click.command(epilog=examples("nsync explain atlas.open:run1", "nsync explain doi:10.5072/atlas.1 opendata"))
@click.argument("did", type=param_types.DID_OR_DOI)
@click.argument("field", type=param_types.NAME, required=False)
@_limit_option
@json_option()
def explain(did: str, field: Optional[str], limit: int, json_: bool) -> None:
    """Explain what the catalogue shows of DID (SCOPE:NAME, or a DOI), or of one FIELD of it.

    The output has all statements, the merge rule that decided, the conflicts, what would change the
    result, and why something is parked here. FIELD is one of closed, opendata, doi, record,
    opendata_meta, a metadata column, or json.KEY.

    Exit codes: 0 done, 1 failed, or there are no statements.
    """
    report = library.did_report.explain(library.did_report.did_in(did), field, limit)
    if json_:
        as_json(report.as_json())
        return
    if report.opendata == SUSPENDED:
        click.echo(f"{report.did} is SUSPENDED: readers cannot access it, but it is still shared")
    for explanation in report.explanations:
        click.echo(explanation.text())
    for fact, reason in report.parked.items():
        click.echo(f"parked here: {fact}\n  {reason}")


@click.command(
    "status",
    short_help="Show the state of one DID, here and at the peers.",
    epilog=examples("nsync did status atlas.open:run1"),
)
@click.argument("did", type=param_types.DID_OR_DOI)
@_limit_option
@json_option()
def did_status(did: str, limit: int, json_: bool) -> None:
    """Show where the changes of DID (SCOPE:NAME, or a DOI) are in effect, and its state here.

    "last change" is "in effect" if no change of DID or of its content waits here, and an instance
    reports that it has written them all into its Rucio. Otherwise it is "only stored" or "unknown".

    "has (reported)" counts the changesets that an instance has by its own last report. "has seen
    (signed)" counts those for which a signature of that instance proves it. The lines below the
    table say whether DID is suspended, whether it is complete here, why each change waits, and
    what to do next. A --limit above 1000 also lets that much content be compared row by row.
    After 'nsync did redact', they also say who has removed the old values, and which are left.

    Exit codes: 0 done, 1 failed, or there are no statements.
    """
    report = library.did_report.status(library.did_report.did_in(did), limit)
    redaction = library.redacting.report(report.did)
    if json_:
        as_json({**report.as_json(), "redaction": redact.report_json(redaction)})
        return
    texts.did_table(report).print(texts.did_title(report))
    for line in texts.did_lines(report):
        click.echo(line)
    redact.print_report(report.did, redaction)
    if report.cut:
        click.echo(f"older changesets are left out (--limit, now {limit} ops)")


@click.group(
    commands=[list_, did_status, withheld, hide, unhide, withdraw, withdrawn, redact.redact, kept, release, confirm],
    epilog=examples("nsync did list --home atlas", "nsync did status atlas.open:run1"),
)
def did() -> None:
    """List the DIDs of the shared namespace, show one, or take one out."""
