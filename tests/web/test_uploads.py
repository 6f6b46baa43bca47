"""Tests `/nsync/uploads`: all files of an upload are registered together, or none. A name belongs
to one user until its file is there."""

from __future__ import annotations

import hashlib
import json
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account_limit import set_local_account_limit
from rucio.core.did import attach_dids
from rucio.core.replica import add_replicas
from rucio.core.rse import add_rse, add_rse_attribute, get_rse_id
from rucio.core.rule import add_rule

from nsync.common import failpoints
from nsync.core.namespace.ops import VERBS, Grant, encode_grant, encode_revoke
from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_access.tables import left_uploads
from nsync.store import schema
from nsync.store.transaction import Transaction
from nsync.web.uploads import reservations
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.request import FILES_MAX, PARTS_MAX, Upload
from nsync.web.uploads.rows import RULE
from tests.support.databases.crossing import crossed
from tests.support.databases.instances import ROOT, Instance, everything
from tests.support.databases.rucio_process import start_once
from tests.support.fixed_keys import CHARTER
from tests.support.web.granted_scope import GUEST, SHARED, atlas, files
from tests.support.web.guest_server import ask, guest_token

__all__ = ["atlas"]

Served = tuple[Instance, FlaskClient]
RESERVED, DONE = 201, 200
COUNTERS = ("updated_rse_counters", "updated_account_counters")


def send(served: Served, method: str, body: Any, user: str = "alice") -> int:
    return ask(served[1], guest_token("cms", "atlas", user), method, "/nsync/uploads", body).status_code


def check(served: Served, body: Any) -> int:
    """Asks by names and sizes only."""
    if isinstance(body, dict):
        named = [{key: one[key] for key in one.keys() - {"adler32", "md5"}} for one in body["files"]]
        body = {**body, "files": named}
    return ask(served[1], guest_token("cms", "atlas"), "POST", "/nsync/uploads/check", body).status_code


def reserve_parts(served: Served, token: str, *bodies: dict[str, Any]) -> dict[str, Any]:
    """Reserves parts, and returns the body that registers them."""
    answers = [ask(served[1], token, "POST", "/nsync/uploads", {**one, "is_part": True}) for one in bodies]
    assert {one.status_code for one in answers} == {RESERVED}, [one.text for one in answers]
    return {**{k: v for k, v in bodies[0].items() if k != "files"}, "parts": [one.json["part"] for one in answers]}


def register(served: Served, token: str, body: dict[str, Any]) -> list[dict[str, Any]]:
    return list(map(json.loads, ask(served[1], token, "PUT", "/nsync/uploads", body).text.splitlines()))


def root_token(served: Served) -> str:
    headers = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
    return served[1].get("/auth/userpass", headers=headers).headers["X-Rucio-Auth-Token"]


def rows(at: Instance, names: Sequence[str]) -> list[int]:
    """Counts the files, replicas, attachments and rules of an upload."""
    given = ", ".join(f"'{name}'" for name in names)
    queries = [f"{table} WHERE name IN ({given})" for table in ("dids", "replicas", "rules")]
    queries.insert(2, f"contents WHERE child_name IN ({given})")
    return [at.query(f"SELECT count(*) FROM {query}")[0][0] for query in queries]


def changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    """Returns the tables that differ. Each login changes the table of tokens."""
    return {table for table in after if before[table] != after[table]} - {"tokens"}


def test_the_files_are_there_together_and_only_once(atlas: Served) -> None:
    names = ["together.1", "together.2"]
    before = everything(atlas[0])
    assert send(atlas, "POST", files(*names)) == RESERVED
    assert changed(before, everything(atlas[0])) == {"nsync_upload", "nsync_upload_part"}, "it only reserves"
    assert send(atlas, "PUT", files(*names)) == DONE
    assert rows(atlas[0], names) == [2, 2, 2, 2]
    assert [send(atlas, method, files(*names)) for method in ("PUT", "POST")] == [DONE, DONE]
    assert rows(atlas[0], names) == [2, 2, 2, 2]
    assert atlas[0].query("SELECT count(*) FROM nsync_upload WHERE name = 'together.1'") == [(0,)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_server_that_is_killed_before_the_commit_has_registered_nothing(atlas: Served) -> None:
    """SIGKILL ends a process of the server when all rows are written."""
    instance = atlas[0]
    assert send(atlas, "POST", files("cut.1", "cut.2")) == RESERVED
    before = everything(instance)
    if (child := os.fork()) == 0:
        try:
            instance.engine.dispose(close=False)  # its connections belong to the parent
            failpoints._WANTED = "upload-rows"
            send(atlas, "PUT", files("cut.1", "cut.2"))
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert changed(before, everything(instance)) == set()
    assert send(atlas, "PUT", files("cut.1", "cut.2")) == DONE
    assert rows(instance, ["cut.1", "cut.2"]) == [2, 2, 2, 2]


def test_a_grant_that_ends_during_the_upload_is_not_valid(atlas: Served) -> None:
    instance, client = atlas
    token, home = guest_token("belle2", "atlas"), CHARTER.organisation("atlas")
    assert ask(client, token, "GET", "/accounts/guest-belle2").status_code == 200
    instance.bridge.publish_ops(
        [encode_grant(Grant("belle2", SHARED, "", tuple(sorted(VERBS)), None))], instance.now_ms
    )
    with instance.session() as session:
        disk = get_rse_id("DISK", session=session)
        set_local_account_limit(InternalAccount("guest-belle2"), disk, 10**9, session=session)
    assert ask(client, token, "POST", "/nsync/uploads", files("revoked")).status_code == RESERVED
    with instance.engine.connect() as connection:
        grants = Transaction(connection, CHARTER).catalogue.rulings.past.grants_of(home)
        (given,) = (
            one for one in grants if one.grant.to == "belle2" and one.grant.scope == SHARED and not one.revocations
        )
    instance.bridge.publish_ops([encode_revoke(given.revoke)], instance.now_ms)
    before = everything(instance)
    assert ask(client, token, "PUT", "/nsync/uploads", files("revoked")).status_code == 403
    assert changed(before, everything(instance)) == set()


def test_a_name_belongs_to_one_user_for_a_day(atlas: Served) -> None:
    assert send(atlas, "POST", files("wanted")) == RESERVED
    assert send(atlas, "POST", files("wanted", "other"), "bob") == 409
    assert send(atlas, "PUT", files("wanted"), "bob") == 400
    assert send(atlas, "POST", files("wanted")) == RESERVED, "she may begin again"
    assert send(atlas, "PUT", files("wanted", md5="1" * 32)) == 400, "that is another file"
    atlas[0].edit("UPDATE nsync_upload SET until_ms = 0 WHERE name = 'wanted'")
    assert send(atlas, "POST", files("wanted", md5="1" * 32), "bob") == RESERVED
    assert rows(atlas[0], ["wanted", "other"]) == [0, 0, 0, 0]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (files("open.f0"), 403),
        (files("x", scope="atlas.private"), 403),
        (files("../x"), 400),
        (files("x", adler32="zz"), 400),
        (files("x", bytes=-1), 400),
        (files("x", pfn="file:///etc/passwd"), 403),
        (files("x", "x"), 400),
        (files("open"), 409),
        (files("x", "y", bytes=6 * 10**8), 409),
        (files(), 400),
        ({**files("x"), "rse": "VAULT"}, 403),
        ({**files("x"), "dataset": {"scope": SHARED, "name": "none"}}, 404),
        ({**files("x"), "dataset": {"scope": SHARED, "name": "open.f0"}}, 403),
        ({**files("x"), "dataset": {"scope": "atlas.private", "name": "secret"}}, 403),
        (files("x", "a b"), 400),
        (files("x", "line\n"), 400),
        ({**files("x"), "dataset": {"scope": SHARED, "name": "a b"}, "create": True}, 400),
        ({**files("x"), "dataset": {"scope": SHARED, "name": "x"}, "create": True}, 409),
        ({**files("x"), "dataset": {"scope": "atlas.private", "name": "new"}, "create": True}, 403),
        (None, 400),
        ([], 400),
    ],
    ids=str,
)
def test_what_would_fail_at_the_end_is_refused_at_once(atlas: Served, body: Any, status: int) -> None:
    before = everything(atlas[0])
    assert send(atlas, "POST", body) == status
    assert check(atlas, body) == (200 if "'zz'" in str(body) else status), "all but a checksum, before a file is read"
    assert changed(before, everything(atlas[0])) == set()


@pytest.mark.long
def test_what_never_became_whole_is_deleted_by_rucios_dark_reaper(atlas: Served, tmp_path: Path) -> None:
    instance = atlas[0]
    assert send(atlas, "POST", files("left", "kept")) == RESERVED
    left, kept = (place_of(instance, name) for name in ("left", "kept"))
    for place in (left, kept):
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text("abc")
    instance.edit("UPDATE nsync_upload SET until_ms = 5 WHERE name = 'left'")
    with instance.sessions.begin() as session, searching_schema(session.connection()):
        assert left_uploads.end(session, 5) == 0
        assert left_uploads.end(session, 6) == 1
    start_once(instance, "dark-reaper", tmp_path)
    assert not left.exists()
    assert kept.exists()
    assert instance.query("SELECT count(*) FROM nsync_upload WHERE name IN ('left', 'kept')") == [(1,)]


def test_a_name_is_free_again_when_the_dark_reaper_has_done_its_work(atlas: Served) -> None:
    """Otherwise it could delete the new file."""
    instance = atlas[0]
    assert send(atlas, "POST", files("late", "finished")) == RESERVED
    instance.add_files(SHARED, ["finished"])  # with the command `rucio upload`
    instance.edit("UPDATE nsync_upload SET until_ms = 5 WHERE name IN ('late', 'finished')")
    for count in (2, 0):
        with instance.sessions.begin() as session, searching_schema(session.connection()):
            assert left_uploads.end(session, 6) == count
    assert instance.query("SELECT name FROM quarantined_replicas WHERE name IN ('late', 'finished')") == [("late",)]
    assert send(atlas, "POST", files("late")) == 409
    instance.edit("DELETE FROM quarantined_replicas")
    assert send(atlas, "POST", files("late")) == RESERVED


def test_more_files_than_rucio_checks_at_once(atlas: Served) -> None:
    token = root_token(atlas)
    body = {**files(*(f"many.{number}" for number in range(1000))), "rse": "NONE"}
    assert "RSENotFound" in ask(atlas[1], token, "POST", "/nsync/uploads", body).headers["ExceptionClass"]


def test_the_parts_and_their_dataset_are_there_together_or_not_at_all(atlas: Served) -> None:
    instance, token = atlas[0], guest_token("cms", "atlas")
    about = {"dataset": {"scope": SHARED, "name": "made"}, "create": True}
    names = [["made/a/1", "made/a/2"], ["made/b/1", "made/b/2"]]
    parts = [{**files(*part), **about} for part in names]
    body = reserve_parts(atlas, token, *parts)
    assert "not reserved" in register(atlas, guest_token("cms", "atlas", "bob"), body)[-1]["ExceptionMessage"]
    for part in parts:  # whichever is written last
        instance.edit("DELETE FROM nsync_upload WHERE name = :name", name=part["files"][1]["name"])
        before = everything(instance)
        assert "not reserved" in register(atlas, token, body)[-1]["ExceptionMessage"]
        assert changed(before, everything(instance)) == set()
        assert "made" not in instance.names(SHARED)
        reserve_parts(atlas, token, part)
    for _ in ("the first answer is lost", "so the client asks again"):
        assert register(atlas, token, body) == [{"files": 2}, {"files": 2}, {"done": True}]
        assert rows(instance, [*names[0], *names[1]]) == [4, 4, 4, 4]
    with instance.sessions.begin() as session, searching_schema(session.connection()):
        session.execute(schema.upload_part.update().values(until_ms=1))
        left_uploads.end(session, 2)
    assert instance.query("SELECT id FROM nsync_upload_part") == []


def test_the_quota_is_for_all_parts_together(atlas: Served) -> None:
    token, parts = guest_token("cms", "atlas"), [files(name, bytes=6 * 10**8) for name in ("big.1", "big.2")]
    assert [check(atlas, {**parts[1], "bytes_before": size}) for size in (0, 6 * 10**8)] == [200, 409]
    last = register(atlas, token, reserve_parts(atlas, token, *parts))[-1]
    assert last["ExceptionClass"] == "InsufficientAccountLimit"
    assert rows(atlas[0], ["big.1", "big.2"]) == [0] * 4


@pytest.mark.parametrize(
    ("adler32", "md5", "status"),
    [
        ("00ABCDEF", "0" + "A" * 31, RESERVED),
        ("abcdef", "a" * 31, RESERVED),
        ("abcdef", None, RESERVED),
        (None, "a" * 31, RESERVED),
        ("abcdef", "b" * 32, 409),
        ("abcdef00", None, 409),
        ("none", None, 409),
        (None, None, 409),
    ],
)
def test_the_same_bytes_are_the_same_content(atlas: Served, adler32: str, md5: str, status: int) -> None:
    instance, client = atlas
    names = [f"sum.{adler32}.{md5}.{who}" for who in ("own", "guest")]
    with instance.session() as session:
        known = [{"scope": InternalScope(SHARED), "name": n, "bytes": 3, "adler32": adler32, "md5": md5} for n in names]
        add_replicas(get_rse_id("VAULT", session=session), known, InternalAccount(GUEST), session=session)
    for name, token in zip(names, (root_token(atlas), guest_token("cms", "atlas"))):
        body = files(name, adler32="00abcdef", md5="0" + "a" * 31)
        answers = [ask(client, token, method, "/nsync/uploads", body).status_code for method in ("POST", "PUT")]
        assert answers == [RESERVED, DONE] if status == RESERVED else set(answers) <= {403, 409}
    assert instance.children(SHARED, "open") & set(names) == (set(names) if status == RESERVED else set())


@pytest.mark.parametrize("attribute", ["tombstone_delay", "staging_required"])
def test_the_rows_are_those_that_rucio_writes(atlas: Served, attribute: str) -> None:
    """Three files are new, and three are known at another RSE."""
    instance, scope, rse = atlas[0], InternalScope(SHARED), attribute.upper()
    found = {}
    for who in (f"{rse}.nsync", f"{rse}.rucio"):
        given = [files(f"{who}.{n}", bytes=n + 1, adler32=f"{n:08x}", md5=f"{n:032x}")["files"][0] for n in range(6)]
        internal = [{**one, "scope": scope} for one in given]
        instance.add_did(SHARED, who)
        with instance.session() as session:
            if not found:
                add_rse_attribute(id_ := add_rse(rse, session=session), attribute, "60", session=session)
                add_rse_attribute(id_, "mock", "True", session=session)
            known = [{**one, "meta": {"events": one["bytes"]}} for one in internal[3:]]
            add_replicas(get_rse_id("VAULT", session=session), known, ROOT, session=session)
        before = everything(instance)
        if found:
            with instance.session() as session:
                add_replicas(id_, internal, ROOT, session=session)
                attach_dids(scope, who, internal, ROOT, session=session)
                add_rule(internal, ROOT, rse_expression=rse, **RULE, session=session)
        else:
            token, body = root_token(atlas), {"rse": rse, "dataset": {"scope": SHARED, "name": who}, "files": given}
            assert register(atlas, token, reserve_parts(atlas, token, body))[-1] == {"done": True}
        tables = {one for one in changed(before, everything(instance)) if not one.startswith("nsync_")}
        found[who] = {table: written(instance, table, who) for table in tables - set(COUNTERS)}
    assert found[f"{rse}.nsync"] == found[f"{rse}.rucio"]
    assert len(found[who]["locks"]) == 6
    for table in COUNTERS:
        assert instance.query(f"SELECT sum(files), sum(bytes) FROM {table} WHERE rse_id = :id", id=id_) == [(12, 42)]
    ruled = "locks l JOIN rules r ON r.id = l.rule_id AND r.name = l.name JOIN rules_history h ON h.id = r.id"
    assert instance.query(f"SELECT count(DISTINCT r.id) FROM {ruled} WHERE l.rse_id = :id", id=id_) == [(12,)]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_largest_upload_is_registered(atlas: Served) -> None:
    """The parts are reserved without their trials, which would take twice as long."""
    instance, token, parts = atlas[0], root_token(atlas), []
    with instance.sessions.begin() as session, searching_schema(session.connection()):
        nothing = Missing(get_rse_id("DISK", session=session), [], [], [], [])
        for part in range(PARTS_MAX):
            given = files(*(f"largest/{part}/{number}" for number in range(FILES_MAX)))["files"]
            upload = Upload("DISK", SHARED, "largest", True, given, "root", "root")
            parts.append(reservations.store_part(session, upload, reservations.begin(session, upload, nothing)))
    body = {"rse": "DISK", "dataset": {"scope": SHARED, "name": "largest"}, "create": True, "parts": parts}
    assert register(atlas, token, body) == [*[{"files": FILES_MAX}] * PARTS_MAX, {"done": True}]
    for table in ("dids", "replicas", "rules", "locks"):
        assert instance.query(f"SELECT count(*) FROM {table} WHERE name LIKE 'largest/%'") == [(100_000,)]
    assert instance.query("SELECT count(*) FROM contents WHERE name = 'largest'") == [(100_000,)]


def written(at: Instance, table: str, who: str) -> list[str]:
    """Returns the rows that name `who`, without this name. Ids and times show only if they are
    set."""
    with at.engine.connect() as connection, searching_schema(connection):
        found = [row._asdict() for row in connection.exec_driver_sql(f"SELECT * FROM {table}") if who in str(row)]
    own = ("id", "rule_id", "tombstone", "payload")
    shown = [{k: v is None if k in own or k.endswith("_at") else v for k, v in row.items()} for row in found]
    return sorted(str(row).replace(who, "") for row in shown)


def place_of(at: Instance, name: str) -> Path:
    """Returns where Rucio's default algorithm puts a file of the shared scope."""
    digest = hashlib.md5(f"{SHARED}:{name}".encode()).hexdigest()
    prefix = at.query("SELECT prefix FROM rse_protocols WHERE scheme = 'file'")[0][0]
    return Path(prefix, SHARED, digest[:2], digest[2:4], name)


@pytest.mark.postgres
@pytest.mark.parametrize("atlas", ["postgresql"], indirect=True)  # SQLite has one writer at a time
@pytest.mark.parametrize("held", ["dids WHERE name = 'open'", "rses"])
def test_an_upload_gives_way_to_rucio_and_counts_each_file_once(atlas: Served, held: str) -> None:
    token, names = guest_token("cms", "atlas"), [f"crossed.{held[:4]}.{number}" for number in range(2)]
    body = reserve_parts(atlas, token, *map(files, names))
    with crossed(atlas[0], f"SELECT FROM {held} FOR UPDATE"):
        lines = register(atlas, token, body)
    assert sum(line.get("files", 0) for line in lines) == 2
    assert lines[-1] == {"done": True}
    assert rows(atlas[0], names) == [2, 2, 2, 2]
