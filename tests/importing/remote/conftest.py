"""Provides a source behind Rucio's own server, an instance that imports it, and a peer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count

import pytest
from rucio.common.types import InternalAccount
from rucio.core.account import add_account
from rucio.core.identity import add_account_identity
from rucio.db.sqla.constants import AccountType, IdentityType

from nsync.importing.remote import connection, remotes
from tests.support.bridge.remote import RemoteSite, SourceServer, protocol
from tests.support.databases import foreign_keys
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server

_NUMBERS = count(1)


@pytest.fixture(scope="package")
def three(
    postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RemoteSite]:
    with ExitStack() as stack:
        urls = [stack.enter_context(postgres_server.database(template=rucio_on_postgres)) for _ in range(3)]
        source, home, peer = map(PostgresInstance, urls, ("belle2", "atlas", "cms"))
        for one in (source, home, peer):
            stack.callback(one.close)
            one.move_disk()
            one.bridge.share([])
        for member in (home, peer):  # the source must be able to erase its records
            foreign_keys.set_action(member.engine, foreign_keys.AS_42)
        reader, email = InternalAccount("reader"), "reader@example.org"
        with source.session() as session:
            add_account(reader, AccountType.USER, email, session=session)
            add_account_identity("reader", IdentityType.USERPASS, reader, email, password="s3%cret", session=session)
            add_account_identity("/CN=reader", IdentityType.X509, reader, email, session=session)
        password = tmp_path_factory.mktemp("remote") / "password"
        password.write_text("s3%cret\n")
        yield RemoteSite(source, home, peer, SourceServer(), "", password, "")


@pytest.fixture
def site(three: RemoteSite, monkeypatch: pytest.MonkeyPatch) -> Iterator[RemoteSite]:
    """Provides them with a new scope, and an RSE with two protocols for the WAN and one for the
    LAN. Commands in this process work on the instance that imports."""
    monkeypatch.setattr(remotes, "own_database", lambda: three.home.bridge.database)
    monkeypatch.setattr(connection, "PAUSES_S", (0.0, 0.0))
    three.server.fault, three.server.seen = None, []
    with three.server.listening(three.source) as url:
        made = three._replace(url=url, scope=f"atlas.r{next(_NUMBERS)}")
        made.source.add_scope(made.scope)
        host = f"{made.scope}.example.org"  # the RSEs of earlier tests stay, and must not overlap it
        made.add_rse(
            made.rse,
            protocol("root", "xrootd", "//eos/open", 0, hostname=host),
            protocol("davs", "webdav", "/open/", 2, hostname=host, extended_attributes={"secret_key": "hush"}),
            protocol("file", "posix", "/mnt/inside/", None, hostname=host),
            fts="https://fts.example.org",
        )
        yield made
