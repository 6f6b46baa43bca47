"""Provides one pair of instances on PostgreSQL to all tests of the importer."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import pytest

from tests.support.bridge.importing import EOS, ImportSite
from tests.support.databases import foreign_keys
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server

_NUMBERS = count(1)


@pytest.fixture(scope="package")
def pair(postgres_server: Server, rucio_on_postgres: str) -> Iterator[ImportSite]:
    with (
        postgres_server.database(template=rucio_on_postgres) as one,
        postgres_server.database(template=rucio_on_postgres) as other,
    ):
        made = ImportSite(PostgresInstance(one, "atlas"), PostgresInstance(other, "cms"), "")
        made.peer.move_disk()
        for instance in made[:2]:
            foreign_keys.set_action(instance.engine, foreign_keys.AS_42)
            instance.bridge.share([])
        made.importer().storage([EOS])
        yield made
        made.home.close()
        made.peer.close()


@pytest.fixture
def site(pair: ImportSite) -> ImportSite:
    """Provides atlas with the RSE EOS, its peer cms, and a scope that does not exist yet."""
    return pair._replace(scope=f"atlas.i{next(_NUMBERS)}")
