"""Tests that a withdrawal is followed through, at its home and at the holders (R7.10)."""

from __future__ import annotations

from contextlib import closing

import pytest
from rucio.core.rule import delete_rule
from rucio.db.sqla.constants import DIDType

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.heads import PeerStatusReport, WithdrawnHoldings
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Assert, Retract
from nsync.curation import withdrawn_data
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.preservation import unconfirmed
from nsync.rucio_bridge.incoming.keeping import kept_copies
from nsync.rucio_bridge.status import waiting_states
from nsync.signing import verify
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.protocol import headers
from tests.support.bridge.bystanders import Bystanders
from tests.support.bridge.curating import causes, compare, signed, verdict
from tests.support.bridge.deletion_worlds import build, parse
from tests.support.bridge.kept_copies import deleted, found, kept, mirror
from tests.support.bridge.releasing import InProcess
from tests.support.bridge.restoring import NEXT_KEY, adopt
from tests.support.bridge.restoring import machines as machines
from tests.support.bridge.taking_back import audited, change, publish, withdraw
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


@pytest.mark.parametrize("links_max", [1000, pytest.param(1, marks=pytest.mark.long)], ids=["whole", "in parts"])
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
    assert listed(again) == {D, E}
    assert states(again) == {"d": "S", "e": "S"}
    assert cms.names(SCOPE) == set()
    assert not any("conflict publish" in reason for reason in again.parked().values())

    again.edit("UPDATE dids_opendata SET state = 'P'")
    settle(pair)
    assert cms.names(SCOPE) == set()
    for did in (D, E):
        assert withdraw(again, did, undo=True).shared
    unconfirmed.confirm(again.bridge.database, Dialogue(), outside=InProcess(again))
    for did in (D, E):
        assert causes(pair, did) == ["", ""]
        assert len(cms.children(*did.names)) == 3
    assert stated(cms) == {}
    assert again.parked() == {}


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
    assert listed(again) == {F0}
    assert states(again) == states(cms) == {"d": "P", "e": "P"}
    assert again.children(*D.names) == {"d.f1", "d.f2"}
    assert deleted(again) == set()


def test_a_restored_home_is_not_offered_to_publish_a_withdrawn_file(federation, machines):
    atlas, cms, _ = federation
    atlas.publish_dataset(*D.names)
    settle([atlas, cms])
    again = machines.start(machines.back_up(atlas), atlas)
    change(atlas, D, detach=[F0])
    settle([atlas, cms])
    settle([again, cms])
    assert any("conflict publish" in reason for reason in again.parked().values())
    withdraw(atlas, F0)
    settle([atlas, cms])
    settle([again, cms])
    assert [reason for reason in again.parked().values() if "conflict publish" in reason] == []
    again.bridge.retry_parked(again.now_ms)
    assert again.children(*D.names) == {"d.f1", "d.f2"}


def test_an_undo_at_a_restored_home_brings_back_nothing_that_had_left_before(federation, machines):
    atlas, cms, _ = federation
    atlas.publish_dataset(*D.names)
    settle([atlas, cms])
    backup = machines.back_up(atlas)
    change(atlas, D, detach=[F0, F1])
    settle([atlas, cms])
    for did in (F1, D):
        withdraw(atlas, did)
    settle([atlas, cms])
    pair = again, _ = machines.start(backup, atlas), cms
    settle(pair)
    again.bridge.retry_parked(again.now_ms)
    again.edit("UPDATE dids_opendata SET state = 'P'")
    for did in (F1, D):
        withdraw(again, did, undo=True)
    audited(pair)
    assert cms.names(SCOPE) == {"d", "d.f2"}
    publish(again, E, [F1])
    settle(pair)
    assert cms.children(*E.names) == {"d.f1"}, "its own undo has released it"


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_a_restored_home_suspends_what_an_earlier_release_has_withdrawn(federation, machines, is_in_backup):
    """A state that the backup lacks waits as SUSPENDED, and never becomes PUBLIC (R7.21)."""
    atlas, cms, _ = federation
    backup = None if is_in_backup else machines.back_up(atlas)
    atlas.publish_dataset(*D.names)
    atlas.work()
    backup = backup or machines.back_up(atlas)
    with atlas.bridge.database.writing() as tx:
        withdrawn.add(tx.connection, D, atlas.now_ms)
    audited([atlas, cms])
    again = machines.start(backup, atlas)
    settle([again, cms])
    assert stated(cms) == {}
    assert states(again) == {"d": "S"}
    with again.engine.connect() as connection:
        assert waiting_states.count(connection) == 0
    withdraw(again, D, reason="said later")
    settle([again, cms])
    assert stated(cms) == {D: "said later"}


@pytest.fixture
def heir(template_database, tmp_path):
    (tmp_path / "heir").mkdir()
    with closing(Instance(template_database, tmp_path / "heir", "belle2", durable=False)) as made:
        made.name = "atlas-heir"
        yield made


def with_heir():
    """Returns the documents in which atlas has a second instance."""
    instances = [
        {"name": name, "url": f"https://{name}.example.org", "keys": [key_entry(CHARTER.federation, name, key)]}
        for name, key in (("atlas", KEYS["atlas"]), ("atlas-heir", NEXT_KEY))
    ]
    second = manifest(CHARTER.federation, "atlas", 2, instances)
    return known([second], KnownDocuments.read(charter_document(), verify)).text()


def test_an_heir_learns_what_its_predecessor_has_withdrawn(sqlite_pair, heir):
    atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    atlas.work()
    withdraw(atlas, D)
    settle([atlas, cms])
    adopt([cms, heir], with_heir())
    settle([heir, cms])
    assert listed(heir) == {D}
    assert states(heir) == {}
    heir.publish_dataset(*D.names)  # as a repeated import would
    settle([heir, cms])
    assert cms.names(SCOPE) == set()
    assert withdraw(heir, D, undo=True).shared
    settle([heir, cms])
    assert states(cms) == {"d": "P"}
    assert stated(cms) == {}


def test_a_sidecar_does_not_publish_what_another_instance_has_suspended_and_withdrawn(sqlite_pair, heir, monkeypatch):
    pair = atlas, _ = sqlite_pair[0], heir
    atlas.publish_dataset(*D.names)
    adopt(pair, with_heir())
    settle(pair)
    heir.edit("UPDATE dids_opendata SET state = 'S'")  # the withdrawal signs no waiting change
    withdraw(heir, D)
    settle(pair)
    monkeypatch.setattr("nsync.rucio_bridge.withdrawal.withdrawing.is_sidecar", lambda: True)
    withdraw(atlas, D, undo=True)
    assert states(atlas) == {"d": "S"}


def test_what_was_never_shared_is_not_named_and_no_grantee_changes_the_list(sqlite_pair):
    pair = atlas, cms = sqlite_pair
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
    assert stated(atlas) == stated(cms) == {}
    assert listed(atlas) == {secret}
    withdraw(atlas, file)
    settle(pair)
    cms.publish(Retract(withdrawals.key(file)))
    settle(pair)
    assert stated(cms) == {file: ""}
    assert listed(atlas) == {secret, file}


def test_a_reason_is_safe_to_print_and_other_values_have_no_effect(sqlite_pair):
    atlas, cms = sqlite_pair
    for reason in ("two\nlines", "x" * 256):
        with pytest.raises(ConfigError, match="one line"):
            withdraw(atlas, D, reason=reason)
    values = {D: ("\x1b[2J", True, "a later part"), E: "text", C: (), F0: (1, 2)}
    atlas.publish(*(Assert(withdrawals.key(did), value) for did, value in values.items()))
    settle([atlas, cms])
    assert stated(cms) == {D: "?"}


# ---- the holders

WORD = PeerStatusReport(bytes(16), 0, 0, 0, ())


def answer_of(peer, holdings=None):
    word = WORD._replace(withdrawn=holdings or withdrawn_data.answer(peer.bridge.database))
    return PeerRecord(peer.name, 1, 1, compared=headers.decode_status_report(headers.encode_status_report(word)))


def holders(home, *answers):
    """Returns what the home makes of some answers about its first withdrawal."""
    peer_table.PeerTable(home.engine).save(answers)
    running_nodes.write(home.engine, running_nodes.NodeRecord(running_nodes.this_process(), home.now_ms, False, ""))
    with home.bridge.database.reading() as tx:
        report = withdrawn_data.report(tx, home.now_ms)[0]
    return {holder.instance: (holder.holds, holder.dids, holder.files) for holder in report.holders}


def test_the_home_sees_a_mirror_until_its_bytes_and_rows_are_gone(either):
    atlas, cms, belle2 = either
    atlas.publish_dataset(*D.names)
    settle(either)
    rule = mirror(cms, D, locked=False)
    withdraw(atlas, D, reason="consent is missing")
    settle(either)
    assert deleted(cms) == set()
    assert holders(atlas, answer_of(cms), answer_of(belle2)) == {"cms": ("bytes", 4, 3), "belle2": ("nothing", 0, 0)}
    said = found(cms, either)
    assert "withdrawn-copy" in said
    assert "last-copy" not in said
    assert "consent is missing" in cms.parked()[F0]

    with cms.bridge.database.writing() as tx:
        kept_copies.release(tx.session, [str(D)])
    assert len(deleted(cms)) == 3
    cms.bridge.retry_parked(cms.now_ms)
    assert holders(atlas, answer_of(cms))["cms"] == ("rows", 1, 0)
    with cms.session() as session:
        delete_rule(rule, session=session)
    cms.bridge.retry_parked(cms.now_ms)
    assert holders(atlas, answer_of(cms))["cms"] == ("nothing", 0, 0)
    assert cms.names(SCOPE) == set()


def test_a_copy_of_an_archive_is_never_taken_for_nothing_of_its_member(federation):
    atlas, cms, belle2 = federation
    build(atlas, cms, parse("f, packed; z > f; d > z, PUBLIC"))
    mirror(cms, D)
    for name in ("f", "z.zip"):
        withdraw(atlas, Did(SCOPE, name))
        settle(federation)
        said = holders(atlas, answer_of(cms), answer_of(belle2))
        assert (said["cms"][0], said["cms"][2], said["belle2"][0]) == ("bytes", 1, "nothing")
        assert held_at(cms)[Did(SCOPE, name)] == ("bytes", (Did(SCOPE, "z.zip"),) if name == "f" else ())


def held_at(peer):
    with peer.bridge.database.reading() as tx:
        return {report.did: (report.holders[0].holds, report.archives) for report in withdrawn_data.of_others(tx)}


def test_a_holder_counts_the_bytes_in_an_archive_of_its_user(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    users = Bystanders(cms)
    users.archive("own.zip", F0)
    withdraw(atlas, D)
    settle(pair)
    assert held_at(cms) == {D: ("bytes", (Did(users.scope, "own.zip"),))}


def test_an_old_silent_or_cut_answer_is_never_taken_for_nothing(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    for did in (D, E):
        atlas.publish_dataset(*did.names)
    settle(pair)
    before_any = answer_of(cms)
    withdraw(atlas, E)
    settle(pair)
    before_this = answer_of(cms)
    atlas.bridge.publisher.links_max = 1
    withdraw(atlas, D)
    cms.fetch(atlas)
    with cms.bridge.database.writing_rucio() as tx:
        cms.bridge._applier.apply_one(tx, cms.now_ms)
    assert D in stated(cms)
    halfway = answer_of(cms)
    settle(pair)
    current = answer_of(cms)
    many = tuple((f"{number:016x}", 1, 1) for number in range(200))
    cut = answer_of(cms, WithdrawnHoldings(current.compared.withdrawn.digest, len(many), many))
    assert 50 < len(cut.compared.withdrawn.counts) < 200
    assert holders(atlas, current)["cms"] == ("nothing", 0, 0)
    silent, older = current._replace(failures=1), current._replace(version="0.7.0")
    for answer in (before_any, before_this, halfway, silent, older, cut):
        assert set(holders(atlas, answer).values()) == {("cannot tell", None, None)}


@pytest.mark.parametrize("value", ["1", "[]", '["x",0,[]]', f'["{"0" * 32}",1,[[1,2,3]]]', f'["{"0" * 32}",-1,[]]'])
def test_a_malformed_answer_counts_as_none(value):
    assert headers.decode_status_report(f'{headers.encode_status_report(WORD)[:-1]},"withdrawn":{value}}}') == WORD


def test_a_loss_is_not_taken_for_a_withdrawal(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.add_files(SCOPE, ["d.f0", "d.f1"])
    atlas.add_did(*D.names)
    atlas.attach(*D.names, [F0.names, F1.names])
    publish(atlas, E, [F1])
    publish(atlas, C, [D, E], DIDType.CONTAINER)
    settle(pair)
    mirror(cms, C)
    withdraw(atlas, C)
    change(atlas, E, detach=[F1])
    settle(pair)
    assert {did: file.withdrawn for did, file in kept(cms).items()} == {str(F0): True, str(F1): False}
    assert {"withdrawn-copy", "last-copy"} <= found(cms, pair).keys()
    withdraw(atlas, F1)
    settle(pair)
    cms.bridge.retry_parked(cms.now_ms)
    assert "last-copy" not in found(cms, pair)


def test_a_kept_row_that_a_user_has_published_is_suspended_again_and_no_longer_reported(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    mirror(cms, D)
    withdraw(atlas, D)
    settle(pair)
    cms.edit("UPDATE dids_opendata SET state = 'P'")
    cms.work()
    compare(cms)
    assert verdict(cms, D).state == "incomplete"
    cms.bridge.retry_parked(cms.now_ms)
    compare(cms)
    assert states(cms) == {"d": "S"}
    assert verdict(cms, D) is None


def test_an_undo_at_once_ends_the_advice_to_delete_what_does_not_come_back(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    mirror(cms, D)
    withdraw(atlas, D)
    settle(pair)
    atlas.edit("UPDATE dids_opendata SET state = 'S'")
    withdraw(atlas, D, undo=True)
    settle(pair)
    assert not kept(cms)[str(F0)].withdrawn
    cms.bridge.retry_parked(cms.now_ms)
    assert not kept(cms)[str(F0)].withdrawn


def test_a_sidecar_shares_inherited_data_again_that_no_public_collection_holds(sqlite_pair, monkeypatch):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset(*D.names)
    settle(pair)
    change(atlas, D, detach=[F0])
    settle(pair)
    monkeypatch.setattr("nsync.rucio_bridge.withdrawal.withdrawing.is_sidecar", lambda: True)
    withdraw(atlas, F0)
    assert withdraw(atlas, F0, undo=True).shared
    audited(pair)
    assert F0.name in cms.names(SCOPE)
