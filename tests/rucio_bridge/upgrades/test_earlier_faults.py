"""Tests that what the drain of release 0.5.0 has left behind is repaired or named, and that nothing
else leaves (R7.10). The code of that release makes the faults."""

from __future__ import annotations

import shutil

import pytest

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support import released
from tests.support.bridge.curating import status
from tests.support.bridge.foreign_links import (
    WRITE,
    attach,
    audit,
    collection,
    container,
    files,
    grant,
    make_public,
    suspend,
)
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import CHARTER, EXPRESSION, KEYS, Instance, install, settle
from tests.support.histories.old_node import old_node

SCOPE = "atlas.private"
C1, D1, D2, F1, F2, F3 = (Did(SCOPE, name) for name in ("c1", "d1", "d2", "f1", "f2", "f3"))


@pytest.fixture(scope="module")
def old():
    with old_node(released.RELEASE_0_5) as node:
        yield node


@pytest.fixture
def atlas(old, template_database, tmp_path):
    """Provides a home under 0.5.0. D1 with F1 is PUBLIC, D2 with F2 SUSPENDED, and F3 private."""
    home = Instance(template_database, tmp_path, "atlas", durable=False)
    released.remove_nsync(home.engine)
    old(home, "install")
    home.add_scope(SCOPE)
    files(home, SCOPE, "f1", "f2", "f3")
    make_public(home, collection(home, D1, [F1]))
    make_public(home, collection(home, D2, [F2]))
    old(home, "run")
    suspend(home, D2)
    old(home, "run")
    yield home
    home.close()


@pytest.fixture
def cms(template_database, tmp_path):
    peer = Instance(template_database, tmp_path, "cms", durable=False)
    peer.now_ms += 1_000_000
    yield peer
    peer.close()


def receive(peer, home):
    peer.fetch(home)
    peer.work()
    return peer.names(SCOPE)


def upgrade(home, peer):
    """Starts today's node, and audits. The home's rows must stay as they are."""
    before = home.query("SELECT name, child_name FROM contents ORDER BY 1, 2"), home.names(SCOPE)
    install(home.path)
    home.bridge = Bridge(home.engine, CHARTER, CHARTER.by_name(home.name), KEYS[home.name].sign, verify, EXPRESSION)
    home.now_ms = peer.now_ms
    home.fetch(peer)
    settle([home, peer])
    segments = len(home.frames())
    audit(home)
    assert len(home.frames()) == segments
    assert (home.query("SELECT name, child_name FROM contents ORDER BY 1, 2"), home.names(SCOPE)) == before


def advice(home):
    return [problem.command for problem in status(home, [home]).problems if problem.code == "leaked-data"]


def attach_late(old, home):
    home.set_open(*D1.names, True)
    attach(home, D1, [F2])
    old(home, "run")


def test_a_withdrawal_during_an_upload_is_completed(old, atlas, cms):
    big = make_public(atlas, collection(atlas, Did(SCOPE, "big"), files(atlas, SCOPE, *(f"b{n}" for n in range(40)))))
    old(atlas, "run")
    atlas.edit("UPDATE dids SET is_open = NOT coalesce(is_open, 0) WHERE name LIKE 'b%' AND did_type = 'F'")
    old(atlas, "withdraw", SCOPE, "b0")
    assert "b0" in receive(cms, atlas)
    upgrade(atlas, cms)
    assert cms.children(*big.names) == {f"b{n}" for n in range(1, 40)}


def test_a_file_that_a_withdrawal_has_signed_leaves(old, atlas, cms, caplog):
    inner = collection(atlas, Did(SCOPE, "inner"), [F1])
    make_public(atlas, container(atlas, C1, [inner]))
    old(atlas, "run")
    attach(atlas, inner, [F3])
    old(atlas, "withdraw", *C1.names)
    assert "f3" in receive(cms, atlas)
    upgrade(atlas, cms)
    assert cms.names(SCOPE) == {"d1", "d2", "f1", "f2"}
    assert str(F3) in caplog.text


def test_withdrawn_content_that_an_audit_has_shared_again_leaves(old, atlas, cms):
    atlas.set_open(*D1.names, True)
    old(atlas, "withdraw", *D1.names)
    atlas.edit("INSERT INTO nsync_audit (kind, reason) VALUES ('periodic', 'a test')")
    old(atlas, "run")
    assert "f1" in receive(cms, atlas)
    upgrade(atlas, cms)
    assert cms.names(SCOPE) == {"d2", "f2"}


def test_the_files_of_a_formerly_shared_scope_stay_below_a_withdrawal(old, atlas, cms):
    old(atlas, "share", SCOPE)
    old(atlas, "withdraw", *D1.names)
    change(atlas, D1, attach=files(atlas, SCOPE, "f4"))
    old(atlas, "run")
    old(atlas, "share")
    upgrade(atlas, cms)
    assert cms.names(SCOPE) == {"d2", "f1", "f2", "f3", "f4"}
    assert advice(atlas) == []


@pytest.mark.parametrize("has_child_left", [False, True])
def test_a_hidden_link_that_was_detached_is_retracted_and_logged(old, atlas, cms, has_child_left, caplog):
    attach_late(old, atlas)
    if has_child_left:
        change(atlas, D2, detach=[F2])
        old(atlas, "run")
    atlas.detach(*D1.names, [F2.names])
    old(atlas, "run")
    upgrade(atlas, cms)
    assert str(Attachment(D1, F2)) in caplog.text

    atlas.set_open(*D1.names, False)
    make_public(atlas, collection(atlas, Did(SCOPE, "d3"), [F2]))
    settle([atlas, cms])
    assert atlas.children(*D1.names) == cms.children(*D1.names) == {"f1"}


@pytest.mark.parametrize("accepted_by", ["an undo", "a grantee's close"])
def test_a_signed_late_link_waits_for_the_close_of_its_own_rucio(old, atlas, cms, accepted_by):
    attach_late(old, atlas)
    upgrade(atlas, cms)
    if accepted_by == "an undo":
        withdraw(atlas, F1)
        withdraw(atlas, F1, undo=True)
    else:
        grant(atlas, "cms", SCOPE, WRITE)
        for is_open in (True, False):
            settle([atlas, cms])
            cms.set_open(*D1.names, is_open)
    settle([atlas, cms])
    assert (atlas.children(*D1.names), cms.children(*D1.names)) == ({"f1", "f2"}, {"f1"})

    atlas.set_open(*D1.names, False)
    settle([atlas, cms])
    assert cms.children(*D1.names) == {"f1", "f2"}


def test_a_container_with_both_types_arrives_without_what_was_detached(old, atlas, cms):
    kept, mistake = (container(atlas, Did(SCOPE, name), []) for name in ("kept", "mistake"))
    make_public(atlas, mistake)
    make_public(atlas, container(atlas, Did(SCOPE, "top"), [container(atlas, C1, [D1])]))
    old(atlas, "run")
    attach(atlas, C1, [kept, mistake])
    old(atlas, "run")
    atlas.detach(*C1.names, [mistake.names])
    old(atlas, "run")
    receive(cms, atlas)
    assert cms.children(*C1.names) == {"d1"}
    upgrade(atlas, cms)
    assert cms.children(*C1.names) == {"d1", "kept"}
    assert cms.conflicts() == {}


def test_a_file_that_came_back_is_named_until_it_is_detached_again(old, atlas, cms):
    change(atlas, D1, detach=[F1])
    change(atlas, D1, attach=[F1])  # a user has brought this one back
    attach_late(old, atlas)
    atlas.detach(*D1.names, [F2.names])
    atlas.set_open(*D1.names, False)
    old(atlas, "run")
    upgrade(atlas, cms)
    change(atlas, D1)  # as the command for another file would
    (command,) = advice(atlas)
    assert f"--from-did {D1} {F2} " in command

    change(atlas, D1, detach=[F2])
    settle([atlas, cms])
    assert (cms.children(*D1.names), advice(atlas)) == ({"f1"}, [])


@pytest.mark.parametrize("has_leaked", [True, False])
def test_a_dataset_with_the_name_of_an_erased_record_leaves(old, atlas, cms, has_leaked):
    atlas.delete_did(*D1.names)
    collection(atlas, D1, [F3])
    if has_leaked:
        old(atlas, "run")
        assert "f3" in receive(cms, atlas)
    upgrade(atlas, cms)
    assert cms.names(SCOPE) == {"d2", "f2"}
    assert advice(atlas) == ([f"nsync did withdraw {D1}"] if has_leaked else [])
    withdraw(atlas, F3 if has_leaked else D1)
    assert advice(atlas) == []


def test_a_state_that_came_back_from_the_log_is_only_named(old, atlas, cms, template_database):
    receive(cms, atlas)
    atlas.engine.dispose()
    shutil.copyfile(template_database, atlas.path)
    released.remove_nsync(atlas.engine)
    old(atlas, "install")
    atlas.fetch(cms)
    old(atlas, "run")
    atlas.edit("DELETE FROM dids_opendata WHERE name = 'd2'", unheard=True)
    upgrade(atlas, cms)
    assert cms.names(SCOPE) == {"d1", "d2", "f1", "f2"}
    assert advice(atlas) == [f"nsync explain {D2}"]


def test_a_restored_home_keeps_the_link_that_its_lost_close_has_accepted(old, atlas, cms, tmp_path):
    attach_late(old, atlas)
    atlas.checkpoint()
    backup = shutil.copyfile(atlas.path, tmp_path / "backup.db")
    atlas.set_open(*D1.names, False)
    old(atlas, "run")
    receive(cms, atlas)
    atlas.engine.dispose()
    shutil.copyfile(backup, atlas.path)
    upgrade(atlas, cms)
    assert (cms.children(*D1.names), advice(atlas)) == ({"f1", "f2"}, [])
