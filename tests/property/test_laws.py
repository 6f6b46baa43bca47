"""Tests of the laws on which merging rests (R3.3-R3.5): the slots say the same as the whole log,
and pasts that are stored in steps say the same as full vectors.

The oracle reads the log in the obvious way: every statement ever made, with its past as a version
vector. Only the stamps of the home are honest. So stamps may only decide which value is shown when
no statement has seen another.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Callable, NamedTuple, Optional

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import Connection, insert

from nsync.core.charter.charter import Instance
from nsync.core.charter.permissions import RecordedGrant, Rulings
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did
from nsync.crdt import Dot, Past, Silences, Slot, maximal, newest, silence_all, standing
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.logs.branches import Branches
from tests.property.stories import GENESIS
from tests.support.stores.database import disposed, memory_engine

pytestmark = pytest.mark.quick


AUTHORS = tuple(sorted(instance.author for instance in GENESIS.instances))
HOME = next(instance.author for instance in GENESIS.instances if instance.name == "atlas")
KEYS = (Did("atlas", "f1"), Did("atlas", "f2"))
"""Two DIDs in a scope of the home."""


class Op(NamedTuple):
    """Holds a statement with its whole past."""

    slot: Slot
    key: Did
    seen: dict[bytes, int]


class Logs:
    """Answers what `Rulings` ask about logs, if nobody grants anything. Knows the whole past of
    each op."""

    def __init__(self) -> None:
        self.seen: dict[Dot, dict[bytes, int]] = {}

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        return (
            earlier.seq < later.seq
            if earlier.author == later.author
            else self.seen[later].get(earlier.author, 0) >= earlier.seq
        )

    def first_seen(self, by: Instance, dot: Dot) -> Optional[Stamp]:
        """Returns any stamp if an op of `by` has seen `dot`; otherwise None."""
        return next((Stamp(0, 0) for own in self.seen if own.author == by.author and self.saw(own, dot)), None)

    def grants_of(self, by: Instance, scope: Optional[str] = None) -> Sequence[RecordedGrant]:
        return ()


class History:
    """Records what four authors say. Each one knows what it has fetched by then."""

    def __init__(self) -> None:
        self.ops: list[Op] = []
        self.pasts = Logs()
        self.deps: dict[Dot, list[Dot]] = {}
        self._seen: dict[bytes, dict[bytes, int]] = {author: {} for author in AUTHORS}
        self._clock = dict.fromkeys(AUTHORS, 0)
        self._seqs = dict.fromkeys(AUTHORS, 0)

    def fetch(self, author: bytes, other: bytes) -> None:
        for known, seq in [(other, self._seqs[other]), *self._seen[other].items()]:
            if known != author and seq > self._seen[author].get(known, 0):
                self._seen[author][known] = seq
        self._clock[author] = max(self._clock[author], self._clock[other])

    def say(self, author: bytes, key: Did, value: Optional[int], lie: Optional[int]) -> None:
        self._seqs[author] += 1
        self._clock[author] += 1
        stamp = self._clock[author] if lie is None or author == HOME else lie
        dot = Dot(author, self._seqs[author])
        self.deps[dot] = self._deps(author)
        self.pasts.seen[dot] = dict(self._seen[author])
        self.ops.append(Op(Slot(dot, Stamp(stamp, 0), value is None, value), key, dict(self._seen[author])))

    def _deps(self, author: bytes) -> list[Dot]:
        """Returns only the maximal heads that `author` has seen. The others must follow from
        these."""
        heads = [Dot(other, seq) for other, seq in self._seen[author].items() if seq]
        seen_by = {op.slot.dot: op.seen for op in self.ops}
        return [dot for dot in heads if not any(seen_by[head].get(dot.author, 0) >= dot.seq for head in heads)]


SAY = st.tuples(
    st.sampled_from(AUTHORS),
    st.sampled_from(KEYS),
    st.none() | st.integers(0, 99),
    st.none() | st.none() | st.integers(0, 60),
)
FETCH = st.tuples(st.sampled_from(AUTHORS), st.sampled_from(AUTHORS))
STEPS = st.lists(st.one_of(SAY, FETCH), min_size=1, max_size=44) | st.lists(
    st.one_of(SAY, FETCH), min_size=30, max_size=44
)
"""Some lists are short. Others are so long that what one author has fetched reaches a third one.
Hypothesis by itself makes lists of six on average."""


def history(steps: list[tuple[object, ...]]) -> History:
    made = History()
    for step in steps:
        if len(step) == 2:
            made.fetch(*step)  # type: ignore[arg-type]
        else:
            made.say(*step)  # type: ignore[arg-type]
    return made


# ---- the oracle


def past(later: Op, earlier: Op) -> bool:
    """Tells whether `earlier` is in the past of `later`, by the vector of `later`."""
    author, seq, _ = earlier.slot.dot
    return seq < later.slot.dot.seq if author == later.slot.dot.author else seq <= later.seen.get(author, 0)


def full_reading(ops: list[Op], silences: Silences) -> tuple[object, ...]:
    retracts = [op for op in ops if op.slot.retract]
    stand = [
        op for op in ops if not op.slot.retract and not any(past(r, op) and silences(r.slot, op.slot) for r in retracts)
    ]
    most = [op for op in stand if not any(past(other, op) for other in stand)]
    return reading([op.slot for op in most])


def reading(most: list[Slot]) -> tuple[object, ...]:
    """Returns whether the fact exists, its newest value, and all values that are left."""
    return (
        bool(most),
        max(most, key=lambda slot: slot.order).value if most else None,
        {slot.dot: slot.value for slot in most},
    )


def slot_reading(slots: list[Slot], pasts: Past, silences: Silences) -> tuple[object, ...]:
    stand = standing(slots, pasts, silences)
    found = reading(maximal(stand, pasts))
    value = newest(stand, pasts)
    assert found[1] == (value.value if value else None)
    return found


def slots_of(ops: Sequence[Op], key: Did) -> list[Slot]:
    """Returns the last statement of each author about `key`."""
    last = {op.slot.dot.author: op.slot for op in sorted(ops, key=lambda op: op.slot.dot.seq) if op.key == key}
    return [slot for _, slot in sorted(last.items())]


def plain_set(logs: Logs, key: Did) -> Silences:
    return silence_all


def shared_scope(logs: Logs, key: Did) -> Silences:
    return partial(Rulings(GENESIS, logs).silences, key)


@pytest.mark.parametrize("law", [plain_set, shared_scope], ids=["anyone silences", "home and oneself silence"])
@given(steps=STEPS)
def test_reading_the_slots_is_reading_the_whole_log(
    law: Callable[[Logs, Did], Silences], steps: list[tuple[object, ...]]
) -> None:
    made = history(steps)
    for count, op in enumerate(made.ops, 1):  # after every op, not only at the end
        said = [other for other in made.ops[:count] if other.key == op.key]
        silences = law(made.pasts, op.key)
        assert slot_reading(slots_of(said, op.key), made.pasts, silences) == full_reading(said, silences)


@given(STEPS, st.data())
def test_what_an_instance_has_that_lacks_some_logs_reads_as_those_logs(
    steps: list[tuple[object, ...]], data: st.DataObject
) -> None:
    """The part of the history has everything that its ops have seen, like an instance at some
    moment."""
    made = history(steps)
    if not made.ops:
        return
    top = data.draw(st.sampled_from(made.ops))
    part = [op for op in made.ops if op == top or past(top, op)]
    for key in KEYS:
        said = [op for op in part if op.key == key]
        assert slot_reading(slots_of(part, key), made.pasts, silence_all) == full_reading(said, silence_all)


def stored(connection: Connection, made: History) -> Branches:
    """Stores the pasts of a history, with a segment for each op, and returns them as a store reads
    them."""
    for number, author in enumerate(AUTHORS, 1):
        seq = sum(op.slot.dot.author == author for op in made.ops)
        end = (
            {"applied": seq, "applied_hash": bytes(16), "applied_stamp_ms": seq, "applied_stamp_logical": 0}
            if seq
            else {"applied": 0}
        )
        row = {
            "id": number,
            "author": author,
            "first": 1,
            "last": seq,
            "hash": bytes(16),
            "stamp_ms": seq,
            "stamp_logical": 0,
        }
        connection.execute(insert(schema.branch).values(**row, **end, open_segments=0))
    branches = Branches(connection, GENESIS)
    for op in made.ops:
        dot = op.slot.dot
        branches.extend_past(
            branch_of(dot.author), dot.seq, [LogPosition(branch_of(dep.author), dep.seq) for dep in made.deps[dot]]
        )
    return branches


def numbered(op: Op) -> Dot:
    return op.slot.dot._replace(branch=branch_of(op.slot.dot.author))


def branch_of(author: bytes) -> int:
    return AUTHORS.index(author) + 1  # type: ignore[arg-type]


@given(STEPS)
def test_pasts_by_steps_are_the_plain_vectors(steps: list[tuple[object, ...]]) -> None:
    made = history(steps)
    with disposed(memory_engine()) as engine, engine.begin() as connection:
        branches = stored(connection, made)
        for later in made.ops:
            author, seq, _ = later.slot.dot
            assert branches.past(LogPosition(branch_of(author), seq)) == {
                branch_of(other): seen for other, seen in later.seen.items() if seen
            }
            for earlier in made.ops:
                assert branches.saw(numbered(later), numbered(earlier)) == past(later, earlier)
