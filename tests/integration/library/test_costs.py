"""Tests that a small operation reads as much in a large record as in a small one, and is right."""

from __future__ import annotations

from collections import Counter

import pytest

import nsync
from nsync import Namespace, SigningKey, attach, dataset, detach, file, set_metadata
from nsync.library import content, duties, inventories, reading
from nsync.store.catalogue.catalogue import Catalogue

KEYS = {name: SigningKey.generate() for name in ("atlas", "cms")}
CHARTER = nsync.trial_charter(KEYS)
C, D, E, F = "atlas.o:c", "atlas.o:d", "atlas.o:e", "atlas.o:f0"
PAGE = 16


def files(parent, count, prefix="atlas.o:f"):
    names = [f"{prefix}{number}" for number in range(count)]
    return [(file(name, 1), attach(parent, name), nsync.replica(name, "DISK")) for name in names]


def record(count, url="sqlite://"):
    namespace = Namespace.open(url, CHARTER, KEYS["atlas"])
    tree = [nsync.rse("DISK", "https://example.org/"), nsync.container(C), dataset(D), dataset(E), attach(C, D)]
    namespace.publish(tree, attach(C, E), files(D, count), nsync.opendata(C, "PUBLIC"), nsync.opendata(D, "PUBLIC"))
    duties.describe_own_data(namespace._database)
    return namespace


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(content, "PAGE_LINKS", PAGE)
    monkeypatch.setattr(reading, "PAGE_DIDS", PAGE)


@pytest.fixture
def reads(monkeypatch):
    """Counts how often the entry of each fact is read."""
    counts, entries = Counter(), Catalogue.entries

    def counting(catalogue, facts):
        counts.update(set(facts))
        return entries(catalogue, facts)

    monkeypatch.setattr(Catalogue, "entries", counting)
    return counts


def test_the_first_item_of_a_stream_reads_one_page_and_the_rest_each_entry_once(store_url, reads):
    with record(10 * PAGE, store_url) as atlas:
        change = next(atlas.changes(f"0-{'0' * 16}"))
        for stream in (atlas.files, atlas.content, atlas.replicas, lambda _: change.dids()):
            reads.clear()
            next(stream(D))
            assert sum(reads.values()) <= 3 * PAGE + 1
        reads.clear()
        assert len(list(atlas.files(C))) == 10 * PAGE
        assert set(reads.values()) == {1}
        assert len(list(change.dids())) == 10 * PAGE + 3


def test_a_stream_has_what_was_there_when_it_began(store_url):
    with record(3 * PAGE, store_url) as atlas:
        atlas.publish(files(E, 3 * PAGE, "atlas.o:g"))
        names = sorted(did for did, _ in atlas.files(C))
        stream = atlas.files(C)
        first = next(stream)[0]
        source, target = (E, D) if first.name.startswith("f") else (D, E)
        moving = [did for did, _ in atlas.content(source)]
        moved = [(detach(source, did), attach(target, did)) for did in moving]
        atlas.publish(moved, files(target, PAGE, "atlas.o:new"), nsync.close(target))
        assert sorted([first, *(did for did, _ in stream)]) == names


CHANGES = {
    "a key of the dataset": set_metadata(D, "a", 1),
    "a key of a file": set_metadata(F, "events", 1),
    "a replica": nsync.replica_state(F, "DISK", "BAD"),
    "a removed file": nsync.remove(F),
    "a new file": [files(D, 1, "atlas.o:new"), nsync.close(D)],
    "a sheet": [files(D, 10, "atlas.o:sheet"), nsync.close(D)],
    "a file in an archive": [file("atlas.o:inner", 1), attach("atlas.o:f1", "atlas.o:inner", archive=True)],
    "a new dataset": [
        dataset("atlas.o:x"),
        files("atlas.o:x", 3, "atlas.o:x"),
        attach(C, "atlas.o:x"),
        nsync.close(C),
    ],
    "a detached dataset": detach(C, E),
}


@pytest.mark.long
def test_an_inventory_follows_small_changes_by_their_difference(store_url, reads):
    with record(300, store_url) as atlas:
        for name, said in CHANGES.items():
            atlas.publish(said)
            reads.clear()
            duties.describe_own_data(atlas._database)
            assert sum(reads.values()) < 100, name
            assert_inventories_are_true(atlas)


def test_changes_that_the_feed_does_not_describe_are_summed_up_anew(monkeypatch):
    with record(20) as atlas:
        atlas.publish(files(E, 10, "atlas.o:g"))
        duties.describe_own_data(atlas._database)
        with monkeypatch.context() as patch:
            patch.setattr("nsync.store.feed.BEFORE_FACTS_MAX", 0)
            atlas.publish(set_metadata("atlas.o:g1", "events", 1))
        atlas.publish(detach(C, E))
        duties.describe_own_data(atlas._database)
        assert_inventories_are_true(atlas)


def test_an_inventory_has_numbers_as_rucio_returns_them():
    found = set()
    for value in ([1e16, -0.0], [10**16, 0.0]):
        with record(1) as atlas:
            atlas.publish(set_metadata(F, "a", value), nsync.opendata(D, meta={"a": value}))
            duties.describe_own_data(atlas._database)
            assert_inventories_are_true(atlas)
            found.add(atlas[C].inventory)
    assert len(found) == 1


def assert_inventories_are_true(namespace):
    for did, entry in namespace.dids(opendata="PUBLIC"):
        with namespace._database.reading() as tx:
            assert entry.inventory == inventories.sum_of(tx.catalogue, did, entry)
