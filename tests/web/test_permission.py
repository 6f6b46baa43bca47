"""Tests that nsync does not change the permissions that a site gives its own users, and that these
permissions never count for users of other instances."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from flask.testing import FlaskClient
from rucio.common.constants import DEFAULT_VO
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import permission
from rucio.core.account import add_account, add_account_attribute
from rucio.core.permission import PermissionResult, has_permission
from rucio.db.sqla.constants import AccountType

from nsync.core.namespace.ops import Grant, encode_grant
from nsync.web.granted_scopes import ATTRIBUTE
from nsync.web.guests.permission import Guarded
from tests.support.databases.instances import ROOT, Instance
from tests.support.web.guest_server import application, ask, guest_token, serving


def _fails(*_: Any, **__: Any) -> None:
    raise TypeError("this site's module does not know the action")


SITES: dict[str, tuple[Callable[..., Any], bool]] = {
    "yes to all": (lambda *_, **__: True, True),
    "no to all": (lambda *_, **__: PermissionResult(False, "no"), False),
    "undecided": (lambda *_, **__: None, True),
    "fails": (_fails, True),
}
"""Permission modules of sites, and whether `root` may add a rule with each of them. If a module
fails or does not decide, Rucio asks its generic permissions, and these allow it."""


@pytest.fixture(params=SITES)
def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Wraps a site's permission module in `Guarded`. Returns whether root may add a rule."""
    application()
    answer, allowed = SITES[request.param]
    guarded = Guarded(SimpleNamespace(has_permission=answer))  # type: ignore[arg-type]
    monkeypatch.setitem(permission.permission_modules, DEFAULT_VO, guarded)
    return allowed


@pytest.fixture(scope="module")
def atlas(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Instance, FlaskClient]]:
    made = Instance(template_database, tmp_path_factory.mktemp("permission"), "atlas", ["atlas.shared"], durable=False)
    made.add_scope("atlas.shared")
    made.work()
    with serving(made) as client:
        yield made, client
    made.close()


def test_no_site_gives_anything_to_guests(site: bool, atlas: tuple[Instance, FlaskClient]) -> None:
    instance, client = atlas
    token = guest_token("cms", "atlas")
    assert ask(client, token, "GET", "/accounts/guest-cms").status_code == 200
    with instance.session() as session:
        for action in ("add_rule", "add_did", "add_replicas", "del_rse", "unheard of"):
            kwargs = {"scope": InternalScope("atlas.shared"), "name": "d", "account": InternalAccount("guest-cms")}
            assert not has_permission(InternalAccount("guest-cms"), action, kwargs, session=session)
    assert ask(client, token, "POST", "/dids/atlas.shared/d", {"type": "DATASET"}).status_code == 403


def test_own_users_get_what_the_site_gives(site: bool, atlas: tuple[Instance, FlaskClient]) -> None:
    with atlas[0].session() as session:
        kwargs = {"account": ROOT, "locked": False}
        assert bool(has_permission(ROOT, "add_rule", kwargs, session=session)) is site


def test_own_users_use_a_grant_if_their_instance_agrees(template_database: Path, tmp_path: Path) -> None:
    """Atlas lets cms create DIDs whose names begin with `cms-`. At cms, only accounts with the
    attribute `nsync` can use this grant."""
    atlas, cms = (Instance(template_database, tmp_path, name, durable=False) for name in ("atlas", "cms"))
    atlas.bridge.publish_ops(
        [encode_grant(Grant("cms", "atlas.joint", "cms-", ("create", "meta"), None))], atlas.now_ms
    )
    cms.fetch(atlas)
    cms.work()
    user = InternalAccount("root2")

    def may(name: str, action: str = "add_did", scope: str = "atlas.joint") -> bool:
        with cms.session() as session:
            return bool(has_permission(user, action, {"scope": InternalScope(scope), "name": name}, session=session))

    with serving(cms):
        with cms.session() as session:
            add_account(user, AccountType.USER, None, session=session)
        assert not may("cms-1")
        with cms.session() as session:
            add_account_attribute(user, ATTRIBUTE, "True", session=session)
        assert may("cms-1")
        assert may("cms-1", "set_metadata")
        with application().test_request_context(json={"recursive": True}):
            assert not may("cms-1", "set_metadata"), "it would also change what is below"
        assert not may("other")
        assert not may("cms-1", "detach_dids")
        assert not may("cms-1", scope="belle2.joint")
    for one in (atlas, cms):
        one.close()


def test_a_server_without_nsync_refuses_guests(
    atlas: tuple[Instance, FlaskClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An instance can have several Rucio servers, and one of them may not have nsync yet."""
    app, token = application(), guest_token("cms", "atlas")
    assert ask(atlas[1], token, "GET", "/accounts/guest-cms").status_code == 200
    monkeypatch.setitem(app.before_request_funcs, None, [])
    monkeypatch.setitem(app.after_request_funcs, None, [])
    assert ask(atlas[1], token, "GET", "/accounts/guest-cms").status_code == 401
