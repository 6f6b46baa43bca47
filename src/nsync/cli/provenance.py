"""`nsync log`, `nsync explain` and `nsync did status`: show who has changed a DID, why it has its
values, and which instances have it. The group `nsync did` is here too."""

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
@click.option("--verbose", is_flag=True, help="Also show the position of each change in its author's log.")
@json_option()
def log(did: str, limit: int, verbose: bool, json_: bool) -> None:
    """List all changes of DID (SCOPE:NAME, or a DOI): when, by whom, what, and whether it is still
    current.

    This includes its attachments to and from other DIDs, and its replicas. Times are UTC, by the
    author's clock. A change comes after all changes that its author had seen.

    Exit codes: 0 done, 1 failed, or the DID is not shared.
    """
    report = library.did_report.log(library.did_report.did_in(did), limit)
    if json_:
        as_json(report.as_json())
        return
    for statement in report.statements:
        click.echo(statement.line.text(verbose))
    if report.cut:
        click.echo(f"older changes are left out (--limit, now {limit})")


@click.command(epilog=examples("nsync explain atlas.open:run1", "nsync explain doi:10.5072/atlas.1 opendata"))
@click.argument("did", type=param_types.DID_OR_DOI)
@click.argument("field", type=param_types.NAME, required=False)
@_limit_option
@click.option("--verbose", is_flag=True, help="Also show what would change each value, and positions in the logs.")
@json_option()
def explain(did: str, field: Optional[str], limit: int, verbose: bool, json_: bool) -> None:
    """Explain why DID (SCOPE:NAME, or a DOI), or one FIELD of it, has its current value.

    Below each value are the changes that have led to it, and the merge rule that decided. The
    output also has the conflicts, and what is parked here. FIELD is one of closed, opendata,
    doi, record, opendata_meta, a metadata column, or json.KEY.

    Exit codes: 0 done, 1 failed, or the DID is not shared.
    """
    report = library.did_report.explain(library.did_report.did_in(did), field, limit)
    if json_:
        as_json(report.as_json())
        return
    if report.opendata == SUSPENDED:
        click.echo(f"{report.did} is SUSPENDED: readers cannot access it, but it is still shared")
    first, *others = report.explanations
    click.echo(first.text(verbose))
    for explanation in others:  # all have the conflicts of the DID
        click.echo(explanation._replace(conflicts=()).text(verbose))
    for line in texts.wait_lines(report.waits, verbose):
        click.echo(line)


@click.command(
    "status",
    short_help="Show the state of one DID, here and at the peers.",
    epilog=examples("nsync did status atlas.open:run1"),
)
@click.argument("did", type=param_types.DID_OR_DOI)
@_limit_option
@click.option("--verbose", is_flag=True, help="List each change that waits, and not only the causes.")
@json_option()
def did_status(did: str, limit: int, verbose: bool, json_: bool) -> None:
    """Show the state of DID (SCOPE:NAME, or a DOI) here, which members have its latest changes, and
    what to do if something is wrong.

    A member is "up to date" if no change of DID or of its content waits here, and the member
    reports that it has written them all into its Rucio. After 'nsync did redact', the output also
    says who has removed the old values, and which are left. With a --limit above 1000, content of
    up to that size is also compared row by row.

    Exit codes: 0 done, 1 failed, or the DID is not shared.
    """
    report = library.did_report.status(library.did_report.did_in(did), limit)
    redaction = library.redacting.report(report.did)
    if json_:
        as_json({**report.as_json(), "redaction": redact.report_json(redaction)})
        return
    click.echo(texts.did_answer(report))
    width = max(map(len, report.progress.instances))
    for name, state in texts.did_table(report).rows:
        click.echo(f"  {name:{width}}  {state}")
    for line in texts.did_lines(report, verbose):
        click.echo(line)
    redact.print_report(report.did, redaction)
    if report.cut:
        click.echo(f"older changesets are left out (--limit, now {limit} log entries)")


@click.group(
    commands=[list_, did_status, withheld, hide, unhide, withdraw, withdrawn, redact.redact, kept, release, confirm],
    epilog=examples("nsync did list --home atlas", "nsync did status atlas.open:run1"),
)
def did() -> None:
    """List the DIDs of the shared namespace, show one, or take one out."""
