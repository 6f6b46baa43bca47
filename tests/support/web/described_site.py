"""Provides cms on PostgreSQL with records that have documents: a plain one, one with hostile texts
and long names, a suspended one, and enough others for a second page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, RSEType
from sqlalchemy import insert

from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.keys import Did
from nsync.signing import verify
from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support.bridge import storage
from tests.support.bridge.curating import set_open_data
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import CHARTER, KEYS, charter_document, known, learn_documents, manifest
from tests.support.programs.postgres import Server
from tests.support.web.described_records import DOCUMENT, DOI

SCOPE, PLAIN = "cms.open", "DoubleMu.Run2012B"
SERVER = "https://rucio.cms.example.org"
HOSTILE = "</script></title><img src=x onerror=alert(1)>\"'{{7*7}} pT < 20"
ODD_NAME = "$(echo${IFS}x)'\"&#?%<b>" + "x" * 220
ODD_FILES = {"/a#?%.root": "CMS_DISK", "root-only": "XROOTD", "taped": "TAPE", "y" * 250: None}
ODD_FILES.update({f"z{number:02}": "CMS_DISK" for number in range(50)})
"""Gives the RSE of each file of the hostile record."""
SERIES = 21
"""Counts the records that have the word "series": one more than a page has."""


@pytest.fixture(scope="module")
def cms(postgres_server: Server, rucio_on_postgres: str) -> Iterator[Instance]:
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = PostgresInstance(url, "cms")
        _fill(made)
        yield made
        made.close()


def publish_address(at: Instance) -> None:
    """Puts SERVER into the charter. Use no `Reader` afterwards: it would try this address."""
    keys = [key_entry(CHARTER.federation, "cms", KEYS["cms"])]
    entry = {"name": "cms", "url": "http://cms.example.org", "tls": [], "keys": keys, "rucio": SERVER}
    learn_documents(at.engine)
    with writing(at.engine) as connection:
        told = known([manifest(CHARTER.federation, "cms", 2, [entry])], KnownDocuments.read(charter_document(), verify))
        assert documents.learn(connection, told)[1] == []


def _fill(at: Instance) -> None:
    at.add_scope(SCOPE)
    storage.add_rse(at, storage.protocol("davs", hostname="disk.example.org"), name="CMS_DISK")
    storage.add_rse(at, storage.protocol("root", hostname="xrootd.example.org"), name="XROOTD")
    storage.add_rse(at, storage.protocol("davs", hostname="tape.example.org"), name="TAPE", rse_type=RSEType.TAPE)
    _publish(at, PLAIN, {f"muons_{n}.root": "CMS_DISK" for n in (1, 2, 3)}, meta=DOCUMENT, doi=DOI, record_id=6004)
    at.work()  # others cannot take the changeset with the hostile name
    text = f'{HOSTILE}<script>alert(1)</script><a href="javascript:alert(1)">link</a><pre>{"w" * 300}</pre>'
    hostile = {key: HOSTILE for key in ("title", "subtitle", "publisher", "keywords", "experiment", "version")}
    hostile_lists = {
        "abstract": {"description": text, "links": [{"url": "javascript:alert(1)"}, 7]},
        "authors": [{"name": HOSTILE, "affiliation": HOSTILE, "orcid": "javascript:alert(1)"}] * 300,
        "license": {"name": HOSTILE, "url": "javascript:alert(1)"},
    }
    _publish(at, ODD_NAME, ODD_FILES, meta={**hostile, **hostile_lists})
    for number in range(SERIES):
        _publish(at, f"series.{number}", {}, meta={"title": f"Series, part {6000 + number}"})
    _publish(at, "withdrawn", {}, meta={"title": "Wrong"})
    at.add_did(SCOPE, "all", DIDType.CONTAINER)
    at.attach(SCOPE, "all", [(SCOPE, PLAIN), (SCOPE, "withdrawn")])
    _make_public(at, "all")
    at.work()
    set_open_data(at, Did(SCOPE, "withdrawn"), state=OpenDataDIDState.SUSPENDED)
    at.add_did(SCOPE, "private")
    at.work()


def _publish(at: Instance, name: str, files: dict[str, str | None], **said: Any) -> None:
    at.add_did(SCOPE, name)
    if files:
        at.add_files(SCOPE, list(files), size=2_200_000_000)
        at.attach(SCOPE, name, [(SCOPE, file) for file in files])
    for rse in filter(None, set(files.values())):
        with storage.changing(at, rse) as its:
            row = {"scope": InternalScope(SCOPE), "rse_id": its["rse_id"], "state": "A", "bytes": 2_200_000_000}
            rows = [{**row, "name": file, "adler32": "00000001"} for file in files if files[file] == rse]
            its["session"].execute(insert(models.RSEFileAssociation), rows)
    _make_public(at, name, **said)


def _make_public(at: Instance, name: str, **said: Any) -> None:
    at.set_open(SCOPE, name, False)
    at.add_open_data(SCOPE, name)
    set_open_data(at, Did(SCOPE, name), state=OpenDataDIDState.PUBLIC, **said)
