"""Tests the grants that `[nsync] mirrors` keeps at a home."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event

from nsync.common import failpoints
from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.ops import encode_grant
from nsync.rucio_bridge.outgoing.grants.mirror_grants import grant_for
from nsync.signing import SigningKey, verify
from tests.support.bridge.mirroring import grants_at, in_force, revoke_by_hand, run_nodes, update_grants
from tests.support.bridge.restoring import NEXT_KEY, Machines, adopt, amended
from tests.support.bridge.restoring import machines as machines
from tests.support.databases import instances
from tests.support.databases.instances import Instance, common_rows, settle
from tests.support.databases.prepared import SHARED
from tests.support.fixed_keys import CHARTER, KEYS, charter_document, known, manifest

BOTH = [("atlas", "cms"), ("belle2", "cms")]


@pytest.mark.long
def test_each_scope_with_public_data_is_granted_and_no_other(either: list[Instance]) -> None:
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "first")
    atlas.add_files("atlas.shared", ["not.public"])
    run_nodes(either)
    assert in_force(atlas) == [], "without the option"

    atlas.bridge.grants.option = ("all",)
    run_nodes(either)
    assert in_force(atlas) == [("belle2", "atlas"), ("cms", "atlas")]

    # The files of a release lie in another scope than its collections.
    atlas.add_files("atlas.private", ["f1", "f2"])
    atlas.add_did("atlas", "dataset")
    atlas.attach("atlas", "dataset", [("atlas.private", "f1"), ("atlas.private", "f2")])
    atlas.add_did("atlas", "release", DIDType.CONTAINER)
    atlas.attach("atlas", "release", [("atlas", "dataset")])
    for name in ("dataset", "release"):
        atlas.set_open("atlas", name, False)
    atlas.add_open_data("atlas", "release")
    atlas.set_open_data("atlas", "release", state=OpenDataDIDState.PUBLIC)
    run_nodes(either)
    expected = [(to, scope) for to in ("belle2", "cms") for scope in ("atlas", "atlas.private")]
    assert in_force(atlas) == expected
    assert common_rows(atlas, cms)
    assert not cms.parked()
    assert not cms.conflicts()

    for name in ("first", "release"):
        atlas.set_open_data("atlas", name, state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    assert update_grants(atlas) == 0, "mirrors must still be able to retract"
    for option, granted in (((), []), (("all",), expected)):
        atlas.bridge.grants.option = option
        update_grants(atlas)
        assert in_force(atlas) == granted


@pytest.fixture
def cms(federation: list[Instance]) -> Instance:
    """Provides cms, which has public data, and whose option allows all."""
    home = federation[1]
    home.publish_dataset("cms", "d")
    home.work()
    home.bridge.grants.option = ("all",)
    return home


def with_instances(*instances: tuple[str, SigningKey, bool]) -> str:
    """Returns the documents with a manifest of cms that has these instances: name, key, and whether
    it has left."""
    entries = [
        {
            "name": name,
            "url": f"https://{name}.example.org",
            "keys": [{**key_entry(CHARTER.federation, name, key), **({"ends": []} if has_left else {})}],
        }
        for name, key, has_left in instances
    ]
    return known(
        [manifest(CHARTER.federation, "cms", 2, entries)], KnownDocuments.read(charter_document(), verify)
    ).text()


def test_what_is_made_or_revoked_by_hand_stays_so_with_any_option_and_key(cms: Instance) -> None:
    cms.bridge.publish_ops([encode_grant(grant_for("belle2", "cms"))], cms.now_ms)
    update_grants(cms)
    assert [(one.pair[0], one.maintained_by is not None) for one in grants_at(cms)] == [
        ("belle2", False),
        ("atlas", True),
    ]
    adopt([cms], amended(*(head for head in cms.bridge.peer_log.heads() if head.author == cms.bridge.me.author)))
    for option, granted in ((None, BOTH), ((), BOTH[1:]), (None, BOTH[1:]), (("atlas",), BOTH)):
        cms.bridge.grants.option = option
        update_grants(cms)
        assert in_force(cms) == granted
    for to in ("atlas", "belle2"):
        revoke_by_hand(cms, to, "cms")
    for option in (("all",), (), ("all",)):
        cms.bridge.grants.option = option
        assert update_grants(cms) == 0
        assert in_force(cms) == []


@pytest.mark.parametrize("knows_in_time", [True, False])
def test_a_restored_database_renews_nothing_that_was_revoked_by_hand(
    cms: Instance, federation: list[Instance], machines: Machines, knows_in_time: bool
) -> None:
    atlas, backup = federation[0], machines.back_up(cms)
    update_grants(cms)
    revoke_by_hand(cms, "atlas", "cms")
    settle([cms, atlas])
    restored = machines.start(backup, cms)
    restored.bridge.grants.option = ("all",)
    if knows_in_time:
        restored.fetch(atlas)
    assert bool(update_grants(restored)) != knows_in_time
    run_nodes([restored, atlas])
    assert set(in_force(restored)) == {("belle2", "cms")}
    restored.bridge.grants.option = ()
    update_grants(restored)
    assert in_force(restored) == [], "it knows the grants that it had made before the restore"


def test_instances_with_different_options_do_not_undo_each_other(
    cms: Instance, template_database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents = with_instances(("cms", KEYS["cms"], False), ("cms-b", NEXT_KEY, False))
    cms.bridge.adopt(documents, cms.now_ms)
    monkeypatch.setattr(instances, "CHARTER", cms.bridge.charter)
    monkeypatch.setitem(KEYS, "cms-b", NEXT_KEY)
    monkeypatch.setitem(SHARED, "cms-b", [])
    with closing(Instance(template_database, tmp_path, "cms-b", durable=False)) as other:
        other.bridge.adopt(documents, other.now_ms)
        for options, granted, made in (
            ((("all",), ()), BOTH, 2),
            ((("all",), ("belle2",)), BOTH, 2),
            (((), ("belle2",)), BOTH[1:], 3),
            (((), ()), [], 3),
        ):
            cms.bridge.grants.option, other.bridge.grants.option = options
            run_nodes([cms, other])
            assert in_force(cms) == in_force(other) == granted
            assert len(grants_at(cms)) == made
            assert update_grants(cms) == update_grants(other) == 0


def test_a_later_member_is_granted_and_one_that_has_left_is_not(sqlite_pair: list[Instance]) -> None:
    atlas = sqlite_pair[0]
    atlas.publish_dataset("atlas", "d")
    atlas.work()
    atlas.bridge.grants.option = ("cms",)
    update_grants(atlas)
    later = (("cms-b", NEXT_KEY, False), ("cms-c", SigningKey(b"\x78" * 32), True))
    atlas.bridge.adopt(with_instances(("cms", KEYS["cms"], True), *later), atlas.now_ms)
    update_grants(atlas)
    assert in_force(atlas) == [("cms", "atlas"), ("cms-b", "atlas")]


def test_a_step_that_cannot_end_is_done_again_and_an_idle_one_is_one_query(cms: Instance) -> None:
    cms.bridge.publisher.why_blocked = "the clock is wrong"
    assert update_grants(cms) == 0
    cms.bridge.publisher.why_blocked = None

    def kill(point: str) -> None:
        if point == "publish-logged":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), failpoints.watched(kill):
        update_grants(cms)
    assert grants_at(cms) == []
    assert update_grants(cms)
    assert not update_grants(cms)
    assert in_force(cms) == BOTH
    queries: list[str] = []
    event.listen(cms.engine, "before_cursor_execute", lambda *sent: queries.append(sent[2]))
    update_grants(cms)
    assert len(queries) == 1
