"""Tests that the grants which a process keeps between transactions are those of the database."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import Connection, Engine, update

from nsync.core.namespace.ops import ACKNOWLEDGE, Grant, encode_grant, encode_revoke
from nsync.errors import DamagedSegment
from nsync.signing import verify
from nsync.store import schema
from nsync.store.logs import damage, grants
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS
from tests.support.stores.database import disposed, receive

NOW_MS = 1_700_000_000_000


@pytest.fixture
def engine(store_url: str) -> Iterator[Engine]:
    with disposed(open_store(store_url)) as opened:
        create_tables(opened)
        yield opened


def granting(scope: str) -> bytes:
    return encode_grant(Grant("cms", scope, "", ("replica",), None))


def publish(connection: Connection, op: bytes) -> None:
    list(Transaction(connection, CHARTER).publish_all([op], AUTHOR["atlas"], KEYS["atlas"].sign, NOW_MS))


def granted(connection: Connection) -> list[str]:
    """Returns the scopes of the grants that are not revoked."""
    grants = Transaction(connection, CHARTER).grants_of("atlas")
    return [recorded.grant.scope for recorded in grants if not recorded.revocations]


def test_grants_are_not_read_again_after_another_change(engine: Engine) -> None:
    with writing(engine) as connection:
        publish(connection, granting("atlas.a"))
        before = Transaction(connection, CHARTER).grants_of("atlas")
    with writing(engine) as connection:
        publish(connection, ACKNOWLEDGE)
        assert Transaction(connection, CHARTER).grants_of("atlas") is before


def test_a_grant_that_was_rolled_back_is_not_taken_for_the_next_with_its_number(engine: Engine) -> None:
    with pytest.raises(InterruptedError), writing(engine) as connection:
        publish(connection, granting("atlas.a"))
        assert granted(connection) == ["atlas.a"]
        raise InterruptedError
    with disposed(open_store(engine.url.render_as_string(hide_password=False))) as other, writing(other) as connection:
        publish(connection, granting("atlas.b"))
    with engine.connect() as connection:
        assert granted(connection) == ["atlas.b"]


def test_what_another_process_revokes_is_seen_at_once(engine: Engine) -> None:
    with writing(engine) as connection:
        publish(connection, granting("atlas.a"))
        publish(connection, granting("atlas.b"))
        first, _ = Transaction(connection, CHARTER).grants_of("atlas")
    with disposed(open_store(engine.url.render_as_string(hide_password=False))) as other, writing(other) as connection:
        publish(connection, encode_revoke(first.revoke))
    with engine.connect() as connection:
        assert granted(connection) == ["atlas.b"]


def test_a_damaged_grant_is_read_again_after_its_repair(engine: Engine) -> None:
    with writing(engine) as connection:
        publish(connection, granting("atlas.a"))
        (segment,) = Transaction(connection, CHARTER).segments_after({AUTHOR["atlas"]: []}, 1 << 20)
        connection.execute(update(schema.op).values(raw=granting("atlas.x")))
        grants.forget(connection)  # as in a new process
        assert granted(connection) == ["atlas.x"]
        with pytest.raises(DamagedSegment) as found:
            Transaction(connection, CHARTER).segments_after({AUTHOR["atlas"]: []}, 1 << 20, verify)
        damage.record(connection, found.value)
    assert receive(engine, [segment.frame]).stored == 1
    with engine.connect() as connection:
        assert granted(connection) == ["atlas.a"]
