"""Plays random contests: in each round, all authors write about the same few keys at nearly the
same time, and then some learn of each other.

A seed gives the choices. The few examples that Hypothesis draws by default are simple ones, in
which concurrent statements rarely meet.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import permutations
from typing import Any

from nsync.core.log.segment import Segment
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Constituent, Identity, Key, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert, Grant, Retract, Statement, encode_grant, encode_op
from tests.property.histories import LARGE
from tests.support.fixed_keys import GRANTS, NAMES, Writer
from tests.support.stores.memory_federation import SHARED, did, exists, is_in

ROUNDS, CHANGESETS = 4, 40
DOIS = ("10.5072/CMS.1", "10.5072/cms.1", "10.5072/ATLAS.1")
CONTENTS = (Identity("F", 1), Identity("F", 1, bytes(4)), Identity("F", 1, b"\1" * 4), Identity("F", 2))
REPLICA = Replica(did("f3"), Rse("atlas", "DISK"))


def _of(name: str, field: str) -> Attribute:
    return Attribute(did(name), field)


def _links(*pairs: str) -> dict[Key, tuple[Any, ...]]:
    return {is_in(*pair.split()): (True,) for pair in pairs}


SUBJECTS: list[dict[Key, tuple[Any, ...]]] = [
    {_of("d1", fields.OPENDATA): (fields.PUBLIC, fields.SUSPENDED), _of("d1", fields.CLOSED): (True, False)},
    {_of("d1", fields.CLOSED): (True, False), **_links("d1 f1", "d1 f2")},
    {
        _of("d1", "project"): ("mc", "data"),
        _of("d1", fields.OPENDATA_META): ("{}", *LARGE),
        did("d1"): (Identity("D"),),
    },
    {did("f3"): CONTENTS, REPLICA: ("p/1", "p/2"), Attribute(REPLICA, fields.STATE): fields.STATES},
    {_of("d1", fields.DOI): DOIS, _of("d2", fields.DOI): DOIS, did("d2"): (Identity("D"),)},
    {_of("d1", fields.RECORD): (1, 2), _of("d2", fields.RECORD): (1,), _of("f1", fields.RECORD): (1, 2)},
    {**_links("c1 c2", "c2 c3", "c3 c1", "c2 c1"), did("c3"): (Identity("C"),)},
    {**_links("c1 c2", "c1 d1", "c1 d2", "c1 f1"), _of("c1", fields.CLOSED): (True, False)},
    {Attribute(Scope(SHARED), fields.ATTACHABLE): (True, False), **_links("d2 f1", "d2 f3")},
    {Constituent(did("f1"), did("f3")): (True,), Constituent(did("d1"), did("f3")): (True,), did("f3"): CONTENTS},
]
"""Groups of keys that the same rules decide about, with their values."""


def contest(seed: int) -> Iterator[list[Writer]]:
    """Yields the writers after each round, and at the end when they have everything. They are the
    home, a clone of it, a grantee with the verb `remove`, and one without."""
    rng, writers = random.Random(seed), _writers()
    subjects = [SUBJECTS[seed % len(SUBJECTS)], *rng.sample(SUBJECTS, 2)]
    start_ms = writers[0].now_ms
    for number in range(1, ROUNDS + 1):
        for writer in writers:
            writer.now_ms = start_ms + 10 * number + rng.randrange(3)  # many stamps are equal
            writer.publish([encode_op([one]) for subject in subjects for one in _statements(subject, rng)])
        for writer, other in rng.sample(list(permutations(writers, 2)), rng.randint(2, 10)):
            writer.fetch(other)
        yield writers
    for writer, other in permutations(writers, 2):
        writer.fetch(other)
    yield writers


def long_contest(seed: int) -> list[Segment]:
    """Returns the segments of many small changesets. In every second contest the grantees only
    assert, so the home seldom has anything to acknowledge."""
    rng, writers = random.Random(seed), _writers()
    subjects = [SUBJECTS[seed % len(SUBJECTS)], *rng.sample(SUBJECTS, 2)]
    for _ in range(CHANGESETS):
        writer = rng.choice([writers[0], *writers])
        writer.now_ms += rng.randrange(20)
        statements = list(_statements(rng.choice(subjects), rng))
        if seed % 2 and writer.name != "atlas":
            statements = [statement for statement in statements if isinstance(statement, Assert)]
        if statements:
            writer.publish([encode_op([statement]) for statement in statements])
        if rng.random() < 0.5:
            writer.fetch(rng.choice(writers))
    return list({segment.hash: segment for writer in writers for segment in writer.log}.values())


def _writers() -> list[Writer]:
    writers = [Writer(name) for name in (*NAMES, "atlas")]
    home = writers[0]
    home.publish([*GRANTS, encode_grant(Grant("cms", SHARED, "", ("remove",), None))])
    home.say(
        Assert(Scope(SHARED), True), Assert(REPLICA.rse, True), *map(exists, ("c1", "c2", "c3", "d1", "d2", "f1", "f2"))
    )
    for writer in writers:
        writer.fetch(home)
    return writers


def _statements(subject: dict[Key, tuple[Any, ...]], rng: random.Random) -> Iterator[Statement]:
    for key in rng.sample(list(subject), rng.randint(1, 2)):
        value = rng.choice(subject[key])
        if rng.random() < 0.25:
            yield Retract(key)
        elif value in LARGE:
            whole = large_values.statements(key.fact, key.field, value)
            yield from whole if rng.random() < 0.8 else whole[1:]
        else:
            yield Assert(key, value)
