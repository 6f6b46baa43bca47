"""Tests that the stored counts of copies follow Rucio's rows, the grants and the checks (R7.13)."""

from __future__ import annotations

import random

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import BadFilesStatus, DIDType, OpenDataDIDState, RSEType

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, Grant, Retract, encode_grant
from nsync.node import follow_up
from nsync.rucio_bridge.copies import count
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import CopyCount, DamageReport
from nsync.wiring import EXTENSIONS
from tests.support.bridge import storage
from tests.support.bridge.counts import FILES, D, agreed, counted, grant, revoke, sign, state
from tests.support.bridge.curating import PUBLIC, key, settle_and_compare
from tests.support.call_counts import calls
from tests.support.databases.instances import REFUSALS, ROOT, settle

SUSPENDED = OpenDataDIDState.SUSPENDED


def files_of(dataset):
    return {one.organisation: one.files for one in dataset.holdings}


def names(instances):
    settle_and_compare(instances)
    first, *others = (set(counted(one)) for one in instances)
    assert others == [first] * len(others)
    return first


def publish(at, name):
    at.add_open_data("atlas", name)
    at.set_open_data("atlas", name, state=PUBLIC)


def add_dataset(at, name, files=2):
    at.add_files("atlas", [f"{name}.f{i}" for i in range(files)])
    at.add_did("atlas", name)
    at.attach("atlas", name, [("atlas", f"{name}.f{i}") for i in range(files)])


def add_container(at, name, *children):
    at.add_did("atlas", name, DIDType.CONTAINER)
    at.attach("atlas", name, [("atlas", child) for child in children])
    at.set_open("atlas", name, False)


def mirrored(instances):
    atlas, cms = instances[:2]
    atlas.publish_dataset("atlas", "d")
    grant(atlas, cms)
    storage.copy(cms, FILES, "DISK")
    assert agreed(instances).copies == 2
    return atlas, cms


@pytest.mark.long
def test_grants_in_other_scopes_cost_a_mirrors_replica_and_its_count_nothing(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d", files=5)
    grant(atlas, cms)

    def copy(name):
        storage.copy(cms, [name], "DISK")
        settle_and_compare([atlas, cms])

    copy("d.f0")
    beside_one = calls(lambda: copy("d.f1"))
    others = [encode_grant(Grant("cms", f"atlas.other{number}", "", ("replica",), None)) for number in range(2000)]
    atlas.bridge.publish_ops(others, atlas.now_ms)
    settle_and_compare([atlas, cms])
    copy("d.f2")
    assert calls(lambda: copy("d.f3")) < beside_one + 2000, "less than one call for each grant"
    assert files_of(agreed([atlas, cms])) == {"atlas": 5, "cms": 4}


@pytest.mark.long
def test_a_copy_is_an_organisation_with_every_file_on_any_of_its_open_rses(either):
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "d")
    first = agreed(either)
    assert (first.home, first.files, first.bytes, first.copies, files_of(first)) == ("atlas", 3, 30, 1, {"atlas": 3})

    grant(atlas, cms)
    storage.add_rse(cms, storage.protocol("https"), name="TAPE", rse_type=RSEType.TAPE)
    storage.add_rse(cms, storage.protocol("root"), name="PRIVATE", is_shared=False)
    storage.copy(cms, FILES[:2], "DISK")
    storage.copy(cms, FILES, "PRIVATE")
    assert (agreed(either).copies, files_of(agreed(either))) == (1, {"atlas": 3, "cms": 2})

    storage.copy(cms, FILES[1:], "TAPE")
    assert [(one.is_whole, one.medium) for one in agreed(either).holdings] == [(True, "disk"), (True, "mixed")]
    storage.copy(cms, FILES[:1], "TAPE")
    storage.update(cms, "DISK", availability_read=False)
    assert [(one.is_whole, one.medium) for one in agreed(either).holdings] == [(True, "disk"), (True, "tape")]
    with cms.engine.connect() as connection:
        assert copies.tally(connection) == (0, {2: CopyCount(1, 3, 30)})
        assert [one.did for one in copies.each(connection, home="atlas", fewer_than=3)] == [D]
        assert not [*copies.each(connection, home="cms"), *copies.each(connection, fewer_than=2)]


def test_replicas_without_a_grant_count_only_at_their_holder(federation):
    atlas, cms, belle2 = federation
    atlas.publish_dataset("atlas", "d")
    settle_and_compare(federation)
    storage.copy(cms, FILES, "DISK")
    settle_and_compare(federation)
    assert [counted(one)["d"].copies for one in federation] == [1, 2, 1]
    assert counted(cms)["d"].holdings[1].rses[0].ungranted == 3

    grant(atlas, cms, prefix="d.f1")
    settle_and_compare(federation)
    assert files_of(agreed([atlas, belle2])) == {"atlas": 3, "cms": 1}
    grant(atlas, cms)
    assert agreed(federation).copies == 2

    revoke(atlas)  # cms could not say it any more if it deleted them
    settle_and_compare(federation)
    after = agreed([atlas, belle2])
    assert (after.copies, after.holdings[1].files, after.holdings[1].rses[0].ungranted) == (1, 0, 3)


def test_a_file_that_its_owner_has_found_bad_does_not_count(either):
    atlas, cms = mirrored(either)
    sign(cms, "d.f1", "detached-since")
    assert (agreed(either).copies, files_of(agreed(either))) == (1, {"atlas": 3, "cms": 2})
    sign(cms, "d.f1", more=1)  # it does not say which the other one is
    assert files_of(agreed(either)) == {"atlas": 3, "cms": 0}

    sign(cms, "d.f1", declared=True)
    with cms.session() as session:
        bad = {**key(Did("atlas", "d.f1")), "rse_id": get_rse_id("DISK", session=session), "rse": "DISK"}
        replica.declare_bad_file_replicas([bad], "test", ROOT, BadFilesStatus.BAD, session=session)
    assert files_of(agreed(either)) == {"atlas": 3, "cms": 2}
    cms.edit("UPDATE replicas SET state = 'A' WHERE state = 'D'")
    assert agreed(either).copies == 2

    sign(cms)
    state(atlas, Assert(checks.result_key(Rse("atlas", "DISK"), D), ("another", "form")))
    assert [one.checked_ms for one in agreed(either).holdings] == [None, 1000]
    state(cms, Retract(checks.result_key(Rse("cms", "DISK"), D)))
    assert [one.checked_ms for one in agreed(either).holdings] == [None, None]


def test_a_single_file_is_judged_by_the_checks_of_its_datasets(federation):
    atlas, cms = mirrored(federation)
    sign(cms, "d.f1")
    settle(federation)
    with atlas.bridge.database.reading() as tx:
        found = [count.count(tx, Did("atlas", name)) for name in FILES]
    assert [one.copies for (one,) in found] == [2, 1, 2]


def test_a_holder_whose_replicas_are_all_bad_is_still_named(federation):
    _, cms = mirrored(federation)
    cms.edit("UPDATE replicas SET state = 'D' WHERE path IS NULL")
    assert files_of(agreed(federation)) == {"atlas": 3, "cms": 0}


def test_a_copy_was_checked_when_the_last_of_its_files_was(federation):
    atlas, cms, _ = federation
    atlas.publish_dataset("atlas", "d")
    grant(atlas, cms)
    storage.add_rse(cms, storage.protocol("https"))
    storage.copy(cms, FILES[:2], "DISK")
    storage.copy(cms, FILES[2:], "SE")

    def checked_ms():
        return agreed(federation).holdings[1].checked_ms

    sign(cms, ms=5000, files=2)
    assert checked_ms() is None
    sign(cms, ms=3000, rse="SE", files=1)
    assert checked_ms() == 3000
    storage.copy(cms, FILES[2:], "DISK")  # its check is of two files
    assert checked_ms() is None
    sign(cms, ms=7000)
    assert checked_ms() == 7000


def test_a_holder_is_told_what_another_has_found_until_it_has_checked_itself(federation):
    atlas, cms = mirrored(federation)
    sign(atlas, "d.f0", ms=2000, also=(("cms", "DISK"),))
    sign(cms, ms=1000)
    assert files_of(agreed(federation)) == {"cms": 2, "atlas": 2}
    told = DamageReport("atlas", 2000, "DISK", "atlas", "d.f0")
    assert [counted(one)["d"].reports for one in federation] == [(), (told,), ()]
    sign(cms, ms=3000)
    assert files_of(agreed(federation)) == {"cms": 3, "atlas": 2}
    with cms.engine.connect() as connection:
        assert copies.reported(connection, 10) == []


@pytest.mark.long
def test_public_datasets_are_those_that_a_reader_sees(either):
    atlas = either[0]
    for name in ("a", "b", "c"):
        add_dataset(atlas, name)
    add_container(atlas, "inner", "a", "b")
    add_container(atlas, "outer", "inner")
    assert names(either) == set()

    publish(atlas, "outer")
    publish(atlas, "c.f0")
    assert names(either) == {"a", "b", "c.f0"}
    assert agreed(either, Did("atlas", "c.f0"))[1:7] == ("F", "atlas", False, 1, 10, 1)
    with atlas.engine.connect() as connection:
        assert [one.did.name for one in copies.within(connection, Did("atlas", "outer"))] == ["a", "b"]

    atlas.detach("atlas", "inner", [("atlas", "b")])
    atlas.set_open_data("atlas", "c.f0", state=SUSPENDED)
    assert names(either) == {"a"}
    publish(atlas, "inner")
    atlas.set_open_data("atlas", "inner", state=SUSPENDED)
    assert names(either) == set()
    atlas.set_open_data("atlas", "inner", state=PUBLIC)
    atlas.set_open_data("atlas", "outer", state=SUSPENDED)
    assert names(either) == {"a"}


def test_a_file_is_held_where_its_archive_is(federation):
    atlas, cms, _ = federation
    atlas.add_files("atlas", ["all.zip"])
    with atlas.session() as session:
        inside = [{"scope": InternalScope("atlas"), "name": "d.f0", "bytes": 4, "adler32": "00000002"}]
        core_did.attach_dids(InternalScope("atlas"), "all.zip", inside, ROOT, session=session)
    atlas.add_did("atlas", "d")
    atlas.attach("atlas", "d", [("atlas", "d.f0")])
    atlas.set_open("atlas", "d", False)
    publish(atlas, "d")
    grant(atlas, cms)
    assert files_of(agreed(federation)) == {"atlas": 1}
    storage.copy(cms, ["all.zip"], "DISK")
    assert agreed(federation).copies == 2


def test_a_change_during_the_count_leaves_the_dataset_due(federation):
    atlas, cms = mirrored(federation)
    cms.edit("UPDATE replicas SET state = 'T' WHERE name = 'd.f0' AND path IS NULL")
    cms.work()
    found = follow_up.read(cms.bridge, EXTENSIONS)
    cms.edit("UPDATE replicas SET state = 'A' WHERE state = 'T'")
    cms.work()
    follow_up.record(cms.bridge, EXTENSIONS, found, cms.now_ms)
    assert (counted(cms)["d"].is_due, counted(cms)["d"].copies) == (True, 1)
    assert agreed([atlas, cms]).copies == 2


def test_data_from_before_the_tables_are_counted_with_their_checks(federation):
    _, cms = mirrored(federation)
    sign(cms, "d.f0")
    before = agreed(federation)
    cms.edit("DELETE FROM nsync_dataset", "DELETE FROM nsync_kept WHERE name = 'basis of the counts'")
    assert agreed(federation) == before


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_the_stored_counts_equal_what_rucio_lists_after_any_history(federation, seed):
    (atlas, cms), rng = mirrored(federation), random.Random(seed)
    datasets = ["a", "b", "c"]
    for name in datasets:
        add_dataset(atlas, name)
    add_container(atlas, "all", "a", "b")
    publish(atlas, "all")
    settle_and_compare(federation)
    files = [f"{name}.f{i}" for name in datasets for i in range(2)]
    steps = (
        lambda: storage.copy(cms, [rng.choice(files)], "DISK"),
        lambda: storage.copy(cms, [f"{(name := rng.choice(datasets))}.f0", f"{name}.f1"], "DISK"),
        lambda: rng.choice((atlas, cms)).delete_replicas("atlas", [rng.choice(files)]),
        lambda: atlas.attach("atlas", rng.choice(datasets), [("atlas", rng.choice(files))]),
        lambda: atlas.detach("atlas", rng.choice(datasets), [("atlas", rng.choice(files))]),
        lambda: (atlas.set_open("atlas", "all", True), atlas.attach("atlas", "all", [("atlas", rng.choice(datasets))])),
        lambda: atlas.detach("atlas", "all", [("atlas", rng.choice(datasets))]),
        lambda: atlas.set_open("atlas", "all", False),
        lambda: atlas.set_open_data("atlas", "all", state=rng.choice((PUBLIC, SUSPENDED))),
        lambda: storage.update(cms, "DISK", availability_read=rng.random() < 0.7),
    )
    for _ in range(8):
        for step in rng.choices(steps, k=3):
            try:
                step()
            except REFUSALS:
                continue
        settle_and_compare(federation)
        for at in federation:
            assert {name: files_of(one) for name, one in counted(at).items()} == listed_by_rucio(at)


def listed_by_rucio(at):
    """Counts the files of each organisation in the obvious way, with Rucio's own functions."""
    scope, found = InternalScope("atlas"), {}
    shown = {fact.name for fact in at.catalogue() if isinstance(fact, Did)}
    is_public = at.query("SELECT state FROM dids_opendata WHERE name = 'all'") == [("P",)]
    is_open = dict(at.query("SELECT rse, availability_read FROM rses"))
    with at.session() as session:
        for name in {"d", *(at.children("atlas", "all") if is_public else ())}:
            found[name] = held = {}
            for file in core_did.list_files(scope, name, session=session):
                rows = at.query(
                    "SELECT rse FROM replicas p JOIN rses s ON s.id = p.rse_id WHERE p.name = :name AND p.state = 'A'",
                    name=file["name"],
                )
                for (rse,) in rows if file["name"] in shown else ():
                    if is_open[rse]:
                        owner = at.name if rse == "DISK" else rse.split("_")[0].lower()
                        held[owner] = held.get(owner, 0) + 1
    return found
