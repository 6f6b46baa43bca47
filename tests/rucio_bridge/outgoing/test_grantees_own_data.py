"""Tests what becomes of a grantee's own files in the open data of their home (R3.4)."""

import pytest

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge import operations
from tests.support.bridge.curating import causes, set_meta, status, withheld_at
from tests.support.bridge.foreign_links import audit, collection, container, files, grant, make_public
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.histories.acts import DAEMON_ACTS

SCOPE = "atlas.shared"
RECORD = Did(SCOPE, "d")


@pytest.fixture(params=[SCOPE, "cms.private"])
def file(request, sqlite_pair):
    atlas, cms = sqlite_pair
    cms.add_files(SCOPE, ["other"])
    collection(cms, RECORD, [Did(SCOPE, "other")])
    settle([atlas, cms])
    make_public(atlas, RECORD)
    settle([atlas, cms])
    cms.add_files(request.param, ["f"])
    cms.set_open(*RECORD.names, True)
    cms.attach(*RECORD.names, [(request.param, "f")])
    cms.set_open(*RECORD.names, False)
    settle([atlas, cms])
    assert atlas.children(*RECORD.names) == {"f", "other"}
    return Did(request.param, "f")


@pytest.mark.parametrize("daemon", ["lose", "reap"])
def test_a_lost_file_stays_in_the_record_and_is_a_loss_at_both_ends(sqlite_pair, file, daemon):
    atlas, cms = pair = sqlite_pair
    DAEMON_ACTS[daemon](cms, file)
    assert all(causes(pair, RECORD))
    assert atlas.children(*RECORD.names) == {"f", "other"}
    assert not atlas.query("SELECT 1 FROM replicas WHERE name = 'f'")


def test_a_record_outlives_its_lifetime_at_the_grantee_and_is_restored_there(sqlite_pair, file):
    atlas, cms = pair = sqlite_pair
    DAEMON_ACTS["expire"](cms, RECORD)
    assert causes(pair, RECORD)[0] == ""
    assert atlas.children(*RECORD.names) == {"f", "other"}
    assert {row.code for row in withheld_at(cms)} == {"still-public"}

    cms.add_files(SCOPE, ["scratch"])
    collection(cms, RECORD, [Did(SCOPE, "scratch")])  # a user takes the name that seems free
    cms.set_open(*RECORD.names, False)
    settle(pair)
    assert atlas.children(*RECORD.names) == {"f", "other"}
    cms.bridge.repair_drift(None, cms.now_ms)
    assert causes(pair, RECORD) == ["", ""]
    assert not withheld_at(cms)


def test_a_user_takes_a_file_back_from_a_dataset_with_a_lifetime_while_the_home_is_down(sqlite_pair, file):
    atlas, cms = pair = sqlite_pair
    for did in (RECORD, file):
        set_meta(cms, did, {"lifetime": 86400})
    cms.detach(*RECORD.names, [file.names])
    cms.work()
    DAEMON_ACTS["reap"](cms, file)
    settle(pair)
    assert atlas.children(*RECORD.names) == {"other"}
    assert file not in atlas.catalogue()
    assert not withheld_at(cms)


def test_the_operator_confirms_a_detachment_whose_traces_an_erasure_has_wiped_out(sqlite_pair, file):
    atlas, cms = pair = sqlite_pair
    cms.detach(*RECORD.names, [file.names])
    DAEMON_ACTS["reap"](cms, file)
    settle(pair)
    assert "f" in atlas.children(*RECORD.names)
    said = " ".join(problem.text for problem in status(cms, pair).problems)
    assert "is still public" in said
    assert f"nsync bridge allow {file}" in said

    with cms.bridge.database.writing_rucio() as tx:
        operations.allow_withheld(tx, file)
    settle(pair)
    assert atlas.children(*RECORD.names) == {"other"}
    assert file not in atlas.catalogue()
    assert not withheld_at(cms)


def test_what_the_home_has_stated_again_is_listed_and_a_later_grant_does_not_remove_it(sqlite_pair, file):
    atlas, cms = pair = sqlite_pair
    cms.bridge.share([SCOPE, file.scope])
    for is_undo in (False, True):
        withdraw(atlas, RECORD, is_undo)
        settle(pair)
    cms.detach(*RECORD.names, [file.names])
    settle(pair)
    audit(cms)
    assert [(row.did, row.code) for row in withheld_at(cms)] == [(file, "stated-by-others")]
    grant(atlas, "cms", SCOPE, ["remove"])
    settle(pair)
    audit(cms)
    cms.bridge.repair_drift(None, cms.now_ms)
    # A link of atlas does not make a file of cms public.
    assert causes(pair, RECORD) == ["" if file.scope == SCOPE else "not-public"] * 2
    assert atlas.children(*RECORD.names) == {"f", "other"}
    assert not withheld_at(cms)


def test_a_dataset_of_its_own_scope_stays_in_the_homes_container(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    dataset = collection(cms, Did("cms.private", "part"), files(cms, "cms.private", "f"))
    container(cms, RECORD, [dataset])
    settle(pair)
    make_public(atlas, RECORD)
    settle(pair)
    DAEMON_ACTS["expire"](cms, dataset)
    settle(pair)
    audit(cms)
    settle(pair)
    assert (atlas.children(*RECORD.names), atlas.children(*dataset.names)) == ({"part"}, {"f"})
    cms.bridge.repair_drift(None, cms.now_ms)
    assert causes(pair, RECORD) == ["", ""]
    assert not withheld_at(cms)


def test_its_values_stay_on_a_did_of_the_home_that_expires_here(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.add_did(*RECORD.names)
    settle(pair)
    set_meta(cms, RECORD, {"campaign": "of-cms"})
    settle(pair)
    DAEMON_ACTS["expire"](cms, RECORD)
    settle(pair)
    assert atlas.query("SELECT campaign FROM dids") == [("of-cms",)]


def test_a_key_that_is_set_on_a_kept_row_arrives_with_the_undo(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(*RECORD.names, files=1)
    settle(pair)
    container(cms, Did("cms.private", "mine"), [RECORD])
    withdraw(atlas, RECORD)
    settle(pair)
    set_meta(cms, RECORD, {"campaign": "of-cms"})
    settle(pair)
    withdraw(atlas, RECORD, True)
    settle(pair)
    assert atlas.query("SELECT campaign FROM dids WHERE name = 'd'") == [("of-cms",)]
