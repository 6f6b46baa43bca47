"""Tests that only held, distinct replicas of members that are heard are copies (R7.13, R7.16), that
no old word makes one (R7.17), and that no command relies on another (R7.18)."""

from __future__ import annotations

import socket
from contextlib import nullcontext

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.common.clocks import wall_ms
from nsync.common.failpoints import watched
from nsync.core.namespace import holds
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Retract
from nsync.errors import ConfigError
from nsync.instance.checks import Subject
from nsync.instance.dialogue import Dialogue
from nsync.preservation import unconfirmed
from nsync.preservation.copies import checks
from nsync.preservation.releasing import guard, marks
from nsync.preservation.releasing.outside import Outside
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.copies import count
from nsync.rucio_bridge.incoming.keeping.kept_copies import LockChoice
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.rucio_bridge.sums.summing import Sums
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.support.bridge import mirrors, storage
from tests.support.bridge.counts import FILES, D, agreed, counted, grant, sign, state
from tests.support.bridge.curating import causes, compare, settle_and_compare
from tests.support.bridge.held_copies import settings_of
from tests.support.bridge.releasing import InProcess, release
from tests.support.bridge.restoring import machines
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.fixed_keys import learn_documents
from tests.support.scenarios import daemons

__all__ = ["machines"]  # a fixture

AT_DISK = "rse_id = (SELECT id FROM rses WHERE rse = 'DISK')"
BURY = f"UPDATE replicas SET tombstone = created_at WHERE {AT_DISK}"


def mirrored(instances, *holders, files=3):
    instances[0].publish_dataset("atlas", "d", files=files)
    for at in holders:
        grant(instances[0], at)
        settle_and_compare([instances[0], at])
        mirrors.add(at, "atlas:d")
        mirrors.copy_all(at, [at])
    assert agreed(instances).copies == 1 + len(holders)


def reasons(dataset):
    return {f"{at.instance} {at.rse}": at.reason for held in dataset.holdings for at in held.rses if at.reason}


def offered(at, name="d.f0"):
    with at.bridge.database.reading() as tx:
        (file,) = count.Counting(Sums(tx)).of_files([Did("atlas", name)]).values()
        return {tx.rows.rses([rse_id])[rse_id].fact.instance: why for rse_id, why in file.reasons.items()}


def reap(at):
    daemons.judge_cleaner(at)
    return len(daemons.reaper(at))


# ---- held, distinct and heard


@pytest.mark.parametrize("files", [pytest.param(3, marks=pytest.mark.long), 70])
def test_files_that_wait_for_the_reaper_are_no_copy(either_pair, files):
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d", files=files)
    assert agreed([atlas, cms]).copies == 1
    atlas.edit("UPDATE replicas SET lock_cnt = 2, accessed_at = created_at")
    atlas.edit(BURY)
    assert atlas.query("SELECT count(*) FROM nsync_outbox") == [(0,)], "they were held all the time"
    atlas.edit("UPDATE replicas SET lock_cnt = 0")
    found = agreed([atlas, cms])
    assert (found.copies, reasons(found)) == (0, {"atlas DISK": "unlocked"})
    assert offered(cms) == {"atlas": "unlocked"}
    atlas.edit("UPDATE replicas SET tombstone = NULL")
    assert agreed([atlas, cms]).copies == 1


def test_a_public_file_follows_its_own_word(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    atlas.add_open_data("atlas", "d.f0")
    atlas.set_open_data("atlas", "d.f0", state=OpenDataDIDState.PUBLIC)
    assert agreed([atlas, cms], Did("atlas", "d.f0")).copies == 1
    atlas.edit(BURY)
    assert agreed([atlas, cms], Did("atlas", "d.f0")).copies == 0


def test_what_a_move_leaves_behind_costs_no_copy_unless_it_went_to_a_cache(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    storage.add_rse(atlas, storage.protocol("https"))
    storage.copy(atlas, FILES[:1])
    atlas.edit(f"{BURY} AND name = 'd.f0'")
    assert agreed([atlas, cms]).copies == 1
    storage.update(atlas, volatile=True)
    assert reasons(agreed([atlas, cms])) == {"atlas DISK": "unlocked", "atlas SE": "cache"}


def test_without_a_word_a_copy_counts_and_is_marked(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    assert not agreed([atlas, cms]).holdings[0].rses[0].is_assumed
    state(atlas, Retract(holds.hold_key(Rse("atlas", "DISK"), D)))
    cms.fetch(atlas)
    settle_and_compare([cms])
    assert counted(cms)["d"].copies == 1
    assert counted(cms)["d"].holdings[0].rses[0].is_assumed


def test_one_folder_is_one_copy_and_no_removal_deletes_the_original(federation):
    atlas, cms, belle2 = federation
    mirrored(federation, cms, belle2)
    ((scheme, host, prefix),) = atlas.query(f"SELECT scheme, hostname, prefix FROM rse_protocols WHERE {AT_DISK}")
    for at in (atlas, cms):
        storage.restart(at, StorageSettings(allowed=[f"{scheme}://{host}/"]))
    cms.edit(f"UPDATE rse_protocols SET hostname = :host, prefix = :prefix WHERE {AT_DISK}", host=host, prefix=prefix)
    found = agreed(federation)
    assert (found.copies, reasons(found)) == (2, {"cms DISK": "same-address"})
    with pytest.raises(ConfigError, match="the same file as at ATLAS_DISK"):
        mirrors.remove(cms, second_too=True)


@pytest.mark.parametrize(
    ("other_host", "is_same"),
    [(("b.test", "192.0.2.1"), True), (("a.test", "192.0.2.2"), True), (("b.test", "192.0.2.2"), False)],
    ids=["same IP address", "same canonical name", "another host"],
)
def test_no_removal_deletes_the_original_under_another_name_of_its_host(federation, monkeypatch, other_host, is_same):
    atlas, cms, _ = federation
    mirrored(federation, cms)
    dns = {"a.test": ("a.test", "192.0.2.1"), "b.test": other_host}
    for at, host in ((atlas, "a.test"), (cms, "b.test")):
        address = "scheme = 'https', impl = 'rucio.rse.protocols.webdav.Default', hostname = :host, prefix = '/open/'"
        at.edit(f"UPDATE rse_protocols SET {address} WHERE {AT_DISK}", host=host)
    agreed(federation)

    class WithDns(InProcess):
        aliases = Outside.aliases

    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: [(0, 0, 0, dns[host][0], (dns[host][1], 0))])
    with pytest.raises(ConfigError, match="the same file as at ATLAS_DISK") if is_same else nullcontext():
        mirrors.remove(cms, outside=WithDns(cms, [atlas]), second_too=True)


def test_a_silent_member_has_no_copy_and_makes_nothing_complete(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    assert causes([atlas, cms], D) == ["", ""]
    for days, copies, cause in ((6, 1, ""), (8, 0, "unreadable"), (0, 1, "")):
        now_ms = atlas.now_ms + days * 86_400_000
        PeerTable(cms.engine).save([PeerRecord("atlas", now_ms, atlas.now_ms, failures=1, since_ms=atlas.now_ms)])
        assert (causes([cms], D), counted(cms)["d"].copies) == ([cause], copies)
        assert offered(cms) == {"atlas": "" if copies else "silent"}


def test_a_member_that_only_dials_out_is_not_silent(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    assert causes([atlas, cms], D) == ["", ""]
    failing = PeerRecord("atlas", atlas.now_ms + 30 * 86_400_000, failures=1, since_ms=atlas.now_ms)
    for days, copies, cause in ((8, 0, "unreadable"), (6, 1, "")):
        PeerTable(cms.engine).save([failing._replace(called_ms=failing.written_ms - days * 86_400_000)])
        assert (causes([cms], D), counted(cms)["d"].copies) == ([cause], copies)


def test_a_holder_watches_the_data_of_a_home_that_is_gone(federation):
    atlas, cms, belle2 = federation
    mirrored(federation, cms)

    def said(at, check, **options):
        learn_documents(at.engine)
        with at.engine.connect() as connection:
            return [fault.text for fault in check(Subject(connection, wall_ms(), settings_of(at, **options)))]

    assert said(cms, checks.orphaned) == said(cms, checks.too_few, copies_min=3) == []
    silent = PeerRecord("atlas", atlas.now_ms + 8 * 86_400_000, atlas.now_ms, failures=1, since_ms=atlas.now_ms)
    for at in (cms, belle2):
        PeerTable(at.engine).save([silent])
        compare(at)
    (note,) = said(cms, checks.orphaned)
    assert "atlas:d has 1 copy, at cms, and should have 2; its owner atlas has been silent" in note
    assert said(cms, checks.too_few, copies_min=2) == [note]
    assert said(cms, checks.too_few) == said(cms, checks.orphaned, copies_min=1) == said(belle2, checks.orphaned) == []


def test_data_whose_only_replica_was_found_bad_are_not_complete(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    settle_and_compare([atlas, cms])
    sign(atlas, "d.f1")
    assert causes([atlas, cms], D) == ["unreadable"] * 2
    assert (offered(cms, "d.f0"), offered(cms, "d.f1")) == ({"atlas": ""}, {"atlas": "found-bad"})
    sign(atlas, ms=2000)
    assert causes([atlas, cms], D) == [""] * 2


@pytest.mark.parametrize("files", [pytest.param(3, marks=pytest.mark.long), 70])
def test_a_retraction_ends_a_copy_before_the_home_has_acknowledged_it(either, files):
    atlas, cms, belle2 = either
    atlas.publish_dataset("atlas", "d", files=files)
    grant(atlas, cms)
    names = [f"d.f{number}" for number in range(files)]
    storage.copy(cms, names, "DISK")
    assert agreed(either).copies == 2
    cms.edit(f"DELETE FROM replicas WHERE {AT_DISK} AND name <> 'd.f0'")
    assert agreed([cms, belle2]).copies == 1
    assert offered(belle2, "d.f1") == {"atlas": ""}
    assert belle2.query("SELECT count(*) FROM replicas") == [(2 * files,)], "the merge rule stays"
    storage.copy(cms, names[1:], "DISK")
    assert agreed([cms, belle2]).copies == 2


# ---- old statements and old rows


def test_an_undone_withdrawal_brings_back_no_deleted_copy(either):
    atlas, cms, belle2 = either
    mirrored(either, cms, belle2)
    withdraw(atlas, D)
    settle_and_compare(either)
    mirrors.remove(cms, last_too=True)
    assert reap(cms) == 3
    withdraw(atlas, D, undo=True)
    assert agreed([atlas, belle2]).copies == 2, "also before cms has heard of it"
    assert [held.organisation for held in agreed(either).holdings] == ["atlas", "belle2"]
    assert mirrors.add(cms, "atlas:d").report.amounts.copied.files == 0


def test_rows_from_a_backup_are_no_copy_until_their_bytes_are_found(either, machines):
    atlas, cms, _ = either
    mirrored([atlas, cms], cms)
    backup = machines.back_up(cms)
    mirrors.remove(cms, second_too=True)
    assert reap(cms) == 3
    assert agreed([atlas, cms]).copies == 1
    again = machines.start(backup, cms)
    settle_and_compare([atlas, again])
    with again.bridge.database.writing() as tx:
        audit.request(tx.connection, "a test")
    settle_and_compare([atlas, again])
    assert reasons(counted(again)["d"]) == {"cms DISK": "unconfirmed"}
    assert offered(atlas) == {"atlas": ""}
    assert "unconfirmed" in mirrors.problems(again)
    with storage.subject_of(again) as subject:
        assert [fault.things for fault in unconfirmed.faults(subject)] == [3]

    database = again.bridge.database
    assert unconfirmed.confirm(database, Dialogue(), outside=InProcess(again, down=["cms"])) == (0, 3)
    with pytest.raises(ConfigError, match="not a tape"):
        unconfirmed.confirm(database, Dialogue(), ["DISK"])
    assert unconfirmed.confirm(database, Dialogue(), outside=InProcess(again)) == (3, 0)
    assert agreed([atlas, again]).copies == 2
    assert not mirrors.problems(again)


def test_two_copies_of_a_machine_do_not_correct_each_other_for_ever(federation, machines):
    atlas, cms, _ = federation
    atlas.publish_dataset("atlas", "d")
    settle_and_compare([atlas, cms])
    clone = machines.start(machines.back_up(atlas), atlas)
    clone.edit(BURY)
    for _ in range(4):
        settle([atlas, clone, cms])
        has_signed = [compare(atlas), compare(clone)]
    assert has_signed == [False, False]


# ---- releasing copies


def test_a_copy_that_does_not_answer_rightly_is_none(sqlite_pair):
    atlas, cms = sqlite_pair
    mirrored([atlas, cms], cms)
    for fault, why in (("down", "ATLAS_DISK fails"), ("rotten", "ATLAS_DISK fails"), ("unheard", "no exchange")):
        with pytest.raises(ConfigError, match=f"last copy of 3 files.*{why}"):
            mirrors.remove(cms, second_too=True, outside=InProcess(cms, [atlas], **{fault: ["atlas"]}))
    assert reap(cms) == 0
    assert agreed([atlas, cms]).copies == 2


@pytest.mark.parametrize("is_suspended", [False, True])
def test_of_two_that_let_go_at_once_one_keeps_its_copy(federation, is_suspended):
    atlas, cms, belle2 = federation
    mirrored(federation, cms, belle2)
    if is_suspended:
        atlas.set_open_data("atlas", "d", state=OpenDataDIDState.SUSPENDED)
        settle_and_compare(federation)
    others = [belle2]

    def let_belle2_go(point):  # after cms has looked, and before it has signed
        if point == "release-announced" and others:
            mirrors.remove(others.pop(), second_too=True, outside=InProcess(belle2, down=["atlas"]))

    with watched(let_belle2_go), pytest.raises(ConfigError, match="BELLE2_DISK do not count: their holder is ending"):
        mirrors.remove(cms, second_too=True, outside=InProcess(cms, [belle2], down=["atlas"]))
    assert (reap(cms), reap(belle2)) == (0, 3)


def test_a_second_copy_counts_only_if_it_is_read_too(federation):
    _, cms, belle2 = federation
    mirrored(federation, cms, belle2)
    with pytest.raises(ConfigError, match=r"BELLE2_DISK fails.*--second-copies"):
        mirrors.remove(cms, outside=InProcess(cms, [federation[0], belle2], rotten=["belle2"]))


def test_files_that_arrive_while_the_other_copies_are_read_are_guarded_too(federation, monkeypatch):
    monkeypatch.setattr(guard, "FRESH_S_MAX", 0)
    atlas, cms, belle2 = federation
    mirrored(federation, belle2)
    grant(atlas, cms)
    settle_and_compare(federation)
    mirrors.add(cms, scope="atlas")
    mirrors.copy_all(cms, federation)

    def copy_more(point):
        if point == "release-announced":
            atlas.publish_dataset("atlas", "later", files=2)
            mirrors.run_node(cms, federation)
            mirrors.copy_all(cms, [cms])

    with watched(copy_more), pytest.raises(ConfigError, match="--second-copies") as refusal:
        mirrors.remove(cms, outside=InProcess(cms, [atlas, belle2]))
    assert "atlas:later.f" in str(refusal.value)
    assert reap(cms) == 0


@pytest.mark.long
def test_a_copy_counts_again_after_a_killed_command_and_under_a_new_rule(either_pair):
    atlas, cms = either_pair
    mirrored([atlas, cms], cms)
    killed = marks.ReleaseMarks(cms.bridge.database)
    killed.add([LockChoice(str(rule_id)) for (rule_id,) in cms.query("SELECT id FROM rules")])
    killed.announce()
    marks.tidy(cms.bridge.database, wall_ms())
    assert reasons(agreed([atlas, cms])) == {"cms DISK": "ending"}
    marks.tidy(cms.bridge.database, wall_ms() + marks.LEASE_MS + 1)
    assert agreed([atlas, cms]).copies == 2
    with pytest.raises(ConfigError, match="was stalled"):
        killed.renew()

    mirrors.remove(cms, second_too=True)
    assert agreed([atlas, cms]).copies == 1, "although the judge has not removed the locks yet"
    mirrors.add(cms, "atlas:d")
    assert reap(cms) == 0
    marks.tidy(cms.bridge.database, wall_ms())
    assert agreed([atlas, cms]).copies == 2


def test_a_kept_file_is_released_only_if_the_home_sends_it(federation):
    atlas, cms, belle2 = federation
    mirrored(federation, cms, belle2)
    atlas.set_open("atlas", "d", True)
    atlas.detach("atlas", "d", [("atlas", "d.f0")])
    settle_and_compare(federation)
    with pytest.raises(ConfigError, match=r"last copy of 1 file.*in no shared dataset"):
        release(cms, "atlas:d.f0", outside=InProcess(cms, down=["atlas"]))
    assert release(cms, "atlas:d.f0") == (1, 0)


def test_own_data_whose_last_replicas_can_be_reaped_are_reported_without_a_minimum(either_pair):
    atlas = either_pair[0]

    def faults():
        with atlas.engine.connect() as connection:
            return [fault.text for fault in checks.too_few(Subject(connection, wall_ms(), settings_of(atlas)))]

    mirrored([atlas])
    assert faults() == []
    atlas.edit(BURY)
    assert agreed([atlas]).copies == 0
    (fault,) = faults()
    assert fault.startswith("atlas:d has no copy")
