"""Makes real Rucio databases on PostgreSQL, with nsync's tables and triggers. As on SQLite, the
functions of Rucio's core change them.

As in production, the tables of Rucio are in their own schema, which `[database] schema` names. Its
enumerations are in `public`.
"""

from __future__ import annotations

import configparser
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from rucio.db.sqla.session import psql_convert_decimal_to_float
from sqlalchemy import Engine, event
from sqlalchemy.orm import sessionmaker

from nsync.rucio_access.host.engine import search_schema
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store import migrations
from nsync.store.sql.transactions import writing
from tests.support.databases.instances import EXPRESSION, Instance, warm_engine
from tests.support.databases.new_rucio import initdb
from tests.support.fixed_keys import CHARTER, KEYS


def build(url: str, directory: Path) -> None:
    """Makes the tables of Rucio and of nsync in the empty database at `url`."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(os.environ["RUCIO_CONFIG"])
    alembic = configparser.ConfigParser(interpolation=None)
    alembic.read(config["alembic"]["cfg"])
    config["database"]["default"] = url
    alembic["alembic"].update(
        {"sqlalchemy.url": url, "version_table_schema": config.get("database", "schema", fallback="public")}
    )
    config["alembic"]["cfg"] = str(directory / "alembic.ini")
    for parser, name in ((config, "rucio.cfg"), (alembic, "alembic.ini")):
        with (directory / name).open("w", encoding="utf-8") as file:
            parser.write(file)
    environment = {**os.environ, "RUCIO_CONFIG": str(directory / "rucio.cfg")}
    subprocess.run(initdb(Path(directory, "rse")), check=True, env=environment)
    engine = engine_of(url)
    migrations.upgrade(engine)
    with writing(engine) as connection:
        triggers.install(connection)
    engine.dispose()


def engine_of(url: str) -> Engine:
    """Opens a database as Rucio opens it for nsync."""
    engine = warm_engine(url)
    event.listen(engine, "connect", psql_convert_decimal_to_float)
    search_schema(engine)
    return engine


class PostgresInstance(Instance):
    """Holds the instance `name` on the database at `url`, which `build` has made."""

    def __init__(self, url: str, name: str, shared: Sequence[str] = ()) -> None:
        self.name = name
        self.engine = engine_of(url)
        self.sessions = sessionmaker(bind=self.engine)
        me = CHARTER.by_name(name)
        assert me is not None
        self.bridge = Bridge(self.engine, CHARTER, me, KEYS[name].sign, verify, EXPRESSION)
        if shared:
            self.bridge.share(shared)
        self.now_ms = 1_700_000_000_000
