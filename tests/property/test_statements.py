"""Tests how the statements about a key are found (store.catalogue.statements): those on every
branch count, and void ones do not slow down the others."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from sqlalchemy import event

from nsync.core.log.segment import EMPTY, FORMAT, Header, Segment, Tip, body_hash, encode_header
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert, Statement, encode_op
from nsync.crdt.clock import Stamp
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS, Writer
from tests.support.stores.database import apply_all, contents, disposed, memory_engine, receive, reference_contents
from tests.support.stores.memory_namespace import MemoryNamespace

pytestmark = pytest.mark.quick


def signed(name: str, tip: Tip, ops: Sequence[bytes]) -> tuple[Segment, Tip]:
    """Returns a segment that `name` signs after `tip`, and the new end of the log. Several calls
    with the same `tip` make branches."""
    stamp = Stamp(tip.stamp.ms + 1, 0)
    header = Header(
        FORMAT, CHARTER.federation, AUTHOR[name], tip.seq + 1, len(ops), tip.hash, stamp, (), body_hash(ops), True
    )
    raw = encode_header(header)
    segment = Segment(header, raw, KEYS[name].sign("segment", raw), tuple(ops))
    return segment, Tip(header.last, segment.hash, stamp, 0)


@pytest.mark.parametrize("branches", [2, 9, pytest.param(40, marks=pytest.mark.long)])
def test_any_number_of_branches_answers_what_was_said_before_them(branches: int) -> None:
    did = Did("cms", "d1")
    project = Attribute(did, "project")
    first, tip = signed("cms", EMPTY, [encode_op([Assert(did, Identity("D"))]), encode_op([Assert(project, "before")])])
    segments = [first]
    segments += [signed("cms", tip, [encode_op([Assert(project, str(number))])])[0] for number in range(branches)]
    with disposed(memory_engine()) as engine:
        assert not receive(engine, [segment.frame for segment in segments]).refusals
        apply_all(engine)
        reference = MemoryNamespace(CHARTER)
        for segment in segments:
            reference.apply(segment)
        found, wanted = contents(engine), reference_contents(reference)
    assert found == wanted
    assert sorted(slot.value for slot in found["slots"][project]) == sorted(map(str, range(branches))), (
        "every branch counts"
    )


def count_queries_of_the_home(void: int) -> int:
    """Counts the queries that it takes to apply the first statement of the home about a DID, after
    another instance has made `void` void statements about it."""
    did = Did("atlas", "d1")
    saying: Statement = Assert(Attribute(did, "project"), "x")
    queries: list[str] = []
    with disposed(memory_engine()) as engine:
        segment, _ = signed("cms", EMPTY, [encode_op([saying])] * void)
        assert not receive(engine, [segment.frame]).refusals
        assert [applied.void for applied in apply_all(engine)] == [void]
        home = Writer("atlas")
        home.say(Assert(did, Identity("D")))
        receive(engine, [segment.frame for segment in home.log])
        event.listen(engine, "before_cursor_execute", lambda conn, cursor, statement, *_: queries.append(statement))
        apply_all(engine)
        count = len(queries)
        assert contents(engine)["slots"].keys() == {did}
    return count


def test_what_was_published_without_a_right_is_not_read_again() -> None:
    assert count_queries_of_the_home(2048) == count_queries_of_the_home(1)
