"""Tests that what a node knows about each peer is stored in each kind of database, and read
again."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine

from nsync.core.log.heads import Head
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing

WALL_MS = 1_700_000_000_000
HEADS = (Head(b"a" * 16, 7, b"h" * 16), Head(b"b" * 16, 9, b"i" * 16))
FULL = PeerRecord(
    "cms", WALL_MS, WALL_MS - 5, 12, -3, HEADS, WALL_MS - 4, 100, 200, 3, WALL_MS - 9000, WALL_MS + 500, "cms is down"
)


@pytest.fixture
def engine(store_url: str) -> Iterator[Engine]:
    made = create_engine(store_url)
    create_tables(made)
    yield made
    made.dispose()


def test_what_is_kept_is_read_back(engine: Engine) -> None:
    empty = PeerRecord("atlas", WALL_MS)
    with writing(engine) as connection:
        peer_table.save(connection, [FULL, empty])
    with engine.connect() as connection:
        assert peer_table.load(connection) == [empty, FULL]
    with writing(engine) as connection:
        peer_table.save(connection, [FULL._replace(failures=0, heads=())])
    with engine.connect() as connection:
        assert peer_table.load(connection) == [FULL._replace(failures=0, heads=())], (
            "a peer that was not saved again is gone"
        )


def test_a_reset_stays_asked_until_it_is_done(engine: Engine) -> None:
    with writing(engine) as connection:
        peer_table.ask_reset(connection, "cms", WALL_MS)
        peer_table.save(connection, [FULL, PeerRecord("atlas")])
        assert peer_table.resets(connection) == ["cms"]
        peer_table.ask_reset(connection, "atlas", WALL_MS)
        assert peer_table.resets(connection) == ["atlas", "cms"]
        peer_table.done(connection, ["cms", "atlas"])
        assert peer_table.resets(connection) == []
        assert [record.name for record in peer_table.load(connection)] == ["atlas", "cms"]
