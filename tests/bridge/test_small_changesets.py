"""Tests that a small changeset takes few SQL statements. Each of them costs about as much as the
next, so their number decides how many changesets a node can follow."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import Prepared

STATEMENTS_MAX = 150
"""Limits the round trips of both sides together, from the outbox to the rows of the peer, without
BEGIN, its search path, and COMMIT."""


@pytest.fixture(scope="module")
def small_sheets() -> None:
    """Leaves the sizes of sheets and runs as a node has them."""


def statements_until_settled(sender: Instance, receiver: Instance) -> list[str]:
    """Brings what `sender` has captured to `receiver`. Returns all that the driver has sent, also
    beside SQLAlchemy."""
    sent: list[str] = []

    def noting(send: Callable[..., Any]) -> Callable[..., Any]:
        return lambda cursor, *given, **named: sent.append(str(given[:1])[:120]) or send(cursor, *given, **named)

    with pytest.MonkeyPatch.context() as patch:
        for kind, name in (
            *((psycopg.Cursor, name) for name in ("execute", "executemany", "copy")),
            *((psycopg.ServerCursor, name) for name in ("execute", "fetchmany")),
        ):
            patch.setattr(kind, name, noting(getattr(kind, name)))
        assert sender.work() == 1
        assert not receiver.fetch(sender)
        assert receiver.work() == 1
    return [one for one in sent if "search_path" not in one]


@pytest.mark.postgres
def test_a_file_or_a_small_dataset_takes_few_statements(prepared_postgresql: Prepared, tmp_path: Path) -> None:
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        atlas.add_did("atlas", "open")
        for name in ("first", "second"):  # a connection asks some things only once
            atlas.publish_dataset("atlas", name)
            settle([atlas, cms])
        atlas.add_files("atlas", ["one"])
        atlas.attach("atlas", "open", [("atlas", "one")])
        of_a_file = statements_until_settled(atlas, cms)
        atlas.publish_dataset("atlas", "small")
        of_a_dataset = statements_until_settled(atlas, cms)
        assert cms.children("atlas", "open") == {"one"}
        assert cms.rows() == atlas.rows()
    for sent in (of_a_file, of_a_dataset):
        assert len(sent) <= STATEMENTS_MAX, f"{len(sent)} statements:\n" + "\n".join(sent)
