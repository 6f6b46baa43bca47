"""Tests that a home can take back what it has shared by mistake (R7.10)."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Attachment, Did
from nsync.errors import ConfigError
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from tests.support.bridge.curating import causes, set_meta, settle_and_compare, signed, withheld_at
from tests.support.bridge.kept_copies import deleted, found, kept, mirror
from tests.support.bridge.storage import FORGET_REPAIRS, restart
from tests.support.bridge.taking_back import audited, change, publish, taking, withdraw
from tests.support.databases.instances import settle
from tests.support.databases.stored_pairs import stored_pair

SCOPE = "atlas.private"
D, E, C, F0, F1 = (Did(SCOPE, name) for name in ("d", "e", "c", "d.f0", "d.f1"))
ALL = {"d", "d.f0", "d.f1", "d.f2"}


@stored_pair()
def published(pair):
    """Provides atlas and cms. atlas has published a dataset of a scope that it does not share."""
    pair[0].publish_dataset(*D[1:])
    settle_and_compare(pair)
    assert pair[1].names(SCOPE) == ALL


def own_rows(at):
    tables = ("dids", "contents", "replicas", "dids_opendata", "dids_opendata_doi", "did_meta")
    return [sorted(at.query(f"SELECT * FROM {table} WHERE scope LIKE 'atlas%'"), key=repr) for table in tables]


def differences(at):
    with at.bridge.database.reading() as tx:
        return list(Comparison(tx).differences())


def test_a_file_leaves_with_its_last_shared_collection(either_pair):
    pair = atlas, cms = either_pair
    atlas.publish_dataset(*D[1:])
    settle(pair)
    change(atlas, D, detach=[F0])
    set_meta(atlas, F0, {"campaign": "in the same changeset"})
    rows = own_rows(atlas)
    assert causes(pair, D) == ["", ""]
    assert cms.names(SCOPE) == ALL - {"d.f0"}
    assert own_rows(atlas) == rows
    set_meta(atlas, F0, {"project": "later"})
    audited(pair)
    assert cms.names(SCOPE) == ALL - {"d.f0"}
    assert "later" not in signed(cms)
    assert "same changeset" not in signed(cms)
    assert differences(atlas) == differences(cms) == []
    assert atlas.parked() == cms.parked() == {}
    change(atlas, D, attach=[F0])
    assert causes(pair, D) == ["", ""]
    assert cms.query("SELECT project FROM dids WHERE name = 'd.f0'") == [("later",)]


def test_only_a_shared_collection_of_the_home_keeps_a_file_shared_even_if_it_is_suspended(published):
    """The row of the file in the collection of cms stays there, but is not shared (R5.9)."""
    atlas, cms = published
    publish(atlas, E, [F0])
    settle(published)
    atlas.set_open_data(*E[1:], state=OpenDataDIDState.SUSPENDED)
    cms.add_did("cms", "mine")
    cms.attach("cms", "mine", [F1[1:]])
    atlas.add_did(SCOPE, "private")
    atlas.attach(SCOPE, "private", [(SCOPE, "d.f2")])
    settle(published)
    change(atlas, D, detach=[F0, F1, Did(SCOPE, "d.f2")])
    audited(published)
    assert cms.names(SCOPE) == {"d", "e", "d.f0", "d.f1"}
    assert set(cms.parked()) == {F1, Attachment(Did("cms", "mine"), F1)}


def test_a_file_that_moves_to_new_open_data_stays(published):
    atlas, cms = published
    change(atlas, D, detach=[F0])
    publish(atlas, E, [F0])
    assert causes(published, E) == ["", ""]
    assert "Retract(key=Did" not in signed(cms)


def test_a_dataset_leaves_with_its_files_and_its_rows_stay_at_home(either_pair):
    pair = atlas, cms = either_pair
    atlas.add_files(SCOPE, ["d.f0", "d.f1"])
    for dataset, files in ((D, [F0, F1]), (E, [F1])):
        atlas.add_did(*dataset[1:])
        atlas.attach(*dataset[1:], [one[1:] for one in files])
    publish(atlas, C, [D, E], DIDType.CONTAINER)
    settle(pair)
    change(atlas, C, detach=[D])
    rows = own_rows(atlas)
    assert causes(pair, C) == ["", ""]
    assert cms.names(SCOPE) == {"c", "e", "d.f1"}
    assert own_rows(atlas) == rows
    atlas.detach(*D[1:], [F1[1:]])
    change(atlas, C, attach=[D])
    assert causes(pair, C) == ["", ""]
    assert cms.children(*D[1:]) == atlas.children(*D[1:]) == {"d.f0"}


def test_the_files_of_an_erased_dataset_leave(published):
    atlas, cms = published
    atlas.delete_did(*D[1:])
    settle(published)
    assert cms.names(SCOPE) == set()
    assert atlas.names(SCOPE) >= ALL - {"d"}


def test_a_shared_scope_keeps_its_files_and_its_end_retracts_nothing(either_pair):
    pair = atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d")
    atlas.add_files("atlas", ["alone"])
    settle(pair)
    change(atlas, Did("atlas", "d"), detach=[Did("atlas", "d.f0")])
    settle(pair)
    atlas.bridge.share([])
    audited(pair)
    assert cms.names("atlas") == {*ALL, "alone"}


@pytest.mark.parametrize("scope", [pytest.param(SCOPE, marks=pytest.mark.long), "atlas"])
def test_a_withdrawn_file_stays_out_until_that_is_undone(either_pair, scope):
    pair = atlas, cms = either_pair
    dataset, file = Did(scope, "d"), Did(scope, "d.f0")
    atlas.publish_dataset(*dataset[1:])
    settle_and_compare(pair)
    rows = own_rows(atlas)
    assert withdraw(atlas, file) == (False, (dataset,), False)
    assert own_rows(atlas) == rows
    set_meta(atlas, file, {"project": "later"})
    audited(pair)
    assert cms.names(scope) == ALL - {"d.f0"}
    assert "later" not in signed(cms)
    assert differences(atlas) == []
    assert causes(pair, dataset) == ["withheld", "withheld"]
    assert [(one.fact, one.code) for one in withheld_at(atlas)] == [(Attachment(dataset, file), "withdrawn")]
    assert withdraw(atlas, file, undo=True).shared
    assert causes(pair, dataset) == ["", ""]
    assert cms.names(scope) == ALL
    assert withheld_at(atlas) == []


@pytest.mark.parametrize("scope", [SCOPE, pytest.param("atlas", marks=pytest.mark.long)])
def test_a_withdrawn_dataset_takes_along_what_only_it_had_shared(either_pair, scope):
    pair = atlas, cms = either_pair
    dataset = Did(scope, "d")
    atlas.publish_dataset(*dataset[1:], doi="10.5072/ATLAS.1")
    settle_and_compare(pair)
    rows = own_rows(atlas)
    assert withdraw(atlas, dataset) == (False, (dataset,), scope == "atlas")
    assert own_rows(atlas) == rows
    atlas.add_files(scope, ["n0", "n1"])
    change(atlas, dataset, attach=[Did(scope, "n0"), Did(scope, "n1")])
    audited(pair)
    change(atlas, dataset, detach=[Did(scope, "n0")])
    assert cms.names(scope) == ({"n0", "n1", *ALL} - {"d"} if scope == "atlas" else set())
    assert cms.query("SELECT * FROM dids_opendata_doi") == []
    assert causes(pair, dataset) == ["withheld", None]
    withdraw(atlas, dataset, undo=True)
    assert causes(pair, dataset) == ["", ""]
    assert differences(atlas) == differences(cms) == []
    assert cms.children(*dataset[1:]) == atlas.children(*dataset[1:]) == {"n1", *ALL} - {"d"}


def test_a_holder_is_told_of_a_rule_on_a_withdrawn_file_itself(published):
    atlas, cms = published
    rule = mirror(cms, F0, locked=False)
    withdraw(atlas, D)
    settle_and_compare(published)
    assert f"rucio rule update {rule} --lifetime 1" in found(cms, published)["withdrawn-copy"]
    cms.edit("UPDATE rules SET expires_at = '2000-01-01 00:00:00.000000'")
    assert deleted(cms) == {F0.name}
    assert "withdrawn-copy" not in found(cms, published)


@pytest.mark.long
def test_a_kept_file_is_not_reported_again_for_its_own_rule(published):
    atlas, cms = published
    mirror(cms, D)
    rule = mirror(cms, F0, locked=False)
    withdraw(atlas, F0)
    settle_and_compare(published)
    said = found(cms, published)["withdrawn-copy"]
    assert "nsync did release" in said
    assert rule not in said


def test_another_member_keeps_its_attachment_and_its_copy_and_is_told(published):
    atlas, cms = published
    mirror(cms, D)
    publish(cms, Did("cms", "mine"), [F1])
    settle_and_compare(published)
    withdraw(atlas, F0)
    withdraw(atlas, F1)
    settle_and_compare(published)
    assert F1 not in cms.catalogue()
    assert atlas.children("cms", "mine") == set()
    assert deleted(cms) == set()
    assert set(kept(cms)) == {str(F0), str(F1)}
    assert cms.children("cms", "mine") == {"d.f1"}
    said = found(cms, published)
    assert "withdrawn-copy" in said
    assert "kept-row" not in said
    for file in (F0, F1):
        withdraw(atlas, file, undo=True)
    assert causes(published, Did("cms", "mine")) == causes(published, D) == ["", ""]
    assert kept(cms) == {}
    assert cms.parked() == {}


def test_a_grantee_cannot_bring_a_withdrawn_did_back(either_pair):
    pair = atlas, cms = either_pair
    file = Did("atlas.shared", "f")
    atlas.add_files("atlas.shared", ["f"])
    cms.add_files("atlas.shared", ["f"])
    atlas.work()
    cms.work()
    withdraw(atlas, file)
    settle(pair)
    assert file not in atlas.catalogue()
    assert file not in cms.catalogue()
    assert "f" in cms.names("atlas.shared")


def test_only_the_home_withdraws_and_only_what_is_shared(published):
    atlas, cms = published
    with pytest.raises(ConfigError, match=r"belongs to atlas; .* 'nsync did hide'"):
        withdraw(cms, D)
    with pytest.raises(ConfigError, match="nothing to withdraw"):
        withdraw(atlas, Did(SCOPE, "mistyped"))
    with pytest.raises(ConfigError, match="is not withdrawn here"):
        withdraw(atlas, D, undo=True)
    assert withdraw(atlas, D) == withdraw(atlas, D)


# ---- in parts


class Killed(BaseException):
    pass


def only_begin(at, did, undo=False):
    """Runs the command with parts of one link, and ends it after its first transaction."""
    at.bridge.publisher.links_max = 1
    with patch.object(at.bridge.publisher, "continue_withdrawal", side_effect=Killed), pytest.raises(Killed):
        withdraw(at, did, undo)


def step(atlas, cms):
    """Lets the node of atlas do one step, and cms apply it."""
    atlas.bridge.work(atlas.now_ms)
    cms.fetch(atlas)
    cms.work()


def waiting(at):
    with at.bridge.database.reading() as tx:
        return audit.pending(tx.connection)


def offered(at):
    with at.bridge.database.reading() as tx:
        found = tx.visibility(Audience.READER).above(SCOPE, ["d", "d.f0", "d.f1"])
        return {did for did, located in found.items() if located.state == "PUBLIC"}


def test_a_suspension_passes_the_parts_of_a_withdrawal_and_no_part_is_offered(published):
    atlas, cms = published
    atlas.publish_dataset("atlas", "urgent", files=1)
    settle(published)
    rows = own_rows(atlas)
    only_begin(atlas, D)
    assert waiting(atlas) == [
        "withdrawn content leaves (parts to do: 3)",
        "a collection leaves after its content (parts to do: 1)",
    ]
    atlas.set_open_data("atlas", "urgent", state=OpenDataDIDState.SUSPENDED)
    step(atlas, cms)
    assert sorted(cms.query("SELECT name, state FROM dids_opendata")) == [("d", "S"), ("urgent", "S")]
    for files in (3, 2, 1, 0):
        assert len(cms.children(*D[1:])) == files == len(cms.names(SCOPE)) - 1, "no changeset has more than a part"
        assert offered(atlas) == offered(cms) == set()
        step(atlas, cms)
    assert cms.names(SCOPE) == set()
    assert waiting(atlas) == []

    only_begin(atlas, D, undo=True)
    for files in (1, 2, 3):
        step(atlas, cms)
        assert len(cms.children(*D[1:])) == files
        assert offered(atlas) == offered(cms) == set()
    assert withdraw(atlas, D, undo=True) == (True, (D,), True)
    assert causes(published, D) == ["", ""]
    assert offered(cms) == {D, F0, F1}
    assert withheld_at(atlas) == []
    assert own_rows(atlas)[:3] == rows[:3]
    assert differences(atlas) == differences(cms) == []


def test_an_undo_during_the_parts_of_a_withdrawal_offers_no_half_record(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    only_begin(atlas, D)
    while len(cms.children(*D.names)) > 1:
        step(atlas, cms)
    only_begin(atlas, D, undo=True)
    cms.fetch(atlas)
    cms.work()
    assert offered(cms) == set()
    assert withdraw(atlas, D, undo=True).shared
    settle(pair)
    assert (cms.names(SCOPE), offered(cms)) == (ALL, {D, F0, F1})


def test_an_undo_that_is_run_again_does_only_the_remaining_parts(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    atlas.publish_dataset("atlas", "e", files=1)
    settle(pair)
    taking(atlas, Did("atlas", "e")).withdraw("", with_content=True)
    withdraw(atlas, D)
    only_begin(atlas, D, undo=True)
    change(atlas, D, attach=[Did("atlas", "e.f0")])  # too late to return with the record
    parts = waiting(atlas)
    only_begin(atlas, D, undo=True)
    assert waiting(atlas) == parts
    assert withdraw(atlas, D, undo=True).shared
    settle(pair)
    assert (cms.names(SCOPE), cms.names("atlas")) == (ALL, set())


def test_a_withdrawal_that_an_old_node_began_after_the_upgrade_of_the_tables_ends(published):
    atlas, cms = published
    only_begin(atlas, D)
    atlas.edit("UPDATE nsync_audit SET kind = 'missed'", FORGET_REPAIRS)  # 0.4.0 does not know the column
    restart(atlas)
    settle(published)
    assert cms.names(SCOPE) == set()
    assert waiting(atlas) == []


def suspend(at):
    at.set_open_data(*D[1:], state=OpenDataDIDState.SUSPENDED)


def detach_and_undo(at):
    change(at, D, detach=[F0])
    at.bridge.work(at.now_ms)
    withdraw(at, D, undo=True)


def suspend_for_a_part(at):
    suspend(at)
    at.bridge.work(at.now_ms)
    at.bridge.work(at.now_ms)
    at.set_open_data(*D[1:], state=OpenDataDIDState.PUBLIC)


@pytest.mark.parametrize(
    ("undo", "event", "names"),
    [
        pytest.param(False, lambda at: at.delete_did(*D[1:]), set(), id="erased"),
        pytest.param(False, lambda at: audited([at]), set(), id="audited"),
        pytest.param(False, lambda at: publish(at, E, [F1]), {"e", "d.f1"}, id="held by other data"),
        pytest.param(False, detach_and_undo, ALL - {"d.f0"}, id="undone"),
        pytest.param(True, lambda at: withdraw(at, D), set(), id="withdrawn again"),
        pytest.param(True, suspend, {"d"}, id="suspended"),
        pytest.param(True, suspend_for_a_part, ALL, id="suspended for a part"),
    ],
)
def test_parts_follow_what_happens_between_them(sqlite_pair, undo, event, names):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D[1:])
    settle(pair)
    if undo:
        withdraw(atlas, D)
    only_begin(atlas, D, undo)
    event(atlas)
    settle(pair)
    assert cms.names(SCOPE) == names
    assert waiting(atlas) == []
    assert atlas.parked() == cms.parked() == {}


@pytest.mark.parametrize(
    "scope", [SCOPE, pytest.param("atlas", marks=pytest.mark.long)], ids=["shared by the dataset", "in a shared scope"]
)
def test_the_home_keeps_all_its_rows_while_a_dataset_is_emptied(either_pair, scope):
    pair = atlas, cms = either_pair
    dataset = Did(scope, "d")
    atlas.publish_dataset(*dataset.names)
    publish(atlas, C, [dataset], DIDType.CONTAINER)
    publish(atlas, E, [Did(scope, "d.f1")])
    settle_and_compare(pair)
    queries = [f"SELECT * FROM {table}" for table in ("contents", "replicas", "dids_opendata")]
    queries.append("SELECT name, is_open, length FROM dids")
    before = [set(atlas.query(query)) for query in queries]
    only_begin(atlas, dataset)
    while waiting(atlas):
        with atlas.bridge.database.reading() as tx:
            assert tx.visibility(Audience.READER).below(C) == set(), "not through its container either"
        step(atlas, cms)
        assert [set(atlas.query(query)) for query in queries] == before
    audited(pair)
    assert [set(atlas.query(query)) for query in queries] == before
    assert "d" not in cms.names(scope)
    assert causes(pair, C) == ["withheld"] * 2
    assert causes(pair, E) == ["", ""]
    withdraw(atlas, dataset, undo=True)
    assert causes(pair, C) == causes(pair, dataset) == ["", ""]
    assert len(cms.children(*dataset.names)) == 3


def test_a_dataset_that_comes_into_other_open_data_while_it_is_emptied_returns(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.add_files(SCOPE, ["d.f0", "d.f1"])
    atlas.add_did(*D[1:])
    atlas.attach(*D[1:], [F0[1:], F1[1:]])
    publish(atlas, C, [D], DIDType.CONTAINER)
    settle(pair)
    only_begin(atlas, C)
    while len(cms.children(*D[1:])) == 2:
        step(atlas, cms)
    publish(atlas, E, [D], DIDType.CONTAINER)
    assert causes(pair, E) == ["", ""]
    assert cms.names(SCOPE) == {"e", "d", "d.f0", "d.f1"}


def test_a_mirror_keeps_a_container_that_leaves_and_returns_in_parts(either_pair):
    pair = atlas, cms = either_pair
    atlas.add_files(SCOPE, ["d.f0", "d.f1"])
    for dataset, files in ((D, [F0, F1]), (E, [F1])):
        atlas.add_did(*dataset[1:])
        atlas.attach(*dataset[1:], [file[1:] for file in files])
    publish(atlas, C, [D, E], DIDType.CONTAINER)
    settle(pair)
    mirror(cms, C)
    atlas.bridge.publisher.links_max = 1
    assert withdraw(atlas, C) == (False, (C,), False)
    settle(pair)
    assert not {C, D, E, F0, F1} & cms.catalogue().keys()
    assert deleted(cms) == set()
    assert set(kept(cms)) == {str(F0), str(F1)}
    atlas.detach(*D[1:], [F1[1:]])
    assert withdraw(atlas, C, undo=True) == (True, (C,), True)
    assert causes(pair, C) == ["", ""]
    assert cms.children(*D[1:]) == {"d.f0"}
    assert deleted(cms) == set()
    assert kept(cms) == {}
    assert cms.parked() == {}
