"""Reads how the exchange with each peer works, calls a peer, and ends the wait before the next
try: for `nsync peer`."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.common.clocks import monotonic_ms, wall_ms
from nsync.common.wording import choices
from nsync.core.charter.charter import Charter, Instance
from nsync.core.log.heads import Head
from nsync.errors import ConfigError, NsyncError
from nsync.instance import config
from nsync.instance.config import PublicSettings, Settings
from nsync.rucio_access.host.engine import get_engine
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import UNNAMED_RELEASE, PeerRecord
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.transport.http.client import PeerClient, open_session
from nsync.transport.peer_state import Meter
from nsync.transport.protocol import sync_plan

RESET_S_MAX = 30
"""Limits how long a running node takes to notice a reset."""


class PeerReport(NamedTuple):
    """What the node last recorded about one peer."""

    instance: Instance
    record: PeerRecord
    charter: Charter

    @property
    def works(self) -> bool:
        """Tells whether the last exchange succeeded."""
        return not self.record.failures and self.record.contact_ms is not None

    @property
    def release(self) -> str:
        """Returns the release of nsync that the peer runs; empty if it is not known."""
        return self.record.version or (UNNAMED_RELEASE if self.record.is_older else "")

    def as_json(self) -> dict[str, Any]:
        """Returns the record as `nsync peer list --json` prints it."""
        record, status_report = self.record, self.record.compared
        heads = None if record.heads is None else list(map(_head_json, record.heads))
        compared = status_report and {
            **{
                name: getattr(status_report, name)
                for name in ("applied", "pending", "uncompared", "incomplete", "examples", "parked")
            },
            "applied": status_report.applied.hex(),
            "examples": [{"did": did, "cause": cause} for did, cause in status_report.examples],
        }
        # `reason` says the first, and the second is not stored.
        shown = {name: value for name, value in record._asdict().items() if name not in ("refusal", "vouches")}
        return {**shown, "heads": heads, "version": self.release or None, "compared": compared}


class PingResult(NamedTuple):
    """The result of one request to a peer."""

    round_trip_ms: Optional[int]
    offset_ms: Optional[int]
    """How far the peer's clock is ahead of the local one; negative if it is behind."""
    error: Optional[NsyncError]


def listing() -> list[PeerReport]:
    """Returns all peers of the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with get_engine().connect() as connection:
        return listing_of(connection, settings)


def listing_of(connection: Connection, settings: PublicSettings) -> list[PeerReport]:
    """Returns all peers, as one database records them."""
    records = {record.name: record for record in peer_table.load(connection)}
    return [
        PeerReport(instance, records.get(name, PeerRecord(name)), settings.charter)
        for name, instance in _peers(settings).items()
    ]


def report(name: str) -> PeerReport:
    """Returns the peer `name`. Raises ConfigError if there is none."""
    _peer(config.read_public(), name)
    return next(peer for peer in listing() if peer.instance.name == name)


def ping(name: str) -> PingResult:
    """Sends the peer `name` a signed request, as the node does. Raises ConfigError if there is no
    such peer, or no key to sign with."""
    instance, settings = _peer(config.read_public(), name), config.read()
    with get_engine().connect() as connection:
        heads = Transaction(connection, settings.charter).stored_heads()
    return asyncio.run(_ping(settings, instance, heads))


def reset(name: str) -> float:
    """Ends the node's wait before it tries the peer `name` again. Returns within how many seconds a
    running node tries. Raises ConfigError if there is no such peer."""
    settings = config.read_public()
    _peer(settings, name)
    with writing(get_engine()) as connection:
        peer_table.ask_reset(connection, name, wall_ms())
    return min(settings.gossip_interval_s, RESET_S_MAX)


def _peers(settings: PublicSettings) -> dict[str, Instance]:
    return {
        instance.name: instance
        for instance in settings.charter.instances
        if instance.name != settings.me.name and not instance.is_closed
    }


def _peer(settings: PublicSettings, name: str) -> Instance:
    peers = _peers(settings)
    if name not in peers:
        raise ConfigError(f"the charter names no peer {name!r}; it names {choices(name, peers)}")
    return peers[name]


async def _ping(settings: Settings, peer: Instance, heads: list[Head]) -> PingResult:
    meter, error = Meter(), None
    try:
        async with open_session(settings.source_address) as http:
            client = PeerClient(http, settings.charter, settings.me, peer, settings.key, meter, settings.egress)
            await client.hello(sync_plan.digest(heads))
    except NsyncError as failure:
        error = failure
    return PingResult(meter.clock.round_trip_ms, meter.clock.offset_ms(monotonic_ms(), wall_ms()), error)


def _head_json(head: Head) -> dict[str, Any]:
    return {"author": head.author.hex(), "seq": head.seq, "hash": head.hash.hex()}
