"""`nsync peer`: shows how the exchange with each peer works, as the running node recorded it, and
lets an operator try a peer.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Optional

import click
from rich.box import SIMPLE
from rich.console import Console
from rich.table import Table

from nsync import exit_codes
from nsync.cli.inputs import forms, names
from nsync.cli.options import json_option
from nsync.cli.output import add_row, as_json, fail, public_settings, settings_in_force
from nsync.clocks import monotonic_ms, wall_ms
from nsync.core.charter.charter import Instance
from nsync.core.log.heads import Head, PeerRecord
from nsync.errors import NotAuthorised, NsyncError
from nsync.store.peers import peer_table
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.transport.http.client import PeerClient, open_session
from nsync.transport.peer_state import SIGN_AHEAD_MS_MAX, Meter
from nsync.transport.protocol import sync_plan
from nsync.wording import age, size

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from nsync.node.config import PublicSettings


UNTOLD_RELEASE = "0.2.0"
"""The release of a peer that answers and tells none."""


class LocalInstance(NamedTuple):
    """Holds the configuration and the database of this instance."""

    settings: PublicSettings
    engine: Engine

    @property
    def peers(self) -> dict[str, Instance]:
        """Returns all other instances that sign."""
        return {
            i.name: i for i in self.settings.charter.instances if i.name != self.settings.me.name and not i.is_closed
        }

    def peer(self, name: str) -> Instance:
        """Returns the peer `name`. Ends the command if there is none."""
        if name not in self.peers:
            fail(f"the charter names no peer {name!r}; it names {names.choices(name, self.peers)}")
        return self.peers[name]

    def records(self) -> dict[str, PeerRecord]:
        """Returns what the node last recorded about each peer."""
        with self.engine.connect() as connection:
            kept = {record.name: record for record in peer_table.load(connection)}
        return {name: kept.get(name, PeerRecord(name)) for name in self.peers}


def local_instance() -> LocalInstance:
    """Reads the configuration and opens the database. Raises ConfigError."""
    settings = public_settings()
    from nsync.rucio_bridge.host.engine import get_engine

    return LocalInstance(settings, get_engine())


@click.group()
def peer() -> None:
    """Show how the exchange with each peer works; try a peer, or end its waiting time."""


@peer.command("list")
@json_option()
def list_(json_: bool) -> None:
    """List all peers, and how the exchange with each one works.

    Shows the last answer, the round trip, the clock, the bytes, the release of nsync, and the
    reason if a peer fails. The node recorded this at most 30 s ago, and at once if a peer began to
    fail. Exit codes: 0 all work, 1 failed, 5 a peer fails or was never asked.
    """
    found, now_ms = local_instance().records(), wall_ms()
    if json_:
        as_json([_json(record) for record in found.values()])
    else:
        table = Table(*COLUMNS, box=SIMPLE, padding=(0, 1, 0, 0), show_edge=False, pad_edge=False)
        for record in found.values():
            add_row(table, *peer_row(record, now_ms), style="red" if record.failures else None)
        Console().print(table)
        for line in _problems(found.values(), now_ms):
            click.echo(line)
        if any(record.failures for record in found.values()):
            click.echo(
                "'nsync peer show NAME' shows details, 'nsync peer ping NAME' asks the peer now, and 'nsync peer reset"
                " NAME' lets the node try it again"
            )
    if any(record.failures or record.contact_ms is None for record in found.values()):
        raise SystemExit(exit_codes.UNREACHABLE)


@peer.command()
@click.argument("name", type=forms.NAME)
@json_option()
def show(name: str, json_: bool) -> None:
    """Show all that is known about the peer NAME.

    Exit codes: 0 it works, 1 failed, 5 it fails or was never asked.
    """
    local = local_instance()
    instance, record, now_ms = local.peer(name), local.records()[name], wall_ms()
    if json_:
        as_json({**_json(record), "url": instance.url, "author": instance.author.hex()})
    else:
        charter = local.settings.charter
        click.echo(f"{name} of {instance.organisation} at {instance.url}, author {instance.author.hex()}")
        click.echo(
            f"last answer {_ago(record.contact_ms, now_ms)}, round trip {_ms(record.round_trip_ms)}, clock"
            f" {_clock(record)}"
        )
        click.echo(f"{size(record.bytes_in)} came from it, {size(record.bytes_out)} went to it")
        if record.version is not None:
            click.echo(f"it runs nsync {release(record)}")
        if record.failures:
            click.echo(
                f"fails since {_ago(record.since_ms, now_ms)}, {record.failures} times in a row: {record.reason}"
            )
            click.echo(f"tried again {_in(record.next_try_ms, now_ms)}; 'nsync peer reset {name}' tries it now")
        click.echo(f"its logs (reported {_ago(record.heads_ms, now_ms)}):")
        for head in record.heads or ():
            click.echo(f"  {charter.name_of(head.author)} up to {head.seq} ({head.hash.hex()})")
        if record.contact_ms is None:
            click.echo("it has not answered yet: are both nodes running?")
    if record.failures or record.contact_ms is None:
        raise SystemExit(exit_codes.UNREACHABLE)


@peer.command()
@click.argument("name", type=forms.NAME)
@json_option()
def ping(name: str, json_: bool) -> None:
    """Ask the peer NAME now.

    The request is signed like those of the node. Shows whether the peer accepts this instance, how
    fast it answers, and what its clock shows. Exit codes: 0 it answers, 1 failed, 5 it does not
    answer, or does not accept this instance.
    """
    local = local_instance()
    instance, meter = local.peer(name), Meter()
    with local.engine.connect() as connection:
        heads = Transaction(connection, local.settings.charter).stored_heads()
    error: Optional[NsyncError] = None
    try:
        asyncio.run(_ask(local, instance, meter, heads))
    except NsyncError as failure:
        error = failure
    offset_ms = asyncio.run(_offset(meter))
    if json_:
        as_json(
            {
                "peer": name,
                "round_trip_ms": meter.round_trip_ms,
                "offset_ms": offset_ms,
                "error": str(error) if error else None,
            }
        )
    elif error is None:
        click.echo(f"{name} answers after {meter.round_trip_ms} ms; its clock is {_offset_text(offset_ms)}")
    if error is not None:
        hint = (
            f"; its clock is {_offset_text(offset_ms)}"
            if isinstance(error, NotAuthorised) and offset_ms is not None
            else ""
        )
        fail(f"{error}{hint}", exit_codes.UNREACHABLE)


@peer.command()
@click.argument("name", type=forms.NAME)
def reset(name: str) -> None:
    """Let the node try the peer NAME again.

    After failures the node waits longer and longer. This ends the waiting time: the running node
    tries the peer within its gossip_interval. Exit codes: 0 asked, 1 failed.
    """
    local = local_instance()
    local.peer(name)
    with writing(local.engine) as connection:
        peer_table.ask_reset(connection, name, wall_ms())
    click.echo(
        f"the node tries {name} again within {min(local.settings.gossip_interval_s, 30):g} s; 'nsync peer ping {name}'"
        " asks it now"
    )


async def _ask(local: LocalInstance, instance: Instance, meter: Meter, heads: list[Head]) -> None:
    settings = settings_in_force()  # with the key, since the request is signed
    me = settings.me
    async with open_session(settings.source_address) as http:
        client = PeerClient(http, local.settings.charter, me, instance, settings.key, meter, settings.egress)
        await client.hello(sync_plan.digest(heads))


async def _offset(meter: Meter) -> Optional[int]:
    return meter.offset_ms(monotonic_ms(), wall_ms())


def _json(record: PeerRecord) -> Mapping[str, Any]:
    heads = (
        None
        if record.heads is None
        else [{"author": h.author.hex(), "seq": h.seq, "hash": h.hash.hex()} for h in record.heads]
    )
    word = record.compared
    compared = word and {
        **word._asdict(),
        "applied": word.applied.hex(),
        "examples": [{"did": did, "cause": cause} for did, cause in word.examples],
    }
    return {**record._asdict(), "heads": heads, "version": release(record) or None, "compared": compared}


def release(record: PeerRecord) -> str:
    """Returns the release of nsync that a peer runs; empty if it is not known."""
    return "" if record.version is None else record.version or UNTOLD_RELEASE


def _problems(records: Iterable[PeerRecord], now_ms: int) -> Iterator[str]:
    """Yields lines about each peer that fails, and each one whose clock differs too much."""
    for record in records:
        if record.failures:
            first, again = _ago(record.since_ms, now_ms), _in(record.next_try_ms, now_ms)
            yield f"{record.name} has failed {record.failures} times in a row, first {first}; the next try is {again}:"
            yield f"  {record.reason}"
        if abs(record.offset_ms or 0) > SIGN_AHEAD_MS_MAX:
            yield f"{record.name}: its clock is {_clock(record)}"


COLUMNS = ("peer", "last answer", "round trip", "clock", "in", "out", "release")


def peer_row(record: PeerRecord, now_ms: int) -> tuple[str, ...]:
    """Returns what the table of peers says of one, by COLUMNS."""
    return (
        record.name,
        _ago(record.contact_ms, now_ms),
        _ms(record.round_trip_ms),
        _clock(record).partition(":")[0],
        size(record.bytes_in),
        size(record.bytes_out),
        release(record),
    )


def _clock(record: PeerRecord) -> str:
    return "" if record.offset_ms is None else _offset_text(record.offset_ms)


def _offset_text(offset_ms: Optional[int]) -> str:
    if offset_ms is None:
        return "not known"
    text = f"{abs(offset_ms)} ms {'ahead' if offset_ms > 0 else 'behind'}" if offset_ms else "the same"
    return f"{text}: compare both with the correct time" if abs(offset_ms) > SIGN_AHEAD_MS_MAX else text


def _ms(value: Optional[int]) -> str:
    return "" if value is None else f"{value} ms"


def _ago(then_ms: Optional[int], now_ms: int) -> str:
    return "never" if then_ms is None else f"{age((now_ms - then_ms) // 1000)} ago"


def _in(then_ms: Optional[int], now_ms: int) -> str:
    return "now" if then_ms is None or then_ms <= now_ms else f"in {age((then_ms - now_ms) // 1000)}"
