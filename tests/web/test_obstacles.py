"""Tests that what is taken back leaves every door without an account, whatever the peer's Rucio is
doing: each obstacle, times each way to take back, times each door (R7.6, R7.21, R9.4)."""

from contextlib import contextmanager

import pytest
from rucio.db.sqla.constants import DIDType
from sqlalchemy import text

from nsync.client import Reader
from nsync.client.reader.errors import MembersBehind
from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Did
from nsync.store import lag_watch
from nsync.store.sql import lock_waits
from tests.support.bridge.curating import set_meta, set_open_data
from tests.support.bridge.foreign_links import collection, container, make_public, suspend
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.storage import FORGET_REPAIRS, restart
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.crossing import never_free_together
from tests.support.databases.instances import settle
from tests.support.fixed_keys import AUTHOR
from tests.support.plugins.repetitions import sampled
from tests.support.web import doors
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
OTHER, UNTOUCHED, CLASH = (Did(SCOPE, name) for name in ("other", "untouched", "clash"))


def file_of(record):
    return Did(SCOPE, f"{record.name}.f0")


def correct(home, record):
    set_open_data(home, record, meta={"title": "corrected"})
    set_meta(home, record, {"campaign": None})


WAYS = {
    # The record, what its home does, the text that is taken back, and whether the record stays.
    "to-suspend": (suspend, "to-suspend", False),
    "to-erase": (lambda home, record: home.delete_did(*record.names), "to-erase", False),
    "to-detach": (lambda home, record: change(home, record, detach=[file_of(record)]), "to-detach.f0", True),
    "to-correct": (correct, "PERSONAL", True),
    "to-withdraw": (withdraw, "to-withdraw", False),
    "to-shrink": (lambda home, record: withdraw(home, file_of(record)), "to-shrink.f0", True),
}
RECORDS = [Did(SCOPE, name) for name in WAYS]


@pytest.fixture
def members(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        for record in (*RECORDS, OTHER, UNTOUCHED):
            atlas.publish_dataset(*record.names, files=2, doi=f"10.5072/{record.name}")
        set_open_data(atlas, Did(SCOPE, "to-correct"), meta={"title": "PERSONAL"})
        set_meta(atlas, Did(SCOPE, "to-correct"), {"campaign": "PERSONAL"})
        settle([atlas, cms])
        yield atlas, cms


def held(statement):
    @contextmanager
    def obstacle(_, cms):
        with cms.engine.connect() as user:
            user.execute(text(statement))
            yield

    return obstacle


@contextmanager
def steady_load(_, cms):
    with never_free_together(cms, "UPDATE dids SET access_cnt = 7 WHERE name = '{}'", ("other", "to-correct")):
        yield


@contextmanager
def clash(atlas, cms):
    cms.add_did(*CLASH.names, DIDType.CONTAINER)
    left_by_a_pilot(cms, CLASH.name)
    make_public(atlas, collection(atlas, CLASH, []))
    yield
    cms.delete_did(*CLASH.names)


@contextmanager
def an_import(_, cms):
    with cms.bridge.database.importing() as tx:
        tx.connection.execute(text("SELECT FROM dids WHERE did_type = 'F' FOR KEY SHARE"))  # as its links do
        yield


@contextmanager
def behind(_, cms):
    cms.bridge.note_announced([Head(AUTHOR["atlas"], 1 << 40, bytes(32))])
    yield
    cms.now_ms += lag_watch.STALLED_MS_MAX


OBSTACLES = {
    "the row of another record": held("UPDATE dids SET accessed_at = now() WHERE name = 'other'"),
    "their own rows": held("UPDATE dids SET accessed_at = now() WHERE name LIKE 'to-%'"),
    "their own states": held("UPDATE dids_opendata SET updated_at = now() WHERE name LIKE 'to-%'"),
    "steady load": steady_load,
    "an index on the states": held("CREATE INDEX newer ON dids_opendata (created_at)"),
    "an index on the content": held("CREATE INDEX newer ON contents (created_at)"),
    "a table that cannot be read": held("LOCK TABLE rules"),
    "a clash": clash,
    "an import": an_import,
    "catching up": behind,
}


def readable(client):
    """Returns all that the doors give."""
    answers = [client.get(path) for path in doors.LISTS]
    assert [answer.status_code for answer in answers] == [200] * len(answers)
    for record in RECORDS:
        answers += doors.answers(client, record).values()
        answers.append(client.get(f"/nsync/public/record?scope={SCOPE}&name={file_of(record).name}"))
    return "\n".join(answer.text for answer in answers if answer.status_code == 200)


def test_without_an_obstacle_the_doors_give_all_that_will_be_taken_back(members):
    with serving(members[1]) as client:
        said = readable(client)
    assert all(taken_back in said for _, taken_back, _ in WAYS.values())


@pytest.mark.parametrize("is_together", [True, pytest.param(False, marks=pytest.mark.long)], ids=["together", "singly"])
@pytest.mark.parametrize("obstacle", sampled(["the row of another record", "their own states"], OBSTACLES))
def test_no_door_gives_what_was_taken_back(members, obstacle, is_together):
    atlas, cms = members
    with serving(cms) as client:
        with OBSTACLES[obstacle](atlas, cms):
            set_meta(atlas, OTHER, {"campaign": "new"})
            for record in RECORDS:
                if not is_together:
                    atlas.work()
                WAYS[record.name][0](atlas, record)
            cms.fetch(atlas)
            cms.work()
            assert cms.parked() or obstacle == "catching up" or not is_together

            said = readable(client)
            for name, (_, taken_back, stays) in WAYS.items():
                assert taken_back not in said
                assert doors.codes(client, Did(SCOPE, name)) in ([{200}, {503}] if stays else [{404}]), name
            assert doors.codes(client, UNTOUCHED) == {200}

        cms.bridge.retry_parked(cms.now_ms)
        cms.work()
        for name, (_, _, stays) in WAYS.items():
            assert doors.codes(client, Did(SCOPE, name)) == {200 if stays else 404}, name
    assert cms.parked() == {}
    assert cms.query("SELECT * FROM nsync_outdated") == []
    assert {name for name in cms.names(SCOPE) if name.startswith("to-")} == {
        *("to-suspend", "to-suspend.f0", "to-suspend.f1", "to-correct", "to-correct.f0", "to-correct.f1"),
        *("to-detach", "to-detach.f1", "to-shrink", "to-shrink.f1"),
    }
    assert cms.query("SELECT name FROM dids_opendata WHERE state <> 'P'") == [("to-suspend",)]
    assert cms.query("SELECT name, campaign FROM dids WHERE campaign IS NOT NULL") == [("other", "new")]
    assert cms.query("SELECT meta ->> 'title' FROM dids_opendata_meta") == [("corrected",)]


def test_a_past_that_is_replayed_is_not_shown(members):
    atlas, cms = members
    set_open_data(atlas, OTHER, meta={"title": "PAST"})
    set_meta(atlas, file_of(UNTOUCHED), {"campaign": "PAST"})
    atlas.work()
    with serving(cms) as client, behind(atlas, cms):
        cms.fetch(atlas)
        cms.work()
        assert (doors.codes(client, OTHER), doors.codes(client, UNTOUCHED)) == ({503}, {200})
        assert client.get(f"/nsync/public/record?scope={SCOPE}&name=untouched.f0").status_code == 503
        assert client.get("/nsync/public/records?text=PAST").json["records"] == []
        assert "PAST" not in readable(client)


def test_what_is_outdated_is_never_called_absent_and_a_hidden_name_always_is(members):
    atlas, cms = members
    top, new, hidden = make_public(atlas, container(atlas, Did(SCOPE, "top"), [OTHER])), Did(SCOPE, "new"), RECORDS[0]
    settle(members)
    with serving(cms) as client, held("SELECT FROM dids_opendata FOR UPDATE")(atlas, cms):
        correct(atlas, OTHER)
        suspend(atlas, hidden)
        atlas.publish_dataset(*new.names)
        settle(members)
        assert {code for record in (OTHER, top, new) for code in doors.codes(client, record)} == {503}
        for path in (
            f"record?scope={SCOPE}&name=other.f0",
            f"record?scope={SCOPE}&name=new.f0",
            "records?doi=10.5072/other",
        ):
            assert client.get(f"/nsync/public/{path}").status_code == 503

        absent = Did(SCOPE, "to-nowhere")
        for one, other in zip(doors.answers(client, hidden).values(), doors.answers(client, absent).values()):
            assert one.text.replace(hidden.name, absent.name) == other.text
            assert (one.status_code, set(one.headers.keys())) == (other.status_code, set(other.headers.keys()))

        current = sorted(record.name for record in (*RECORDS[1:], UNTOUCHED))
        pages = [client.get(f"/opendata/public/dids?limit=2&offset={offset}").json for offset in (0, 2, 4)]
        assert sorted(did["name"] for page in pages for did in page["dids"]) == current
        assert {(page["total"], page["dids"][0]["scope"], page["dids"][0]["state"]) for page in pages} == {
            (6, SCOPE, "PUBLIC")
        }
        ours = client.get("/nsync/public/records").json
        assert sorted(record["name"] for record in ours["records"]) == current
        assert ours["changes_pending"] == ["atlas"]
        assert ours["notes"]
        assert "changes_pending" not in client.get("/nsync/public/records?scope=cms").json


def test_the_client_takes_no_list_for_whole_that_lacks_an_outdated_record(members):
    atlas, cms = members
    with serving(cms), clash(atlas, cms):
        settle(members)
        with listening() as url, Reader(url) as reader, pytest.raises(MembersBehind):
            list(reader.search())


def test_a_local_record_with_the_name_of_a_parked_one_stays_on_rucios_route(members):
    atlas, cms = members
    make_public(cms, container(cms, CLASH, []))
    make_public(atlas, collection(atlas, CLASH, []))
    settle(members)
    with serving(cms) as client:
        assert client.get(f"/opendata/public/dids/{SCOPE}/clash").status_code == 200
        assert "clash" in client.get("/opendata/public/dids").text
        assert client.get(f"/nsync/public/record?scope={SCOPE}&name=clash").status_code == 503


def test_a_user_of_the_peer_cannot_publish_a_suspended_record_again(members):
    atlas, cms = members
    suspend(atlas, OTHER)
    settle(members)
    make_public(cms, OTHER)
    with serving(cms) as client:
        assert doors.codes(client, OTHER) == {404}
        assert "other" not in client.get("/opendata/public/dids").text


def test_an_upgraded_node_lists_what_an_earlier_release_has_parked(members):
    atlas, cms = members
    with serving(cms) as client, clash(atlas, cms):
        change(atlas, OTHER, detach=[file_of(OTHER)])
        settle(members)
        cms.edit("DELETE FROM nsync_outdated", FORGET_REPAIRS)
        restart(cms)
        assert doors.codes(client, OTHER) == {503}


def test_the_home_gives_nothing_that_it_has_taken_back_though_its_rows_stay(members):
    atlas, _ = members
    for record in RECORDS:
        WAYS[record.name][0](atlas, record)
    with serving(atlas) as client:
        said = readable(client)
    assert [taken_back for _, taken_back, _ in WAYS.values() if taken_back in said] == []


def test_a_tombstone_does_not_wait_for_its_rows(members):
    atlas, cms = members
    with serving(cms) as client, held("SELECT FROM dids_opendata FOR UPDATE")(atlas, cms):
        set_open_data(atlas, OTHER, meta={"title": "Muons", "tombstone": "miscalibrated"})
        suspend(atlas, OTHER)
        settle(members)
        answer = client.get(f"/nsync/public/record?scope={SCOPE}&name=other")
    assert cms.parked()
    assert answer.status_code == 410
    assert "miscalibrated" in answer.text
