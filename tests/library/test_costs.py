"""Tests that a small operation reads as much in a large record as in a small one, that a large one
works on sets, and that both are right."""

from __future__ import annotations

import gc
import warnings
from collections import Counter

import pytest
from sqlalchemy import event, text

import nsync
from nsync import Namespace, SigningKey, attach, dataset, detach, file, set_metadata
from nsync.core.namespace.names import core_key
from nsync.library import content, duties, inventories, reading
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.transaction import Transaction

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


# ---- changes of many files

NAMES = [f"atlas.o:f{number}" for number in range(100)]
NEW = nsync.rse("NEW", "https://example.org/new")


def each(*changes):
    return [[change(name) for change in changes] for name in NAMES]


def at_new(name):
    return nsync.replica(name, "NEW")


def unpacked_files(namespace):
    with namespace._database.reading() as tx:
        return tx.connection.scalar(text("SELECT count(*) FROM nsync_did WHERE type = 'F' AND branch IS NULL"))


def signed_ops(namespace, said):
    first, last = namespace.publish(said).split()[1].split("-")
    return int(last) - int(first) + 1


@pytest.fixture
def signatures(monkeypatch):
    """Notes for each signed or rehearsed changeset whether the garbage collector was on."""
    noted, publish = [], Transaction.publish
    monkeypatch.setattr(Transaction, "publish", lambda *given: noted.append(gc.isenabled()) or publish(*given))
    return noted


MOVE = each(at_new, lambda name: nsync.remove_replica(name, "DISK"))
BULK_CHANGES = {
    "a move": (MOVE, 4),
    "a column and a key": (each(lambda name: set_metadata(name, {"events": 1, "key": name})), 4),
    "replicas between other statements": (each(at_new, lambda name: dataset(f"{name}.d")), 102),
    "the same files": (files(D, 100), 1),
    "the same files at a second RSE": ([files(D, 100), each(at_new)], 2),
    "new files, each with its dataset": ([(dataset(E), said) for said in files(E, 100, "atlas.o:g")], 101),
    "new files, backwards": ([statements[::-1] for statements in files(E, 100, "atlas.o:g")], 102),
}


@pytest.mark.parametrize("name", BULK_CHANGES)
def test_changes_that_go_file_by_file_are_applied_once_and_leave_the_files_packed(name, signatures):
    said, op_count = BULK_CHANGES[name]
    with record(100) as atlas, Namespace.open("sqlite://", CHARTER) as reader:
        atlas.publish(NEW)
        signatures.clear()
        assert signed_ops(atlas, said) == op_count
        assert signatures == [False]
        reader.pull(atlas)
        assert (unpacked_files(atlas), unpacked_files(reader)) == (0, 0)
        assert reader.details(NAMES) == atlas.details(NAMES)


def test_a_run_leaves_out_what_is_shown_and_sets_unpacked_files_apart(store_url):
    with record(100, store_url) as atlas:
        atlas.publish(NEW, set_metadata(F, "hidden", True), MOVE[50:])
        assert signed_ops(atlas, MOVE) == 4  # a run of 49 files for each RSE, and F
        assert unpacked_files(atlas) == 1
        assert {replica.rse.rse for replica in atlas.replicas(D)} == {"NEW"}


@pytest.mark.parametrize(
    ("right", "rival"), [("remove", nsync.detach(D, F)), ("meta", set_metadata(F, "events", 2))], ids=["link", "column"]
)
def test_files_that_are_published_again_win_against_a_grantee(right, rival):
    with Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as atlas:
        release = [dataset(D), each(lambda f: [file(f, 1), attach(D, f), set_metadata(f, "events", 1)])]
        atlas.publish(release, nsync.grant("cms", "atlas.o", right))
        with Namespace.open("sqlite://", CHARTER, KEYS["cms"]) as cms, warnings.catch_warnings():
            warnings.simplefilter("ignore", nsync.NoEffectWarning)
            cms.pull(atlas)
            cms.publish(rival)
            atlas.publish(release)
            atlas.pull(cms)
        atlas.publish(dataset(E))  # it acknowledges the removal
        assert len(list(atlas.content(D))) == 100
        assert atlas[F].metadata == {"events": 1}


def test_a_refused_call_ends_the_pause_of_the_collector(signatures):
    with record(0) as atlas, pytest.raises(nsync.NoEffect):
        atlas.publish(MOVE)
    assert not any(signatures)
    assert gc.isenabled()


def test_a_backlog_writes_the_catalogue_for_many_changesets_at_once():
    with record(0) as atlas, Namespace.open("sqlite://", CHARTER) as reader:
        for statements in files(E, 40):
            atlas.publish(statements)
        writes = []

        def note(_connection, _cursor, statement, *_):
            writes.append(statement.startswith("INSERT INTO nsync_entry"))

        event.listen(reader.log.engine, "before_cursor_execute", note)
        assert reader.pull(atlas) > 40
        assert 0 < sum(writes) < 20


def assert_inventories_are_true(namespace):
    for did, entry in namespace.dids(opendata="PUBLIC"):
        with namespace._database.reading() as tx:
            assert entry.inventory == inventories.sum_of(tx.catalogue, core_key(did), entry)
