"""Tests that no changeset changes a private value, and that no edit of the option publishes one
(R7.2, R7.5)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import private_values
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from nsync.store.sql import named_values
from tests.support.bridge.curating import (
    authors,
    causes,
    columns_of,
    delete_meta,
    end_pattern,
    keep_private,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    signed,
    status,
)
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.foreign_links import audit
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import seeds, times
from tests.support.scenarios.private_values import History
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.shared"
D = Did(SCOPE, "d")


def values_of(at, did=D):
    return columns_of(at, did)["campaign"], keys_of(at, did), record_of(at, did)["meta"]


def record(pair, files=1):
    """Publishes D with a private column, JSON key and key of its document."""
    atlas, _ = pair
    keep_private(atlas, "campaign", "phone")
    atlas.publish_dataset(*D.names, files=files)
    set_meta(atlas, D, {"campaign": "SECRET", "phone": "SECRET"})
    set_open_data(atlas, D, meta={"title": "Muosn", "phone": "SECRET"})
    settle(pair)
    return pair


def assert_at_rest(pair):
    """Asserts that D is complete, and that the home takes nothing back."""
    assert causes(pair, D) == ["", ""]
    assert diff(pair[0]).differences == []
    log = signed(pair[0])
    audit(pair[0])
    assert signed(pair[0]) == log
    assert "SECRET" not in log


def test_a_grantee_sets_and_clears_private_keys_and_only_its_other_edits_arrive(pair, caplog):
    atlas, cms = record(pair)
    set_meta(cms, D, {"campaign": "theirs", "phone": "theirs", "energy": 8})
    set_open_data(cms, D, meta={"title": "Muons", "phone": "theirs"})
    settle(pair)
    assert values_of(atlas) == ("SECRET", {"phone": "SECRET", "energy": 8}, {"title": "Muons", "phone": "SECRET"})
    assert f"{D} are not written here" in caplog.text
    assert_at_rest(pair)
    assert values_of(cms) == ("theirs", {"phone": "theirs", "energy": 8}, {"title": "Muons", "phone": "theirs"})

    set_meta(cms, D, {"campaign": None})
    delete_meta(cms, D, "phone")
    set_open_data(cms, D, meta={})
    settle(pair)
    assert values_of(atlas) == ("SECRET", {"phone": "SECRET", "energy": 8}, {"phone": "SECRET"})
    assert_at_rest(pair)


def test_sheets_and_runs_write_no_private_key_and_a_release_takes_nothing_from_others(pair):
    atlas, cms = record(pair, files=FILES_MIN)
    atlas.edit("UPDATE dids SET campaign = 'SECRET' WHERE name = 'd.f0'")
    set_open_data(atlas, D, meta={"title": "t"})
    settle(pair)
    cms.add_files(SCOPE, [f"new{number}" for number in range(FILES_MIN)])
    cms.edit("UPDATE dids SET campaign = 'theirs', project = 'p' WHERE did_type = 'F'")
    set_open_data(cms, D, meta={"title": "t", "phone": "theirs"})
    settle(pair)
    by_value = "SELECT campaign, project, count(*) FROM dids WHERE did_type = 'F' GROUP BY 1, 2 ORDER BY 3"
    assert atlas.query(by_value) == [("SECRET", "p", 1), (None, "p", 2 * FILES_MIN - 1)]
    assert_at_rest(pair)

    keep_private(atlas)
    for pattern in ("campaign", "phone"):
        end_pattern(atlas, pattern)
    assert causes(pair, D) == ["", ""]
    for member in pair:
        assert member.query(by_value) == [("SECRET", "p", 1), ("theirs", "p", 2 * FILES_MIN - 1)]
        assert record_of(member, D)["meta"] == {"title": "t", "phone": "theirs"}


def test_a_parked_edit_arrives_with_its_retry_and_is_not_undone_meanwhile(pair):
    atlas, cms = record(pair)
    set_open_data(cms, D, meta={"title": "Muosn", "phone": "theirs"})
    atlas.add_did("atlas.private", "draft")
    atlas.add_open_data("atlas.private", "draft")
    atlas.set_open_data("atlas.private", "draft", doi="10.5072/ATLAS.1")
    settle(pair)
    set_open_data(cms, D, meta={"title": "Muons"}, doi="10.5072/ATLAS.1")
    set_meta(cms, D, {"campaign": "theirs"})
    settle(pair)
    assert D in atlas.parked()
    set_open_data(atlas, D, meta={"title": "Muosn", "phone": "SECRET 2"})
    settle(pair)

    atlas.set_open_data("atlas.private", "draft", doi="10.5072/ATLAS.2")
    atlas.bridge.retry_parked(atlas.now_ms)
    settle(pair)
    assert values_of(atlas) == ("SECRET", {"phone": "SECRET"}, {"title": "Muons", "phone": "SECRET 2"})
    assert_at_rest(pair)


def test_a_did_that_its_grantee_erases_stays_while_it_has_a_private_value(pair):
    atlas, cms = pair
    keys = ("campaign", "phone")  # a column and a JSON key; each is also the name of its DID
    keep_private(atlas, *keys)
    for name in (*keys, "other"):
        cms.add_did(SCOPE, name)
        set_meta(cms, Did(SCOPE, name), dict.fromkeys(keys, "theirs"))
    settle(pair)
    for key in keys:
        set_meta(atlas, Did(SCOPE, key), {key: "SECRET"})
    for name in (*keys, "other"):
        cms.delete_did(SCOPE, name)
    settle(pair)
    assert atlas.names(SCOPE) == set(keys)
    for key in keys:
        assert "SECRET" in repr(values_of(atlas, Did(SCOPE, key)))
        assert "private metadata" in atlas.parked()[Did(SCOPE, key)]

    atlas.edit("UPDATE dids SET campaign = NULL", "DELETE FROM did_meta")
    atlas.bridge.retry_parked(atlas.now_ms)
    assert atlas.names(SCOPE) == set()


def test_a_key_that_becomes_private_is_taken_back_although_a_grantee_has_repeated_it(pair):
    def set_documents(at, **values):
        for did, rest in rests.items():
            set_open_data(at, did, meta={**values, **rest})
        settle(pair)

    atlas, cms = pair
    rests = {Did(SCOPE, "small"): {}, Did(SCOPE, "large"): {"authors": authors(1000)}}
    for did in rests:
        atlas.publish_dataset(*did.names, files=1)
    set_documents(atlas, title="Muosn", phone="555")
    set_documents(cms, title="Muons", phone="555")
    keep_private(atlas, "phone")
    set_documents(atlas, title="Muons", phone="SECRET")
    for did, rest in rests.items():
        assert record_of(cms, did)["meta"] == {"title": "Muons", **rest}


def test_a_private_key_that_a_grantee_brings_back_is_taken_back_at_once(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    set_open_data(atlas, D, meta={"title": "Muosn", "phone": "555"})
    settle(pair)
    keep_private(atlas, "phone")
    settle(pair)
    set_open_data(cms, D, meta={"title": "Muons", "phone": "555"})
    settle(pair)
    assert record_of(cms, D)["meta"] == {"title": "Muons"}
    assert record_of(atlas, D)["meta"] == {"title": "Muons", "phone": "555"}
    assert_at_rest(pair)


def test_what_a_grantee_sets_while_the_home_takes_its_private_values_back_stays(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {"phone": "555"})
    set_open_data(atlas, D, meta={"title": "t", "phone": "555"})
    settle(pair)
    keep_private(atlas, "phone")
    atlas.work()
    set_meta(cms, D, {"phone": "theirs"})
    set_open_data(cms, D, meta={"title": "t", "phone": "theirs"})
    cms.now_ms = atlas.now_ms + 1000  # so its statements are the shown ones
    cms.work()
    settle(pair)
    assert_at_rest(pair)
    assert values_of(cms) == (None, {"phone": "theirs"}, {"title": "t", "phone": "theirs"})


def test_private_values_in_a_foreign_did_outlast_edits_and_repairs_unless_they_came_from_a_log(pair):
    atlas, cms = pair
    did = Did("atlas", "d")
    keep_private(cms, "note", "phone")
    atlas.publish_dataset(*did.names, files=1)
    set_open_data(atlas, did, meta={"title": "Muosn", "phone": "555"})
    settle(pair)
    set_open_data(cms, did, meta={"title": "Muosn", "phone": "555", "note": "SECRET"})
    set_meta(cms, did, {"note": "SECRET", "campaign": "drift"})
    set_open_data(atlas, did, meta={"title": "Muons"})
    settle(pair)
    assert repair_all(cms).written == (did,)
    assert values_of(cms, did) == (None, {"note": "SECRET"}, {"title": "Muons", "note": "SECRET"})
    assert diff(cms).differences == []


def test_a_pattern_that_leaves_the_option_stays_in_effect_until_it_is_released(pair):
    atlas, cms = pair
    with atlas.bridge.database.writing() as tx:  # as 0.7.0 has stored it
        named_values.write(tx.connection, "private metadata", b'["campaign"]')
    keep_private(atlas, "note")
    keep_private(atlas, "note", "ph*", misread={"private_metadata": "a slip"})
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {"campaign": "SECRET", "note": "SECRET", "phone": "SECRET", "photo": "SECRET"})
    set_open_data(atlas, D, meta={"title": "t", "phone": "SECRET"})
    keep_private(atlas, "campagin", "photo")
    assert causes(pair, D) == ["", ""]
    assert "SECRET" not in signed(cms)
    with serving(atlas) as server:
        answer = ask(server, guest_token("cms", "atlas"), "GET", f"/dids/{SCOPE}/d/meta?plugin=ALL")
    assert answer.status_code == 200
    assert "SECRET" not in answer.text
    assert [note.text.rpartition(": ")[2] for note in status(atlas, pair).notes if note.code == "still-private"] == [
        "nsync bridge allow --metadata campaign",
        "nsync bridge allow --metadata note",
        "nsync bridge allow --metadata 'ph*'",
    ]

    with atlas.bridge.database.reading() as tx:
        leaving = operations.leaving_with(tx, "ph*")
    assert leaving.keys == [("document", "phone", 1, '"SECRET"', str(D)), ("json", "phone", 1, '"SECRET"', str(D))]
    assert leaving.is_all
    end_pattern(atlas, "ph*")
    keep_private(atlas, "campaign", "campagin", "note", "photo")
    assert causes(pair, D) == ["", ""]
    assert values_of(cms) == (None, {"phone": "SECRET"}, {"title": "t", "phone": "SECRET"})
    with atlas.engine.connect() as connection:
        assert private_values.unlisted(connection) == ()


ALONE = {"first": {"seed": 0}}
"""The history that must find a planted fault (tests/models/planted)."""


@pytest.mark.parametrize("seed", seeds(1, 15))
def test_private_values_stay_whole_and_at_home_in_random_histories(prepared_pair, tmp_path, seed):
    with prepared_pair.copied(tmp_path) as pair:
        History(pair, seed).play(steps=times(12, 40))
