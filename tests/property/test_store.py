"""Tests the SQL store against the reference implementation: any history gives the same slots,
heads, catalogue and conflicts in both."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine

from nsync.core.log.segment import Segment
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert, Retract
from nsync.store.logs.progress import conflicts
from nsync.store.sql import long_keys
from nsync.store.sql.stand_alone import create_tables, open_store
from tests.property.contests import contest
from tests.property.histories import HISTORIES
from tests.support.fixed_keys import Writer
from tests.support.plugins.repetitions import seeds, times
from tests.support.stores.database import (
    apply_all,
    contents,
    disposed,
    empty,
    memory_engine,
    receive,
    reference_contents,
)
from tests.support.stores.reference_writers import everything, in_order, play

pytestmark = pytest.mark.quick


def check(engine: Engine, segments: list[Segment], rng: random.Random) -> None:
    """Delivers `segments` to the store in any order and grouping, some twice, and compares the
    result with the reference."""
    expected = reference_contents(in_order(segments, rng).state)
    frames = [segment.frame for segment in segments]
    deliveries = frames + rng.sample(frames, len(frames) // 2)
    rng.shuffle(deliveries)
    while deliveries:
        size = rng.randint(1, 5)
        batch, deliveries = deliveries[:size], deliveries[size:]
        receive(engine, batch)
        if rng.random() < 0.5:
            apply_all(engine)
        if not deliveries:
            missing = receive(engine, frames)  # what came after a gap was refused: repeat until all are stored
            deliveries = frames if missing.refusals else []
    apply_all(engine)
    assert contents(engine) == expected


@given(HISTORIES, st.randoms(use_true_random=False))
def test_sql_equals_reference_in_any_order_and_grouping(history: object, rng: random.Random) -> None:
    with disposed(memory_engine()) as engine:
        check(engine, everything(play(history)), rng)


@pytest.mark.system
@pytest.mark.parametrize("seed", seeds(10, 100))
def test_sql_equals_reference_after_a_contest(seed: int) -> None:
    *_, writers = contest(seed)
    with disposed(memory_engine()) as engine:
        check(engine, writers[0].log, random.Random(seed))


@pytest.mark.postgres
@settings(max_examples=times(5, 100))
@given(HISTORIES, st.randoms(use_true_random=False))
def test_sql_equals_reference_on_postgresql(postgres_engine: Engine, history: object, rng: random.Random) -> None:
    empty(postgres_engine)
    check(postgres_engine, everything(play(history)), rng)


def long_name(rng: random.Random) -> str:
    """Returns a name with as many bytes as allowed. It cannot be compressed."""
    return "".join(chr(rng.randrange(0x40000, 0x100000)) for _ in range(keys.NAME_CHARS_MAX))


def long_facts(writer: Writer) -> None:
    """Publishes facts of every kind with the longest names: some are withdrawn, some have conflicts
    or a field."""
    rng = random.Random(1)
    dataset, file, container = (Did("atlas", long_name(rng)) for _ in range(3))
    replica = Replica(file, Rse("atlas", long_name(rng)))
    writer.say(
        Assert(Scope("atlas"), True),
        Assert(dataset, Identity(keys.DATASET)),
        Assert(file, Identity(keys.FILE, 1, bytes(4))),
    )
    writer.say(Assert(container, Identity(keys.CONTAINER)), Assert(Attribute(file, "datatype"), "RAW"))
    writer.say(Assert(Attachment(dataset, file), True))
    writer.say(Assert(Attachment(container, dataset), True), Assert(Attachment(dataset, container), True))
    writer.say(Assert(replica.rse, True), Assert(Attribute(replica.rse, keys.PROTOCOLS), ()), Assert(replica, "p/1"))
    writer.say(Assert(Attribute(Scope("atlas"), fields.ATTACHABLE), False))
    writer.say(Retract(Attachment(container, dataset)), Retract(file))
    writer.say(Assert(file, Identity(keys.FILE, 1, bytes(4))))


def test_the_longest_keys_are_stored_and_applied(store_url: str) -> None:
    writer = Writer("atlas")
    long_facts(writer)
    assert {type(fact) for fact in writer.state.catalogue} >= {
        Scope,
        Did,
        Attachment,
        Rse,
        Replica,
    }
    assert writer.state.conflicts
    with disposed(open_store(store_url)) as engine:
        create_tables(engine)
        for segment in writer.log:
            receive(engine, [segment.frame])
            assert len(apply_all(engine)) == 1
        assert contents(engine) == reference_contents(writer.state)
        with engine.connect() as connection:
            assert {key for key, _ in conflicts(connection)} == {
                fact for fact, found in writer.state.conflicts.items() if found
            }


def test_long_keys_that_begin_alike_are_told_apart() -> None:
    name = "x" * (keys.NAME_CHARS_MAX - 1)
    facts = [Did("atlas", name + end) for end in "ab"] + [
        Attachment(Did("atlas", name), Did("atlas", name + end)) for end in "ab"
    ]
    assert len({long_keys.key_column(fact) for fact in facts}) == len(facts)
    assert max(len(long_keys.key_column(fact)) for fact in facts) == long_keys.KEY_BYTES_MAX + 1
    short = Did("a", "x" * (long_keys.KEY_BYTES_MAX - len(keys.key_bytes(Did("a", ""))) - 2))
    assert long_keys.key_columns(short) == (keys.key_bytes(short), None)
    assert len(long_keys.key_column(short)) == long_keys.KEY_BYTES_MAX
