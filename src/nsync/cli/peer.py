"""`nsync peer`: shows how the exchange with each peer works, as the running node recorded it, and
lets an operator test a peer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Optional

import click
from rich.box import SIMPLE
from rich.console import Console
from rich.table import Table

from nsync.cli import library, param_types, texts
from nsync.cli.options import examples, json_option
from nsync.cli.output import add_row, as_json, fail
from nsync.cli.texts import ago, clock_offset
from nsync.common import exit_codes
from nsync.common.clocks import wall_ms
from nsync.common.wording import age, size
from nsync.errors import NotAuthorised
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.peer_clocks import SIGN_AHEAD_MS_MAX

if TYPE_CHECKING:
    from nsync.monitoring.peers import PeerReport


@click.group(epilog=examples("nsync peer list", "nsync peer ping cms"))
def peer() -> None:
    """Show the state of each peer; test a peer, or retry it now."""


@peer.command("list", epilog=examples("nsync peer list"))
@json_option()
def list_(json_: bool) -> None:
    """List all peers with the state of their connections.

    The list shows the last response, the round-trip time, the clock offset, the traffic, the
    release of nsync, and the reason if a peer fails. The node updates these values every 30 s, and
    immediately when a peer starts to fail.

    Exit codes: 0 all work, 1 failed, 5 a peer fails or has never answered.
    """
    reports = library.peers.listing()
    if json_:
        as_json([report.as_json() for report in reports])
    else:
        _print_peers(reports, wall_ms())
    if not all(report.works for report in reports):
        raise SystemExit(exit_codes.UNREACHABLE)


def _print_peers(reports: Sequence[PeerReport], now_ms: int) -> None:
    """Prints the table of peers, and below it their problems."""
    table = Table(*texts.PEER_COLUMNS, box=SIMPLE, padding=(0, 1, 0, 0), show_edge=False, pad_edge=False)
    for report in reports:
        add_row(table, *texts.peer_row(report, now_ms), style="red" if report.record.failures else None)
    Console().print(table)
    for report in reports:
        for line in _problems(report.record, now_ms):
            click.echo(line)
    if any(report.record.failures for report in reports):
        click.echo(
            "'nsync peer show NAME' shows details, 'nsync peer ping NAME' calls the peer now, and 'nsync peer reset"
            " NAME' lets the node try it again"
        )


@peer.command(epilog=examples("nsync peer show cms"))
@click.argument("name", type=param_types.NAME)
@json_option()
def show(name: str, json_: bool) -> None:
    """Show all that is known about the peer NAME.

    Exit codes: 0 it works, 1 failed, 5 it fails or has never answered.
    """
    report, now_ms = library.peers.report(name), wall_ms()
    instance, record = report.instance, report.record
    if json_:
        as_json({**report.as_json(), "url": instance.url, "author": instance.author.hex()})
    else:
        round_trip = "not known" if record.round_trip_ms is None else f"{record.round_trip_ms} ms"
        click.echo(f"{name} of {instance.organisation} at {instance.url}, author {instance.author.hex()}")
        click.echo(
            f"last answer {ago(record.contact_ms, now_ms)}, round trip {round_trip}, clock"
            f" {clock_offset(record.offset_ms)}"
        )
        click.echo(f"{size(record.bytes_in)} received from it, {size(record.bytes_out)} sent to it")
        if report.release:
            click.echo(f"it runs nsync {report.release}")
        if record.failures:
            click.echo(
                f"first failure {ago(record.since_ms, now_ms)}, {record.failures} failures in a row: {record.reason}"
            )
            click.echo(f"next attempt {_in(record.next_try_ms, now_ms)}; 'nsync peer reset {name}' tries it now")
        click.echo(f"its logs (reported {ago(record.heads_ms, now_ms)}):")
        for head in record.heads or ():
            click.echo(f"  {report.charter.name_of(head.author)} up to {head.seq} ({head.hash.hex()})")
        if record.contact_ms is None:
            click.echo("it has not answered yet: are both nodes running?")
    if not report.works:
        raise SystemExit(exit_codes.UNREACHABLE)


@peer.command(epilog=examples("nsync peer ping cms"))
@click.argument("name", type=param_types.NAME)
@json_option()
def ping(name: str, json_: bool) -> None:
    """Send a request to the peer NAME now.

    The request is signed like those of the node. The output shows whether the peer accepts this
    instance, how fast it answers, and what its clock shows.

    Exit codes: 0 it answers, 1 failed, 5 it does not answer, or does not accept this instance.
    """
    round_trip_ms, offset_ms, error = library.peers.ping(name)
    clock = f"; its clock is {clock_offset(offset_ms)}"
    if json_:
        as_json({"peer": name, "round_trip_ms": round_trip_ms, "offset_ms": offset_ms, "error": error and str(error)})
    elif error is None:
        click.echo(f"{name} answers after {round_trip_ms} ms{clock}")
    if error is not None:
        may_be_the_clock = isinstance(error, NotAuthorised) and offset_ms is not None
        fail(f"{error}{clock if may_be_the_clock else ''}", exit_codes.UNREACHABLE)


@peer.command(epilog=examples("nsync peer reset cms"))
@click.argument("name", type=param_types.NAME)
def reset(name: str) -> None:
    """Make the node retry the peer NAME.

    The node backs off after each failure. This command resets the delay, so that the running node
    retries the peer within its gossip_interval.

    Exit codes: 0 done, 1 failed.
    """
    within_s = library.peers.reset(name)
    click.echo(f"the node tries {name} again within {within_s:g} s; 'nsync peer ping {name}' calls it now")


def _problems(record: PeerRecord, now_ms: int) -> Iterator[str]:
    """Yields lines about a peer that fails, or whose clock differs too much."""
    if record.failures:
        first, again = ago(record.since_ms, now_ms), _in(record.next_try_ms, now_ms)
        yield f"{record.name} has failed {record.failures} times in a row, first {first}; the next try is {again}:"
        yield f"  {record.reason}"
    if abs(record.offset_ms or 0) > SIGN_AHEAD_MS_MAX:
        yield f"{record.name}: its clock is {clock_offset(record.offset_ms)}"


def _in(then_ms: Optional[int], now_ms: int) -> str:
    return "now" if then_ms is None or then_ms <= now_ms else f"in {age((then_ms - now_ms) // 1000)}"
