"""Provides a server with DIDs to query, and knows which of them each user may see."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, Optional

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalScope
from rucio.core.did import set_metadata
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.ops import Grant, encode_grant
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server
from tests.support.web.guest_server import guest_token, serving

SHARED, PRIVATE, FOREIGN, FAR = "atlas.shared", "atlas.private", "cms.data", "far-cms.data"
NAMES = ("data", "Data", "data_1", "dataX1", "data[1]", "d?ta", "/store/data", "été", "z%", "ok.1", "ok.2", "OK.3")
KINDS = {"f": DIDType.FILE, "d": DIDType.DATASET, "c": DIDType.CONTAINER}


class Known(NamedTuple):
    scope: str
    name: str
    did_type: str
    run_number: Optional[int]


class Asked(NamedTuple):
    """Holds the server of atlas, tokens for it, and the DIDs that each user sees."""

    client: FlaskClient
    users: Mapping[str, tuple[str, list[Known]]]


@pytest.fixture(scope="module")
def server(
    template_database: Path, postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Asked]:
    """Provides the server of atlas on PostgreSQL, where Rucio has a schema of its own."""
    cms = Instance(template_database, tmp_path_factory.mktemp("cms"), "cms", [FOREIGN], durable=False)
    cms.add_scope(FOREIGN)
    cms.add_files(FOREIGN, ["data.f"])
    cms.work()
    with postgres_server.database(template=rucio_on_postgres) as url:
        yield from asked(PostgresInstance(url, "atlas", [SHARED]), cms)


def asked(atlas: Instance, cms: Instance) -> Iterator[Asked]:
    """Fills a shared and a private scope in the same way. cms has a grant that shows private DIDs
    whose names begin with "ok". A scope of cms has another name at atlas."""
    known = []
    for scope in (SHARED, PRIVATE):
        atlas.add_scope(scope)
        for number, name in enumerate(NAMES):
            for ending, kind in KINDS.items():
                full, run = f"{name}.{ending}", number if ending == "d" else None
                if kind == DIDType.FILE:
                    atlas.add_files(scope, [full])
                else:
                    atlas.add_did(scope, full, kind)
                if run is not None:
                    with atlas.session() as session:
                        set_metadata(InternalScope(scope), full, "run_number", run, session=session)
                known.append(Known(scope, full, kind.name, run))
    atlas.bridge.publish_ops([encode_grant(Grant("cms", PRIVATE, "ok", ("query",), None))], atlas.now_ms)
    atlas.bridge.map_scopes({FOREIGN: FAR})
    atlas.fetch(cms)
    atlas.work()
    shared = [one for one in known if one.scope == SHARED] + [Known(FAR, "data.f", "FILE", None)]
    granted = [one for one in known if one.scope == PRIVATE and one.name.startswith("ok")]
    with serving(atlas) as client:
        headers = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
        own = client.get("/auth/userpass", headers=headers).headers["X-Rucio-Auth-Token"]
        users = {
            "root": (own, shared),
            "cms": (guest_token("cms", "atlas"), [*shared, *granted]),
            "belle2": (guest_token("belle2", "atlas"), shared),
        }
        yield Asked(client, users)
    atlas.close()
    cms.close()
