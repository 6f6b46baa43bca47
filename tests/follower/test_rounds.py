"""Tests that the follower writes what the namespace shows, in atomic and bounded rounds."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, replica, scope
from rucio.db.sqla import models
from sqlalchemy import delete, select, update

import nsync
from nsync import Namespace
from nsync.follower import changes, content, dids, links, rounds, state
from nsync.follower import site as follower_site
from nsync.store import feed
from tests.support.follower.site import VO, files, public, sidecar_in, withdrawal
from tests.support.plugins.repetitions import sampled, times

GUID = "0123456789abcdef0123456789abcdef"


def writes(statements):
    return [sql for sql in statements if sql.split()[0] in ("INSERT", "UPDATE", "DELETE") and "configs" not in sql]


def test_a_dataset_arrives_with_all_that_is_shared(site):
    values = {"doi": "10.5072/A", "record_id": 7, "meta": {"title": "Higgs → γγ", "year": 2024}}
    of_file = nsync.set_metadata("atlas.open:a.000", {"events": 5, "guid": GUID})
    assert (
        site.follow(public("a", **values), of_file, nsync.set_metadata("atlas.open:a", {"project": "p", "n": 1})) == {}
    )
    entry, row = site.entry("a"), site.metadata("a")
    assert (entry["state"].name, entry["doi"], entry["record_id"], entry["meta"]) == ("PUBLIC", *values.values())
    assert [row[key] for key in ("is_open", "length", "bytes", "events", "project")] == [False, 2, 20, 5, "p"]
    assert (row["account"].external, site.metadata("a", "JSON")) == ("nsync-atlas", {"n": 1})
    assert site.urls("a") == sorted(
        url for name, _ in site.atlas.files("atlas.open:a") for url in site.atlas.urls(name)
    )
    with site.session() as session:
        assert next(did.list_files(**site.key("a"), long=True, session=session))["guid"] == GUID.upper()
        counted = session.execute(select(models.UpdatedRSECounter.files, models.UpdatedRSECounter.bytes)).all()
        assert counted == [(2, 20)]


def test_later_changes_arrive(site):
    site.follow(public("a", doi="10.5072/A"), public("b", doi="10.5072/B"), nsync.set_metadata("atlas.open:a", "n", 1))
    site.follow(
        nsync.container("atlas.open:c"), nsync.attach("atlas.open:c", "atlas.open:a"), nsync.close("atlas.open:c")
    )
    site.publish(nsync.opendata("atlas.open:b", doi="10.5072/C"))
    later = [
        nsync.opendata("atlas.open:a", doi="10.5072/B"),
        nsync.set_metadata("atlas.open:a", "n", True),
        nsync.set_metadata("atlas.open:a.000", "events", 3),
        nsync.detach("atlas.open:a", "atlas.open:a.001"),
        nsync.replica("atlas.open:a.000", "DISK", "moved/f"),
        nsync.replica_state("atlas.open:b.000", "DISK", "BAD"),
    ]
    assert site.follow(later) == {}
    assert (site.entry("a")["doi"], site.entry("b")["doi"]) == ("10.5072/B", "10.5072/C")
    assert site.metadata("a", "JSON")["n"] is True
    assert site.urls("c") == ["root://atlas.example.org:1094//open/moved/f"]
    assert [site.metadata("c")[key] for key in ("length", "bytes", "events")] == [1, 10, 3]
    with site.session() as session:
        listed = replica.list_replicas([site.key("b.000")], all_states=True, session=session)
        assert list(next(listed)["states"].values()) == ["TEMPORARY_UNAVAILABLE"]


def test_a_file_in_an_archive_is_found_there(site):
    inner = [
        nsync.file("atlas.open:inner", 1, "00000002"),
        nsync.attach("atlas.open:a.000", "atlas.open:inner", archive=True),
    ]
    assert site.follow(files("a", 1), inner) == {}
    assert site.urls("inner") == [f"{site.urls('a.000')[0]}?xrdcl.unzip=inner"]
    assert site.metadata("a")["is_archive"]
    site.follow(nsync.detach("atlas.open:a.000", "atlas.open:inner", archive=True))
    assert site.urls("inner") == []


@pytest.mark.parametrize("is_first", [True, False])
def test_a_large_collection_is_public_only_when_it_is_whole(site, is_first):
    """The container and its dataset come before their files by name. The first task is a
    comparison, and later ones read the feed."""
    if not is_first:
        site.follow()
    site.options["bulk"] = 4
    site.publish(public("a", 11), nsync.container("atlas.open:0"), nsync.attach("atlas.open:0", "atlas.open:a"))
    site.publish(nsync.opendata("atlas.open:0", "PUBLIC"))
    sizes = []
    while (report := site.round()).has_more:
        sizes.append(len(site.content("a")))
        assert report.dids_compared <= 4
        assert sizes[-1] == 11 or (site.metadata("a")["is_open"] and "PUBLIC" not in (site.state("a"), site.state("0")))
    assert sizes[:3] == [2, 6, 10]
    assert (site.state("a"), site.state("0"), site.metadata("0")["length"]) == ("PUBLIC", "PUBLIC", 11)


@pytest.fixture
def children_read(monkeypatch):
    """Counts the children that are read from any namespace. Pages have 5 DIDs."""
    read, whole_content = [], Namespace.content

    def counted_content(namespace, collection):
        for child in whole_content(namespace, collection):
            read.append(child)
            yield child

    monkeypatch.setattr(Namespace, "content", counted_content)
    for module in (content, follower_site, links, rounds):
        monkeypatch.setattr(module, "PAGE_DIDS", 5)
    return read


def follow_until_checked(site, follower, children_read):
    """Does rounds until the check of a collection has begun."""
    while not children_read:
        assert follower.round().has_more


@pytest.mark.long
@pytest.mark.parametrize("accident", sampled(["restart"], [None, "restart", "retries"]))
def test_the_check_of_a_large_collection_takes_several_rounds(site, children_read, accident):
    site.publish(public("a", 70), nsync.container("atlas.open:0"), nsync.attach("atlas.open:0", "atlas.open:a"))
    site.publish(nsync.opendata("atlas.open:0", "PUBLIC"))
    follower = rounds.Follower(site.sidecar, VO, bulk=2)
    follow_until_checked(site, follower, children_read)
    assert (site.state("0"), site.metadata("0")["is_open"]) == ("DRAFT", True)
    if accident == "restart":
        follower = rounds.Follower(site.sidecar, VO, bulk=2)
    for _ in range(20):
        assert len(children_read) <= 25
        children_read.clear()
        report = follower.round(retry=accident == "retries")
    assert (site.state("0"), site.state("a"), report.has_more, report.misfits) == ("PUBLIC", "PUBLIC", False, [])


@pytest.mark.long
def test_large_collections_that_are_not_whole_hold_nothing_up(site, children_read):
    """Each lacks only its last file, so both checks take several rounds, also in a retry."""
    site.follow(files("first", 0))
    with site.session() as session:
        root = InternalAccount("root", vo=VO)
        did.add_dids([{**site.key(name), "type": "DATASET"} for name in ("a.049", "b.049")], root, session=session)
    site.publish(public("a", 50), public("b", 50), public("c"))
    follower = rounds.Follower(site.sidecar, VO, bulk=2)
    for _ in range(100):
        report = follower.round()
        assert len(children_read) <= 25
        children_read.clear()
    assert [site.state(name) for name in "abc"] == ["DRAFT", "DRAFT", "PUBLIC"]
    assert not report.has_more
    assert [misfit.name for misfit in report.misfits if misfit.code == state.Code.NOT_WHOLE] == ["a", "b"]


@pytest.mark.long
def test_retries_do_not_restart_the_checks_of_a_task(site, children_read):
    site.follow(files("first", 0))
    with site.session() as session:
        root = InternalAccount("root", vo=VO)
        did.add_dids([{**site.key(f"{name}.029"), "type": "DATASET"} for name in "abc"], root, session=session)
    site.publish([public(name, 30) for name in "abc"])
    follower = rounds.Follower(site.sidecar, VO, bulk=3)
    follow_until_checked(site, follower, children_read)
    while (report := follower.round(retry=True)).position.task is not None:
        assert len(children_read) < 1000
    assert [misfit.name for misfit in report.misfits if misfit.code == state.Code.NOT_WHOLE] == ["a", "b", "c"]


def test_a_large_collection_that_fits_at_a_retry_becomes_public(site, children_read):
    site.follow(files("first", 0))
    with site.session() as session:
        did.add_dids([{**site.key("0"), "type": "DATASET"}], InternalAccount("root", vo=VO), session=session)
    site.publish(files("a", 50), nsync.container("atlas.open:0"), nsync.attach("atlas.open:0", "atlas.open:a"))
    assert site.follow(nsync.opendata("atlas.open:0", "PUBLIC"))["atlas.open:0"] == "local-name"
    with site.session() as session:
        session.execute(delete(models.DataIdentifier).where(models.DataIdentifier.name == "0"))
    follower = rounds.Follower(site.sidecar, VO, bulk=2)
    report = follower.round(retry=True)
    while report.has_more:
        report = follower.round()
    assert (site.state("0"), report.misfits) == ("PUBLIC", [])


def test_a_file_that_is_withdrawn_during_the_check_is_never_public(site, children_read):
    count = times(30, 50)  # a round checks at most 25
    site.publish(public("a", count))
    follower = rounds.Follower(site.sidecar, VO, bulk=2)
    follow_until_checked(site, follower, children_read)
    name = children_read[0][0].name
    site.publish(withdrawal(name))
    while follower.round().has_more:
        assert site.state("a") != "PUBLIC" or name not in site.content("a")
    assert (site.state("a"), len(site.content("a"))) == ("PUBLIC", count - 1)


@pytest.mark.parametrize("later", ["SUSPENDED", "withdrawn", "PUBLIC"])
@pytest.mark.sample("postgresql-SUSPENDED", "postgresql-withdrawn")
def test_a_change_during_the_check_of_a_collection_counts(site, children_read, later):
    count = times(30, 50)  # a round checks at most 25
    site.follow()
    site.publish(files("a", count), nsync.opendata("atlas.open:a", doi="10.5072/A"), nsync.close("atlas.open:a"))
    if later != "PUBLIC":
        site.publish(nsync.opendata("atlas.open:a", "PUBLIC"))
    follower = rounds.Follower(site.sidecar, VO, bulk=2)
    follow_until_checked(site, follower, children_read)
    if later == "PUBLIC":
        site.publish(nsync.reopen("atlas.open:a"))
        site.publish(files("a", count + 3)[1 + 3 * count :])
    site.publish(withdrawal("a") if later == "withdrawn" else nsync.opendata("atlas.open:a", later))
    while follower.round().has_more:
        assert site.state("a") != "PUBLIC" or len(site.content("a")) == count + 3
    assert (site.state("a") == "PUBLIC") == (later == "PUBLIC")


@pytest.mark.parametrize("changes_count", [1, pytest.param(50, marks=pytest.mark.long)])
@pytest.mark.parametrize("is_catching_up", [False, True])
def test_many_suspensions_take_several_rounds_and_come_first(site, monkeypatch, changes_count, is_catching_up):
    names = [f"d{number:02}" for number in range(times(25, 50))]  # a round takes at most 20
    site.follow([public(name, 1) for name in names])
    monkeypatch.setattr(rounds, "PAGE_DIDS", 5)
    monkeypatch.setattr(Namespace, "is_catching_up", lambda _: is_catching_up)
    site.options["bulk"] = 2
    site.publish(public("a"))
    for start in range(changes_count):
        site.publish(nsync.opendata(f"atlas.open:{name}", "SUSPENDED") for name in names[start::changes_count])
    left = len(names)
    while left:
        assert site.state("a") is None
        report = site.round()
        left, before = [site.state(name) for name in names].count("PUBLIC"), left
        assert 0 < before - left == report.dids_suspended <= 20
        assert report.has_more or not left
    assert (site.follow(), site.state("a")) == ({}, None if is_catching_up else "PUBLIC")


@pytest.mark.long
@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize("is_archive", [False, True])
def test_a_comparison_takes_own_dids_in_foreign_ones_in_several_rounds(
    site, children_read, monkeypatch, has_left, is_archive
):
    with site.session() as session:
        scope.add_scope(InternalScope("ska.raw", vo=VO), InternalAccount("root", vo=VO), session=session)
    own = [f"{prefix}:mine.{number:03}" for prefix in ("ska.open", "ska.raw") for number in range(12)]
    site.add_copies(*own)
    site.sidecar.publish(nsync.file(name, 10, "00000001") for name in own)
    parents = {"atlas.open:a": own[4:], "atlas.open:b": own[:1], "atlas.open:c": own[:14]}
    for parent, children in parents.items():
        row = nsync.file(parent, 10, "00000001") if is_archive else nsync.dataset(parent)
        assert site.follow(row, [nsync.attach(parent, child, archive=is_archive) for child in children]) == {}
    if has_left:
        site.sidecar.pull(site.atlas)
        site.sidecar.publish(nsync.remove(name) for name in own[:-1])

    asked, details = [], Namespace.details
    monkeypatch.setattr(Namespace, "details", lambda namespace, page: asked.extend(page) or details(namespace, page))
    site.options["bulk"] = 3
    report = site.round(compare=True)
    while report.has_more:
        asked.clear()
        report = site.round()
        assert len({name for name in asked if name.scope != "atlas.open"}) <= 3 + 5
    link = models.ConstituentAssociation if is_archive else models.DataIdentifierAssociation
    assert [len(rows) for rows in site.rows(link).values()] == [1 if has_left else 35]
    assert report.misfits == []


@pytest.mark.long
def test_new_misfits_are_tried_again_only_after_their_task(site, monkeypatch):
    files = 12
    site.follow(public("a", files))
    site.add_rule("a")
    site.options["bulk"] = 2
    written, write_page = [], dids.write_page
    monkeypatch.setattr(dids, "write_page", lambda at, page: written.extend(page) or write_page(at, page))
    assert len(site.follow(nsync.remove("atlas.open:a", recursive=True))) == files
    dataset_and_files, tried_again = 1 + files, files
    assert len(written) == dataset_and_files + tried_again


def test_content_that_comes_during_a_task_is_waited_for(site):
    site.follow()
    site.options["bulk"] = 2
    site.publish(files("a", 3))
    site.round()
    site.publish(files("a", 6)[10:], nsync.opendata("atlas.open:a", "PUBLIC"))
    while site.round().has_more:
        assert site.state("a") != "PUBLIC" or len(site.content("a")) == 6
    assert (site.state("a"), site.follow()) == ("PUBLIC", {})


def test_a_suspension_overtakes_a_long_task(site):
    site.follow(public("y"), public("z"))
    site.options["bulk"] = 2
    site.publish(public("a", 9))
    site.round()
    site.publish(nsync.opendata("atlas.open:y", "SUSPENDED"), withdrawal("z"))
    site.round()
    assert (site.state("y"), site.state("z"), len(site.content("a"))) == ("SUSPENDED", "SUSPENDED", 1)


def test_what_was_taken_back_before_is_never_written(site):
    site.follow()
    site.publish(public("a"))
    assert site.follow(withdrawal("a")) == {}
    assert site.rows(models.DataIdentifier) == {"dids": set()}


def test_only_suspensions_are_written_while_the_sidecar_catches_up(site, monkeypatch):
    site.follow(public("a"))
    with monkeypatch.context() as patch:
        patch.setattr(Namespace, "is_catching_up", lambda _: True)
        site.follow(public("b"), nsync.opendata("atlas.open:a", "SUSPENDED"))
        assert (site.state("a"), site.state("b"), site.report.waits_for_sidecar) == ("SUSPENDED", None, True)
    site.follow()
    assert site.state("b") == "PUBLIC"


def test_a_round_that_fails_leaves_nothing_but_its_scopes(site, monkeypatch):
    site.follow()
    site.publish(public("a"))
    before, cursor = site.rows(), site.report.position.cursor
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(state.State, "save", lambda _: 1 / 0)
        site.round()
    assert {name for name, rows in site.rows().items() if rows != before[name]} == {
        "accounts",
        "account_attr_map",
        "scopes",
    }
    with site.session() as session:
        assert state.State(session, VO).position.cursor == cursor
    site.follow()
    assert site.state("a") == "PUBLIC"


def test_a_comparison_writes_only_differences(site):
    site.options["storage"] = rounds.StorageOptions(fts="https://fts.example.org:8446")
    metadata = nsync.set_metadata("atlas.open:a.000", {"guid": GUID, "big": 1e22, "list": [1.0, {"a": None}]})
    site.follow(public("a", doi="10.5072/A", meta={"x": 1.5}), public("b"), metadata)
    site.follow(withdrawal("b"))
    with site.statements() as sent:
        report = site.round(compare=True)
    assert report.position.task is None
    assert report.dids_compared > 6
    assert writes(sent) == []

    urls = site.urls("a")
    with site.session() as session:
        session.execute(delete(models.RSEFileAssociation).where(models.RSEFileAssociation.name == "a.001"))
        session.execute(update(models.RSEProtocol).where(models.RSEProtocol.prefix == "//open/").values(port=1))
        did.detach_dids(**site.key("a"), dids=[site.key("a.000")], session=session)
    site.follow(compare=True)
    assert site.urls("a") == urls


@pytest.mark.parametrize("cause", ["pruned", "large"])
def test_what_left_while_the_feed_cannot_tell_is_found(site, monkeypatch, cause):
    site.follow(public("a", meta={"title": "secret"}), public("b", 3))
    monkeypatch.setattr(*((feed, "RECORD_BYTES_MAX") if cause == "pruned" else (changes, "TASK_DIDS_MAX")), 1)
    site.options["bulk"] = 2
    site.publish(withdrawal("a"), withdrawal("b.002"))
    site.round()
    assert site.state("a") == "SUSPENDED"
    assert site.round().position.task.is_comparison
    site.follow()
    assert (site.content("a"), site.urls("a.000"), site.entry("a")["meta"]) == ([], [], {})
    assert (site.state("b"), site.content("b")) == ("PUBLIC", ["b.000", "b.001"])


def test_a_changed_replica_costs_the_same_in_any_dataset(site):
    site.follow(public("small", 2), public("large", 600))
    counts = []
    for name in ("small", "large"):
        site.publish(nsync.remove_replica(f"atlas.open:{name}.001", "DISK"))
        with site.statements() as sent:
            assert site.round().dids_compared == 1
        counts.append(len(sent))
        assert not any("sum(" in sql.lower() for sql in sent)
        assert site.urls(f"{name}.001") == []
    assert counts[0] == counts[1]


@pytest.mark.long
def test_two_followers_take_turns(site, tmp_path):
    site.follow(public("first"))
    site.publish(public("a", 40))
    with Namespace.open(
        f"sqlite:///{tmp_path}/sidecar.db", site.sidecar.log.charter, site.sidecar._database.key
    ) as shared:
        shared.pull(site.sidecar)

        def follow(_):
            follower = rounds.Follower(shared, VO, bulk=5)
            while (report := follower.round()).has_more:
                assert report.misfits == []

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(follow, range(2)))
    assert (site.state("a"), len(site.urls("a"))) == ("PUBLIC", 40)


def test_a_restored_sidecar_brings_nothing_back(site, tmp_path):
    site.follow(public("a"), public("b"))
    with sidecar_in(tmp_path / "restored", site.sidecar.log.charter, site.sidecar._database.key) as restored:
        restored.pull(site.sidecar)
        site.follow(withdrawal("a"), nsync.opendata("atlas.open:b", "SUSPENDED"))
        before, site.sidecar = site.rows(), restored
        restored.publish(nsync.dataset(f"ska.open:d{number}") for number in range(40))
        assert restored.progress().applied > site.atlas.progress().applied, "as after an import"
        site.follow(retry=True)
        assert site.report.waits_for_sidecar
        assert site.rows() == before
        site.follow(public("c"))
        assert [site.state(name) for name in "abc"] == ["SUSPENDED", "SUSPENDED", "PUBLIC"]


def test_the_operator_can_accept_a_sidecar_that_has_lost_changes(site, tmp_path):
    site.follow(public("a"))
    with sidecar_in(tmp_path / "restored", site.sidecar.log.charter, site.sidecar._database.key) as restored:
        restored.pull(site.sidecar)
        site.follow(public("b"))
        site.sidecar = restored
        site.follow(accept_restore=True)
        assert [site.state(name) for name in "ab"] == ["PUBLIC", "SUSPENDED"]
        assert not site.report.waits_for_sidecar
