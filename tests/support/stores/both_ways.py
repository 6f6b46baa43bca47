"""Applies one history to two stores, singly and in groups, and compares them (R7.3)."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, Optional
from unittest import mock

from sqlalchemy import Engine, select

from nsync.core.charter.charter import Charter
from nsync.core.log.segment import Segment
from nsync.core.namespace.keys import fact_of, typed_key
from nsync.store import feed, schema
from nsync.store.sql import query_cache
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.store.update import group, pending
from tests.support.stores.against_reference import in_causal_order
from tests.support.stores.database import (
    apply_all,
    apply_in_groups,
    contents,
    disposed,
    memory_engine,
    receive,
)


def facts_in_feed(engine: Engine, charter: Charter) -> list[tuple[str, set[Any]]]:
    """Returns the name of each record of the feed, with all facts that it gives."""
    records, cursor = [], feed.FeedCursor()
    with writing(engine) as connection:
        catalogue = Transaction(connection, charter).catalogue
        while (found := feed.next_after(connection, cursor)) is not None:
            cursor, record = found
            facts = set(record.facts(catalogue))
            for sheet in record.sheets(catalogue):
                keys = (key for index in range(len(sheet.names)) for key in sheet.statements(index))
                facts.update(fact_of(typed_key(key)) for key in keys)
            records.append((record.name, facts))
    return records


def _state(engine: Engine, charter: Charter) -> dict[str, Any]:
    did, record = schema.did.c, schema.record.c
    queries = {
        "names": select(did.scope, did.name, did.type),
        "deciders": select(schema.decider),
        "steps": select(schema.step),
        "search index": select(record.scope, record.name, record.state),
    }
    with engine.connect() as connection:
        tables = {name: set(map(tuple, connection.execute(query))) for name, query in queries.items()}
    return {**contents(engine, charter), **tables, "feed": facts_in_feed(engine, charter)}


@query_cache.verifying()
def compare_both_ways(
    segments: Sequence[Segment], charter: Charter, rng: random.Random, engine: Optional[Engine] = None
) -> None:
    """Delivers `segments` in up to three parts, and compares after each. `engine` is the empty
    store that applies them in groups."""
    frames = [segment.frame for segment in in_causal_order(segments, rng)]
    cuts = sorted({len(frames), *(rng.randint(1, len(frames)) for _ in range(2) if frames)})
    with (
        disposed(memory_engine()) as singly,
        disposed(memory_engine()) as in_memory,
        mock.patch.object(group, "FACTS_MAX", rng.choice((12, 8192, 8192))),
        mock.patch.object(pending, "LINKS_MAX", rng.choice((1, 1000, 1000))),
    ):
        in_groups = engine or in_memory
        for start, end in zip([0, *cuts], cuts):
            for store in (singly, in_groups):
                receive(store, frames[start:end], charter)
            one_by_one, together = apply_all(singly, charter=charter), apply_in_groups(in_groups, charter)
            # `changed` counts a fact twice if the store lists it twice.
            assert [one._replace(changed=0) for one in together] == [one._replace(changed=0) for one in one_by_one]
            wanted, found = _state(singly, charter), _state(in_groups, charter)
            for part in wanted:
                assert found[part] == wanted[part], part
