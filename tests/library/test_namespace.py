"""Tests of `nsync.Namespace`: stores publish, merge and answer questions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from nsync import Did, Namespace, SigningKey, attach, container, dataset, detach, file, grant, trial_charter
from nsync.errors import ConfigError, RejectedSegment

KEYS = {name: SigningKey(bytes([index + 1]) * 32) for index, name in enumerate(("atlas", "cms"))}
CHARTER = trial_charter(KEYS)


@pytest.fixture
def stores(store_url: str) -> Iterator[tuple[Namespace, Namespace]]:
    """Opens a store of atlas on each kind of database, and a store of cms in memory."""
    with ExitStack() as opened:
        urls = (store_url, "sqlite://")
        atlas, cms = (opened.enter_context(Namespace.open(url, CHARTER, key)) for url, key in zip(urls, KEYS.values()))
        yield atlas, cms


def test_two_stores_merge_and_answer_the_same(stores: tuple[Namespace, Namespace]) -> None:
    atlas, cms = stores
    atlas.publish(grant("cms", "atlas.shared", "write"))
    name = atlas.publish(dataset("atlas.shared:d1"), file("atlas.shared:f1", 10, "00000001"), container("atlas:c1"))
    assert name == "atlas 2-4"
    assert cms.pull(atlas) == 2
    assert cms.pull(atlas) == 0
    cms.publish(attach("atlas.shared:d1", "atlas.shared:f1"), file("cms:f1", 1))
    assert atlas.pull(cms) == 1
    assert list(atlas.dids()) == list(cms.dids())
    assert len(list(atlas.dids())) == 4
    assert [did for did, _ in atlas.dids("atlas.shared")] == [Did("atlas.shared", "d1"), Did("atlas.shared", "f1")]
    assert list(atlas.dids(opendata="PUBLIC")) == []
    assert atlas["atlas.shared:f1"].identity.size == 10
    assert atlas[Did("cms", "f1")] == cms["cms:f1"]
    assert "(current" in atlas.explain("atlas.shared:d1").text()
    assert atlas.progress().applied == cms.progress().applied == 6
    assert not atlas.progress().behind
    atlas.publish(detach("atlas.shared:d1", "atlas.shared:f1"))


def test_who_lost_is_told(stores: tuple[Namespace, Namespace]) -> None:
    atlas, cms = stores
    atlas.publish(grant("cms", "atlas.shared", "write"))
    cms.pull(atlas)
    atlas.publish(file("atlas.shared:f1", 1))
    cms.publish(file("atlas.shared:f1", 2))
    atlas.pull(cms)
    cms.pull(atlas)
    ((about, conflict),) = atlas.conflicts()
    assert str(about) == "atlas.shared:f1"
    assert "cms" in conflict.loser
    assert cms.conflicts() == atlas.conflicts()


def test_what_cannot_be_done_says_why(stores: tuple[Namespace, Namespace]) -> None:
    atlas, _ = stores
    with pytest.raises(KeyError, match="has no atlas:nothing"):
        atlas["atlas:nothing"]
    with pytest.raises(ValueError, match="write scope:name"):
        atlas["nothing"]
    with (
        Namespace.open("sqlite://", CHARTER) as reader,
        pytest.raises(ConfigError, match="open the database with the key of an instance"),
    ):
        reader.publish(dataset("atlas:d1"))


def test_a_subclass_is_opened_by_its_constructor() -> None:
    class Counting(Namespace):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self.calls = 0

    with Counting.open("sqlite://", CHARTER) as opened:
        assert opened.calls == 0
    with pytest.raises(ValueError, match="the namespace is closed"):
        opened.log.heads()


def test_another_federation_is_refused(stores: tuple[Namespace, Namespace]) -> None:
    atlas, _ = stores
    key = SigningKey(b"\x09" * 32)
    with Namespace.open("sqlite://", trial_charter({"ska": key}), key) as ska:
        ska.publish(dataset("ska:d1"))
        with pytest.raises(RejectedSegment):
            atlas.pull(ska)


NAMES = ("data", "Data", "data_1", "dataX1", "data[1]", "d?ta", "/store/data", "été", "z%")


@pytest.mark.parametrize("pattern", ["*", "data*", "data_*", "D*", "*1*", "d?ta", "data[*", "é*", "z%", "no"])
def test_dids_are_found_by_name(stores: tuple[Namespace, Namespace], pattern: str) -> None:
    stores[0].publish(*(dataset(f"atlas:{name}") for name in NAMES), file("atlas:file", 1))
    found = {did.name for did, _ in stores[0].dids(name=pattern, did_type="DATASET")}
    assert found == {name for name in NAMES if re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), name)}


def test_a_name_that_is_too_long_for_an_index_is_listed(stores: tuple[Namespace, Namespace]) -> None:
    atlas, _ = stores
    long = Did("atlas", "漢" * 600)
    atlas.publish(dataset(long), file("atlas:f1", 1), dataset("atlas.shared:d1"))
    assert {did for did, _ in atlas.dids()} == {long, Did("atlas", "f1"), Did("atlas.shared", "d1")}
    assert [did for did, _ in atlas.dids("atlas", did_type="DATASET")] == [long]
    assert [did for did, _ in atlas.dids("atlas.shared")] == [Did("atlas.shared", "d1")]
