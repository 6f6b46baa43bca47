"""Provides a server with shared, private and foreign data, for the requests of guests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core.account import add_account
from rucio.core.rse import add_rse
from rucio.db.sqla.constants import AccountType, DIDType

from tests.support.databases.instances import Instance
from tests.support.fixed_keys import GRANTS
from tests.support.web.guest_server import serving

SHARED, PRIVATE = "atlas.shared", "atlas.private"
FOREIGN = "belle2.data"
"""A scope of belle2 in the Rucio of atlas. Even users of belle2 have no right in it here."""


class World(NamedTuple):
    """Holds the instance atlas, with shared and private data, and a client of its Rucio server."""

    atlas: Instance
    client: FlaskClient


@pytest.fixture(scope="module")
def world(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    atlas = Instance(template_database, tmp_path_factory.mktemp("requests"), "atlas", [SHARED], durable=False)
    for scope in (SHARED, PRIVATE, FOREIGN):
        atlas.add_scope(scope)
    with atlas.session() as session:
        carol = InternalAccount("carol")
        add_account(carol, AccountType.USER, None, session=session)
        file = {"scope": InternalScope(PRIVATE), "name": "secret.f", "bytes": 7, "adler32": "deadbeef"}
        replica.add_replicas(add_rse("VAULT", session=session), [file], carol, session=session)
        core_did.add_did(InternalScope(SHARED), "hers", DIDType.DATASET, carol, session=session)
    atlas.add_files(PRIVATE, ["secret.g"])
    atlas.add_did(PRIVATE, "secret")
    atlas.attach(PRIVATE, "secret", [(PRIVATE, "secret.f")])
    atlas.add_files(SHARED, ["open.f0", "open.f1"])
    atlas.add_did(SHARED, "open")
    atlas.attach(SHARED, "open", [(SHARED, "open.f0"), (SHARED, "open.f1"), (PRIVATE, "secret.f")])
    atlas.attach(PRIVATE, "secret", [(SHARED, "open.f0")])
    for scope, name in ((SHARED, "open"), (PRIVATE, "secret")):
        atlas.add_open_data(scope, name)
        atlas.set_open_data(scope, name, doi=f"10.5072/unreviewed.{name}")
    atlas.bridge.publish_ops(GRANTS[:1], atlas.now_ms)  # to cms
    atlas.work()
    with serving(atlas) as client:
        yield World(atlas, client)
    atlas.close()
