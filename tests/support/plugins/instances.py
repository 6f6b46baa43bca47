"""Provides instances on copies of real Rucio databases: a plugin of pytest."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import make_url

from nsync.core.namespace import runs
from nsync.rucio_bridge.node import worker
from nsync.rucio_bridge.outgoing import new_files
from nsync.rucio_bridge.sums import summing
from tests.support.databases import foreign_keys
from tests.support.databases.filled import GROWN, grow
from tests.support.databases.instances import Instance, settle
from tests.support.databases.killed_processes import DatabaseCopier
from tests.support.databases.prepared import (
    EACH_KIND,
    KINDS,
    MIXED,
    POSTGRESQL,
    SHARED,
    SQLITE,
    Prepared,
    copied,
    prepare,
)
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import GRANTS
from tests.support.programs.postgres import Server

WITH_SMALL_SHEETS = (
    "tests/importing/remote/",
    "tests/importing/writer/",
    "tests/models/histories/",
    "tests/preservation/copies/",
    "tests/rucio_bridge/",
    "tests/stored_data/",
    "tests/web/",
)
"""The folders whose tests run the bridge in their own process."""


@pytest.fixture(scope="module", autouse=True)
def small_sheets(request: pytest.FixtureRequest) -> Iterator[None]:
    """Publishes new files in sheets if there are two of them, and their changes in runs, so that
    many tests have some. For the same reason a range of sums has two files."""
    if not request.node.nodeid.startswith(WITH_SMALL_SHEETS):
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(new_files, "FILES_MIN", 2)
        patch.setattr(new_files, "COUNTED_FILES_MIN", 2)
        patch.setattr(runs, "STATEMENTS_MIN", 2)
        patch.setattr(summing, "LINKS_MAX", 2)
        patch.setattr(summing, "PIECE_LINKS_MAX", 1)
        yield


WITH_KEYS_OF_42 = (
    "tests/rucio_bridge/diagnosis/test_drift.py",
    "tests/rucio_bridge/incoming/test_kept_copies.py",
    "tests/rucio_bridge/incoming/test_parked_removals.py",
    "tests/rucio_bridge/operations/test_bystanders.py",
    "tests/rucio_bridge/operations/test_foreign_data.py",
    "tests/rucio_bridge/operations/test_hidden.py",
    "tests/rucio_bridge/withdrawal/",
)
"""The tests of withdrawals, deletions and repairs. Those of imports and of the follower make their
own databases, and give them these keys too."""


@pytest.fixture(scope="module", autouse=True)
def keys_of_42(request: pytest.FixtureRequest) -> Iterator[None]:
    """Lets the databases of these tests refuse to delete open data with their DID, as from Rucio 42
    on. What works with such keys also works with a cascade."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.nodeid.startswith(WITH_KEYS_OF_42):
            patch.setattr(foreign_keys, "of_copies", foreign_keys.AS_42)
        yield


@pytest.fixture
def untimed_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that run one history twice: the machine's speed must not decide which changesets
    share a transaction and an acknowledgement."""
    monkeypatch.setattr(worker, "HOLD_MS_MAX", math.inf)
    monkeypatch.setattr(worker, "POSTGRESQL_HOLD_MS_MAX", math.inf)


@pytest.fixture
def instances(template_database: Path, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides atlas, cms and belle2. Each shares its own scope. All share atlas.shared, where
    atlas lets the others write. Rucio does not have these scopes yet."""
    made = [Instance(template_database, tmp_path, name, shared) for name, shared in SHARED.items()]
    made[0].bridge.publish_ops(GRANTS, made[0].now_ms)
    settle(made)
    yield made
    for instance in made:
        instance.close()


@pytest.fixture(scope="session")
def prepared(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Path]]:
    """Prepares the databases of three instances that know each other's scopes. Each instance also
    has a private scope."""
    with prepare(KINDS[SQLITE], template_database, None, "", tmp_path_factory.mktemp("prepared")) as made:
        yield {name: Path(place) for name, place in made.places.items()}


@pytest.fixture
def federation(prepared: dict[str, Path], tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides atlas, cms and belle2 on SQLite. They know each other's scopes."""
    with Prepared(prepared).copied(tmp_path) as made:
        yield made


@pytest.fixture
def sqlite_pair(prepared_sqlite: Prepared, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides only atlas and cms, which costs a third less."""
    with prepared_sqlite.only("atlas", "cms").copied(tmp_path) as made:
        yield made


# ---- on SQLite and PostgreSQL


@pytest.fixture(scope="session")
def prepared_sqlite(prepared: dict[str, Path]) -> Prepared:
    return Prepared(prepared)


@pytest.fixture(scope="session")
def prepared_postgresql(
    postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prepared]:
    with prepare(
        KINDS[POSTGRESQL], None, postgres_server, rucio_on_postgres, tmp_path_factory.mktemp("prepared")
    ) as made:
        yield made


@pytest.fixture(scope="session")
def prepared_mixed(
    template_database: Path, postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prepared]:
    with prepare(
        KINDS[MIXED], template_database, postgres_server, rucio_on_postgres, tmp_path_factory.mktemp("prepared")
    ) as made:
        yield made


@pytest.fixture(params=EACH_KIND)
def either(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides atlas, cms and belle2, first on SQLite and then on PostgreSQL. They know each
    other's scopes."""
    prepared: Prepared = request.getfixturevalue(f"prepared_{request.param}")
    with prepared.copied(tmp_path) as made:
        yield made


@pytest.fixture(params=EACH_KIND)
def either_pair(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides only atlas and cms in the same way."""
    prepared: Prepared = request.getfixturevalue(f"prepared_{request.param}")
    with prepared.only("atlas", "cms").copied(tmp_path) as made:
        yield made


@pytest.fixture(scope="session")
def prepared_pair(prepared_postgresql: Prepared) -> Prepared:
    return prepared_postgresql.only("atlas", "cms")


@pytest.fixture
def pair(prepared_pair: Prepared, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides atlas and cms on PostgreSQL, where Rucio keeps JSON."""
    with prepared_pair.copied(tmp_path) as made:
        yield made


@pytest.fixture(scope="session")
def grown(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Prepares the SQLite databases of atlas and cms, which share data of every kind."""
    directory = tmp_path_factory.mktemp("drift")
    made = [Instance(template_database, directory, name, shared, durable=False) for name, shared in GROWN.items()]
    grow(made[0], made[1])
    for one in made:
        one.checkpoint()
        one.close()
    return {one.name: one.path for one in made}


@pytest.fixture(scope="session")
def grown_on_postgres(postgres_server: Server, rucio_on_postgres: str) -> Iterator[str]:
    """Prepares the same on PostgreSQL. Provides the name of the database of cms, for copies."""
    with (
        postgres_server.database(template=rucio_on_postgres) as one,
        postgres_server.database(template=rucio_on_postgres) as other,
    ):
        atlas, cms = PostgresInstance(one, "atlas", GROWN["atlas"]), PostgresInstance(other, "cms", GROWN["cms"])
        grow(atlas, cms)
        atlas.close()
        cms.close()
        yield str(make_url(other).database)


@pytest.fixture(params=EACH_KIND)
def cms(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Instance]:
    """Provides cms, which has everything that atlas shares."""
    if request.param == SQLITE:
        place, server = request.getfixturevalue("grown")["cms"], None
    else:
        place, server = request.getfixturevalue("grown_on_postgres"), request.getfixturevalue("postgres_server")
    with copied(server, place, tmp_path, "cms", GROWN["cms"]) as made:
        yield made


# ---- databases for processes that are killed


@pytest.fixture(scope="module", params=EACH_KIND)
def ground(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DatabaseCopier]:
    """Provides new databases for processes that are killed, first on SQLite and then on PostgreSQL.

    tests/node/test_kill.py kills whole nodes on SQLite.
    """
    if request.param == "sqlite":
        template, server = f"sqlite+nsync:///{request.getfixturevalue('template_database')}", None
    else:
        server = request.getfixturevalue("postgres_server")
        template = server.url(request.getfixturevalue("rucio_on_postgres"))
    made = DatabaseCopier(template, tmp_path_factory.mktemp("ground"), server)
    yield made
    made.close()
