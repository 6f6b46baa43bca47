"""Tests that a peer gets everything that it lacks when it sends its locator. Each segment comes
after the one that it continues, whatever branches both sides have."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import Engine, select

from nsync.core.log.heads import BEGINNING, Head, StoredSegment
from nsync.core.log.segment import EMPTY, FORMAT, NO_HASH, Header, Segment, Tip, body_hash, encode_header
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.transaction import Transaction
from nsync.transport.protocol import sync_plan
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS
from tests.support.stores.database import memory_engine, receive

pytestmark = pytest.mark.quick


WAYS_MAX = 5
CMS = AUTHOR["cms"]


@st.composite
def forked_logs(draw: Any) -> list[list[Segment]]:
    """Draws the ways through a log with branches. Each way continues another one from some
    place."""
    ways: list[list[Segment]] = [[]]
    for content in range(draw(st.integers(1, WAYS_MAX))):
        way = draw(st.sampled_from(ways))
        kept = way[: draw(st.integers(0, len(way)))]
        ways.append(kept + _continued(kept, draw(st.integers(1, 12)), draw(st.integers(1, 5)), content))
    return ways[1:]


def _continued(way: list[Segment], count: int, changeset: int, content: int) -> list[Segment]:
    """Returns `count` more segments of one op. Every `changeset`th of them ends a changeset."""
    found: list[Segment] = []
    tip = Tip(len(way), way[-1].hash, way[-1].header.stamp, 0) if way else EMPTY
    for index in range(count):
        ops = [bytes([0x92, 0x64, content])]
        stamp, commit = Stamp(1_000 + tip.seq, 0), index % changeset == changeset - 1
        header = Header(FORMAT, CHARTER.federation, CMS, tip.seq + 1, 1, tip.hash, stamp, (), body_hash(ops), commit)
        raw = encode_header(header)
        found.append(Segment(header, raw, KEYS["cms"].sign("segment", raw), tuple(ops)))
        tip = Tip(header.last, found[-1].hash, stamp, 0)
    return found


@given(forked_logs(), st.data())
def test_a_locator_gets_everything_in_order(ways: list[list[Segment]], data: Any) -> None:
    mine, theirs = memory_engine(), memory_engine()
    for engine in (mine, theirs):
        for way in data.draw(st.permutations(ways)):
            assert receive(engine, [s.frame for s in way[: data.draw(st.integers(0, len(way)))]]).refusals == ()
    before, wanted = _hashes(mine), _hashes(theirs)
    with mine.connect() as connection:
        have: sync_plan.Have = {CMS: Transaction(connection, CHARTER).locator(CMS)}
    reached = before | {NO_HASH}
    sent = []
    while batch := _after(theirs, have):
        have = sync_plan.advance(have, batch)
        for segment in batch:
            assert segment.prev in reached, "a segment comes after the one that it continues"
            reached.add(segment.hash)
        sent += batch
    assert len({segment.hash for segment in sent}) == len(sent), "no segment comes twice"
    assert wanted - before <= {segment.hash for segment in sent} <= wanted
    assert receive(mine, [segment.frame for segment in sent]).refusals == ()
    assert _hashes(mine) == before | wanted


@given(forked_logs(), st.data())
def test_who_knows_their_heads_sends_exactly_what_they_lack(ways: list[list[Segment]], data: Any) -> None:
    mine, theirs = memory_engine(), memory_engine()
    for way in ways:
        assert receive(mine, [s.frame for s in way]).refusals == ()
        assert receive(theirs, [s.frame for s in way[: data.draw(st.integers(0, len(way)))]]).refusals == ()
    have: sync_plan.Have = sync_plan.logs_to_push(_heads(mine), _heads(theirs), [])
    sent: list[bytes] = []
    while batch := _after(mine, have):
        have = sync_plan.advance(have, batch)
        sent += [segment.hash for segment in batch]
    assert sorted(sent) == sorted(_hashes(mine) - _hashes(theirs))


@given(st.integers(1, 40))
def test_a_locator_has_doubling_distances(count: int) -> None:
    engine, way = memory_engine(), _continued([], count, 1, 0)
    receive(engine, [segment.frame for segment in way])
    with engine.connect() as connection:
        places = Transaction(connection, CHARTER).locator(CMS)
    before = [count - 2**power for power in range(6) if 2**power < count]
    assert places == [*((seq, way[seq - 1].hash) for seq in (count, *before)), BEGINNING]


def _after(engine: Engine, have: sync_plan.Have) -> list[StoredSegment]:
    """Returns the next batch. It may have few bytes, so that several batches are needed."""
    with engine.connect() as connection:
        return Transaction(connection, CHARTER).segments_after(have, 300)


def _heads(engine: Engine) -> list[Head]:
    with engine.connect() as connection:
        return Transaction(connection, CHARTER).stored_heads()


def _hashes(engine: Engine) -> set[bytes]:
    with engine.connect() as connection:
        return set(connection.execute(select(schema.segment.c.hash)).scalars())
