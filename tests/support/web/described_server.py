"""Provides a server with records whose metadata and documents have values of every kind."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from datetime import datetime
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata
from rucio.core.replica import add_replicas
from rucio.core.rse import add_protocol, add_rse
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import update
from werkzeug.test import TestResponse

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import private_values
from nsync.rucio_access.tables.metadata import DIDS
from nsync.store.sql.transactions import writing
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server
from tests.support.web.guest_commands import DOMAINS
from tests.support.web.guest_server import ask, guest_token, serving

OPEN, VARIED, FOREIGN, FAR = "atlas.open", "atlas.varied", "cms.data", "far-cms.data"
COLUMN_VALUES: Mapping[str, list[Any]] = {
    "datatype": ["AOD", "aod", None, "AOD_2", "AODX2", "a b", "ESD"],
    "campaign": [None, "mc16", "mc20", "12", "été"],
    "run_number": [0, 7, None, 3000, 1_000_000_000, -5],
    "transient": [False, False, True],
    "hidden": [False, True, False, False],
}
JSON_VALUES: Mapping[str, list[Any]] = {
    "energy": ["8TeV", "13TeV", None, "8_TeV", "a b", "8TeV", "AOD"],
    "luminosity": [7, 0.5, "7", None, 1e9, 3000, 0.1, -5],
    "is_good": [True, None, False, "true"],
    "taken": ["2026-12-25 00:00:00", "2026-12-25T10:30:00", None, "2026-12-24", "2026-12-26T08:00:00Z"],
}
CREATED = [
    datetime(2026, 12, 24, 23, 59, 59, 999999),
    datetime(2026, 12, 25),
    datetime(2026, 12, 25, 10, 30, 0, 500000),
    datetime(2026, 12, 25, 23, 59, 59, 999999),
    datetime(2026, 12, 26),
]
"""Holds when d0 to d4 were made, and so on."""
VARIED_COUNT = 12
HIDDEN = {
    "scheme": "file",
    "hostname": "localhost",
    "port": 0,
    "prefix": "/hidden/",
    "impl": "rucio.rse.protocols.posix.Default",
    "domains": DOMAINS,
}
"""Holds the protocol of an RSE that is not shared."""
DOCUMENTS: Mapping[str, dict[str, Any]] = {
    "muons": {
        "title": "Muons, <2012>",
        "recid": "6004",
        "version": "v2",
        "keywords": ["muon", "education"],
        "collision_information": {"energy": "8TeV"},
        "authors": [{"name": "A"}, {"name": "B"}],
        "limit": {"gt": 5},
        "secret_note": "classified",
    },
    "jets": {"title": "Jets\x1b[2J", "keywords": ["jet"], "energy": "7TeV", "recid": "n/a", 'odd"key': True},
    "stopped": {"title": "Stopped"},
    "withdrawn": {"title": "Withdrawn"},
    "draft": {"title": "Draft", "energy": "8TeV"},
}


class Described(NamedTuple):
    """Holds atlas, its server, and the tokens of its user root and of a guest from cms."""

    atlas: Instance
    client: FlaskClient
    tokens: Mapping[str, str]

    def get(self, user: str, path: str, **query: str) -> TestResponse:
        return ask(self.client, self.tokens[user], "GET", f"{path}?{urlencode(query)}")

    def lines(self, user: str, path: str, **query: str) -> list[Any]:
        answer = self.get(user, path, **query)
        assert answer.status_code == 200, answer.text
        return [json.loads(line) for line in answer.get_data().splitlines()]


@pytest.fixture(scope="module", params=["postgresql", "sqlite"])
def described(
    request: pytest.FixtureRequest,
    template_database: Path,
    postgres_server: Server,
    rucio_on_postgres: str,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Described]:
    """Provides atlas on each database. Rucio keeps no JSON on SQLite, so there only the record of
    cms has any."""
    with ExitStack() as stack:

        def on_postgres(name: str, *shared: str) -> Instance:
            made = PostgresInstance(stack.enter_context(postgres_server.database(rucio_on_postgres)), name, shared)
            stack.callback(made.close)
            return made

        cms = on_postgres("cms")
        _publish(cms, FOREIGN, ["muons", "jets"])
        cms.work()
        if request.param == "sqlite":
            atlas = Instance(template_database, tmp_path_factory.mktemp("atlas"), "atlas", [VARIED], durable=False)
            stack.callback(atlas.close)
        else:
            atlas = on_postgres("atlas", VARIED)
            _add_open_data(atlas)
        _add_varied(atlas, has_json=request.param != "sqlite")
        atlas.bridge.map_scopes({FOREIGN: FAR})
        atlas.fetch(cms)
        atlas.work()
        client = stack.enter_context(serving(atlas))
        headers = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
        own = client.get("/auth/userpass", headers=headers).headers["X-Rucio-Auth-Token"]
        yield Described(atlas, client, {"root": own, "guest": guest_token("cms", "atlas")})


def set_metadata(at: Instance, scope: str, name: str, **values: Any) -> None:
    with at.session() as session:
        for key, value in values.items():
            if value is not None:
                core_did.set_metadata(InternalScope(scope), name, key, value, session=session)


def _publish(at: Instance, scope: str, names: list[str]) -> None:
    at.add_scope(scope)
    for name in names:
        if name == "draft":
            at.add_did(scope, name)
            at.add_open_data(scope, name)
            at.set_open_data(scope, name, doi="10.5072/draft")
        else:
            at.publish_dataset(scope, name, files=2, doi=f"10.5072/{scope}.{name}")
        with at.session() as session:
            opendata.update_opendata_did(scope=InternalScope(scope), name=name, meta=DOCUMENTS[name], session=session)
            if (scope, name) == (OPEN, "muons"):
                opendata.update_opendata_did(scope=InternalScope(scope), name=name, record_id=6004, session=session)
    set_metadata(at, scope, "jets", energy="13TeV", tags=["x", 3, True], datatype="AOD", run_number=7, secret_key=1)


def _add_open_data(atlas: Instance) -> None:
    with writing(atlas.engine) as connection:
        private_values.store(connection, ["secret*"])
    _publish(atlas, OPEN, list(DOCUMENTS))
    with atlas.session() as session:
        rse = add_rse("HIDDEN", session=session)
        add_protocol(rse, HIDDEN, session=session)
        copy = {"scope": InternalScope(OPEN), "name": "muons.f0", "bytes": 10, "adler32": "00000001"}
        add_replicas(rse, [copy], ROOT, session=session)
    atlas.work()
    atlas.set_open_data(OPEN, "stopped", OpenDataDIDState.SUSPENDED)
    atlas.work()
    withdraw(atlas, Did(OPEN, "withdrawn"))


def _add_varied(atlas: Instance, has_json: bool) -> None:
    """Adds shared DIDs, and makes each dataset a record."""
    atlas.add_scope(VARIED)
    values = {key: cycle(some) for key, some in {**COLUMN_VALUES, **(JSON_VALUES if has_json else {})}.items()}
    for number, created in zip(range(VARIED_COUNT), cycle(CREATED)):
        name = f"d{number}"
        if number % 6 == 5:
            atlas.add_did(VARIED, name, DIDType.CONTAINER)
        else:
            atlas.publish_dataset(VARIED, name, files=1 + number % 2)
        set_metadata(atlas, VARIED, name, **{key: next(some) for key, some in values.items()})
        with atlas.session() as session:
            session.execute(update(DIDS).where(DIDS.c.name == name).values(created_at=created))
