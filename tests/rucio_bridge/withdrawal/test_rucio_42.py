"""Tests taking data back where the database deletes no open data with their DID (R5.7, R7.22).

All tests of this folder have such keys. These are the cases that only they can show.
"""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from rucio.core import replica
from rucio.core.rse import get_rse_id

from nsync.core.namespace.keys import Did
from nsync.instance.jobs import JobThreads
from nsync.node import stuck_reaper
from nsync.preservation import expiring
from nsync.rucio_access.tables.erasing import FIRST_END_OPEN_DATA
from nsync.rucio_bridge.withdrawal import deleting
from tests.support.bridge.curating import key
from tests.support.bridge.deleting import delete, when_idle, withdraw
from tests.support.bridge.deletion_worlds import PRIVATE, build, parse
from tests.support.bridge.kept_copies import found
from tests.support.databases import foreign_keys
from tests.support.databases.instances import ROOT, settle
from tests.support.scenarios import daemons

D, C = Did(PRIVATE, "d"), Did(PRIVATE, "c")


def open_data(at):
    return {name for (name,) in at.query("SELECT name FROM dids_opendata")}


@pytest.mark.parametrize("way", ["withdrawal", "erasure by Rucio 41"])
def test_a_peer_deletes_a_record_with_its_doi_and_document(pair, way):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, doi="10.5072/D")
    atlas.edit("INSERT INTO dids_opendata_meta (scope, name, meta) SELECT scope, name, '{\"a\": 1}' FROM dids_opendata")
    settle(pair)
    assert cms.query("SELECT count(*) FROM dids_opendata_meta") == [(1,)]
    if way == "withdrawal":
        assert withdraw(atlas, str(D)).returncode == 0
    else:
        atlas.delete_did(*D.names)
    settle(pair)
    assert (cms.names(PRIVATE), open_data(cms), cms.parked()) == (set(), set(), {})


@pytest.mark.parametrize(
    ("world", "named", "staying"),
    [
        ("f1; f2, DRAFT; f3; d > f1 f2 f3, SUSPENDED", D, set()),
        ("f1; f2; f3; f4; d1 > f1 f2, DRAFT, closed; d2 > f3 f4; c > d1 d2, SUSPENDED", C, set()),
        ("f1, packed; z > f1; d > f1 z, SUSPENDED", D, set()),
        ("f1; f2; d > f1 f2, SUSPENDED; d2 > f2, ruled", D, {"d"}),
        ("f1; d > f1, DRAFT", D, {"d"}),
    ],
    ids=["dataset", "container", "archive", "a spared file", "open"],
)
def test_open_data_go_exactly_with_what_the_reaper_erases(sqlite_pair, monkeypatch, world, named, staying):
    """The reaper runs after each part, and fails for a DID that still has open data."""
    atlas, cms = sqlite_pair
    build(atlas, cms, parse(world))
    before, delete_part = open_data(atlas), deleting.Deletion._delete_part

    def then_reap(deletion, part):
        marked = delete_part(deletion, part)
        daemons.reaper(atlas)
        assert open_data(atlas) == before & atlas.names(PRIVATE)
        return marked

    monkeypatch.setattr(deleting, "PART_DIDS", 1)
    monkeypatch.setattr(deleting.Deletion, "_delete_part", then_reap)
    assert delete(atlas, named).returncode == 0
    when_idle(atlas)
    assert (open_data(atlas), before & atlas.names(PRIVATE)) == (staying, staying)


def test_a_peer_frees_its_copy_of_a_withdrawn_open_file_for_the_reaper(sqlite_pair):
    atlas, cms = sqlite_pair
    file = Did(PRIVATE, "f")
    build(atlas, cms, parse("f, PUBLIC"))
    with cms.session() as session:
        disk = get_rse_id("DISK", session=session)
        replica.add_replicas(disk, [{**key(file), "bytes": 10, "adler32": "00000001"}], ROOT, session=session)
    settle([atlas, cms])
    assert withdraw(atlas, str(file)).returncode == 0
    settle([atlas, cms])
    cms.bridge.retry_parked(cms.now_ms)
    assert open_data(cms) == {"f"}, "nothing deletes this copy yet"
    with cms.session() as session:
        replica.set_tombstone(disk, **key(file), session=session)
    cms.bridge.retry_parked(cms.now_ms)
    daemons.reaper(cms)
    assert cms.names(PRIVATE) == set()


def run_job(at, steps=1):
    with closing(JobThreads()) as threads:
        job = stuck_reaper.job(at.bridge, threads)
        for _ in range(steps):
            asyncio.run(job.step())


def fail_to_reap(at, file):
    """Lets the reaper take the copy of a file, and fail to erase what depends on it."""
    with at.session() as session:
        replica.set_tombstone(get_rse_id("DISK", session=session), **key(file), session=session)
    with pytest.raises(daemons.DaemonFailed, match=r"(?i)foreign key"):
        daemons.reaper(at)
    at.edit("UPDATE replicas SET updated_at = '2020-01-01 00:00:00' WHERE state = 'B'")  # so that it tries again


def test_the_node_frees_a_reaper_that_erases_a_users_draft_with_a_withdrawn_file(either_pair, monkeypatch):
    atlas, cms = either_pair
    file = Did(PRIVATE, "f")
    build(atlas, cms, parse("f; d > f, PUBLIC"))
    with cms.session() as session:
        copy = [{**key(file), "bytes": 10, "adler32": "00000001"}]
        replica.add_replicas(get_rse_id("DISK", session=session), copy, ROOT, session=session)
    cms.add_files("cms.private", ["own"])
    for name, files in (("emptied", [file.names]), ("staying", [file.names, ("cms.private", "own")])):
        cms.add_did("cms.private", name)
        cms.attach("cms.private", name, files)
        cms.set_open("cms.private", name, False)
        cms.add_open_data("cms.private", name)
    assert withdraw(atlas, str(D)).returncode == 0
    settle([atlas, cms])
    run_job(cms)
    assert open_data(cms) == {"emptied", "staying"}

    fail_to_reap(cms, file)
    monkeypatch.setattr(stuck_reaper, "REPLICAS_MAX", 0)  # as if other replicas came first
    monkeypatch.setattr(stuck_reaper, "SEARCHES_WITH_LIMIT", 1)
    run_job(cms)
    assert open_data(cms) == {"emptied", "staying"}
    run_job(cms, steps=2)
    daemons.reaper(cms)
    assert (cms.names(PRIVATE), cms.names("cms.private"), open_data(cms)) == (set(), {"own", "staying"}, {"staying"})


def test_the_node_frees_the_reaper_of_an_own_record_only_once_that_is_withdrawn(sqlite_pair):
    atlas, cms = sqlite_pair
    file = Did(PRIVATE, "f")
    build(atlas, cms, parse("f, PUBLIC"))
    fail_to_reap(atlas, file)
    run_job(atlas)
    assert open_data(atlas) == {"f"}
    assert withdraw(atlas, str(file)).returncode == 0
    run_job(atlas)
    daemons.reaper(atlas)
    assert atlas.names(PRIVATE) == set()


@pytest.mark.parametrize("state", ["PUBLIC", "withdrawn", "DRAFT"])
def test_status_names_expired_open_data_that_block_the_undertaker(either, monkeypatch, state):
    if state == "DRAFT":  # the search then begins at the open data
        monkeypatch.setattr(expiring, "SIZES", (0, 10))
    atlas, cms, _ = either
    build(atlas, cms, parse(f"f; d > f, {'SUSPENDED' if state == 'withdrawn' else state}"))
    if state == "withdrawn":
        withdraw(atlas, str(D))
    atlas.edit("UPDATE dids SET expired_at = '2020-01-01 00:00:00' WHERE name = 'd'")
    with pytest.raises(daemons.DaemonFailed, match=r"(?i)foreign key"):
        daemons.run(atlas, "undertaker")
    problems = found(atlas, either)
    assert (str(D) in problems["blocked-undertaker"], "expiring" in problems) == (True, False)

    foreign_keys.set_action(atlas.engine, foreign_keys.CASCADE)
    assert "blocked-undertaker" not in found(atlas, either)
    daemons.run(atlas, "undertaker")
    assert "d" not in atlas.names(PRIVATE)


def test_advice_to_erase_says_when_rucio_cannot(sqlite_pair):
    atlas, cms = sqlite_pair
    for name in ("plain", "open"):
        cms.add_did("atlas", name)
        atlas.add_files("atlas", [name])
    cms.add_open_data("atlas", "open")
    settle([atlas, cms])
    reasons = {did.name: reason for did, reason in cms.parked().items() if isinstance(did, Did)}
    assert {name: FIRST_END_OPEN_DATA in reason for name, reason in reasons.items()} == {"plain": False, "open": True}
