"""Tests that an account which may not use its instance's grants causes no statement in a granted
scope, whatever its request names (R9.7).

The site's policy allows everything here, which also stands for the routes and releases of Rucio
that ask for no permission. The oracle is the rows at the home.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from rucio.common.constants import DEFAULT_VO
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, permission
from rucio.core.account import add_account, add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.permission import generic
from rucio.core.rse import get_rse_id
from rucio.core.scope import add_scope
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountType, DIDType
from sqlalchemy import event

from nsync.core.namespace.ops import Grant, encode_grant
from nsync.web.guests.permission import Guarded
from tests.support.databases.instances import settle
from tests.support.web.guest_server import application, ask, serving

pytestmark = pytest.mark.postgres

FOREIGN, OWN, PRIVATE, UNGRANTED = "atlas.open", "cms.alice", "atlas.namesake", "atlas.other"
VERBS = ("attach", "close", "create", "meta", "publish", "remove", "replica")
ACCOUNTS = {"alice": None, "curator": "nsync", "operator": "admin"}


def named(name, scope=FOREIGN):
    return {"scope": scope, "name": name}


def file(name, scope=FOREIGN):
    return {**named(name, scope), "bytes": 10, "adler32": "00000001"}


def requests(n):
    """Returns requests that change the foreign scope. `n` makes their names and values new."""
    recursive = {"value": f"v{n}", "recursive": True}
    return {
        "recursion": ("POST", f"/dids/{OWN}/inputs/meta/version", recursive),
        "recursion in bulk": ("POST", f"/dids/{OWN}/files/meta", {"meta": {"campaign": n}, "recursive": "true"}),
        "a key": ("POST", f"/dids/{FOREIGN}/record/meta/colour", {"value": n}),
        "keys of many": ("POST", "/dids/bulkdidsmeta", {"dids": [{**named("record"), "meta": {"shape": n}}]}),
        "unsetting": ("DELETE", f"/dids/{FOREIGN}/record/meta?key={n}", None),
        "a document": ("PUT", f"/opendata/dids/{FOREIGN}/record", {"meta": {"title": n}}),
        "a dataset": ("POST", f"/dids/{FOREIGN}/new.{n}", {"type": "DATASET"}),
        "datasets": ("POST", "/dids", [{**named(f"bulk.{n}"), "type": "DATASET"}]),
        "a sample": ("POST", f"/dids/{FOREIGN}/record/{FOREIGN}/sample.{n}/1/sample", None),
        "a replica of a new file": ("POST", "/replicas", {"rse": "DISK", "files": [file(f"a.{n}")]}),
        "attaching at an RSE": ("POST", f"/dids/{OWN}/files/dids", {"rse": "DISK", "dids": [file(f"b.{n}")]}),
        "attaching in bulk": ("POST", "/dids/attachments", [{**named("files", OWN), "rse": "DISK", "dids": [file(n)]}]),
        "content at an RSE": ("POST", f"/dids/{OWN}/{n}", {"type": "DATASET", "rse": "DISK", "dids": [file(f"c.{n}")]}),
        "a member of an archive": ("POST", f"/dids/{OWN}/all.zip/dids", {"dids": [file(f"d.{n}")]}),
        "attaching": ("POST", f"/dids/{FOREIGN}/open.{n}/dids", {"dids": [named("record.f0")]}),
        "detaching": ("DELETE", f"/dids/{FOREIGN}/open.{n}/dids", {"dids": [named("record.f1")]}),
        "closing": ("PUT", f"/dids/{FOREIGN}/open.{n}/status", {"open": False}),
    }


@pytest.fixture(scope="module")
def members(prepared_postgresql, tmp_path_factory):
    with prepared_postgresql.copied(tmp_path_factory.mktemp("granted")) as (atlas, cms, _):
        yield atlas, cms


@pytest.fixture(scope="module")
def world(members):
    atlas, cms = members
    atlas.bridge.share([FOREIGN, UNGRANTED])
    with cms.session() as session:
        for name, attribute in ACCOUNTS.items():
            add_account(account := InternalAccount(name), AccountType.USER, "user@example.org", session=session)
            session.add(models.Token(token=name, account=account, expired_at=datetime.now() + timedelta(days=2)))
            set_local_account_limit(account, get_rse_id("DISK", session=session), 1000, session=session)
            if attribute:
                add_account_attribute(account, attribute, True, session=session)
        for scope in (OWN, PRIVATE):
            add_scope(InternalScope(scope), InternalAccount("alice"), session=session)
    for scope in (FOREIGN, UNGRANTED):
        atlas.add_scope(scope)
        atlas.publish_dataset(scope, "record")
    for name in ACCOUNTS:
        atlas.add_did(FOREIGN, f"open.{name}")
        atlas.attach(FOREIGN, f"open.{name}", [(FOREIGN, "record.f1")])
        with atlas.session() as session:
            did.set_metadata(InternalScope(FOREIGN), "record", name, "set", session=session)
    grants = [encode_grant(Grant("cms", scope, "", VERBS, None)) for scope in (FOREIGN, PRIVATE)]
    atlas.bridge.publish_ops(grants, atlas.now_ms)
    settle([atlas, cms])
    cms.bridge.share(["cms"])  # as its node does after a grant
    cms.add_files(OWN, ["all.zip"])
    cms.add_did(OWN, "files")
    cms.attach(OWN, "files", [(FOREIGN, "record.f0")])
    cms.add_did(OWN, "inputs", DIDType.CONTAINER)
    cms.attach(OWN, "inputs", [(FOREIGN, "record")])
    application()
    with serving(cms) as client, pytest.MonkeyPatch.context() as patch:
        site = SimpleNamespace(has_permission=lambda *_, **__: True)
        patch.setitem(permission.permission_modules, DEFAULT_VO, Guarded(site))
        yield SimpleNamespace(atlas=atlas, cms=cms, ask=lambda account, *request: ask(client, account, *request))


def at_home(world):
    settle([world.atlas, world.cms])
    return {table: rows for table, rows in world.atlas.rows().items() if table not in ("replicas", "rses")}


def test_no_request_of_an_ordinary_account_changes_a_granted_scope(world):
    before, here = at_home(world), world.cms.rows()
    upload = {"rse": "DISK", "dataset": named("open.alice"), "files": [{**file("uploaded"), "md5": "0" * 32}]}
    others = {
        "an upload": ("POST", "/nsync/uploads", upload),
        "a suspension": ("PUT", f"/opendata/dids/{FOREIGN}/record", {"state": "suspended"}),
        "a draft": ("POST", f"/opendata/dids/{FOREIGN}/open.alice", None),
        "a last replica": ("DELETE", "/replicas", {"rse": "ATLAS_DISK", "files": [named("record.f2")]}),
        "an erased DID": ("POST", "/dids/resurrect", [named("erased")]),
    }
    for what, request in {**requests("alice"), **others}.items():
        answer = world.ask("alice", *request)
        assert (what, answer.status_code, answer.headers.get("ExceptionClass")) == (what, 403, "AccessDenied")
        assert "attribute set alice --key nsync --value True" in answer.text
    assert (at_home(world), world.cms.rows()) == (before, here)


@pytest.mark.parametrize("account", ["curator", pytest.param("operator", marks=pytest.mark.long)])
def test_each_of_these_requests_reaches_the_home_if_the_account_may_use_the_grant(world, account):
    for what, request in requests(account).items():
        before = at_home(world)
        assert (what, world.ask(account, *request).status_code // 100) == (what, 2)
        assert at_home(world) != before, what


def test_an_ordinary_account_still_uses_foreign_data_and_her_own(world):
    before = at_home(world)
    rule = {"dids": [named("record")], "account": "alice", "copies": 1, "rse_expression": "DISK"}
    for request in (
        ("POST", f"/dids/{OWN}/hers", {"type": "DATASET", "dids": [named("record.f1")]}),
        ("POST", f"/dids/{OWN}/hers/dids", {"rse": "DISK", "dids": [file("record.f2"), file("hers.f", OWN)]}),
        ("POST", f"/dids/{OWN}/all.zip/dids", {"dids": [file("record.f1")]}),
        ("POST", "/rules/", rule),
        ("POST", f"/dids/{OWN}/hers/meta/version", {"value": "only here"}),
        ("POST", f"/dids/{OWN}/hers/meta", {"meta": {"colour": "red", "lifetime": 60}, "recursive": True}),
        ("DELETE", f"/dids/{OWN}/hers/dids", {"dids": [named("record.f1"), named("record.f2")]}),
        ("POST", f"/dids/{OWN}/hers/meta/version", {"value": "also below", "recursive": True}),
        ("POST", f"/dids/{PRIVATE}/hers", {"type": "DATASET"}),
        ("POST", f"/dids/{UNGRANTED}/record/meta/version", {"value": "only here"}),
    ):
        answer = world.ask("alice", *request)
        assert answer.status_code < 300, (request, answer.text)
    assert world.cms.query("SELECT version FROM dids WHERE name = 'hers.f'") == [("also below",)]
    assert at_home(world) == before


def test_a_shared_did_of_the_site_is_changed_only_by_those_who_may_set_its_metadata(world, monkeypatch):
    cms, scope = world.cms, "cms.open"
    monkeypatch.setitem(permission.permission_modules, DEFAULT_VO, Guarded(generic))
    cms.add_scope(scope)
    cms.publish_dataset(scope, "record")
    with cms.session() as session:
        did.set_metadata(InternalScope(scope), "record", "licence", "CC0", session=session)
    cms.add_did(OWN, "reading", DIDType.CONTAINER)
    cms.attach(OWN, "reading", [(scope, "record")])
    before = at_home(world)
    changes = (
        ("POST", f"/dids/{OWN}/reading/meta/version", {"value": "hers", "recursive": True}),
        ("DELETE", f"/dids/{scope}/record/meta?key=licence", None),
    )
    assert [world.ask("alice", *request).status_code for request in changes] == [403, 403]
    assert at_home(world) == before
    assert [world.ask("operator", *request).status_code for request in changes] == [201, 200]


def test_a_request_in_an_own_scope_costs_no_statement_more(world, monkeypatch):
    def statements(name):
        sent = []
        event.listen(world.cms.engine, "before_cursor_execute", note := lambda *arguments: sent.append(arguments[2]))
        body = {"type": "DATASET", "dids": [named("record.f0")], "meta": {"version": "1"}}
        assert world.ask("alice", "POST", f"/dids/{OWN}/{name}", body).status_code == 201
        event.remove(world.cms.engine, "before_cursor_execute", note)
        return len(sent)

    statements("first")
    guarded = statements("second")
    monkeypatch.setattr("nsync.web.granted_scopes.Writer.is_barred", lambda *_: False)
    assert guarded == statements("third") > 0


def test_owning_the_scope_in_this_rucio_is_no_right_to_use_the_grant(world):
    world.cms.edit("UPDATE scopes SET account = 'alice' WHERE scope = :scope", scope=FOREIGN)
    try:
        assert world.ask("alice", *requests("owner")["a key"]).status_code == 403
    finally:
        world.cms.edit("UPDATE scopes SET account = 'nsync-atlas' WHERE scope = :scope", scope=FOREIGN)
