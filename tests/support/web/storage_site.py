"""Runs a Rucio server with storages that record the credentials which they get."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Union

import pytest
import rucio.client  # noqa: F401 - this import drops Rucio's configuration, so it comes before a test changes it
from click.testing import CliRunner
from dogpile.cache import make_region
from rucio.common.config import get_config
from rucio.common.types import InternalScope
from rucio.core import replica
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute, get_rse_id
from rucio.db.sqla import models
from rucio.rse import rsemanager

from nsync.cli.download import download
from nsync.cli.upload import upload
from nsync.rucio_access.tables.rse_names import ORIGIN
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import GRANTS
from tests.support.programs.identity_provider import Provider
from tests.support.web.guest_server import listening, serving
from tests.support.web.recording_storage import WebDav, XRootD, webdav

Patch = pytest.MonkeyPatch
SCOPE = "atlas.shared"
SESSION, OIDC = "root-ddmlab-unknown-0123456789abcdef", Provider("http://127.0.0.1").token()
"""Two tokens of root at atlas: one of Rucio's own, and one of an identity provider."""


class Site:
    """Holds atlas with a running server, two storages, and the configuration of one user."""

    def __init__(self, atlas: Instance, dav: WebDav, directory: Path, patch: Patch) -> None:
        self.atlas, self.dav, self.directory, self.patch = atlas, dav, directory, patch
        self.xrootd = XRootD(directory / "xrootd")
        patch.setenv("PATH", self.xrootd.path)
        patch.setattr("nsync.client.storage.xrootd.find_spec", lambda name: None)  # the bindings would connect
        patch.setenv("X509_USER_PROXY", str(dav.proxy))
        patch.setenv("SSL_CERT_FILE", str(dav.proxy))  # the storage's certificate
        for name in ("BEARER_TOKEN", "BEARER_TOKEN_FILE", "RUCIO_ACCOUNT"):
            patch.delenv(name, raising=False)

    def configure(self, **options: str) -> None:
        for name, value in options.items():
            self.patch.setitem(get_config()["client"], name, value)

    def log_in(self, token: str, account: str = "root") -> None:
        """Gives the user a token. One of an identity provider is in her environment."""
        file = self.directory / "token"
        self.configure(account=account, auth_token_file_path=str(file))
        self.configure(auth_type="oidc" if token == OIDC else "userpass")
        file.write_text("stale" if token == OIDC else token)
        self.patch.setenv("BEARER_TOKEN", token if token == OIDC else "")

    def add_rse(self, name: str, protocol: dict[str, Any], origin: str = "") -> None:
        with self.atlas.session() as session:
            id_ = add_rse(name, session=session)
            add_rse_attribute(id_, "lfn2pfn_algorithm", "identity", session=session)
            add_protocol(id_, protocol, session=session)
            if origin:
                add_rse_attribute(id_, ORIGIN, origin, session=session)

    def store(self, rse: str, name: str, content: bytes, is_lost: bool = False) -> None:
        """Registers a replica, and puts its bytes on both storages."""
        with self.atlas.session() as session:
            replica.add_replicas(get_rse_id(rse, session=session), [described(name, content)], ROOT, session=session)
        for storage in () if is_lost else (self.dav, self.xrootd):
            (storage.directory / rse / SCOPE / name).parent.mkdir(parents=True, exist_ok=True)
            (storage.directory / rse / SCOPE / name).write_bytes(content)

    def upload(self, rse: str, name: str) -> None:
        (self.directory / name).write_text(name)
        done = CliRunner().invoke(upload, ["--rse", rse, f"{SCOPE}:d", str(self.directory / name)])
        assert name in self.atlas.children(SCOPE, "d"), f"{done.output} {done.exception!r}"

    def download(self, *names: str) -> dict[str, bytes]:
        """Runs `nsync download`, and returns the files that it has stored."""
        target = self.directory / "fetched"
        done = CliRunner().invoke(download, [*(f"{SCOPE}:{name}" for name in names), "--dir", str(target), "--json"])
        assert done.exit_code == 0, f"{done.output} {done.exception!r}"
        return {path.name: path.read_bytes() for path in target.rglob("*") if path.is_file()}


def described(name: str, content: bytes) -> dict[str, Any]:
    return {
        "scope": InternalScope(SCOPE),
        "name": name,
        "bytes": len(content),
        "adler32": f"{zlib.adler32(content):08x}",
    }


@contextmanager
def running(template: Union[Path, str], directory: Path, patch: Patch) -> Iterator[Site]:
    """Provides the site on a copy of a SQLite database, or at the URL of one on PostgreSQL."""
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # the habit of Rucio's WebDAV protocol
    (directory := directory / "site").mkdir()
    if isinstance(template, str):
        atlas: Instance = PostgresInstance(template, "atlas", [SCOPE])
    else:
        atlas = Instance(template, directory, "atlas", [SCOPE], durable=False)
    atlas.add_scope(SCOPE)
    atlas.add_did(SCOPE, "d")
    atlas.bridge.publish_ops(GRANTS[:1], atlas.now_ms)  # to cms
    atlas.work()
    with atlas.session() as session:
        for token in (SESSION, OIDC):  # as Rucio stores them after a login
            session.add(models.Token(token=token, account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
    patch.setattr(rsemanager, "RSE_REGION", make_region().configure("dogpile.cache.memory"))  # as a client has it
    with ExitStack() as stack:
        stack.callback(atlas.close)
        stack.enter_context(serving(atlas))
        url = stack.enter_context(listening())
        site = Site(atlas, stack.enter_context(webdav(directory / "dav")), directory, patch)
        site.configure(rucio_host=url, auth_host=url)
        yield site
