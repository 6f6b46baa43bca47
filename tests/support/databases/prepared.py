"""Prepares three instances on real Rucio databases once, and copies them for each test.

`prepare` makes the databases of atlas, cms and belle2, which then know each other's scopes.
`Prepared.copied` gives a test copies of them. KINDS says which of them are on SQLite and which on
PostgreSQL.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple, Optional, Union

import pytest
from sqlalchemy import make_url

from tests.support.databases import foreign_keys
from tests.support.databases.instances import Instance, settle
from tests.support.databases.rucio_postgres import PostgresInstance, build
from tests.support.fixed_keys import GRANTS
from tests.support.programs.postgres import Server

SHARED = {"atlas": ["atlas.shared", "atlas"], "cms": ["atlas.shared", "cms"], "belle2": ["atlas.shared", "belle2"]}

SQLITE, POSTGRESQL, MIXED = "sqlite", "postgresql", "mixed"
KINDS: Mapping[str, Mapping[str, str]] = {
    SQLITE: dict.fromkeys(SHARED, SQLITE),
    POSTGRESQL: dict.fromkeys(SHARED, POSTGRESQL),
    MIXED: {"atlas": POSTGRESQL, "cms": POSTGRESQL, "belle2": SQLITE},
}
"""The kinds of federations, and the kind of database of each instance."""

Place = Union[Path, str]
"""The place of a database: the path of an SQLite file, or the name of a PostgreSQL database."""


class Prepared(NamedTuple):
    """Holds the databases of three instances that know each other's scopes. Nothing is connected to
    them."""

    places: Mapping[str, Place]
    server: Optional[Server] = None

    def only(self, *names: str) -> Prepared:
        """Leaves out the other instances."""
        return self._replace(places={name: self.places[name] for name in names})

    @contextmanager
    def copied(self, directory: Path) -> Iterator[list[Instance]]:
        """Yields instances on copies of the databases. They are closed at the end."""
        with ExitStack() as opened:
            made = []
            for name, place in self.places.items():
                made.append(opened.enter_context(copied(self.server, place, directory, name, SHARED[name])))
            yield made


@contextmanager
def copied(
    server: Optional[Server], place: Place, directory: Path, name: str, shared: Sequence[str]
) -> Iterator[Instance]:
    """Yields the instance `name` on a copy of the database at `place`. It is closed at the end."""
    with ExitStack() as opened:
        if isinstance(place, Path):
            made = Instance(place, directory, name, shared, durable=False)
        else:
            assert server is not None, "a PostgreSQL database needs a server"
            made = PostgresInstance(opened.enter_context(server.database(template=place)), name, shared)
        opened.callback(made.close)
        if foreign_keys.of_copies is not None:
            foreign_keys.set_action(made.engine, foreign_keys.of_copies)
        yield made


@contextmanager
def single_instance(request: pytest.FixtureRequest, kind: str, directory: Path) -> Iterator[Instance]:
    """Yields atlas, which shares its scope, on a new Rucio database of this kind."""
    if kind == SQLITE:
        place, server = request.getfixturevalue("template_database"), None
    else:
        place, server = request.getfixturevalue("rucio_on_postgres"), request.getfixturevalue("postgres_server")
    with copied(server, place, directory, "atlas", ["atlas"]) as made:
        yield made


def introduce(made: list[Instance]) -> None:
    """Lets each instance make its scope and a private one. Then all receive the scopes of the
    others, and the grants of atlas."""
    for instance in made:
        instance.add_scope(instance.name)
        instance.add_scope(f"{instance.name}.private")
    made[0].add_scope("atlas.shared")
    made[0].bridge.publish_ops(GRANTS, made[0].now_ms)
    settle(made)


@contextmanager
def empty_postgres(server: Server, directory: Path) -> Iterator[str]:
    """Yields the name of a Rucio database on PostgreSQL with nsync's tables and triggers. Others
    are copied from it."""
    with server.database() as url:
        build(url, directory)
        yield database_of(url)


@contextmanager
def prepare(
    kinds: Mapping[str, str], sqlite: Optional[Path], server: Optional[Server], template: str, directory: Path
) -> Iterator[Prepared]:
    """Yields prepared databases of `kinds`. They are made from two empty databases: the file
    `sqlite`, and `template` on `server`."""
    with ExitStack() as opened:
        made: list[Instance] = []
        places: dict[str, Place] = {}
        for name, kind in kinds.items():
            if kind == SQLITE:
                assert sqlite is not None, "an SQLite database needs a file to copy"
                made.append(Instance(sqlite, directory, name, SHARED[name], durable=False))
                places[name] = made[-1].path
            else:
                assert server is not None, "a PostgreSQL database needs a server"
                url = opened.enter_context(server.database(template=template))
                made.append(PostgresInstance(url, name, SHARED[name]))
                places[name] = database_of(url)
        introduce(made)
        for instance in made:
            if isinstance(places[instance.name], Path):
                instance.checkpoint()
            instance.close()
        yield Prepared(places, server)


def database_of(url: str) -> str:
    """Returns the name of the database in a URL."""
    return str(make_url(url).database)


EACH_KIND = [pytest.param(SQLITE, marks=pytest.mark.long), pytest.param(POSTGRESQL, marks=pytest.mark.postgres)]
"""The tests run on PostgreSQL each time, as in production. On SQLite they run only with `make
test-long`, because random histories (test_histories.py) check every promise there each time."""
