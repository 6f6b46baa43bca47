"""`nsync status`: says in one sentence how this instance is, and lists what is not in order.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click
from rich.console import Console
from rich.table import Table

from nsync.cli.options import json_option
from nsync.cli.output import TextTable, add_row, as_json, public_settings
from nsync.clocks import wall_ms
from nsync.store.logs.progress import LogStatus
from nsync.store.peers.peer_progress import PeerProgress

if TYPE_CHECKING:
    from nsync.node.config import PublicSettings
    from nsync.node.status_report import HomeStatus, StatusReport

SCOPES_SHOWN = 3
"""How many scopes of one home the table shows. --json shows all."""


@click.command()
@json_option()
def status(json_: bool) -> None:
    """Say whether the node runs, whether the peers answer, whether the data are complete, and what
    is to be done.

    The sentence is followed by each problem, with the command that mends it, by notes that need no
    attention, and by the logs that are not complete here or at a peer. The state of the peers is
    what they last reported to the node. Exit codes: 0 all in order, 1 failed, 3 something must
    still be fetched, applied or published, 4 something needs attention.
    """
    settings = public_settings()
    from nsync.node.checks.outputs import checked_report
    from nsync.node.checks.subject import Subject
    from nsync.rucio_bridge.host.engine import get_engine

    with get_engine().connect() as connection:
        report = checked_report(Subject(connection, wall_ms(), settings))
    if json_:
        as_json(status_json(settings, report))
    else:
        _print(report)
    raise SystemExit(report.summary.exit_code)


def status_json(settings: PublicSettings, report: StatusReport) -> dict[str, object]:
    """Returns what `nsync status --json` prints."""
    from nsync.node.checks.sentence import sentence

    tally = report.summary.tally
    return {
        "summary": sentence(report.summary),
        "problems": [problem._asdict() for problem in report.summary.problems],
        "notes": [note._asdict() for note in report.summary.notes],
        "instance": settings.me.name,
        "charter": settings.charter.version,
        **report.found._asdict(),
        "clock": report.clock,
        "logs": {name: _log_json(log, report.waits) for name, log in report.logs.items()},
        "homes": {
            name: {
                "scopes": home.scopes,
                "here": home.here._asdict(),
                "peers": {peer: found._asdict() for peer, found in home.peers.items()},
            }
            for name, home in report.homes.items()
        },
        "progress": report.progress._asdict(),
        "collections": {**tally._asdict(), "incomplete": dict(tally.incomplete)},
        "compared_at": {
            peer.name: peer.compared
            and {"incomplete": peer.compared.incomplete, "uncompared": peer.compared.uncompared}
            for peer in report.summary.peers
        },
        "audits": report.audits,
        "damaged": [one._asdict() for one in report.damaged],
        "branched": [one._asdict() for one in report.branched],
        "returned": [one._asdict() for one in report.returned],
        "unsigned": report.unsigned,
        "documents_wait": report.documents_wait,
    }


def _print(report: StatusReport) -> None:
    from nsync.node.checks.sentence import sentence

    click.echo(sentence(report.summary))
    for problem in report.summary.problems:
        if problem.code != "node-down":  # the sentence says all of it
            click.echo(f"\n{problem.code}: {problem.text}\n  {problem.command}")
    if report.progress.behind:
        click.echo(f"\ncatching up: {report.progress}")
    for note in report.summary.notes:
        click.echo(f"\nnote, {note.code}: {note.text}\n  {note.command}".rstrip())
    for audit in report.audits:
        click.echo(f"\nwaiting audit: {audit}")
    _print_logs(report)
    _print_peers(report)


def _print_logs(report: StatusReport) -> None:
    """Shows the logs of which something is not applied here."""
    table = Table("instance", "stored ops", "applied ops", "")
    for name, log in sorted(report.logs.items()):
        why = log.refused or report.waits.get(log.author, "")
        if why or log.stored != log.applied:
            add_row(table, name, str(log.stored), str(log.applied), why)
    if table.row_count:
        Console().print(table)


def _print_peers(report: StatusReport) -> None:
    """Shows how far the peers are with those logs that are not the same everywhere."""
    uneven = {
        name: home for name, home in report.homes.items() if any(peer.state != "same" for peer in home.peers.values())
    }
    names = sorted({peer for home in uneven.values() for peer, found in home.peers.items() if found.state != "same"})
    if names:
        homes_table(uneven, names).print("how far the peers are, by their last report")


def homes_table(homes: Mapping[str, HomeStatus], names: Sequence[str]) -> TextTable:
    """Tells how far the peers `names` are with what each home says."""
    rows = [
        (_scopes(home, row.scopes), *(_progress_text(row.peers[peer]) for peer in names))
        for home, row in sorted(homes.items())
    ]
    return TextTable(("home of", *names), rows)


def _scopes(home: str, scopes: Sequence[str]) -> str:
    shown = ", ".join(scopes[:SCOPES_SHOWN])
    more = f" and {len(scopes) - SCOPES_SHOWN} more" if len(scopes) > SCOPES_SHOWN else ""
    return f"{home}: {shown}{more}" if scopes else home


def _progress_text(found: PeerProgress) -> str:
    return (
        f"{found.ops} ops {found.state}" if found.ops else {"same": "all", "unknown": "?"}.get(found.state, found.state)
    )


def _log_json(log: LogStatus, waits: Mapping[bytes, str]) -> dict[str, object]:
    return {"stored": log.stored, "applied": log.applied, "refused": log.refused, "waits": waits.get(log.author)}
