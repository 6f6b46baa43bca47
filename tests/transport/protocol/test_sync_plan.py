"""Tests what a node decides from its own heads and the heads of a peer."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.charter.charter import Place
from nsync.core.log.heads import BEGINNING, Head, StoredSegment
from nsync.core.log.segment import SEQ_MAX
from nsync.transport.protocol import messages, sync_plan

A, B, C = (bytes([i]) * 16 for i in (1, 2, 3))
ids = st.binary(min_size=16, max_size=16)
seqs = st.integers(0, SEQ_MAX)
heads = st.lists(st.builds(Head, ids, seqs, ids), max_size=20, unique=True)
places = st.lists(st.builds(Place, seqs, ids), max_size=20, unique=True)
haves = st.dictionaries(ids, places, max_size=20)


@pytest.mark.parametrize(
    ("mine", "theirs", "unknown", "behind"),
    [
        ([], [], [], {}),
        ([Head(A, 1, A)], [Head(A, 1, A)], [], {}),
        ([], [Head(A, 1, A)], [Head(A, 1, A)], {}),
        ([Head(A, 1, A)], [], [], {A: []}),
        ([Head(A, 1, A)], [Head(A, 2, B)], [Head(A, 2, B)], {}),
        ([Head(A, 2, A)], [Head(A, 1, B)], [], {A: [Place(1, B)]}),
        ([Head(A, 2, A), Head(A, 3, C)], [Head(A, 2, A)], [], {A: [Place(2, A)]}),
        ([Head(A, 2, A), Head(A, 3, C)], [Head(A, 2, A), Head(A, 3, C)], [], {}),
        ([Head(A, 2, A), Head(A, 3, C)], [Head(A, 2, A), Head(A, 9, B)], [Head(A, 9, B)], {}),
        ([Head(A, 9, A)], [Head(A, 2, A), Head(A, 3, C)], [], {A: [Place(3, C), Place(2, A)]}),
        ([Head(A, 2, A), Head(B, 1, B)], [Head(B, 2, B), Head(A, 1, A)], [Head(B, 2, B)], {A: [Place(1, A)]}),
    ],
)
def test_behind(mine: list[Head], theirs: list[Head], unknown: list[Head], behind: dict[bytes, list[Place]]) -> None:
    assert sync_plan.logs_to_push(mine, theirs, unknown) == behind


@given(heads, heads, st.randoms())
def test_equal_digests_mean_that_there_is_nothing_to_do(mine: list[Head], theirs: list[Head], random: object) -> None:
    shuffled = list(mine)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert sync_plan.digest(shuffled) == sync_plan.digest(mine)
    assert (sync_plan.digest(mine) == sync_plan.digest(theirs)) == (sorted(mine) == sorted(theirs))
    assert sync_plan.logs_to_push(mine, shuffled, []) == {}


@given(heads, heads)
def test_what_changed_and_what_was_known_make_the_whole(before: list[Head], now: list[Head]) -> None:
    delta = sync_plan.changed_heads(before, now)
    gone = {head.author for head in before} - {head.author for head in now}
    assert (delta is None) == bool(gone)
    if delta is not None:
        assert sync_plan.merge_heads(before, delta) == sorted(now)
        unchanged = {head.author for head in now} - {head.author for head in set(before) ^ set(now)}
        assert not {head.author for head in delta} & unchanged


@given(st.lists(heads, min_size=1, max_size=6), st.data())
def test_whoever_is_told_what_changed_knows_all(states: list[list[Head]], data: st.DataObject) -> None:
    """This holds whatever the caller has forgotten, and whichever answers were lost."""
    responder, known = sync_plan.HelloResponder(), None
    for state in states:
        since = sync_plan.digest(known) if known is not None and data.draw(st.booleans()) else None
        reply = responder.answer("atlas", messages.Hello(3, 3, data.draw(ids), A, since), state)
        if data.draw(st.booleans()):
            continue
        assert reply.heads is not None
        known = sync_plan.merge_heads(known or (), reply.heads) if reply.changed else reply.heads
        assert sorted(known) == sorted(state)


def test_missing_ops() -> None:
    theirs = [Head(A, 9, A), Head(B, 5, A), Head(B, 7, B), Head(C, 2, A)]
    assert sync_plan.count_missing_ops([Head(A, 4, A), Head(C, 9, C)], theirs) == {A: 5, B: 7, C: 1}


@given(haves, st.integers(messages.AUTHOR_BYTES_MAX, 2000))
def test_questions_are_bounded_and_ask_everything(have: dict[bytes, list[Place]], bytes_max: int) -> None:
    asked = list(sync_plan.split_pull(have, bytes_max))
    assert {author: places for question in asked for author, places in question.items()} == have
    assert sum(map(len, asked)) == len(have)
    assert all(len(messages.encode_have(question)) <= bytes_max or len(question) == 1 for question in asked)


def test_of_too_many_positions_the_newest_are_named_and_the_beginning() -> None:
    many = [*(Place(seq, A) for seq in range(messages.POSITIONS_MAX + 50, 0, -1)), BEGINNING]
    (question,) = sync_plan.split_pull({A: many})
    assert messages.decode_have(messages.encode_have(question)) == {A: [*many[: messages.POSITIONS_MAX - 1], BEGINNING]}
    full = list(sync_plan.split_pull({bytes([i, j]) * 8: many for i in range(9) for j in range(9)}))
    assert len(full) > 1
    assert all(len(messages.encode_have(question)) <= messages.HAVE_BYTES_MAX for question in full)


def test_who_is_sent_segments_is_where_they_end() -> None:
    """This also holds for a second branch that begins where the first one has already gone on."""

    def segment(first: int, last: int, prev: bytes, hash_: bytes) -> StoredSegment:
        return StoredSegment(A, first, last, b"", prev, hash_)

    assert sync_plan.advance({A: [], B: [Place(1, B)]}, [segment(1, 2, bytes(16), A)]) == {
        A: [Place(2, A)],
        B: [Place(1, B)],
    }
    two = sync_plan.advance(
        {A: [BEGINNING, Place(9, C)]}, [segment(1, 2, bytes(16), A), segment(3, 4, A, B), segment(3, 3, A, C)]
    )
    assert set(two[A]) == {Place(9, C), Place(4, B), Place(3, C)}
