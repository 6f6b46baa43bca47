"""Tests that a node that runs once ends when it has everything that it can get. It does not matter
what a peer claims, or how little comes in one round."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import text

import nsync.instance.open
import nsync.node.node
from nsync.core.charter.charter import Place
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.errors import ConfigError
from nsync.instance.config import Settings
from nsync.rucio_bridge.capture import audit
from nsync.store.logs import append
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.transport.gossip import Gossip
from nsync.transport.http.listener import Listener
from nsync.transport.http.server import Server
from nsync.transport.ports import AsyncLog
from nsync.wiring import EXTENSIONS
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import KEYS
from tests.support.network.in_process import on_a_loop
from tests.support.network.postgres_nodes import places
from tests.support.nodes import LOOPBACK, Federation, Site, applied
from tests.support.programs.postgres import Server as PostgresServer
from tests.support.waiting import until

ROOM = 16
COUNT = 10 * ROOM + 5


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


class BoastingLog:
    """Plays the log of a peer that claims to write more and more, but has nothing
    (transport.ports.SegmentLog)."""

    def __init__(self, author: bytes) -> None:
        self._author, self._asked = author, 0

    def heads(self) -> list[Head]:
        self._asked += 1
        return [Head(self._author, self._asked * 1_000_000, bytes(16))]

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        return []

    def locator(self, author: bytes) -> list[Place]:
        return []

    def segments_after(self, have: Mapping[bytes, Sequence[Place]], bytes_max: int) -> list[StoredSegment]:
        return []

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        return Receipt(0, ())


def settings(site: Site) -> Settings:
    me = site.federation.charter.by_name(site.name)
    assert me is not None
    return Settings(
        me=me,
        charter=site.federation.charter,
        key=KEYS[site.name],
        key_file=site.home / "nsync.key",
        host=LOOPBACK,
        port=site.federation.ports[site.name],
        source_address=None,
        shared_scopes=(),
        scope_map={},
        rse_expression="OpenData=True",
        polling=None,
        audit_interval_s=0.0,
        sleep_time_s=60.0,
        gossip_interval_s=5.0,
        metrics=None,
        tls=None,
    )


async def no_room(_: Gossip) -> bool:
    return False


@pytest.mark.long
@on_a_loop
async def test_a_backlog_comes_whole_beside_a_peer_that_boasts(
    bed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One round takes only as many segments as there was room for, however fast they are
    applied."""
    monkeypatch.setattr(append, "WAITING_SEGMENTS_MAX", ROOM)
    monkeypatch.setattr(Gossip, "_wait_for_room", no_room)
    atlas, cms = bed.site("atlas"), bed.site("cms")
    with writing(atlas.engine) as connection:
        log = Transaction(connection, bed.charter)
        for _ in range(COUNT):
            log.publish([ACKNOWLEDGE], atlas.author, KEYS["atlas"].sign, atlas.now_ms)
    served = atlas.serve()
    belle2 = bed.charter.by_name("belle2")
    assert belle2 is not None
    liar = Listener(Server(bed.charter, belle2, AsyncLog(BoastingLog(belle2.author), None)).app())
    await liar.start(LOOPBACK, bed.ports["belle2"])
    monkeypatch.setattr(nsync.instance.open, "get_engine", lambda: cms.engine)
    reports = {report.peer: report for report in await nsync.node.node.Node(settings(cms), EXTENSIONS).run_once()}
    await liar.stop()
    assert reports["atlas"].pulled == COUNT
    assert not reports["atlas"].error
    assert reports["belle2"].error
    assert applied(cms.path, atlas.author) == COUNT
    served.stop()


@pytest.mark.postgres
@pytest.mark.parametrize("ends", [True, False])
@on_a_loop
async def test_it_does_not_end_well_while_an_open_transaction_holds_up_an_audit(
    bed: Federation,
    postgres_server: PostgresServer,
    rucio_on_postgres: str,
    monkeypatch: pytest.MonkeyPatch,
    ends: bool,
) -> None:
    """After an installation, nothing is applied before the first audit."""
    with postgres_server.database(template=rucio_on_postgres) as url, closing(places(bed, url, "cms", [], 1)[0]) as cms:
        monkeypatch.setattr(nsync.instance.open, "get_engine", lambda: cms.engine)
        monkeypatch.setattr(nsync.node.node, "AUDIT_WAIT_S", 60.0 if ends else 0.5)
        with closing(PostgresInstance(url, "cms")) as user, user.engine.connect() as other:
            other.execute(text("SELECT pg_current_xact_id()"))
            running = asyncio.ensure_future(nsync.node.node.Node(settings(cms), EXTENSIONS).run_once())
            if not ends:
                with pytest.raises(ConfigError, match=r"not everything is published and applied.*session \d+"):
                    await running
                return
            await until(lambda: running.done() or cms.bridge.blocked_audit(), "the audit is held up", pause_s=0.05)
            other.rollback()
            await running
            assert audit.pending(other) == []
