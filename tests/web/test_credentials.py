"""Tests the table of credentials in docs/reference/client.md, for each way to read and to write.

Rucio's server, its protocols and XRootD's commands are the real ones. The storages note what they
get. The door of XRootD cannot check a proxy, so only its tokens are compared.
"""

from __future__ import annotations

import os
import subprocess
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Optional, Union

import fsspec
import pytest
from rucio.client import Client
from rucio.common.types import InternalAccount
from rucio.core import credential
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id

from nsync.client import NsyncClient
from nsync.client.credentials import user_storage, with_protocol
from nsync.client.storage import StorageClient, X509Files
from nsync.client.storage.tokens import Tokens
from nsync.preservation.verify.credentials import StorageAccess, operator_access
from nsync.preservation.verify.probe import REFUSED, RIGHT, Prober
from tests.support.bridge import storage
from tests.support.plugins import left_out
from tests.support.web.guest_server import guest_token
from tests.support.web.recording_storage import WebDav, protocol, webdav
from tests.support.web.storage_site import OIDC, SCOPE, SESSION, Patch, Site, running
from tests.support.web.xrootd_door import XrootdDoor, trusted_folder, xrootd_door

MANUAL = Path(__file__).parents[2] / "docs/reference/client.md"
DATA = b"0123456789"
NOBODY, OTHER_LOGIN, OIDC_LOGIN = "without an account", "password, X.509 or guest", "OIDC"


def table() -> dict[str, dict[str, set[str]]]:
    """Returns the credentials of the manual, by storage and login."""
    lines = MANUAL.read_text().partition("## Credentials\n")[2].partition("\n## ")[0].splitlines()
    (_, *logins), _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines if line[:1] == "|")
    return {
        kind: {login: set(cell.split(", ")) - {"nothing"} for login, cell in zip(logins, cells)}
        for kind, *cells in rows
    }


Server = Union[WebDav, XrootdDoor]


class Kind(NamedTuple):
    """Describes an RSE with the file `f`."""

    rse: str
    pfn: str
    is_vouched_for: bool
    server: Server
    """The one that has the bytes, which may lie behind a redirect."""
    front: Optional[Server]


class Storages:
    """Starts each kind of storage in the table."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self.site, self._stack, self._numbers = site, stack, count()

    def add(self, name: str) -> Kind:
        rse, is_vouched_for = f"RSE{next(self._numbers)}", "not trusted" not in name
        is_xrootd, has_tls = name.startswith("XRootD"), name.startswith(("HTTPS", "XRootD with TLS"))
        server = self._server(is_xrootd, has_tls, is_trusted="unverified" not in name)
        front = self._server(is_xrootd, has_tls=True, is_trusted=True) if "redirect" in name else None
        first, path = front or server, f"/{rse}/{SCOPE}/{rse}"
        if is_xrootd:
            described = protocol("root", first.port, f"//{rse}/", "xrootd")
            server.files[path] = DATA
            if front:
                front.redirect = f"root://127.0.0.1:{server.port}/{path}"
        else:
            described = protocol("https" if has_tls or front else "http", first.port, f"/{rse}/", "webdav")
            (server.directory / path[1:]).parent.mkdir(parents=True)
            (server.directory / path[1:]).write_bytes(DATA)
            if front:
                for moved in (path, f"{path}.new", f"{path}.new~rucio.upload"):
                    front.redirects[moved] = f"http{'s' * has_tls}://127.0.0.1:{server.port}{moved}"
        self.site.add_rse(rse, described)
        self.site.store(rse, rse, DATA, is_lost=True)
        pfn = f"{described['scheme']}://127.0.0.1:{first.port}{described['prefix']}{SCOPE}/{rse}"
        storage.set_attribute(self.site.atlas, "OpenData", True, rse)
        if not is_vouched_for:
            storage.set_attribute(self.site.atlas, "nsync_vouched", False, rse)
        if "signed" in name:
            storage.set_attribute(self.site.atlas, "sign_url", "s3", rse)
            pfn = sign(None, None, None, pfn)
        return Kind(rse, pfn, is_vouched_for, server, front)

    def _server(self, is_xrootd: bool, has_tls: bool, is_trusted: bool) -> Any:
        trusted = self.site.dav.proxy  # it is the user's proxy too
        if is_xrootd:
            return self._stack.enter_context(xrootd_door(trusted if has_tls else None))
        directory = self.site.directory / f"dav{next(self._numbers)}"
        return self._stack.enter_context(webdav(directory, trusted, trusted if is_trusted else None, has_tls))


def sign(rse_id: Any, service: Any, operation: Any, url: str, lifetime: int = 0, **more: Any) -> str:
    return f"{url}?X-Amz-Signature={time.monotonic_ns()}"


@pytest.fixture
def storages(template_database: Path, tmp_path: Path, monkeypatch: Patch) -> Iterator[Storages]:
    left_out.program("xrdcp", "xrootd-client")
    real_commands = os.environ["PATH"]
    monkeypatch.setattr("nsync.client.filesystem.spec._connected", {})  # those of other servers
    monkeypatch.setattr(credential, "get_signed_url", sign)
    for module in ("rucio.core.replica", "rucio.gateway.credential.credential"):
        monkeypatch.setattr(f"{module}.get_signed_url", sign)
    with running(template_database, tmp_path, monkeypatch) as site, ExitStack() as stack:
        monkeypatch.setenv("PATH", real_commands)
        monkeypatch.setenv("X509_CERT_DIR", str(trusted_folder(tmp_path / "ca", site.dav.proxy)))
        monkeypatch.setenv("XRD_CPUSEPGWRTRD", "0")
        yield Storages(site, stack)


def received(server: Server) -> set[frozenset[str]]:
    """Returns the credentials of each request or login, and forgets them."""
    if isinstance(server, XrootdDoor):
        tokens, proxy = server.logins, set()
    else:
        tokens = [header.removeprefix("Bearer ") for _, _, header in server.requests]
        proxy = {"proxy"} if server.with_proxy else set()
    assert set(tokens) <= {"", OIDC}
    found = {frozenset(proxy | ({"token"} if token else set())) for token in tokens}
    for notes in [server.logins] if isinstance(server, XrootdDoor) else [server.requests, server.with_proxy]:
        notes.clear()
    return found


# ---- the ways


def download(site: Site, kind: Kind) -> None:
    assert site.download(kind.rse)[kind.rse] == DATA


def stream(site: Site, kind: Kind) -> None:
    files = fsspec.filesystem("nsync", skip_instance_cache=True)
    assert files.cat_file(f"{SCOPE}:{kind.rse}") == DATA
    if not isinstance(kind.front, XrootdDoor):  # `xrdfs stat` opens nothing, so it is not redirected
        assert files.cat_ranges([f"{SCOPE}:{kind.rse}"] * 2, [1, 7], [3, 9]) == [b"12", b"78"]


def upload(site: Site, kind: Kind) -> None:
    with site.atlas.session() as session:
        user = InternalAccount(Client().whoami()["account"])
        set_local_account_limit(user, get_rse_id(kind.rse, session=session), 1000, session=session)
    site.upload(kind.rse, f"{kind.rse}.new")


def verify(site: Site, kind: Kind) -> None:
    access = StorageAccess(X509Files(str(site.dav.proxy), str(site.dav.proxy)), lambda rse: OIDC)
    for by_reading in (False, True):
        with Prober(by_reading, access) as prober:
            adler32 = f"{zlib.adler32(DATA):08x}"
            found = prober.probe(kind.rse, [kind.pfn], len(DATA), adler32, None, is_own=kind.is_vouched_for)
        assert found.outcome == RIGHT


def read_anonymously(site: Site, kind: Kind) -> None:
    with StorageClient() as client:
        assert b"".join(client.read({"rse": kind.rse, "pfn": kind.pfn})) == DATA


Way = Callable[[Site, Kind], None]
USERS: dict[str, tuple[str, str, str, list[Way]]] = {
    "oidc": (OIDC_LOGIN, OIDC, "root", [download, stream, upload, verify]),
    "password": (OTHER_LOGIN, SESSION, "root", [download, stream, upload]),
    "guest": (OTHER_LOGIN, "", "guest-cms", [download, stream, upload]),
    "reader": (NOBODY, SESSION, "root", [read_anonymously]),
}
"""Gives the column, the token at Rucio, the account and the ways of each user. A guest's token
expires, so the test makes it."""


@pytest.mark.parametrize(
    ("user", "names"),
    [
        pytest.param("oidc", ["HTTPS", "HTTPS, unverified certificate"], id="some"),
        *(pytest.param(user, list(table()), id=user, marks=pytest.mark.long) for user in USERS),
    ],
)
def test_storage_gets_what_the_manual_says(storages: Storages, user: str, names: list[str]) -> None:
    """Each user also has a token in her environment, where libraries look."""
    site, (login, token, account_name, ways) = storages.site, USERS[user]
    token = token or guest_token("cms", "atlas")
    kinds = {name: storages.add(name) for name in names}
    site.atlas.work()
    site.log_in(token, account_name)
    site.patch.setenv("BEARER_TOKEN", OIDC)
    for name, kind in kinds.items():
        is_xrootd = isinstance(kind.server, XrootdDoor)
        expected = table()[name][login] - ({"proxy"} if is_xrootd else set())
        for way in ways:
            if is_xrootd and kind.front and way in (upload, verify):  # the door redirects only an opening
                continue
            if user == "guest" and "signed" in name:  # she is told no such address
                continue
            if is_xrootd and way is upload and not expected:  # Rucio's protocol then logs in by the proxy alone
                with pytest.raises(AssertionError, match="Auth failed"):
                    way(site, kind)
                assert not received(kind.server), name
                continue
            way(site, kind)
            assert received(kind.server) == {frozenset(expected)}, (name, way.__name__)


@pytest.mark.parametrize("way", [download, stream])
def test_a_read_gets_a_new_signed_url_after_a_refusal(storages: Storages, way: Way) -> None:
    kind, queries = storages.add("HTTPS, with a signed URL"), list[str]()

    def is_the_first(query: str) -> bool:
        queries.append(query)
        return query == queries[0]

    kind.server.refuses.append(is_the_first)
    storages.site.log_in(OIDC)
    way(storages.site, kind)
    assert len(set(queries)) == 2


def test_a_check_gets_one_new_signed_url_after_a_refusal(storages: Storages) -> None:
    """Verifications, repairs and releases all ask through a `Prober`."""
    kind, queries = storages.add("HTTPS, with a signed URL"), set[str]()

    def has_expired(query: str) -> bool:
        queries.add(query)
        return kind.pfn.endswith(query)

    def outcomes() -> tuple[str, str, int]:
        """Returns those of both ways to ask, and how many URLs the storage has seen."""
        queries.clear()
        with Prober(True, operator_access()) as prober:
            read = prober.probe(kind.rse, [kind.pfn], len(DATA), f"{zlib.adler32(DATA):08x}", None, is_own=True)
            opened = prober.only_open(kind.rse, [kind.pfn], len(DATA), is_own=True)
        return read.outcome, opened.outcome, len(queries)

    kind.server.refuses.append(has_expired)
    assert outcomes() == (RIGHT, RIGHT, 3)
    kind.server.refuses.append(lambda query: True)
    assert outcomes() == (REFUSED, REFUSED, 3)
    storage.set_attribute(storages.site.atlas, "nsync_vouched", False, kind.rse)
    assert outcomes() == (REFUSED, REFUSED, 1)


@pytest.mark.parametrize("name", ["HTTPS, not trusted", "XRootD with TLS, not trusted"])
def test_a_refusal_says_that_the_token_was_withheld(storages: Storages, name: str) -> None:
    kind = storages.add(name)
    if isinstance(kind.server, XrootdDoor):
        kind.server.accepts = OIDC.__eq__
    else:
        kind.server.refuses.append(lambda query: True)
    storages.site.log_in(OIDC)
    for way in (download, upload):
        with pytest.raises(AssertionError, match=f"no token, since your Rucio does not list {kind.rse}.*nsync_vouched"):
            way(storages.site, kind)


def test_a_renewed_token_follows_a_refusal(storages: Storages, monkeypatch: Patch) -> None:
    """The user's agent renews the token while Rucio's protocol logs in with the old one."""
    kind, renewed = storages.add("XRootD with TLS"), f"{OIDC}new"

    def accepts(token: str) -> bool:
        (storages.site.directory / "bearer").write_text(renewed)
        return token == renewed

    kind.server.accepts = accepts
    storages.site.log_in(OIDC)
    (storages.site.directory / "bearer").write_text(OIDC)
    monkeypatch.setenv("BEARER_TOKEN_FILE", str(storages.site.directory / "bearer"))
    monkeypatch.delenv("BEARER_TOKEN")
    download(storages.site, kind)
    assert list(dict.fromkeys(kind.server.logins)) == [OIDC, renewed]


def test_nsync_sends_the_token_that_gfal_would_find(storages: Storages, monkeypatch: Patch) -> None:
    """The user logs in by a password. A program stands in for gfal2, and looks for her token."""
    site = storages.site
    for rse, impl, origin in (("GFAL", "gfal", ""), ("DAV", "webdav", ""), ("ABROAD", "gfal", "cms")):
        site.add_rse(rse, protocol("davs", 1, f"/{rse}/", impl), origin)
    site.log_in(SESSION)
    monkeypatch.setenv("BEARER_TOKEN", OIDC)
    client = NsyncClient()
    with client.session, user_storage(client) as own:
        assert [own.tokens.chosen(rse, "davs://") for rse in ("GFAL", "DAV", "ABROAD")] == [OIDC, None, None]
    client.auth_host += "/nsync/at/cms/root"  # as after `nsync login`
    with client.session, user_storage(client) as abroad:
        assert abroad.tokens.chosen("GFAL", "davs://") is None

    def look(library: Any) -> tuple[Optional[str], bytes]:
        return library.auth_token, subprocess.check_output('echo "$BEARER_TOKEN|$BEARER_TOKEN_FILE"', shell=True)

    site.add_rse("MOCK", protocol("mock", 1, "/", "mock"))
    found = with_protocol(Tokens(lambda rse: OIDC), Client().get_rse("MOCK"), "read", "mock", look)
    assert found == (None, b"|/\n")
