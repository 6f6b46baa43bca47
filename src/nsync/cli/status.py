"""`nsync status`: summarises the state of this instance in one sentence, and lists its problems."""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

import click
from rich.console import Console
from rich.table import Table

from nsync.cli import library, texts
from nsync.cli.main import user_text
from nsync.cli.options import examples, json_option
from nsync.cli.output import add_row, as_json
from nsync.common.clocks import wall_ms
from nsync.common.wording import by_sentence, counted

if TYPE_CHECKING:
    from nsync.instance.state import StatusReport
    from nsync.monitoring.status import CheckedInstance


class NagiosState(IntEnum):
    """The exit codes of a plugin for Nagios and Icinga."""

    OK = 0
    WARNING = 1
    CRITICAL = 2


@click.command(epilog=examples("nsync status", "nsync status --nagios", "nsync status --json"))
@click.option("--verbose", is_flag=True, help="Also show audits, import sources, and how far each log has got.")
@click.option("--nagios", is_flag=True, help="Print one line, and exit as a plugin for Nagios or Icinga.")
@json_option()
def status(verbose: bool, nagios: bool, json_: bool) -> None:
    """Show whether the node runs, whether the peers answer, whether the data are complete, and what
    needs attention.

    One sentence summarises the state. Each problem follows with its fix. A problem is something
    that you can repair, and should. Everything else is a note, and does not change the exit code.
    The state of a peer is what it last reported to the node.

    Exit codes: 0 no problems, 1 failed, 3 something must still be fetched, applied or published, 4
    something needs attention. With --nagios: 0 no problems, 1 problems, 2 readers or publishing
    are down, or the state cannot be read.
    """
    if nagios and json_:
        raise click.UsageError("give either --nagios or --json")
    if nagios:
        state, text = _for_nagios()
        # Nagios takes all after a bar for measurements.
        click.echo(f"NSYNC {state.name}: {' '.join(text.split())}".replace(" · ", "; ").replace("|", "/"))
        raise SystemExit(state.value)
    checked = library.status.report()
    if json_:
        as_json(checked.as_json())
    else:
        _print(checked, verbose)
    raise SystemExit(checked.report.summary.exit_code)


def _for_nagios() -> tuple[NagiosState, str]:
    try:
        checked = library.status.report()
    except Exception as error:  # otherwise even a dead database would end with 1, which is only a warning
        return NagiosState.CRITICAL, user_text(error) or "the checks have failed; 'nsync status' shows why"
    if checked.has_outage:
        return NagiosState.CRITICAL, checked.headline
    return NagiosState.WARNING if checked.report.summary.problems else NagiosState.OK, checked.headline


def _print(checked: CheckedInstance, verbose: bool) -> None:
    report = checked.report
    click.echo(checked.headline)
    if report.progress.behind or report.catching_up.waiting_records:
        own = f"; {counted(report.counts.outbox, 'local change')} not published yet" if report.counts.outbox else ""
        click.echo(f"catching up: {report.progress}{report.catching_up}{own}")
    for cause in checked.causes:
        if cause.code == "node-down":  # the headline has all of it
            continue
        click.echo()
        for finding in cause.findings:
            click.echo(f"{'note, ' if cause.is_note else ''}{cause.code}: {by_sentence(finding)}")
        for line in cause.fix_lines(shown_by="nsync status"):
            click.echo(f"  {by_sentence(line)}")
    if verbose:
        _print_details(checked)


def _print_details(checked: CheckedInstance) -> None:
    for audit in dict.fromkeys(checked.report.audits):
        click.echo(f"\nwaiting audit: {audit}")
    for source in checked.sources:
        click.echo(f"\nsource {source.name}: {source.said(wall_ms())}")
    _print_logs(checked.report)
    _print_peers(checked.report)


def _print_logs(report: StatusReport) -> None:
    """Prints the logs of which something is not applied here."""
    table = Table("instance", "log entries stored", "applied", "")
    for name, log in sorted(report.logs.items()):
        why = log.refused or report.waits.get(log.author, "")
        if why or log.stored != log.applied:
            add_row(table, name, str(log.stored), str(log.applied), why)
    if table.row_count:
        Console().print(table)


def _print_peers(report: StatusReport) -> None:
    """Prints the progress of the peers with those logs that are not the same everywhere."""
    uneven = {
        name: home for name, home in report.homes.items() if any(peer.state != "same" for peer in home.peers.values())
    }
    names = sorted(
        {peer for home in uneven.values() for peer, progress in home.peers.items() if progress.state != "same"}
    )
    if names:
        texts.progress_table(uneven, names).print("replication progress, as the peers last reported it")
        if any(name in home.peers and home.peers[name].state == "behind" for name, home in uneven.items()):
            click.echo("'behind' also counts the changes that a peer has published itself since its last report")
