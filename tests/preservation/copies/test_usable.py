"""Tests that the library, mirrors and readers agree on what may be used (R7.29)."""

from __future__ import annotations

import pytest

from nsync import Namespace
from nsync.core.namespace.keys import Did
from tests.support.bridge import mirrors
from tests.support.bridge.backlogs import announce, lacking_frames, library_beside, receive
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.foreign_links import collection, container, files, make_public, suspend
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import settle
from tests.support.usable_index import UsableIndex

pytestmark = pytest.mark.usefixtures("untimed_turns")


def dataset(at, name):
    return collection(at, Did(at.name, name), files(at, at.name, f"{name}.f"))


def answers(at, index):
    """Returns the names of the usable datasets. They must be the same beside Rucio, in the feed,
    and by the catalogue alone, as at a sidecar."""
    beside, by_catalogue = library_beside(at), Namespace(at.bridge.peer_log)
    datasets = [did for did, _ in beside.dids(did_type="dataset")]
    names = {did.name for did in beside.usable(datasets)}
    assert names == index.follow() == {did.name for did in by_catalogue.usable(datasets)}
    return sorted(names)


def test_mirrors_make_rules_for_exactly_the_usable_datasets(federation):
    atlas, cms, belle2 = federation
    index = UsableIndex(library_beside(belle2), "dataset")
    inherits, below, draft, own = (dataset(atlas, name) for name in ("inherits", "below", "draft", "own"))
    embargo = container(atlas, Did("atlas", "embargo"), [below, make_public(atlas, own)])
    suspend(atlas, make_public(atlas, embargo))
    make_public(
        atlas, container(atlas, Did("atlas", "top"), [container(atlas, Did("atlas", "a"), [inherits]), embargo])
    )
    (ended,) = files(atlas, "atlas", "ended.f")
    make_public(atlas, collection(atlas, Did("atlas", "with-ended"), [ended]))
    suspend(atlas, make_public(atlas, ended))
    settle(federation)
    make_public(cms, container(cms, Did("cms", "mix"), [draft]))
    for name in ("draft", "below", "inherits", "ended"):
        make_public(cms, collection(cms, Did("cms", f"lists-{name}"), [Did("atlas", f"{name}.f")]))
    settle_and_compare(federation)
    for home in ("atlas", "cms"):
        mirrors.add(belle2, name=home, organisation=home)
    assert answers(belle2, index) == mirrors.ruled(belle2) == ["inherits", "lists-inherits", "own"]
    refusals = dict(belle2.query("SELECT name, why FROM nsync_mirrored"))
    assert refusals["with-ended"] == (
        "it contains atlas:ended.f, which is suspended or withdrawn;"
        " ask the owner of that file to publish it again, or to detach it"
    )
    assert refusals["lists-ended"].startswith("it lists 1 file of atlas that their owner has not made public; ask")

    make_public(atlas, embargo)
    make_public(atlas, ended)
    settle_and_compare(federation)
    assert {"below", "lists-below", "with-ended"} < set(answers(belle2, index))
    mirrors.run_node(belle2)
    for home in ("atlas", "cms"):
        mirrors.add(belle2, name=home, organisation=home)
    assert sorted([*answers(belle2, index), ended.name]) == mirrors.ruled(belle2)  # a PUBLIC file gets a rule too


def test_neither_takes_what_a_lagging_log_has_published_or_attached(federation):
    atlas, cms, _ = federation
    index = UsableIndex(library_beside(cms), "dataset")
    top = make_public(atlas, container(atlas, Did("atlas", "top"), [dataset(atlas, "old")]))
    grows = make_public(atlas, dataset(atlas, "grows"))
    settle_and_compare(federation)
    assert answers(cms, index) == ["grows", "old"]
    mistake = make_public(atlas, dataset(atlas, "mistake"))
    make_public(atlas, dataset(atlas, "good"))
    change(atlas, top, attach=[dataset(atlas, "attached")])
    change(atlas, grows, attach=files(atlas, "atlas", "more"))
    atlas.work()
    suspend(atlas, mistake)
    withdraw(atlas, mistake)

    announce(cms, atlas)
    receive(cms, lacking_frames(cms, atlas)[:1])
    cms.work()
    assert library_beside(cms)[mistake].opendata == "PUBLIC"
    mirrors.add(cms, organisation="atlas")
    assert answers(cms, index) == mirrors.ruled(cms) == ["old"]
    mirrors.run_node(cms, federation)
    assert answers(cms, index) == mirrors.ruled(cms) == ["attached", "good", "grows", "old"]


def test_a_suspension_in_this_rucio_counts_at_once_and_its_end_offers_the_record_again(either_pair):
    atlas, cms = either_pair
    record = make_public(atlas, dataset(atlas, "record"))
    settle([atlas, cms])
    for at in (cms, atlas):
        index = UsableIndex(library_beside(at))
        assert index.follow() == {"record", "record.f"}
        suspend(at, record)
        assert index.namespace.usable(index.dids) == set()
        at.work()
        assert index.follow() == set()
        make_public(at, record)
        at.work()
        assert index.follow() == {"record", "record.f"}


def test_a_file_that_this_rucio_has_suspended_or_withdrawn_stops_the_datasets_that_list_it_here(either_pair):
    atlas, cms = either_pair
    record, file = make_public(atlas, dataset(atlas, "record")), Did("atlas", "record.f")
    make_public(atlas, file)
    settle([atlas, cms])
    index = UsableIndex(library_beside(cms), "dataset")
    assert index.follow() == {"record"}
    suspend(cms, file)
    assert index.namespace.usable([record]) == set()
    cms.work()
    assert index.follow() == set()
    make_public(cms, file)
    cms.work()
    assert index.follow() == {"record"}

    index = UsableIndex(library_beside(atlas), "dataset")
    assert index.follow() == {"record"}
    suspend(atlas, file)
    atlas.work()
    withdraw(atlas, file)
    assert index.follow() == set(), "the row that attaches it stays at its home"
    atlas.detach("atlas", "record", [file.names])
    atlas.work()
    assert index.follow() == {"record"}
