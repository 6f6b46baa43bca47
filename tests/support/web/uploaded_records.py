"""Provides a Rucio on PostgreSQL to which curators upload records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rucio.core.rse import add_rse_attribute, get_rse_id

from nsync.cli.upload import upload
from nsync.client import NsyncClient
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site, running

RSE, PRIVATE = "WEB", "atlas.private"
CLOSED_RSE = "CLOSED"
"""An RSE that is not shared."""
DOCUMENT = {"title": "Muons", "authors": [{"name": "A. Curator"}], "year": 2026, "publisher": "ATLAS", "size": 1e22}


@pytest.fixture(scope="module")
def site(postgres_server: Any, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        Patch.context() as patch,
        running(url, tmp_path_factory.mktemp("records"), patch) as made,
    ):
        made.log_in(SESSION)
        for rse in (RSE, CLOSED_RSE):
            made.add_rse(rse, made.dav.protocol(rse))
        with made.atlas.session() as session:
            add_rse_attribute(get_rse_id(RSE, session=session), "OpenData", True, session=session)
        made.atlas.work()
        for scope in (PRIVATE, "nobody"):
            made.atlas.add_scope(scope)
        NsyncClient().upload_record(
            RSE, SCOPE, "cited", [planted(made.directory / "cited", {"a": "a"})], DOCUMENT, "10.5072/Cited", True
        )
        yield made


def planted(folder: Path, contents: Mapping[str, str]) -> Path:
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    return folder


def contents_of(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def run(*arguments: object) -> Result:
    return CliRunner().invoke(upload, ["--rse", RSE, *map(str, arguments)])
