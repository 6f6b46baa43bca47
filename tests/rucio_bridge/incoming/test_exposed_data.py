"""Tests that `nsync status` names what another member's collection has exposed (R5.9)."""

import asyncio
from contextlib import closing, contextmanager

import pytest

from nsync.core.namespace.keys import Did
from nsync.curation import exposed_data
from nsync.instance import rucio_server
from nsync.instance.jobs import JobThreads
from nsync.store.inheritance import Inheritance
from tests.support.bridge.curating import status
from tests.support.bridge.foreign_links import audit, collection, container, files, make_public, suspend
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle

WORK, BOX, MIX, SKIM = Did("atlas", "work"), Did("atlas", "box"), Did("cms", "mix"), Did("cms", "skim")


@contextmanager
def each_link_passing():
    """Lets nodes decide as those up to 0.4.0 do."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Inheritance, "passing", lambda _, links: set(links))
        yield


def search(at):
    with at.bridge.database.reading() as tx:
        found = exposed_data.search(tx)
    with at.bridge.database.writing() as tx:
        exposed_data.store(tx.connection, found)
    return found


def problems(at, code):
    return [problem for problem in status(at, [at]).problems if problem.code == code]


@pytest.mark.parametrize("is_detached_since", [False, True])
def test_the_outermost_leaked_dids_are_named_until_they_are_withdrawn(either_pair, is_detached_since, monkeypatch):
    atlas, cms = either_pair
    secret, public = files(atlas, "atlas.private", "secret", "public")
    secret_set = collection(atlas, Did("atlas.private", "secret-set"), files(atlas, "atlas.private", "inner"))
    make_public(atlas, collection(atlas, Did("atlas.private", "open"), [public]))
    container(atlas, BOX, [collection(atlas, WORK, [secret, public, *files(atlas, "atlas", "f")]), secret_set])
    settle(either_pair)
    with each_link_passing():
        make_public(cms, container(cms, MIX, [BOX]))
        settle(either_pair)
        audit(atlas)
        settle(either_pair)
    if is_detached_since:
        cms.set_open(*MIX.names, True)
        cms.detach(*MIX.names, [BOX.names])
        settle(either_pair)
    assert search(atlas).leaked == [(secret, MIX), (secret_set, MIX)]
    assert search(cms).leaked == []
    (problem,) = problems(atlas, "leaked-data")
    assert problem.command == f'for did in {secret} {secret_set}; do nsync did withdraw "$did"; done'

    monkeypatch.setattr(exposed_data, "CASES_MAX", 1)
    search(atlas)
    assert [problem.things for problem in problems(atlas, "leaked-data")] == [1, 1]
    assert withdraw(atlas, secret).open_here == ()
    search(atlas)
    assert [problem.command for problem in problems(atlas, "leaked-data")] == [f"nsync did withdraw {secret_set}"]
    withdraw(atlas, secret_set)
    settle(either_pair)
    assert problems(atlas, "leaked-data") == []
    assert cms.names("atlas.private") == {"open", "public"}
    assert problems(atlas, "withheld") == []


def test_a_detached_file_that_a_foreign_dataset_has_kept_shared_is_named(sqlite_pair):
    atlas, cms = sqlite_pair
    (file,) = files(atlas, "atlas.private", "detached")
    run = collection(atlas, Did("atlas.private", "run"), [file])
    make_public(atlas, container(atlas, Did("atlas.private", "top"), [run]))
    settle(sqlite_pair)
    collection(cms, SKIM, [file])
    settle(sqlite_pair)
    assert search(atlas).leaked == []
    with each_link_passing():
        atlas.detach(*run.names, [file.names])
        settle(sqlite_pair)
    assert search(atlas).leaked == [(file, SKIM)]


def test_data_that_the_home_had_shared_by_itself_are_not_named(sqlite_pair):
    atlas, cms = sqlite_pair
    collection(atlas, WORK, files(atlas, "atlas", "f"))
    settle(sqlite_pair)
    atlas.bridge.share(["atlas.shared"])
    make_public(cms, container(cms, MIX, [WORK]))
    settle(sqlite_pair)
    assert WORK in atlas.catalogue()
    assert search(atlas).leaked == []


def test_the_job_finds_what_a_later_link_or_state_exposes(sqlite_pair):
    atlas, cms = sqlite_pair

    def listed_after_a_step():
        settle(sqlite_pair)
        asyncio.run(job.step())
        with atlas.engine.connect() as connection:
            return exposed_data.stored(connection).listed

    with closing(JobThreads()) as threads:
        job = exposed_data.ExposureSearch(atlas.bridge.database, threads).job()
        collection(atlas, WORK, files(atlas, "atlas", "f"))
        assert listed_after_a_step() == []
        container(cms, MIX, [WORK])
        assert listed_after_a_step() == []
        make_public(cms, MIX)
        assert listed_after_a_step() == [(WORK, MIX)]
        make_public(atlas, WORK)
        assert listed_after_a_step() == []


def test_a_server_without_nsync_is_told_what_rucio_lists(either, monkeypatch):
    atlas, cms, belle2 = either
    options = {"endpoints": [], "endpoints_add": [], "endpoints_remove": []}
    monkeypatch.setattr(rucio_server, "endpoints", options.get)
    collection(atlas, WORK, files(atlas, "atlas.private", "secret"))
    settle(either)
    make_public(cms, container(cms, MIX, [WORK]))
    settle(either)
    for at in (atlas, belle2):
        search(at)
        (problem,) = problems(at, "listed-by-rucio")
        assert "atlas:work in cms:mix" in problem.text
    options["endpoints_remove"] = ["opendata_public"]
    assert problems(atlas, "listed-by-rucio") == []
    options["endpoints_remove"] = []
    with belle2.bridge.database.writing() as tx:
        rucio_server.note_seen(tx.connection, belle2.now_ms)
    assert problems(belle2, "listed-by-rucio") == []
    suspend(cms, MIX)
    settle(either)
    assert problems(atlas, "listed-by-rucio") == []
