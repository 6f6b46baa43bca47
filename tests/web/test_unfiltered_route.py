"""Tests that no collection of another member makes Rucio's public route list the site's unpublished
data, on a server without nsync (R9.4)."""

import flask
import pytest
from rucio.web.rest.flaskapi.v1 import opendata_public

from nsync.core.namespace.keys import Did
from nsync.instance import rucio_server
from nsync.rucio_bridge.status import exposure
from nsync.web import presence
from tests.support.bridge.backlogs import library_beside
from tests.support.bridge.curating import causes, set_meta, settle_and_compare, status
from tests.support.bridge.foreign_links import (
    attach,
    audit,
    collection,
    container,
    dids_in,
    files,
    grant,
    make_public,
    suspend,
)
from tests.support.bridge.mirroring import run_nodes
from tests.support.databases.instances import settle
from tests.support.usable_index import UsableIndex
from tests.support.web.guest_server import serving

WORK, RECORD, TOP = Did("atlas", "work"), Did("atlas", "record"), Did("atlas", "top")
MIX, BOX, SKIM = Did("cms", "mix"), Did("cms", "box"), Did("cms", "skim")


def listed(at, did):
    """Returns the files that Rucio alone lists to anybody; None if it knows no such record."""
    rucio = flask.Flask("rucio")
    rucio.register_blueprint(opendata_public.blueprint())
    with serving(at):
        answer = rucio.test_client().get(f"/opendata/public/dids/{did.scope}/{did.name}?files=1")
    assert answer.status_code in (200, 404), answer.text
    return dids_in(answer.json["files"]) if answer.status_code == 200 else None


def set_unfiltered(at, value=True):
    with at.bridge.database.writing() as tx:
        exposure.note_unfiltered(tx.connection, value)


def review(at):
    at.bridge.guard_route(at.bridge.review_route(), at.now_ms)


def retry(at):
    at.now_ms += 3_600_000
    at.bridge.retry_parked(at.now_ms)


def codes(at):
    return {problem.code for problem in status(at, [at]).notes}


def test_a_foreign_record_is_never_public_with_private_files_until_a_server_has_nsync(either):
    atlas, cms, belle2 = either
    set_unfiltered(atlas)
    (secret,) = files(atlas, "atlas.private", "secret")
    collection(atlas, WORK, [secret])
    settle(either)
    make_public(cms, container(cms, MIX, [container(cms, BOX, [WORK])]))
    settle(either)
    assert listed(atlas, MIX) is None
    assert listed(belle2, MIX) == set()
    assert "held-record" in codes(atlas)

    set_meta(cms, MIX, {"campaign": "c"})
    audit(atlas)
    settle(either)
    review(atlas)
    assert listed(atlas, MIX) is None
    assert atlas.catalogue()[MIX].opendata == "PUBLIC"

    index = UsableIndex(library_beside(atlas), with_content=False)
    assert index.follow() == set()
    set_unfiltered(atlas, False)
    review(atlas)
    assert index.follow() == {MIX.name, BOX.name}
    assert listed(atlas, MIX) == {secret}, "the row is PUBLIC again, and nsync in the server filters it"
    assert "held-record" not in codes(atlas)


@pytest.mark.parametrize("order", [("attach", "suspend"), ("suspend", "attach")], ids=" ".join)
@pytest.mark.parametrize("through", ["dataset", "file", "grant"])
def test_suspended_data_are_not_listed_in_either_order(sqlite_pair, order, through):
    atlas, cms = sqlite_pair
    set_unfiltered(atlas)
    (file,) = files(atlas, "atlas", "f")
    make_public(atlas, collection(atlas, RECORD, [file]))
    if through == "grant":
        grant(atlas, "cms", "atlas", ["publish"])
    settle(sqlite_pair)
    for step in order:
        if step == "suspend":
            suspend(atlas, RECORD)
        else:
            make_public(cms, collection(cms, MIX, [file]) if through == "file" else container(cms, MIX, [RECORD]))
        settle(sqlite_pair)
        if order[0] == "attach":
            review(atlas)
        if step == order[0] == "attach":
            assert listed(atlas, MIX) == {file}
    assert listed(atlas, MIX) is None
    assert listed(cms, RECORD) is None, "the suspension has not waited"

    make_public(atlas, RECORD)
    settle(sqlite_pair)
    review(atlas)
    assert listed(atlas, MIX) == {file}


def test_a_link_into_a_record_that_is_public_already_is_guarded_as_it_is_written(federation):
    atlas, cms, belle2 = federation
    set_unfiltered(atlas)
    collection(atlas, WORK, files(atlas, "atlas.private", "secret"))
    container(cms, BOX, [])
    settle(federation)
    top = make_public(belle2, container(belle2, Did("belle2", "top"), [BOX]))
    settle(federation)
    assert listed(atlas, top) == set()
    attach(cms, BOX, [WORK])
    settle(federation)
    assert listed(atlas, top) is None


def test_what_a_user_attaches_later_is_found(sqlite_pair):
    atlas, cms = sqlite_pair
    set_unfiltered(atlas)
    (file,) = files(atlas, "atlas", "f")
    make_public(atlas, collection(atlas, RECORD, [file]))
    settle(sqlite_pair)
    make_public(cms, container(cms, MIX, [RECORD]))
    settle(sqlite_pair)
    atlas.set_open(*RECORD.names, True)
    attach(atlas, RECORD, files(atlas, "atlas.private", "late"))
    review(atlas)
    assert listed(atlas, MIX) is None


def test_a_held_record_that_its_home_suspends_does_not_return(sqlite_pair):
    atlas, cms = sqlite_pair
    set_unfiltered(atlas)
    collection(atlas, WORK, [])
    settle(sqlite_pair)
    make_public(cms, container(cms, MIX, [WORK]))
    settle(sqlite_pair)
    suspend(cms, MIX)
    settle(sqlite_pair)
    assert "held-record" not in codes(atlas)
    set_unfiltered(atlas, False)
    review(atlas)
    assert listed(atlas, MIX) is None


@pytest.mark.parametrize(("more_verbs", "at_atlas"), [([], None), (["publish", "suspend"], set())])
def test_a_grantee_states_nothing_of_the_guard_and_can_still_suspend(federation, more_verbs, at_atlas):
    atlas, cms, _ = federation
    set_unfiltered(atlas)
    grant(cms, "atlas", "cms", ["attach", "close", "create", "meta", "remove", *more_verbs])
    collection(atlas, WORK, files(atlas, "atlas.private", "secret"))
    run_nodes(federation)
    make_public(cms, container(cms, MIX, [WORK]))
    settle(federation)
    assert atlas.bridge.missed_suspensions() == []
    set_meta(atlas, MIX, {"campaign": "c"})
    audit(atlas)
    settle(federation)
    assert atlas.bridge.missed_suspensions() == []
    assert listed(atlas, MIX) == at_atlas
    assert listed(cms, MIX) == set()
    assert cms.children(*MIX.names) == {"work"}
    assert cms.query("SELECT campaign FROM dids WHERE name = 'mix'") == [("c",)]
    if more_verbs:
        suspend(atlas, MIX)
        settle(federation)
        assert listed(cms, MIX) is None


def test_a_draft_that_the_home_lets_another_member_publish_is_not_held(sqlite_pair):
    atlas, cms = sqlite_pair
    set_unfiltered(atlas)
    (file,) = files(atlas, "atlas", "f")
    collection(atlas, WORK, [file])
    grant(atlas, "cms", "atlas", ["publish"])
    settle(sqlite_pair)
    make_public(cms, container(cms, MIX, [WORK]))
    settle(sqlite_pair)
    review(atlas)
    assert listed(atlas, MIX) == {file}


def test_below_a_record_of_the_site_the_link_waits_and_the_record_stays_public(either):
    atlas, cms, belle2 = either
    set_unfiltered(atlas)
    (secret,), (theirs,) = files(atlas, "atlas.private", "secret"), files(cms, "cms", "theirs")
    collection(atlas, WORK, [secret])
    container(cms, BOX, [collection(cms, SKIM, [theirs])])
    settle(either)
    make_public(atlas, container(atlas, TOP, [BOX]))
    settle(either)
    attach(cms, BOX, [WORK])
    settle(either)
    assert listed(atlas, TOP) == {theirs}
    retry(atlas)
    audit(atlas)
    settle_and_compare(either)
    assert listed(atlas, TOP) == {theirs}
    assert belle2.children(*BOX.names) == {"skim", "work"}

    set_unfiltered(atlas, False)
    retry(atlas)
    assert atlas.children(*BOX.names) == {"skim", "work"}
    assert atlas.parked() == {}
    assert causes([atlas], TOP) == ["not-public"]


def test_a_server_counts_as_guarded_for_a_day_after_a_request(sqlite_pair):
    atlas = sqlite_pair[0]
    with serving(atlas), atlas.engine.connect() as connection:
        assert rucio_server.has_unfiltered_route(connection, 0)
        connection.rollback()
        presence.Presence().after_request(flask.Response()).close()
        seen_ms = rucio_server.seen_ms(connection)
        assert not rucio_server.has_unfiltered_route(connection, seen_ms + 23 * 3_600_000)
        assert rucio_server.has_unfiltered_route(connection, seen_ms + 25 * 3_600_000)
