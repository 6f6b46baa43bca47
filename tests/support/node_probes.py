"""Queries a running node, and changes the Rucio beside it."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from tests.support.nodes import (
    Site,
    nsync,
)

RUCIO_NSYNC = ("rucio-nsync",)


def rename_column(site: Site, column: str, name: str) -> None:
    """Renames a column in Rucio's table `dids` that nsync uses."""
    with closing(sqlite3.connect(site.path, timeout=30)) as connection, connection:
        connection.execute(f"ALTER TABLE dids RENAME COLUMN {column} TO {name}")


URLS = build_opener(ProxyHandler({}))


def said(site: Site, *arguments: str) -> Any:
    return json.loads(nsync(site, *arguments, "--json").stdout)


def health(site: Site, what: str) -> tuple[int, Any]:
    try:
        with URLS.open(f"{site.url}/health/{what}", timeout=10) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with closing(error):
            return error.code, json.load(error)
