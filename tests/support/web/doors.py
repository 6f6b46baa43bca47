"""Asks each door that needs no account."""

from __future__ import annotations

from flask.testing import FlaskClient
from rucio.db.sqla.session import get_engine
from werkzeug.test import TestResponse

from nsync.core.namespace.keys import Did

LISTS = (
    "/nsync/public/records?counts=true",
    "/nsync/public/",
    "/nsync/public/sitemap.xml?part=0",
    "/opendata/public/dids",
)


def answers(client: FlaskClient, did: Did) -> dict[str, TestResponse]:
    """Returns what each door says of a record."""
    paths = [
        f"/nsync/public/{door}?scope={did.scope}&name={did.name}"
        for door in ("record", "files", "content", "lookup", "page")
    ]
    paths.append(f"/opendata/public/dids/{did.scope}/{did.name}?files=1&meta={int(has_documents())}")
    return {path: client.get(path) for path in paths}


def has_documents() -> bool:
    return bool(get_engine().dialect.name == "postgresql")


def codes(client: FlaskClient, did: Did) -> set[int]:
    """Returns their status codes. The empty answer of `lookup` says nothing, and is left out."""
    return {answer.status_code for answer in answers(client, did).values() if answer.text != "{}"}
