"""Tests that a conflict names the instances that can end it."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module

import pytest

from nsync import Namespace, SigningKey, attach, dataset, file, trial_charter
from nsync.core import catalogue
from nsync.core.catalogue import collections, explain, identity, opendata
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.curation import conflicts
from nsync.store.transaction import Transaction
from tests.support.unchecked import publish_unchecked

KEYS = {name: SigningKey(bytes(31) + bytes([number])) for number, name in enumerate(("atlas", "cms"), 1)}
CHARTER = trial_charter(KEYS)


@pytest.fixture
def both() -> Iterator[list[Namespace]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Namespace.open("sqlite://", CHARTER, key)) for key in KEYS.values()]


def doi(scope: str, name: str, value: str) -> Assert:
    return Assert(Attribute(Did(scope, name), "doi"), value)


def test_each_merge_rule_has_a_row() -> None:
    modules = [import_module(f"{catalogue.__name__}.{one.name}") for one in pkgutil.iter_modules(catalogue.__path__)]
    rules = {text for one in modules for name, text in vars(one).items() if name.endswith("RULE")}
    never_a_conflict = {explain.STANDS_RULE}
    assert rules - never_a_conflict | set(opendata.UNIQUE_RULES.values()) == set(conflicts.RESOLVED_BY)


def test_the_instance_whose_statement_lost_must_act(both: list[Namespace]) -> None:
    atlas, cms = both
    publish_unchecked(
        atlas,
        KEYS["atlas"],
        dataset("atlas:paper"),
        doi("atlas", "paper", "10.5072/a"),
        dataset("atlas:d"),
        file("atlas:f", 1),
    )
    cms.pull(atlas)
    publish_unchecked(cms, KEYS["cms"], dataset("cms:paper"), doi("cms", "paper", "10.5072/a"))
    publish_unchecked(cms, KEYS["cms"], dataset("cms:outer"), attach("cms:outer", "atlas:d"))
    publish_unchecked(atlas, KEYS["atlas"], file("atlas:f", 2))
    atlas.pull(cms)
    cms.pull(atlas)
    for one in both:
        with one.log.engine.connect() as connection:
            found = conflicts.listing(Transaction(connection, CHARTER))
        assert {(its.subject, its.conflict.rule): its.who for its in found} == {
            ("cms:paper", opendata.UNIQUE_RULES["doi"]): ("cms",),
            ("cms:outer", collections.TYPES_RULE): ("cms",),
            ("atlas:f", identity.RULE): ("atlas",),
        }


def test_of_too_many_conflicts_the_own_ones_are_read(both: list[Namespace]) -> None:
    atlas, cms = both
    publish_unchecked(
        atlas,
        KEYS["atlas"],
        *(one for name in "abcd" for one in (dataset(f"atlas:{name}"), doi("atlas", name, "10.5072/a"))),
    )
    cms.pull(atlas)
    publish_unchecked(cms, KEYS["cms"], dataset("cms:z"), doi("cms", "z", "10.5072/a"))
    with cms.log.engine.connect() as connection:
        ((found, more),) = conflicts.first_of_each_rule(Transaction(connection, CHARTER), "cms", 2)
    assert ([one.who for one in found], more) == ([("cms",), ("atlas",)], 2)
