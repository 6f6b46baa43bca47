"""Tests when the public routes answer: their switch, their limits, caches, and changes of data."""

from __future__ import annotations

import re
import time
from contextlib import closing
from dataclasses import replace
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import flask
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from rucio.common.config import config_remove_option, config_set
from rucio.common.exception import RSENotFound
from rucio.core.replica import declare_bad_file_replicas
from rucio.core.rse import get_rse_id
from rucio.core.rule import update_rules_for_lost_replica
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.core.log.heads import Head, PeerStatusReport
from nsync.core.namespace.keys import Did
from nsync.instance.server_limits import ServerLimits
from nsync.rucio_access.tables.visibility import Audience
from nsync.store import migrations, schema
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.schema.records import WORDS
from nsync.transport.protocol import headers
from nsync.web.limits import shares, turns
from nsync.web.limits.shares import READERS, GuestName, OverLimit
from nsync.web.public import access, addresses, records
from nsync.web.public.recent_pages import RecentPages
from nsync.web.public.view import PublicView
from tests.support.bridge.curating import key, set_open_data, settle_and_compare
from tests.support.bridge.storage import restart
from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.fixed_keys import AUTHOR, CHARTER
from tests.support.stores.database import set_back_to_0012
from tests.support.web.guest_server import application, ask, guest_token, serving

SCOPE = "atlas.open"
RECORD = f"/nsync/public/record?scope={SCOPE}&name=DoubleMu2012"


@pytest.fixture
def atlas(template_database, tmp_path):
    made = Instance(template_database, tmp_path, "atlas", durable=False)
    made.add_scope(SCOPE)
    made.publish_dataset(SCOPE, "DoubleMu2012")
    made.work()
    yield made
    made.close()


@pytest.fixture
def cms(template_database, tmp_path):
    made = Instance(template_database, tmp_path, "cms", durable=False)
    yield made
    made.close()


def found(client, words="mu"):
    return [one["name"] for one in client.get("/nsync/public/records", query_string={"text": words}).json["records"]]


@pytest.mark.parametrize("value", [None, "false", "ture"])
def test_no_public_route_answers_unless_the_operator_has_turned_them_on(atlas, value):
    with serving(atlas) as client:
        config_set("nsync", "public", value) if value else config_remove_option("nsync", "public")
        paths = [rule.rule for rule in application().url_map.iter_rules() if rule.rule.startswith("/nsync/public/")]
        answers = [client.get(path) for path in paths if "<" not in path]
    assert len(answers) >= 5
    assert {(answer.status_code, "[nsync] public" in answer.text) for answer in answers} == {(403, True)}


def test_the_address_without_its_last_slash_leads_to_the_page_below_any_prefix(atlas):
    with serving(atlas) as client:
        assert client.get("/nsync/public").headers["Location"] == "public/"


def test_answers_can_be_cached_and_errors_cannot(atlas):
    with serving(atlas) as client:
        answer = client.get(RECORD)
        again = client.get(RECORD, headers={"If-None-Match": answer.headers["ETag"]})
        absent = client.get(f"{RECORD}x")
    assert (answer.headers["Cache-Control"], answer.headers.get("Pragma")) == ("public, max-age=60", None)
    assert answer.headers["Access-Control-Allow-Origin"] == "*"
    assert "Set-Cookie" not in answer.headers
    assert (again.status_code, again.data) == (304, b"")
    assert (absent.status_code, absent.headers["Cache-Control"]) == (404, "no-store")


def test_one_address_has_half_of_the_rate_of_all_readers_and_a_refusal_costs_no_query(atlas, monkeypatch):
    monkeypatch.setattr(shares, "BURST_S", 1.9)
    monkeypatch.setattr(shares, "COUNTS_MAX", 1)
    monkeypatch.setattr(turns, "time", type("Stopped", (), {"monotonic": staticmethod(lambda: 1.0)}))
    with serving(atlas, ServerLimits(4, 10, 2, 1, 2)) as client:
        codes = [
            client.get(RECORD, headers={"X-Forwarded-For": f"forged{n}, {address}"}).status_code
            for n, address in enumerate("aaabbc")
        ]
        assert ask(client, guest_token("cms", "atlas"), "GET", "/nsync/dids").status_code == 200
        monkeypatch.setattr(records, "record", None)
        refused = client.get(RECORD)
    assert codes == [200, 200, 429, 200, 200, 429]
    assert (refused.status_code, refused.headers["Retry-After"]) == (429, "1")


def test_a_class_gets_a_recent_copy_of_a_page_and_none_after_a_suspension_was_seen(atlas, monkeypatch):
    page, now_s = RECORD.replace("/record?", "/page?"), [time.monotonic()]
    monkeypatch.setattr(access, "time", SimpleNamespace(monotonic=lambda: now_s[0]))
    over_the_rate = patch.object(turns, "begin_reader", side_effect=OverLimit("too many"))
    with serving(atlas) as client:
        with over_the_rate:
            assert client.get(page).status_code == 429
        made = client.get(page)
        with over_the_rate:
            now_s[0] += 10.5
            copy = client.get(page)
            assert (copy.data, {**copy.headers, "Date": ""}) == (made.data, {**made.headers, "Date": "", "Age": "11"})
            now_s[0] += 10
            assert client.get(page).status_code == 429
        assert "Age" not in client.get(page).headers
        set_open_data(atlas, Did(SCOPE, "DoubleMu2012"), state=OpenDataDIDState.SUSPENDED)
        assert client.get(page).status_code == 404
        with over_the_rate:
            assert client.get(page).status_code == 429


def test_a_crowd_shares_one_copy_and_a_slow_request_brings_no_suspended_page_back():
    recent, page = RecentPages(), flask.Response("a page")
    recent.put("url", 100, page)
    assert not recent.joins_crowd("url", 100.1)
    with recent.in_work("url"):
        assert recent.joins_crowd("url", 103)
    assert [recent.joins_crowd("url", now_s) for now_s in (103.9, 104.8, 105.1)] == [True, True, False]
    recent.put("url", 106, None)
    recent.put("url", 105.1, page)
    assert recent.get("url", 107) is None


def test_readers_leave_threads_to_guests_and_own_users_and_give_theirs_back(atlas):
    with serving(atlas, ServerLimits(4, 1000, 2, 1000, 2)) as client:
        assert [client.get(path).status_code for path in (RECORD, f"{RECORD}x", f"{RECORD}&x=") * 2] == [
            200,
            404,
            400,
        ] * 2
        for address in "ab":
            turns.shares().enter(GuestName(READERS, address), time.monotonic(), can_wait=False)
        assert client.get(RECORD).status_code == 429
        assert ask(client, guest_token("cms", "atlas"), "GET", "/nsync/dids").status_code == 200


def test_a_suspension_counts_before_the_node_has_seen_it_and_a_publication_after(atlas):
    with serving(atlas) as client:
        atlas.publish_dataset(SCOPE, "SingleMu2012")
        assert found(client) == ["DoubleMu2012"]
        set_open_data(atlas, Did(SCOPE, "DoubleMu2012"), state=OpenDataDIDState.SUSPENDED)
        assert (found(client), client.get(RECORD).status_code) == ([], 404)
        assert client.get(f"{RECORD}.f0").status_code == 404
        atlas.work()
        assert found(client) == ["SingleMu2012"]


def test_a_reader_sees_neither_a_shared_scope_nor_a_suspended_part(template_database, tmp_path):
    (tmp_path / "own").mkdir()
    with closing(Instance(template_database, tmp_path / "own", "atlas", [SCOPE], durable=False)) as at:
        at.add_scope(SCOPE)
        at.add_did(SCOPE, "shared")
        at.add_did(SCOPE, "all", DIDType.CONTAINER)
        for name in ("good", "wrong"):
            at.publish_dataset(SCOPE, name, files=1)
            at.attach(SCOPE, "all", [(SCOPE, name)])
        at.set_open(SCOPE, "all", False)
        at.add_open_data(SCOPE, "all")
        at.set_open_data(SCOPE, "all", OpenDataDIDState.PUBLIC)
        at.set_open_data(SCOPE, "wrong", OpenDataDIDState.SUSPENDED)
        at.work()
        with serving(at) as client:
            inside, shared = (client.get(f"/nsync/public/files?scope={SCOPE}&name={one}") for one in ("all", "shared"))
    assert ([one["name"] for one in inside.json["files"]], shared.status_code) == (["good.f0"], 404)


def test_a_member_says_that_it_cannot_list_a_file_which_its_operator_hides(atlas, cms):
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        assert client.get(RECORD).json["incomplete"] is None
        cms.bridge.hide(Did(SCOPE, "DoubleMu2012.f1"), cms.now_ms)
        record = client.get(RECORD).json
        cms.add_open_data(SCOPE, "DoubleMu2012.f0")
        cms.edit("UPDATE dids_opendata SET state = 'S' WHERE name = 'DoubleMu2012.f0'")
        both = client.get(RECORD).json["incomplete"]
    assert (record["length"], record["incomplete"]) == (
        2,
        "1 of the 3 files that its owner has cannot be listed at cms",
    )
    assert both == f"1 of the files or datasets in it is not public; {record['incomplete']}"


@pytest.mark.parametrize("is_compared", [True, False])
def test_a_record_that_has_lost_a_file_is_incomplete_at_each_moment(atlas, cms, is_compared):
    def listed(at):
        with serving(at) as client:
            record = client.get(RECORD).json
        return record["length"], record["incomplete"] is not None

    (settle_and_compare if is_compared else settle)([atlas, cms])
    with atlas.session() as session:  # as the necromancer does
        file = {**key(Did(SCOPE, "DoubleMu2012.f0")), "rse_id": get_rse_id("DISK", session=session)}
        declare_bad_file_replicas([{**file, "rse": "DISK"}], "disk died", ROOT, session=session)
        update_rules_for_lost_replica(**file, session=session)
    assert listed(atlas) == (2, True), "the node has not run"
    settle([atlas, cms])
    assert listed(atlas) == (2, True)
    assert listed(cms) == (2, is_compared), "only an inventory tells others"
    settle_and_compare([atlas, cms])
    assert listed(atlas) == listed(cms) == (2, True)


def test_a_member_says_whose_changes_it_may_lack(atlas, cms):
    def pending():
        listed = client.get("/nsync/public/instances").json["instances"]
        return {one["name"] for one in listed if one["changes_pending"]}

    settle([atlas, cms])
    with serving(cms) as client:
        assert "atlas" in pending()
        assert "cms" not in pending(), "no node runs"
        running_nodes.write(cms.engine, running_nodes.NodeRecord(running_nodes.this_process(), int(time.time() * 1000)))
        for seq, behind in [(1, set()), (10**6, {"atlas"})]:
            peer_table.PeerTable(cms.engine).save([PeerRecord("atlas", heads=(Head(AUTHOR["atlas"], seq, bytes(16)),))])
            assert pending() == behind
        for failures, scope, cut_off in [(1, SCOPE, ["atlas"]), (1, "cms.open", []), (0, SCOPE, [])]:
            peer_table.PeerTable(cms.engine).save([PeerRecord("atlas", failures=failures, since_ms=failures or None)])
            listed = client.get(f"/nsync/public/instances?scope={scope}").json["instances"]
            assert [one["name"] for one in listed if one["cut_off"]] == cut_off
            assert not pending()
            found = client.get(RECORD.replace("/record?", "/lookup?")).json
            assert ("record" in found) == (not failures), "the shortcut does not answer for the home"


def test_an_error_within_rucio_is_not_called_a_wrong_request(atlas, monkeypatch):
    def fail(*args):
        raise RSENotFound("SECRET")

    monkeypatch.setattr(records, "record", fail)
    with serving(atlas) as client:
        answer = client.get(RECORD)
    assert answer.status_code == 503
    assert "SECRET" not in answer.text


TABLES_OF_0003 = {
    f"nsync_{name}"
    for name in re.findall(
        r"\w+",
        "about audit branch conflict damaged decider did entry grant kept lent node op outbox parked peer returned "
        "revocation scope_name segment shared_scope step upload comparison expired unwritten withheld keeping "
        "kept_file withdrawn ",
    )
}


def test_the_index_of_a_released_database_is_filled_again(atlas):
    with atlas.engine.begin() as connection:
        connection.execute(text(f"UPDATE {WORDS} SET title_words = 'mu', key_words = 'mu', all_words = 'mu'"))
        connection.execute(text("DROP INDEX nsync_record_id"))
        connection.execute(text("ALTER TABLE nsync_record DROP COLUMN facets"))
        with Operations.context(MigrationContext.configure(connection)):
            import_module("nsync.store.migrations.versions.0012_facets").upgrade()
    with serving(atlas) as client:
        assert client.get("/nsync/public/records").status_code == 503
        restart(atlas)
        assert found(client, '"double mu"') == ["DoubleMu2012"]


def test_a_container_is_found_by_the_datasets_that_it_has_now(atlas, cms):
    def found_everywhere(words):
        settle([atlas, cms])
        with serving(atlas) as client:
            at_home = found(client, words)
        with serving(cms) as client:
            assert found(client, words) == at_home
        return at_home

    def change(how, dataset):
        atlas.set_open(SCOPE, "release", True)
        how(SCOPE, "release", [dataset])
        atlas.set_open(SCOPE, "release", False)

    first, second = (SCOPE, "mc.410470.ttbar"), (SCOPE, "mc.345060.ggH")
    for dataset in (first, second):
        atlas.add_did(*dataset)
    atlas.add_did(SCOPE, "release", DIDType.CONTAINER)
    atlas.attach(SCOPE, "release", [first])
    atlas.set_open(SCOPE, "release", False)
    atlas.add_open_data(SCOPE, "release")
    atlas.set_open_data(SCOPE, "release", state=OpenDataDIDState.PUBLIC)
    assert found_everywhere("410470 -345060") == ["release"]
    change(atlas.attach, second)
    assert found_everywhere("410470 345060") == ["release"]
    change(atlas.detach, first)
    assert found_everywhere("-410470 345060") == ["release"]


def test_all_members_name_the_same_address_of_a_record_at_one_that_admits_readers(atlas):
    def named(*serving, closed=()):
        def heard(name):
            report = PeerStatusReport(bytes(16), 0, 0, 0, (), public=name not in closed)
            return PeerRecord(name, compared=headers.decode_status_report(headers.encode_status_report(report)))

        def published(instance):
            return replace(instance, rucio=f"https://{instance.name}.invalid/" if instance.name in serving else None)

        members = [
            replace(member, instances=tuple(map(published, member.instances))) for member in CHARTER.organisations
        ]
        charter = replace(CHARTER, organisations=tuple(members))
        with Session(atlas.engine) as session:
            peer_table.save(session.connection(), map(heard, serving))
            peer_table.save(session.connection(), map(PeerRecord, serving))  # a starting peer reports nothing
            views = [PublicView(session, Audience.READER, charter, name) for name in {*serving} - {*closed}]
            return {addresses.canonical(view, {"scope": "cms.open", "name": "d"}) for view in views}

    assert named("atlas", "cms") == {"https://cms.invalid/nsync/public/page?scope=cms.open&name=d"}
    assert named("atlas", "belle2", "cms", closed=["cms"]) == named("atlas", "belle2")
    assert named("atlas", "belle2") == {"https://atlas.invalid/nsync/public/page?scope=cms.open&name=d"}


def test_after_an_upgrade_readers_get_no_empty_list_until_the_node_has_filled_the_index(atlas, caplog):
    set_back_to_0012(atlas.engine)
    with atlas.engine.begin() as connection:
        for table in (WORDS, *(set(schema.TABLES) - TABLES_OF_0003)):
            connection.execute(text(f"DROP TABLE IF EXISTS {table}"))
        for column in ("kind", "code"):
            connection.execute(text(f"ALTER TABLE nsync_parked DROP COLUMN {column}"))
        connection.execute(text(f"UPDATE {migrations.VERSION_TABLE} SET version_num = '0003'"))
    with serving(atlas) as client:
        assert client.get("/nsync/public/records").status_code == 503
        migrations.upgrade(atlas.engine)
        answer = client.get("/nsync/public/records")
        assert answer.status_code == 503
        assert "nsync serve" in caplog.text
        assert "nsync serve" not in answer.text
        restart(atlas)
        assert found(client) == ["DoubleMu2012"]
        atlas.bridge.rebuild(atlas.now_ms)
        assert found(client) == ["DoubleMu2012"]
