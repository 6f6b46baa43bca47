"""Tests that a withdrawal is followed through, at its home and at the holders (R7.10)."""

from __future__ import annotations

from contextlib import closing

import pytest

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Assert, Retract
from nsync.errors import ConfigError
from nsync.signing import verify
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from tests.support.bridge.curating import causes, signed
from tests.support.bridge.kept_copies import deleted
from tests.support.bridge.restoring import NEXT_KEY, adopt
from tests.support.bridge.restoring import machines as machines
from tests.support.bridge.taking_back import audited, withdraw
from tests.support.databases.instances import Instance, settle
from tests.support.fixed_keys import CHARTER, KEYS, charter_document, known, manifest

SCOPE = "atlas.private"
D, E, C, F0, F1 = (Did(SCOPE, name) for name in ("d", "e", "c", "d.f0", "d.f1"))


def listed(at):
    return {Did(*row) for row in at.query("SELECT scope, name FROM nsync_withdrawn")}


def stated(at):
    with at.bridge.database.reading() as tx:
        return {did: withdrawal.reason for did, withdrawal in withdrawals.in_effect(tx.catalogue).items()}


def states(at):
    return dict(at.query("SELECT name, state FROM dids_opendata"))


# ---- the home


@pytest.mark.parametrize("links_max", [pytest.param(1000, marks=pytest.mark.long), 1], ids=["whole", "in parts"])
def test_a_restored_home_learns_its_withdrawals_and_can_undo_them(either, machines, links_max):
    atlas, cms, _ = either
    atlas.publish_dataset(*D.names)
    settle([atlas, cms])
    backup = machines.back_up(atlas)
    atlas.publish_dataset(*E.names)
    atlas.work()
    atlas.bridge.publisher.links_max = links_max
    for did in (D, E):
        withdraw(atlas, did)
    settle([atlas, cms])

    pair = again, _ = machines.start(backup, atlas), cms
    settle(pair)
    audited(pair)
    assert listed(again) == {D, E} and states(again) == {"d": "S", "e": "S"} and cms.names(SCOPE) == set()
    assert not any("conflict publish" in reason for reason in again.parked().values())

    again.edit("UPDATE dids_opendata SET state = 'P'")
    settle(pair)
    assert cms.names(SCOPE) == set()
    for did in (D, E):
        assert withdraw(again, did, undo=True).shared
        assert causes(pair, did) == ["", ""] and len(cms.children(*did.names)) == 3
    assert stated(cms) == {} and again.parked() == {}


def test_a_restored_home_detaches_a_withdrawn_file_and_follows_an_undo(federation, machines):
    atlas, cms, _ = federation
    for did in (D, E):
        atlas.publish_dataset(*did.names)
    atlas.add_rule(*D.names)
    settle([atlas, cms])
    backup = machines.back_up(atlas)
    withdraw(atlas, F0)
    withdraw(atlas, E)
    withdraw(atlas, E, undo=True)
    settle([atlas, cms])
    again = machines.start(backup, atlas)
    settle([again, cms])
    assert listed(again) == {F0} and states(again) == states(cms) == {"d": "P", "e": "P"}
    assert again.children(*D.names) == {"d.f1", "d.f2"} and deleted(again) == set()


def test_a_restored_home_suspends_what_an_earlier_release_has_withdrawn(federation, machines):
    atlas, cms, _ = federation
    backup = machines.back_up(atlas)
    atlas.publish_dataset(*D.names)
    atlas.work()
    with atlas.bridge.database.writing() as tx:
        withdrawn.add(tx.connection, D, atlas.now_ms)
    audited([atlas, cms])
    again = machines.start(backup, atlas)
    settle([again, cms])
    assert stated(cms) == {} and states(again) == {"d": "S"}
    withdraw(again, D, reason="said later")
    settle([again, cms])
    assert stated(cms) == {D: "said later"}


def test_an_heir_learns_what_its_predecessor_has_withdrawn(federation, template_database, tmp_path):
    atlas, cms, _ = federation
    atlas.publish_dataset(*D.names)
    atlas.work()
    withdraw(atlas, D)
    settle([atlas, cms])
    instances = [
        {"name": name, "url": f"https://{name}.example.org", "keys": [key_entry(CHARTER.federation, name, key)]}
        for name, key in (("atlas", KEYS["atlas"]), ("atlas-heir", NEXT_KEY))
    ]
    second = manifest(CHARTER.federation, "atlas", 2, instances)
    (tmp_path / "heir").mkdir()
    with closing(Instance(template_database, tmp_path / "heir", "belle2", durable=False)) as heir:
        heir.name = "atlas-heir"
        adopt([cms, heir], known([second], KnownDocuments.read(charter_document(), verify)).text())
        settle([heir, cms])
        assert listed(heir) == {D} and states(heir) == {}
        heir.publish_dataset(*D.names)  # as a repeated import would
        settle([heir, cms])
        assert cms.names(SCOPE) == set()
        assert withdraw(heir, D, undo=True).shared
        settle([heir, cms])
        assert states(cms) == {"d": "P"} and stated(cms) == {}


def test_what_was_never_shared_is_not_named_and_no_grantee_changes_the_list(federation):
    pair = atlas, cms = federation[:2]
    secret, file = Did("atlas.shared", "secret"), Did("atlas.shared", "f")
    with atlas.bridge.database.writing() as tx:
        withdrawn.add(tx.connection, secret, atlas.now_ms)
    atlas.add_files("atlas.shared", ["f"])
    atlas.add_did(*secret.names)
    withdraw(atlas, secret)
    settle(pair)
    assert "secret" not in signed(cms)
    cms.publish(withdrawals.statement(secret, "", True), withdrawals.statement(file, "", True))
    settle(pair)
    assert stated(atlas) == stated(cms) == {} and listed(atlas) == {secret}
    withdraw(atlas, file)
    settle(pair)
    cms.publish(Retract(withdrawals.key(file)))
    settle(pair)
    assert stated(cms) == {file: ""} and listed(atlas) == {secret, file}


def test_a_reason_is_safe_to_print_and_other_values_have_no_effect(federation):
    atlas, cms, _ = federation
    for reason in ("two\nlines", "x" * 256):
        with pytest.raises(ConfigError, match="one line"):
            withdraw(atlas, D, reason=reason)
    values = {D: ("\x1b[2J", True, "a later part"), E: "text", C: (), F0: (1, 2)}
    atlas.publish(*(Assert(withdrawals.key(did), value) for did, value in values.items()))
    settle([atlas, cms])
    assert stated(cms) == {D: "?"}
