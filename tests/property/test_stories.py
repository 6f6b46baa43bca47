"""Tests the SQL store against the reference implementation, with stories that have grants,
branches, new keys and new charters."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine

from nsync.core.charter.charter import Instance
from nsync.core.charter.permissions import VOID, Rulings, owner_of
from nsync.core.charter.verbs import name_for_prefix, verbs_for
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Attribute, Did, Replica, Rse, Scope, scope_of
from nsync.core.namespace.ops import VERBS, Assert, Retract, Statement, encode_op
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.property.stories import (
    FORK_STORIES,
    GRANT_STORIES,
    NAMES,
    SCOPES,
    STORIES,
    UNOWNED,
    play,
    signing_key,
)
from tests.support.plugins.repetitions import times
from tests.support.stores.against_reference import check, check_rebuilt, deliver, expected
from tests.support.stores.database import (
    apply_all,
    contents,
    disposed,
    empty,
    memory_engine,
    receive,
)

pytestmark = pytest.mark.quick


DATASET = Assert(Did("atlas", "d1"), Identity("D"))
ANOTHERS = Assert(Did("cms", "d1"), Identity("D"))
DOI = "10.5072/ATLAS.1"
AMENDED: dict[str, list[tuple[Any, ...]]] = {
    "a scope that was nobody's": [
        ("publish", "cms", 0, [encode_op([Assert(Did(UNOWNED, "d1"), Identity("D"))])]),
        ("delegate", "cms"),
    ],
    "a scope that was nobody's, about which grants were made before": [
        ("grant", "atlas", 0, "cms", UNOWNED, "", VERBS),
        ("fetch", "cms", 0, "atlas", 0),
        ("publish", "cms", 0, [encode_op([Assert(Did(UNOWNED, "d1"), Identity("D"))])]),
        ("delegate", "atlas"),
    ],
    "DOIs that nobody decides about any more": [
        ("publish", "cms", 0, [encode_op([ANOTHERS, Assert(Attribute(ANOTHERS.key, fields.DOI), DOI)])]),
        ("publish", "atlas", 0, [encode_op([DATASET, Assert(Attribute(DATASET.key, fields.DOI), DOI)])]),
        ("dois", "10.5072/ATLAS.", ""),
    ],
    "DOIs that another decides about": [
        ("publish", "cms", 0, [encode_op([ANOTHERS, Assert(Attribute(ANOTHERS.key, fields.DOI), DOI)])]),
        ("publish", "atlas", 0, [encode_op([DATASET, Assert(Attribute(DATASET.key, fields.DOI), DOI)])]),
        ("dois", "10.5072/ATLAS.", "cms"),
    ],
}


@pytest.mark.parametrize("steps", AMENDED.values(), ids=AMENDED)
def test_what_was_said_before_an_amendment_is_read_by_it(steps: list[tuple[Any, ...]]) -> None:
    story = play(steps)
    genesis, following = story.charters
    with disposed(memory_engine()) as engine:
        assert not receive(engine, [segment.frame for segment in story.segments], genesis).refusals
        apply_all(engine, charter=genesis)
        before = contents(engine, genesis)
        with writing(engine) as connection:
            Transaction(connection, genesis).adopt(following)
        found, wanted = contents(engine, following), expected(story, random.Random(0))
        assert found == wanted
        assert found["catalogue"] != before["catalogue"], "the new charter changes the catalogue"


@given(GRANT_STORIES, st.randoms(use_true_random=False))
def test_grants_and_revocations(steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    with disposed(memory_engine()) as engine:
        check(engine, steps, rng)


def _sample_statements(name: str) -> list[Statement]:
    """Returns statements for every right, and some that only homes and owners may make, in each
    scope."""
    found: list[Statement] = []
    for scope in (*SCOPES, UNOWNED):
        file, dataset = Did(scope, "f9"), Did(scope, "d9")
        found += [
            Assert(Scope(scope), True),
            Assert(file, Identity("F", 1)),
            Assert(Attachment(dataset, file), True),
            Assert(Attribute(dataset, fields.CLOSED), True),
            Assert(Attribute(dataset, fields.OPENDATA), fields.PUBLIC),
            Assert(Attribute(file, fields.OPENDATA), fields.SUSPENDED),
            Assert(Attribute(file, "datatype"), "RAW"),
            Assert(Replica(file, Rse(name, "DISK")), "p/1"),
            Assert(Replica(file, Rse("ska", "TAPE")), "p/1"),
            Retract(Did(scope, "c9")),
        ]
    return found


def check_allowed(engine: Engine, steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    """Checks that an instance may say exactly what is not void after it has said it."""
    story = play(steps)
    deliver(engine, story, rng)
    charter = story.charters[-1]
    for name in NAMES:
        me = charter.by_name(name)
        assert me is not None
        samples = _sample_statements(name)
        with writing(engine) as connection:
            log = Transaction(connection, charter)
            allowed = log.catalogue.allowed_statements(me, samples)
            elsewhere = [one for one in allowed if not charter.is_home(me, scope_of(one.key) or "")]
            assert [one for one in samples if _guests_may(log.catalogue.rulings, me, one)] == elsewhere, name
            said = log.publish([encode_op([one]) for one in samples], me.author, signing_key(me).sign, 1 << 45)
            counts = [
                one for seq, one in enumerate(samples, said.first) if _counts_or_waits(log, one, (me.author, seq))
            ]
            assert allowed == counts, name


def _guests_may(rulings: Rulings, me: Instance, one: Statement) -> bool:
    """Tells whether users of `me` may do the same as guests at the home of the scope."""
    scope, value = scope_of(one.key) or "", getattr(one, "value", None)
    home = rulings.charter.home(scope)
    if home is None or home.name == me.organisation or owner_of(one.key) not in (None, me.name):
        return False
    verbs = verbs_for(one.key, isinstance(one, Retract), value)
    return any(rulings.granted(me, scope, name_for_prefix(one.key), verb, home).effective for verb in verbs)


def _counts_or_waits(log: Transaction, one: Statement, place: tuple[bytes, int]) -> bool:
    ruling = next(
        ruling for said, ruling in reversed(log.catalogue.statements.history(one.key)) if said.slot.dot[:2] == place
    )
    return ruling is not None and ruling.validity != VOID


@settings(max_examples=times(3, 100))
@given(STORIES, st.randoms(use_true_random=False))
def test_what_an_instance_may_publish_is_what_is_valid_or_waits(
    steps: Sequence[tuple[Any, ...]], rng: random.Random
) -> None:
    with disposed(memory_engine()) as engine:
        check_allowed(engine, steps, rng)


@pytest.mark.system
@given(FORK_STORIES, st.randoms(use_true_random=False))
def test_clones(steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    with disposed(memory_engine()) as engine:
        check(engine, steps, rng)


@given(STORIES, st.randoms(use_true_random=False))
def test_everything_at_once(steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    with disposed(memory_engine()) as engine:
        check(engine, steps, rng)


# ---- the same on PostgreSQL


@pytest.mark.postgres
@settings(max_examples=times(5, 100))
@given(GRANT_STORIES | FORK_STORIES | STORIES, st.randoms(use_true_random=False))
def test_any_story_on_postgresql(postgres_engine: Engine, steps: Sequence[tuple[Any, ...]], rng: random.Random) -> None:
    empty(postgres_engine)
    check(postgres_engine, steps, rng)


@given(STORIES, st.randoms(use_true_random=False))
def test_a_catalogue_that_is_derived_at_the_end_is_the_same(
    steps: Sequence[tuple[Any, ...]], rng: random.Random
) -> None:
    check_rebuilt(memory_engine(), steps, rng)
