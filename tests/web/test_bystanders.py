"""Tests that uploads and guests harm no collection of another user in silence, and that a guest
learns none of their names (R9.2). Rucio's own daemons and listings judge."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
from rucio.client import Client
from rucio.common.exception import AccessDenied
from rucio.common.types import InternalAccount
from rucio.core.account import add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.core.rule import add_rule, delete_rule

from nsync.cli.output import Terminal
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from tests.support.bridge.bystanders import Bystanders
from tests.support.bridge.curating import key
from tests.support.databases.instances import ROOT
from tests.support.web.guest_server import guest_token
from tests.support.web.storage_site import SCOPE, SESSION
from tests.support.web.uploaded_records import PRIVATE, RSE, planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

FILES = {"file": "0123456789", "other": "1234567890", "a.zip": "2345678901"}


def users_of(site, scope, dataset):
    users = Bystanders(site.atlas)
    users.dataset("plain", Did(scope, f"{dataset}--file"))
    users.dataset("packed", users.pack(Did(scope, f"{dataset}--a.zip")))
    users.archive("own.zip", Did(scope, f"{dataset}--other"))
    return users


def rule_of(site, name):
    return site.atlas.query("SELECT replace(id::text, '-', '') FROM rules WHERE name = :name", name=name)[0][0]


def leave_archive_to_a_rule_on(site, scope, dataset):
    """Protects the archive as `rucio upload` does."""
    with site.atlas.session() as session:
        add_rule([key(Did(scope, dataset))], ROOT, 1, RSE, "DATASET", None, None, False, None, session=session)
        delete_rule(rule_of(site, f"{dataset}--a.zip"), session=session)


def grant(site, *verbs):
    site.atlas.bridge.publish_ops([encode_grant(Grant("cms", SCOPE, "", verbs, None))], site.atlas.now_ms)
    site.atlas.work()


@contextmanager
def as_guest(site):
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    try:
        yield Client()
    finally:
        site.log_in(SESSION)


@pytest.fixture(scope="module")
def host(site):
    grant(site, *sorted({*VERB_SETS["write"], "publish"}))
    with as_guest(site) as guest:
        guest.list_scopes()  # the first visit makes the account
    with site.atlas.session() as session:
        add_account_attribute(InternalAccount("guest-cms"), "nsync_publish", "True", session=session)
        set_local_account_limit(InternalAccount("guest-cms"), get_rse_id(RSE, session=session), 1000, session=session)
    return site


def test_an_upload_names_who_loses_the_replaced_files_before_it_asks(site, tmp_path, monkeypatch):
    assert run("--record", f"{PRIVATE}:d", planted(tmp_path / "old", FILES)).exit_code == 0
    leave_archive_to_a_rule_on(site, PRIVATE, "d")
    users = users_of(site, PRIVATE, "d")
    users.container("whole", Did(PRIVATE, "d"))
    command = ("--record", f"{PRIVATE}:d", planted(tmp_path / "new", {"file": "new"}))
    monkeypatch.setattr(Terminal, "offer", lambda *_: False)
    declined, done = run(*command), run("--replace", *command)
    assert (declined.exit_code, done.exit_code) == (1, 0)
    harmed = {"whole", "packed", "packed-box"}
    assert users.harmed() == harmed
    assert users.named_in(declined.stderr) == users.named_in(done.stderr) == harmed


def test_a_guest_removes_no_file_and_no_archive_on_which_others_rely(host, tmp_path):
    with as_guest(host) as guest:
        assert run("--record", f"{SCOPE}:hers", planted(tmp_path, FILES)).exit_code == 0
        # The draft alone would keep them.
        guest.detach_dids(SCOPE, "hers", [{"scope": SCOPE, "name": f"hers--{name}"} for name in FILES])
        users = users_of(host, SCOPE, "hers")
        for name in ("hers--file", "hers--a.zip"):
            with pytest.raises(AccessDenied, match="others rely") as refused:
                guest.delete_replication_rule(rule_of(host, name))
            assert users.scope not in str(refused.value)
            with pytest.raises(AccessDenied, match="others rely"):
                guest.set_metadata(SCOPE, name, "lifetime", -1)
        guest.set_metadata(SCOPE, "hers--other", "lifetime", -1)
    assert users.harmed() == set()


def test_only_the_operator_learns_whom_a_guest_with_the_grant_remove_harms(host, tmp_path, caplog):
    grant(host, "remove")
    with as_guest(host):
        assert run("--record", f"{SCOPE}:granted", planted(tmp_path / "old", FILES)).exit_code == 0
        leave_archive_to_a_rule_on(host, SCOPE, "granted")
        users = users_of(host, SCOPE, "granted")
        done = run("--record", "--replace", f"{SCOPE}:granted", planted(tmp_path / "new", {"file": "new"}))
    assert done.exit_code == 0, done.exception
    assert users.harmed() == {"packed", "packed-box"}
    assert users.logged_in(caplog) == {"packed", "packed-box"}
    assert users.scope not in done.output
