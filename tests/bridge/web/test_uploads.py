"""Tests `/nsync/uploads`: all files of an upload are registered together, or none. A name belongs
to one user until its file is there."""

from __future__ import annotations

import hashlib
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalAccount
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id

from nsync import failpoints
from nsync.core.namespace.ops import VERBS, Grant, encode_grant, encode_revoke
from nsync.rucio_bridge.host.engine import searching_schema
from nsync.rucio_bridge.tables import left_uploads
from nsync.store.transaction import Transaction
from nsync.web import guests
from tests.support.databases.instances import Instance, everything
from tests.support.databases.rucio_process import start_once
from tests.support.fixed_keys import CHARTER
from tests.support.web.granted_scope import SHARED, atlas, files
from tests.support.web.guest_server import ask, guest_token

__all__ = ["atlas"]

Served = tuple[Instance, FlaskClient]
RESERVED, DONE = 201, 200


def send(served: Served, method: str, body: Any, user: str = "alice") -> int:
    return ask(served[1], guest_token("cms", "atlas", user), method, "/nsync/uploads", body).status_code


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
    assert changed(before, everything(atlas[0])) == {"nsync_upload"}, "it only reserves"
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
            guests._own_pool(instance.engine.url).dispose(close=False)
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
        (None, 400),
        ([], 400),
    ],
    ids=str,
)
def test_what_would_fail_at_the_end_is_refused_at_once(atlas: Served, body: Any, status: int) -> None:
    before = everything(atlas[0])
    assert send(atlas, "POST", body) == status
    assert changed(before, everything(atlas[0])) == set()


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
    assert not left.exists() and kept.exists()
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
    headers = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
    token = atlas[1].get("/auth/userpass", headers=headers).headers["X-Rucio-Auth-Token"]
    body = {**files(*(f"many.{number}" for number in range(1000))), "rse": "NONE"}
    assert "RSENotFound" in ask(atlas[1], token, "POST", "/nsync/uploads", body).headers["ExceptionClass"]


def place_of(at: Instance, name: str) -> Path:
    """Returns where Rucio's default algorithm puts a file of the shared scope."""
    digest = hashlib.md5(f"{SHARED}:{name}".encode()).hexdigest()
    prefix = at.query("SELECT prefix FROM rse_protocols WHERE scheme = 'file'")[0][0]
    return Path(prefix, SHARED, digest[:2], digest[2:4], name)
