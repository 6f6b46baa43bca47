"""Tests that a node writes what it knows of its peers into the table of peers
(transport.peer_table_writer)."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError

from nsync.store.peers import peer_table
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import over_http
from nsync.transport.peer_table_writer import PeerTableWriter
from nsync.transport.ports import AsyncLog
from tests.support.network.in_process import MemoryLog, members


def test_what_could_not_be_kept_is_kept_at_the_next_look(tmp_path: Path) -> None:
    """The writer tries again at the next look. It does not wait until something changes, or for
    half a minute."""
    engine = create_engine(f"sqlite:///{tmp_path}/nsync.db", connect_args={"timeout": 0})
    create_tables(engine)
    charter, keys = members("ab")
    me, log = charter.instances[0], AsyncLog(MemoryLog(), None)
    gossip = Gossip(charter, me, log, over_http(charter, me, keys[0]), random.Random(1))

    async def looks() -> None:
        with ThreadPoolExecutor(1) as executor:
            writer = PeerTableWriter(gossip, peer_table.PeerTable(engine), executor, executor, 1.0)
            with writing(engine), pytest.raises(OperationalError, match="locked"):
                await writer.update()
            await writer.update()

    asyncio.run(looks())
    with engine.connect() as connection:
        assert [record.name for record in peer_table.load(connection)] == ["b"]
    engine.dispose()
