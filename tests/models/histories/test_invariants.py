"""Tests of the numbered promises to Rucio, each with the shortest story that shows it.

The databases are real ones of Rucio, on SQLite and PostgreSQL. The promises must also hold after
random histories (test_histories.py).
"""

from __future__ import annotations

from typing import Any

from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata
from rucio.core.rse import get_rse_id
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import update

from nsync.core.catalogue.collections import CLOSED_RULE, TYPES_RULE
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Did, Identity, Replica, Rse
from nsync.core.namespace.ops import Assert, Retract
from tests.support.bridge.restoring import adopt, amended
from tests.support.databases.instances import Instance, everything, settle
from tests.support.fixed_keys import charter_document
from tests.support.merge_rules import DOI_RULE, IDENTITY_RULE
from tests.support.scenarios.invariants import (
    check_counters,
    check_no_orphans_and_no_broken_rows,
    check_sizes_of_closed_collections,
)
from tests.support.scenarios.steps import Story, local_rows
from tests.support.scenarios.user_actions import Act, abacus, conveyor, judge_evaluator, reaper, undertaker

SHARED = "atlas.shared"
PUBLIC, SUSPENDED = OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED
REGISTERED = "SELECT name, did_type, bytes, adler32 FROM dids WHERE scope = :scope ORDER BY name"


def rules(instance: Instance, fact: Any) -> list[str]:
    """Returns the rules that the conflicts about `fact` name."""
    return [conflict.rule for conflict in instance.conflicts().get(fact, [])]


def same_rows(instances: list[Instance]) -> bool:
    first, *others = (instance.rows() for instance in instances)
    return all(rows == first for rows in others)


def foreign_replicas(instance: Instance) -> list[tuple[Any, ...]]:
    return instance.query(
        "SELECT r.scope, r.name, s.rse, r.bytes, r.adler32, r.state, r.tombstone, s.availability_write,"
        " s.availability_delete FROM replicas r JOIN rses s ON s.id = r.rse_id JOIN rse_attr_map a ON a.rse_id = s.id"
        " AND a.key = 'nsync_origin' ORDER BY 1, 2, 3"
    )


def a_dataset(instance: Instance, scope: str, name: str = "d1", files: int = 2) -> None:
    """Makes an open dataset with the files f0, f1, …"""
    instance.add_files(scope, [f"f{i}" for i in range(files)])
    instance.add_did(scope, name)
    instance.attach(scope, name, [(scope, f"f{i}") for i in range(files)])


def test_invariant_01_a_name_has_one_type(either: list[Instance]) -> None:
    """A DID has one type for ever. If two instances give it different types at the same time, all
    instances show the same one. It is parked where the other type is."""
    atlas, cms, belle2 = either
    x, y = Did(SHARED, "x"), Did(SHARED, "y")
    belle2.add_did(SHARED, "x", DIDType.CONTAINER)
    belle2.add_did(SHARED, "y", DIDType.CONTAINER)
    belle2.attach(SHARED, "x", [(SHARED, "y")])
    belle2.work()
    cms.add_did(SHARED, "x")
    settle([atlas, cms])
    atlas.add_did("atlas", "anything")
    settle(either)
    for instance in either:
        entry = instance.catalogue()[x]
        assert isinstance(entry, DidEntry)
        assert entry.identity.type == "D"
        assert rules(instance, x) == [IDENTITY_RULE]
        assert rules(instance, Attachment(x, y)) == [TYPES_RULE]
        assert Attachment(x, y) not in instance.catalogue()
    assert belle2.query("SELECT did_type FROM dids WHERE name = 'x'") == [("C",)]
    assert "exists here as container" in belle2.parked()[x]
    assert atlas.children(SHARED, "x") == cms.children(SHARED, "x") == set()


def test_invariant_02_the_bytes_of_a_file_are_one_for_ever(either: list[Instance]) -> None:
    """The size and checksums of a file never change. If others appear, a conflict reports them, and
    nothing is overwritten."""
    atlas, cms, belle2 = either
    cms.now_ms += 60_000  # so the stamps of belle2 are earlier
    cms.add_files(SHARED, ["f1"], 1, "00000001")
    cms.work()
    belle2.add_files(SHARED, ["f1"], 2, "00000002")
    belle2.work()
    atlas.fetch(cms)
    atlas.work()
    atlas.add_did("atlas", "anything")  # with this op the home has seen the file of cms, and not the one of belle2
    atlas.work()
    settle(either)
    f1 = Did(SHARED, "f1")
    assert [rules(instance, f1) for instance in either] == [[IDENTITY_RULE]] * 3
    assert [i.query(REGISTERED, scope=SHARED) for i in (atlas, cms)] == [[("f1", "F", 1, "00000001")]] * 2
    assert belle2.query(REGISTERED, scope=SHARED) == [("f1", "F", 2, "00000002")], (
        "belle2 keeps its own file, which fits its replica"
    )
    assert {fact for fact in atlas.catalogue() if isinstance(fact, Replica)} == {Replica(f1, Rse("cms", "DISK"))}


def test_invariant_02_a_name_that_was_removed_keeps_its_bytes(either: list[Instance]) -> None:
    """This holds after a file was removed. If a new file of the same name has another content, it
    is not shared."""
    atlas, cms, belle2 = either
    atlas.add_files("atlas", ["f1"], 1, "00000001")
    settle(either)
    atlas.delete_replicas("atlas", ["f1"])
    settle(either)
    assert [instance.names("atlas") for instance in either] == [set()] * 3
    atlas.add_files("atlas", ["f1"], 2, "00000002")
    settle(either)
    assert [rules(instance, Did("atlas", "f1")) for instance in either] == [[IDENTITY_RULE]] * 3
    assert atlas.query(REGISTERED, scope="atlas") == [("f1", "F", 2, "00000002")]
    assert all(
        ("f1", "F", 2, "00000002") not in instance.query(REGISTERED, scope="atlas") for instance in (cms, belle2)
    )


def test_invariant_03_what_was_deleted_comes_back_by_no_replay(either: list[Instance]) -> None:
    """What was deleted stays deleted, even if old segments arrive late or again."""
    atlas, cms, belle2 = either
    a_dataset(atlas, "atlas")
    settle([atlas, cms])
    first = atlas.frames()
    atlas.detach("atlas", "d1", [("atlas", "f0"), ("atlas", "f1")])
    atlas.delete_did("atlas", "d1")
    atlas.delete_replicas("atlas", ["f0", "f1"])
    settle([atlas, cms])
    assert cms.names("atlas") == set()
    belle2.bridge.peer_log.receive(first, "cms")
    belle2.work()
    settle(either)
    for instance in either:
        instance.bridge.peer_log.receive(first, "cms")
        instance.work()
    assert [instance.names("atlas") for instance in either] == [set()] * 3
    assert [foreign_replicas(instance) for instance in either] == [[]] * 3


def test_invariant_04_contents_are_whole_legal_and_acyclic(either: list[Instance]) -> None:
    """Both ends of each attachment exist, and their types fit. A dataset holds only files. A
    container holds datasets or containers, and not both. Attachments of several instances make no
    cycle."""
    atlas, cms, belle2 = either
    for name in ("c1", "c2", "c3", "c"):
        atlas.add_did(SHARED, name, DIDType.CONTAINER)
    settle(either)
    for instance, parent, child in ((atlas, "c1", "c2"), (cms, "c2", "c3"), (belle2, "c3", "c1")):
        instance.attach(SHARED, parent, [(SHARED, child)])
        instance.work()
    cms.add_did(SHARED, "d")
    cms.attach(SHARED, "c", [(SHARED, "d")])
    belle2.add_did(SHARED, "e", DIDType.CONTAINER)
    belle2.attach(SHARED, "c", [(SHARED, "e")])
    settle(either)
    edges = [instance.query("SELECT name, child_name FROM contents ORDER BY 1, 2") for instance in either]
    assert edges[0] == edges[1] == edges[2]
    cycle = {("c1", "c2"), ("c2", "c3"), ("c3", "c1")}
    assert len(cycle & set(edges[0])) == 2, "all instances hide the same one of the three"
    assert len([edge for edge in edges[0] if edge[0] == "c"]) == 1
    assert same_rows(either)


def test_invariant_04_a_file_holds_nothing_and_what_lacks_an_end_waits(either: list[Instance]) -> None:
    """This also holds against statements that no Rucio would make."""
    atlas, cms, belle2 = either
    cms.add_did("cms", "d1")
    cms.add_files("cms", ["f1", "f2"])
    settle(either)
    d1, f1, f2, nothing = (Did("cms", name) for name in ("d1", "f1", "f2", "nothing"))
    wrong = [Attachment(f1, f2), Attachment(d1, d1), Attachment(d1, nothing), Attachment(nothing, f1)]
    cms.publish(*(Assert(edge, True) for edge in wrong))
    settle(either)
    for instance in either:
        assert instance.query("SELECT * FROM contents") == []
    assert same_rows(either)
    assert atlas.parked() == belle2.parked() == {}


def test_invariant_05_nothing_is_attached_after_a_close(either: list[Instance]) -> None:
    """Nothing is attached to a closed collection. If a file is attached at the same time as the
    close, all instances decide the same."""
    atlas, cms, belle2 = either
    a_dataset(atlas, SHARED)
    cms.add_files(SHARED, ["seen", "unseen"])
    settle(either)
    cms.attach(SHARED, "d1", [(SHARED, "seen")])
    settle([atlas, cms])
    atlas.set_open(SHARED, "d1", False)
    cms.attach(SHARED, "d1", [(SHARED, "unseen")])
    settle(either)
    assert [instance.children(SHARED, "d1") for instance in either] == [{"f0", "f1", "seen"}] * 3
    assert [rules(i, Attachment(Did(SHARED, "d1"), Did(SHARED, "unseen"))) for i in either] == [[CLOSED_RULE]] * 3
    assert same_rows(either)
    assert belle2.query("SELECT length, bytes FROM dids WHERE name = 'd1'") == [(3, 30)]


def test_invariant_06_sizes_of_closed_collections_are_sums_of_their_content(either: list[Instance]) -> None:
    """The bytes, length and events of a closed collection are the sums of its content. Each
    instance computes them itself."""
    _atlas, cms, _belle2 = either
    a_dataset(cms, "cms", files=3)
    cms.add_did("cms", "c1", DIDType.CONTAINER)
    cms.attach("cms", "c1", [("cms", "d1")])
    with cms.session() as session:
        for i in range(3):
            core_did.set_metadata(InternalScope("cms"), f"f{i}", "events", 10 + i, session=session)
    for name in ("d1", "c1"):
        cms.set_open("cms", name, False)
    settle(either)
    query = "SELECT name, length, bytes, events FROM dids WHERE did_type <> 'F' ORDER BY name"
    whole = [("c1", 3, 30, 33), ("d1", 3, 30, 33)]
    assert [instance.query(query) for instance in either] == [whole] * 3
    cms.delete_replicas("cms", ["f2"])  # Rucio does not update the sizes of d1, and deletes c1
    settle(either)
    assert [instance.query(query) for instance in either] == [
        [("d1", 2, 20, 21)],
        [("d1", 3, 30, 33)],
        [("d1", 2, 20, 21)],
    ]
    cms.set_open("cms", "d1", True)  # nsync changes no row at the origin; Rucio counts at the next close
    cms.set_open("cms", "d1", False)
    check_sizes_of_closed_collections(Story(either))


def test_invariant_06_other_metadata_leave_the_events_of_a_collection(either: list[Instance]) -> None:
    """The sums stay when other metadata of the collection change."""
    _, cms, _ = either
    a_dataset(cms, "cms", files=2)
    with cms.session() as session:
        core_did.set_metadata(InternalScope("cms"), "f0", "events", 7, session=session)
    cms.set_open("cms", "d1", False)
    settle(either)
    with cms.session() as session:
        core_did.set_metadata(InternalScope("cms"), "d1", "campaign", "mc23", session=session)
    settle(either)
    assert [instance.query("SELECT campaign, events FROM dids WHERE name = 'd1'") for instance in either] == [
        [("mc23", 7)]
    ] * 3


def test_invariant_07_public_data_are_closed_and_suspension_wins(either: list[Instance]) -> None:
    """PUBLIC data are closed. If data are made PUBLIC and SUSPENDED at the same time, they are
    SUSPENDED. They never become a draft again."""
    atlas, cms, _ = either
    atlas.publish_dataset(SHARED, "d1")
    settle(either)
    state = (
        "SELECT o.state, d.is_open FROM dids_opendata o JOIN dids d ON d.scope = o.scope AND d.name = o.name WHERE"
        " d.name = 'd1'"
    )
    assert [instance.query(state) for instance in either] == [[("P", False)]] * 3
    atlas.set_open(SHARED, "d1", True)  # Rucio lets an admin do so
    settle(either)
    assert [instance.query(state) for instance in either[1:]] == [[("P", False)]] * 2
    atlas.set_open(SHARED, "d1", False)
    settle(either)
    cms.set_open_data(SHARED, "d1", state=SUSPENDED)
    settle([cms, atlas])
    atlas.set_open_data(SHARED, "d1", state=PUBLIC)
    atlas.work()
    cms.publish(Assert(keys.Attribute(Did(SHARED, "d1"), "opendata"), "SUSPENDED"))
    settle(either)
    assert [instance.query(state) for instance in either] == [[("S", False)]] * 3
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE dids_opendata SET state = 'D'")
    settle(either)
    # Rucio itself gets such a row only if the DID is erased and made again, which ends the state.
    assert [instance.query(state) for instance in either[1:]] == [[]] * 2


def test_invariant_07_a_doi_and_a_record_name_one_did(either: list[Instance]) -> None:
    """A DOI names only one DID, and so does a record id."""
    atlas, cms, belle2 = either
    for instance, name in ((belle2, "late"), (cms, "own")):
        instance.publish_dataset(instance.name, name, doi="10.5072/CMS.1")
        with instance.session() as session:
            opendata.update_opendata_did(scope=InternalScope(instance.name), name=name, record_id=7, session=session)
        instance.work()
    settle(either)
    assert [instance.query("SELECT name FROM dids_opendata_doi") for instance in (atlas, cms)] == [[("own",)]] * 2
    assert [len(instance.query("SELECT name FROM dids_opendata_record")) for instance in either] == [1] * 3
    assert [len(rules(i, Did("belle2", "late")) + rules(i, Did("cms", "own"))) for i in either] == [2] * 3
    assert [rules(instance, Did("belle2", "late")).count(DOI_RULE) for instance in either] == [1] * 3


def test_invariant_08_foreign_replicas_are_read_only(either_pair: list[Instance]) -> None:
    """An available replica at an RSE of another instance has no tombstone, and has the size and
    checksums of its file. Rucio can only read there."""
    atlas, cms = either_pair
    a_dataset(cms, "cms")
    settle(either_pair)
    before = foreign_replicas(atlas)
    assert before == [("cms", f"f{i}", "CMS_DISK", 10, "00000001", "A", None, False, False) for i in range(2)]
    for daemon in (abacus, reaper, undertaker, judge_evaluator):
        daemon(atlas)
    settle(either_pair)
    assert foreign_replicas(atlas) == before
    with atlas.session() as session:
        rse_id = get_rse_id("CMS_DISK", session=session)
        doors = session.execute(models.RSEProtocol.__table__.select()).all()
    its = [door for door in doors if door.rse_id == rse_id]
    changing = {(d.write_lan, d.write_wan, d.delete_lan, d.delete_wan, d.third_party_copy_write) for d in its}
    assert changing == {(None,) * 5}, "only None turns an operation off; 0 is the best priority"


def with_a_rule(either: list[Instance]) -> str:
    """Gives belle2 a rule on dataset d1 of cms, and the copies that the rule asks for. Returns the
    id of the rule."""
    _, cms, belle2 = either
    a_dataset(cms, "cms")
    settle(either)
    rule = belle2.add_rule("cms", "d1")
    conveyor(belle2)
    settle(either)
    return rule


def test_invariant_09_locks_are_counted(either: list[Instance]) -> None:
    """The lock_cnt of a replica is the number of its locks."""
    _, cms, belle2 = either
    with_a_rule(either)
    cms.add_files("cms", ["f9"])
    cms.attach("cms", "d1", [("cms", "f9")])
    cms.detach("cms", "d1", [("cms", "f0")])
    settle(either)
    judge_evaluator(belle2)
    settle(either)
    check_no_orphans_and_no_broken_rows(Story(either))
    locked = belle2.query("SELECT name FROM replicas WHERE lock_cnt = 1 ORDER BY name")
    assert locked == [("f0",), ("f1",), ("f9",)], "the detached copy is kept, and the judge locks the attached file"


def rules_without_their_dids(instance: Instance) -> list[tuple[Any, ...]]:
    moving = ("scope", "name", "did_type", "updated_at")
    columns = [column.name for column in models.ReplicationRule.__table__.c if column.name not in moving]
    return instance.query(f"SELECT {', '.join(f'r.{name}' for name in columns)} FROM rules r")


def test_invariant_10_what_is_local_is_untouched(either: list[Instance]) -> None:
    """nsync does not change local locks, requests, lifetimes and quotas. Of a rule it changes only
    the DID, to keep a copy that its home has detached (R5.8)."""
    atlas, cms, belle2 = either
    with_a_rule(either)
    with belle2.engine.begin() as connection:
        connection.execute(
            update(models.DataIdentifier.__table__).values(expired_at=models.DataIdentifier.__table__.c.created_at)
        )
    belle2.work()
    before, rules_before = local_rows(belle2), rules_without_their_dids(belle2)
    assert before["rules"]
    assert before["locks"]
    assert before["expiry"]
    cms.detach("cms", "d1", [("cms", "f0")])
    cms.set_open("cms", "d1", False)
    cms.delete_replicas("cms", ["f1"])
    settle(either)
    after = local_rows(belle2)
    there = before["expiry"].keys() & after["expiry"].keys()
    assert {**after, "expiry": None, "rules": None} == {**before, "expiry": None, "rules": None}
    assert rules_without_their_dids(belle2) == rules_before
    assert there
    assert all(after["expiry"][did] == before["expiry"][did] for did in there)
    assert local_rows(atlas)["rules"] == frozenset()


def test_invariant_11_what_is_held_here_stays_when_its_last_foreign_replica_goes(either: list[Instance]) -> None:
    """If the last replica of a file is removed at another instance, the file stays here while a
    local rule, lock, replica or attachment needs it. nsync decides this, and not the clean-up of
    Rucio's core."""
    atlas, cms, belle2 = either
    a_dataset(cms, "cms", files=3)
    settle(either)
    belle2.add_did("belle2.private", "mine")
    belle2.attach("belle2.private", "mine", [("cms", "f0")])
    belle2.add_rule("cms", "f1")
    settle(either)
    cms.detach("cms", "d1", [("cms", f"f{i}") for i in range(3)])
    cms.delete_replicas("cms", ["f0", "f1", "f2"])
    settle(either)
    assert cms.names("cms") == atlas.names("cms") == {"d1"}
    assert belle2.names("cms") == {"d1", "f0", "f1"}, "nothing here needs f2"
    assert belle2.children("belle2.private", "mine") == {"f0"}
    assert belle2.query("SELECT name FROM locks") == [("f1",)]
    assert foreign_replicas(belle2) == []
    assert {fact.name for fact in belle2.parked() if isinstance(fact, Did)} >= {"f0", "f1"}


def test_invariant_12_counters_receive_each_change_once(either: list[Instance]) -> None:
    """Rucio's counters get each change once, even if segments arrive again."""
    atlas, cms, belle2 = either
    story = Story(either)
    for step in range(3):
        story.act(Act("cms", "files", Did("cms", f"f{step}"), step + 1))
        settle(either)
        atlas.bridge.peer_log.receive(cms.frames(), "cms")
        atlas.work()
        story.run("belle2", "abacus")
    story.act(Act("cms", "unreplicate", Did("cms", "f1")))
    settle(either)
    belle2.bridge.peer_log.receive(cms.frames(), "cms")
    belle2.work()
    check_counters(story)
    used = (
        "SELECT g.files, g.used FROM rse_usage g JOIN rses s ON s.id = g.rse_id WHERE s.rse = 'CMS_DISK' AND g.source ="
        " 'rucio'"
    )
    for instance in (atlas, belle2):
        abacus(instance)
        assert instance.query(used) == [(2, 4)]


def test_invariant_13_rights_are_judged_by_causal_position(either: list[Instance]) -> None:
    """A statement is valid if its author had the right to make it at this point of its log. If the
    end of a key makes statements void later, no instance deletes its own files."""
    atlas, cms, belle2 = either
    adopt(either, charter_document())
    cms.add_did("cms", "own")
    a_dataset(cms, SHARED, "before")
    settle(either)
    belle2.publish(Assert(Did("cms", "forged"), Identity(keys.DATASET)), Retract(Did("cms", "own")))
    settle(either)
    assert [instance.names("cms") for instance in either] == [{"own"}] * 3, "belle2 may not write in the scope cms"
    final = next(head for head in cms.bridge.peer_log.heads() if head.author == cms.bridge.me.author)
    cms.add_did(SHARED, "after")
    cms.add_files(SHARED, ["late"])
    cms.attach(SHARED, "before", [(SHARED, "late")])
    settle(either)
    assert "after" in atlas.names(SHARED)
    adopt([atlas, belle2, cms], amended(final))
    settle(either)
    assert [instance.names(SHARED) for instance in (atlas, belle2)] == [{"before", "f0", "f1"}] * 2, (
        "what cms signed after the end of its key is void"
    )
    own_bytes = "SELECT r.name FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE s.rse = 'DISK' ORDER BY 1"
    assert cms.query(own_bytes) == [("f0",), ("f1",), ("late",)]
    assert atlas.children(SHARED, "before") == {"f0", "f1"}


def test_invariant_14_replays_write_nothing(either: list[Instance]) -> None:
    """Segments that arrive again, in whatever number, do not change any row."""
    atlas, cms, belle2 = either
    a_dataset(cms, "cms")
    cms.work()
    atlas.fetch(cms)
    atlas.work()
    cms.set_open("cms", "d1", False)
    cms.work()
    cms.delete_replicas("cms", ["f1"])
    settle([atlas, cms])
    frames = cms.frames()
    for end in range(1, len(frames) + 1):  # belle2 gets one more segment each time, and all earlier ones again
        belle2.bridge.peer_log.receive(frames[:end], "cms")
        belle2.work()
    settle(either)
    assert same_rows(either)
    before = [everything(instance) for instance in either]
    for instance in either:
        for end in (1, len(frames) // 2, len(frames)):
            instance.bridge.peer_log.receive(frames[:end], "cms")
            instance.work()
    settle(either)
    for instance, rows in zip(either, before):
        assert everything(instance) == rows, instance.name


def test_invariant_14_a_retry_of_what_rucio_refused_writes_nothing(either: list[Instance]) -> None:
    """A retry of a parked changeset does not change any row either."""
    _, cms, belle2 = either
    with cms.engine.begin() as connection:  # a site can have such a constraint of its own
        is_postgresql = connection.dialect.name == "postgresql"
        connection.exec_driver_sql(_REFUSE_PG if is_postgresql else _REFUSE_SQLITE)
    belle2.publish_dataset("belle2", "refused")
    settle(either)
    assert any("Rucio refused" in reason for reason in cms.parked().values())
    before = everything(cms)
    cms.bridge.retry_parked(cms.now_ms + 60_000)
    assert everything(cms) == before


_REFUSE_PG = "ALTER TABLE dids ADD CONSTRAINT refuses CHECK (name <> 'refused')"
_REFUSE_SQLITE = (
    "CREATE TRIGGER refuses BEFORE INSERT ON dids WHEN NEW.name = 'refused' BEGIN SELECT RAISE(ABORT, 'refused'); END"
)


def test_invariant_15_what_does_not_fit_the_local_schema_is_parked_with_its_reason(either: list[Instance]) -> None:
    """Names are compared with the schema of this Rucio before a row is written."""
    atlas, cms, belle2 = either
    wide, odd = Did("cms", "x" * 300), Did("cms", "no spaces")
    cms.publish(Assert(wide, Identity(keys.DATASET)))
    cms.now_ms += 1000
    cms.publish(Assert(odd, Identity(keys.DATASET)))
    cms.add_did("cms", "fine")
    settle(either)
    for instance in (atlas, belle2):
        assert instance.names("cms") == {"fine"}
        parked = instance.parked()
        assert "has 300 characters; this Rucio's schema holds 250" in parked[wide]
        assert "not allowed by this Rucio's schema" in parked[odd]
