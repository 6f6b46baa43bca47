"""Makes real Rucio databases in which the bridge is measured: SQLite files, and databases on a
private PostgreSQL server that is durable.

The instances are those of the tests. They have the schema of the installed Rucio, with the tables
and triggers of nsync. atlas publishes, and cms receives. A dataset has three rows for each file.
Rucio's core writes one file. The others are copies of its rows with their own names, sizes and
checksums, so that making a dataset takes only seconds.
"""

from __future__ import annotations

import atexit
import os
import random
import shutil
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from nsync.store.sql.bulk_insert import bulk_insert

SCOPE, SEED, DATASET = "atlas", "seed", "dataset"
SEED_FILE = f"{SEED}.file"
BATCH = 1000
"""Counts the files of one call of Rucio."""


class File(NamedTuple):
    """Holds what is different for each file of a dataset. These are the columns that ATLAS
    fills."""

    name: str
    bytes: int
    adler32: str
    guid: str
    events: int


def files(n: int, seed: int = 1) -> list[File]:
    """Returns the numbered files of one task of ATLAS. Their sizes and checksums are random."""
    rng = random.Random(seed)

    def file(number: int) -> File:
        size, adler32, guid = int(rng.lognormvariate(20.5, 0.8)), rng.getrandbits(32), rng.getrandbits(128)
        name = f"DAOD_PHYSLITE.37110937._{number:07d}.pool.root.1"
        return File(name, size, f"{adler32:08x}", f"{guid:032x}", 1000 + size % 9000)

    return [file(number) for number in range(n)]


# ---- databases


@cache
def home() -> Path:
    """Writes Rucio's configuration for this process, and returns its directory. Rucio reads the
    configuration during its import."""
    from nsync.testbed import instance, layout

    directory = Path(tempfile.mkdtemp(prefix="nsync-bench-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    plan = layout.plan(directory, 1).instances[0]
    instance.write_files(plan)
    os.environ.update({"RUCIO_HOME": str(plan.home), "RUCIO_CONFIG": str(plan.server_config)})
    return plan.home


@cache
def sqlite_template() -> Path:
    from tests.support.databases.new_rucio import initdb

    path = home() / "rucio.db"
    subprocess.run(initdb(home() / "rse"), check=True)
    from tests.support.databases.instances import install

    install(path)
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.close()
    return path


@cache
def server() -> Any:
    """Starts a PostgreSQL server that flushes commits, and ends with this process. Raises
    NoServer."""
    from tests.support.programs.postgres import serve

    stack = ExitStack()
    atexit.register(stack.close)
    return stack.enter_context(serve(durable=True, settings={"max_wal_size": "4GB"}))


@cache
def postgres_template() -> str:
    """Makes a Rucio database to copy, and returns its URL."""
    home()
    from tests.support.databases.rucio_postgres import build

    server().execute("CREATE DATABASE rucio")
    directory = Path(tempfile.mkdtemp(dir=home()))
    build(server().url("rucio"), directory)
    return str(server().url("rucio"))


@contextmanager
def on_postgres(name: str, shared: Sequence[str] = ()) -> Iterator[Any]:
    """Opens an instance on a new database of the server."""
    postgres_template()
    from tests.support.databases.rucio_postgres import PostgresInstance

    with server().database(template="rucio") as url:
        instance = PostgresInstance(url, name, shared)
        yield instance
        instance.close()


@contextmanager
def on_sqlite(directory: Path, name: str, shared: Sequence[str] = ()) -> Iterator[Any]:
    """Opens an instance on a new file in `directory`."""
    template = sqlite_template()
    from tests.support.databases.instances import Instance

    with tempfile.TemporaryDirectory(dir=directory) as folder:
        instance = Instance(template, Path(folder), name, shared)
        yield instance
        instance.close()


def remove_triggers(instance: Any) -> None:
    from nsync.rucio_bridge.capture import triggers
    from nsync.store.sql.transactions import writing

    with writing(instance.engine) as connection:
        triggers.remove(connection)


# ---- datasets


def make_seed(instance: Any) -> None:
    """Makes a scope, and a dataset with one file. `fill` copies the rows of this file."""
    from rucio.common.types import InternalScope
    from rucio.core.replica import add_replicas
    from rucio.core.rse import get_rse_id
    from tests.support.databases.instances import ROOT

    instance.add_scope(SCOPE)
    with instance.session() as session:
        file = {"scope": InternalScope(SCOPE), "name": SEED_FILE, "bytes": 1, "adler32": "0" * 8}
        add_replicas(get_rse_id("DISK", session=session), [file], ROOT, session=session)
    instance.add_did(SCOPE, SEED)
    instance.attach(SCOPE, SEED, [(SCOPE, SEED_FILE)])
    instance.set_open(SCOPE, SEED, False)


def fill(instance: Any, made: Sequence[File], dataset: str = DATASET) -> None:
    """Makes a closed dataset of the files `made`, in one transaction of the Rucio database. The
    triggers notice it."""
    instance.add_did(SCOPE, dataset)
    own = {name: f"f.{name}" for name in File._fields}
    if instance.engine.dialect.name == "postgresql":
        own["guid"] = "CAST(f.guid AS uuid)"
    edge = {"child_name": "f.name", "name": f"'{dataset}'", **{name: own[name] for name in File._fields[1:]}}
    with instance.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TEMPORARY TABLE fresh"
            " (name varchar(250), bytes bigint, adler32 varchar(8), guid varchar(32), events bigint)"
        )
        bulk_insert(connection, "fresh", File._fields, made)
        for table, column, changed in (
            ("dids", "name", own),
            ("contents", "child_name", edge),
            ("replicas", "name", own),
        ):
            columns = list(connection.exec_driver_sql(f"SELECT * FROM {table} LIMIT 0").keys())
            values = ", ".join(changed.get(name, f"s.{name}") for name in columns)
            connection.exec_driver_sql(
                f"INSERT INTO {table} ({', '.join(columns)}) SELECT {values} FROM {table} s, fresh f WHERE s.{column} = '{SEED_FILE}'"
            )
        connection.exec_driver_sql("DROP TABLE fresh")
    instance.set_open(SCOPE, dataset, False)


def add_shared_rse(instance: Any) -> str:
    """Adds a second shared RSE, and returns its id."""
    from rucio.core.rse import add_rse, add_rse_attribute

    with instance.session() as session:
        rse_id = add_rse("SECOND", session=session)
        add_rse_attribute(rse_id, "OpenData", True, session=session)
    return str(rse_id)
