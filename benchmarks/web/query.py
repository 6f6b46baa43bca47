"""Measures queries of a large shared namespace on PostgreSQL, beside the same queries to
Rucio's own `list_dids`, which knows only one scope and shows everything."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.results import Goal, Row

NAMES = (
    "query_first_page_in_scope_ms",
    "query_first_page_everywhere_ms",
    "query_collections_in_scope_ms",
    "query_one_did_ms",
    "query_worst_s",
)
GOALS = {
    "query_first_page_in_scope_ms": Goal(most=30),
    "query_first_page_everywhere_ms": Goal(most=10),
    "query_one_did_ms": Goal(most=2),
    "query_worst_s": Goal(most=5),
}
SCOPES, FILES_A_DATASET, PAGE, ROUNDS = 8, 1000, 100, 15
DIDS_MIN = 80_000

_FILL = (
    "SET LOCAL session_replication_role = replica",  # without triggers: the names are written here
    """
    CREATE TEMPORARY TABLE made ON COMMIT DROP AS
    SELECT 'bench' || s AS scope, run, kind, 'data15_13TeV.' || lpad(run::text, 8, '0') || '.physics_Main.'
        || CASE kind WHEN 'F' THEN 'DAOD.f' || lpad(i::text, 9, '0') || '.root' ELSE 'merge.DAOD' END AS name
    FROM (SELECT i, i % :scopes AS s, 266000 + i / :scopes / :files AS run,
            CASE WHEN i / :scopes % :files = 0 THEN 'D' ELSE 'F' END AS kind
          FROM generate_series(CAST(:first AS bigint), :last) i) n
    """,
    """
    INSERT INTO dids (scope, name, account, did_type, is_open, bytes, length, events, run_number, datatype, availability,
        created_at, updated_at)
    SELECT scope, name, 'root', kind::"DIDS_TYPE_CHK", false, 1000, CASE kind WHEN 'D' THEN :files END, 1, run, 'DAOD', 'A',
        timezone('utc', now()), timezone('utc', now()) FROM made
    """,
    """
    INSERT INTO nsync_did (scope, name, type) SELECT scope, name, kind FROM made
    """,
)


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the server has its own
    with instances.on_postgres("atlas") as atlas:
        dids = max(DIDS_MIN, entries // 10)
        fill(atlas, dids)
        yield from measure_filled(atlas, dids)


def fill(atlas: Any, dids: int) -> None:
    """Writes shared DIDs in bulk: as many rows of Rucio, and as many names in the catalogue."""
    from sqlalchemy import text

    for number in range(SCOPES):
        atlas.add_scope(f"bench{number}")
    step = 1_000_000
    with atlas.engine.begin() as connection:
        for number in range(SCOPES):
            values = {"scope": f"bench{number}"}
            sql = "INSERT INTO nsync_entry (key, kind, scope, entry) VALUES (convert_to(:scope, 'UTF8'), 1, :scope, '')"
            connection.execute(text(sql), values)
    for first in range(0, dids, step):
        with atlas.engine.begin() as connection:
            for sql in _FILL:
                values = {
                    "first": first,
                    "last": min(first + step, dids) - 1,
                    "scopes": SCOPES,
                    "files": FILES_A_DATASET,
                }
                connection.execute(text(sql), {name: value for name, value in values.items() if f":{name}" in sql})
    with atlas.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("VACUUM ANALYZE dids")
        connection.exec_driver_sql("VACUUM ANALYZE nsync_did")


def measure_filled(atlas: Any, dids: int) -> Iterator[Row]:
    from rucio.common.types import InternalScope
    from rucio.core.did import get_did, list_dids
    from sqlalchemy.exc import OperationalError

    from nsync.rucio_access.filters.sql import parse
    from nsync.web.auth import accounts
    from nsync.web.query.shared_dids import DidSearch, page

    def ms(ask: Callable[[Any], object], rounds: int = ROUNDS) -> float:
        """Returns the median time of a query in a transaction that has begun."""
        spent = []
        for _ in range(rounds):
            with atlas.session() as session:
                session.connection().exec_driver_sql(accounts.SETTINGS)
                began = time.perf_counter()
                ask(session)
                spent.append((time.perf_counter() - began) * 1000)
        return statistics.median(spent[1:] or spent)

    def ours(scope: str | None, name: str, type_: str = "all") -> float:
        return ms(lambda session: page(session, DidSearch(scope, name, type_, limit=PAGE), {}))

    def rucios(name: str, type_: str) -> float:
        scope = InternalScope("bench3")
        return ms(lambda session: list(list_dids(scope, [{"name": name}], type_, limit=PAGE, session=session)))

    prefix, one = "data15_13TeV.00266*", "data15_13TeV.00266000.physics_Main.merge.DAOD"
    rival = rucios(prefix, "all")
    what = f"ms for {PAGE} DIDs by a prefix in one scope; Rucio's `list_dids`: {rival:.3g}"
    yield Row(NAMES[0], ours("bench3", prefix), what, {"rival": rival})
    yield Row(NAMES[1], ours(None, prefix), f"ms for the same in all {SCOPES} scopes, which have {dids:,} DIDs")
    rival = rucios("*", "collection")
    what = f"ms for {PAGE} datasets of a scope; Rucio's `list_dids`: {rival:.3g}"
    yield Row(NAMES[2], ours("bench3", "*", "collection"), what, {"rival": rival})
    get = ms(lambda session: get_did(InternalScope("bench3"), one, session=session))
    yield Row(
        NAMES[3], ours("bench3", one), f"ms for one DID by its name; Rucio's `get_did`: {get:.3g}", {"rival": get}
    )

    def ask_too_much(session: Any) -> None:
        with suppress(OperationalError):
            page(session, DidSearch(None, "*", filters=parse("run_number=1")), {})

    yield Row(
        NAMES[4],
        ms(ask_too_much, 1) / 1000,
        "s for files by metadata that none has, in all scopes, until the answer or the refusal",
        {"units": dids},
    )
