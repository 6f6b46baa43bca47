"""Tests that a small changeset takes few SQL statements. Each of them costs about as much as the
next, so their number decides how many changesets a node can follow."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.bridge.curating import compare, settle_and_compare
from tests.support.databases.prepared import Prepared

STATEMENTS_MAX = {"file": 129, "its checks": 76, "idle checks": 21, "dataset": 145}
"""Limits the round trips of both sides together, without BEGIN, its search path, and COMMIT. A
change counts from the outbox to the rows of the peer, with polling. Checks count until a round has
found nothing."""


@pytest.fixture(scope="module")
def small_sheets() -> None:
    """Leaves the sizes of sheets and runs as a node has them."""


def statements_of(work: Callable[[], object]) -> list[str]:
    """Returns all that the driver sends during `work`, also beside SQLAlchemy."""
    sent: list[str] = []

    def noting(send: Callable[..., Any]) -> Callable[..., Any]:
        return lambda cursor, *given, **named: sent.append(str(given[:1])[:120]) or send(cursor, *given, **named)

    with pytest.MonkeyPatch.context() as patch:
        for kind, name in (
            *((psycopg.Cursor, name) for name in ("execute", "executemany", "copy")),
            *((psycopg.ServerCursor, name) for name in ("execute", "fetchmany")),
        ):
            patch.setattr(kind, name, noting(getattr(kind, name)))
        work()
    return [one for one in sent if "search_path" not in one]


@pytest.mark.postgres
def test_a_file_or_a_small_dataset_takes_few_statements(prepared_postgresql: Prepared, tmp_path: Path) -> None:
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):

        def exchange() -> None:
            assert atlas.work() == 1
            assert not cms.fetch(atlas)
            assert cms.work() == 1

        def check() -> None:
            compare(atlas)
            compare(cms)

        atlas.add_did("atlas", "open")
        for name in ("first", "second"):  # a connection asks some things only once
            atlas.publish_dataset("atlas", name)
            atlas.attach("atlas", "open", [("atlas", f"{name}.f0")])
            settle_and_compare([atlas, cms])
        atlas.add_files("atlas", ["one"])
        atlas.attach("atlas", "open", [("atlas", "one")])
        sent = {"file": statements_of(exchange), "its checks": statements_of(check)}
        sent["idle checks"] = statements_of(check)
        atlas.publish_dataset("atlas", "small")
        sent["dataset"] = statements_of(exchange)
        assert "one" in cms.children("atlas", "open")
        assert cms.rows() == atlas.rows()
    for name, most in STATEMENTS_MAX.items():
        assert len(sent[name]) <= most, f"{name}: {len(sent[name])} statements:\n" + "\n".join(sent[name])
