"""Tests of the migrations on each database: they create the nsync tables beside the tables of
Rucio, and count versions of their own."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any, Optional

import pytest
from alembic.script import ScriptDirectory
from sqlalchemy import Engine, Table, create_engine, inspect, text
from sqlalchemy.exc import DBAPIError

from nsync.errors import ConfigError
from nsync.store import migrations, schema
from nsync.store.schema.records import WORDS
from nsync.store.sql.stand_alone import create_tables
from tests.support.stores.database import differences_to_schema

RUCIO = ("alembic_version", "dids", "scopes")


@pytest.fixture
def engine(store_url: str) -> Iterator[Engine]:
    """Returns a database with some tables of Rucio, and with a version number of Rucio."""
    engine = create_engine(store_url)
    with engine.begin() as connection:
        for table in RUCIO:
            connection.execute(text(f"CREATE TABLE {table} (version_num VARCHAR(32))"))
        connection.execute(text("INSERT INTO alembic_version VALUES ('rucio-head')"))
    yield engine
    engine.dispose()


def tables(engine: Engine) -> set[str]:
    return set(inspect(engine).get_table_names())


def current(engine: Engine) -> Optional[str]:
    with engine.connect() as connection:
        return migrations.current(connection)


def versions(engine: Engine, table: str) -> list[str]:
    with engine.connect() as connection:
        return list(connection.execute(text(f"SELECT version_num FROM {table}")).scalars())


def definitions(engine: Engine) -> set[str]:
    """Returns how the database itself describes the nsync tables."""
    with engine.connect() as connection:
        rows = connection.execute(text(_CATALOGUE[engine.name])).all()
    return {
        re.sub(r"\s+", " ", " ".join(map(str, row))).replace("( ", "(")
        for row in rows
        if migrations.VERSION_TABLE not in str(row).lower()
    }


_CATALOGUE = {
    "sqlite": "SELECT sql FROM sqlite_master WHERE tbl_name LIKE 'nsync%' AND sql IS NOT NULL",
    "postgresql": """
        SELECT table_name::text, column_name::text, data_type::text,
               character_maximum_length, is_nullable::text, column_default::text
        FROM information_schema.columns WHERE table_name LIKE 'nsync%' AND table_schema = current_schema()
        UNION ALL SELECT indexdef, '', '', 0, '', '' FROM pg_indexes WHERE tablename LIKE 'nsync%'
        UNION ALL SELECT conrelid::regclass::text, pg_get_constraintdef(oid), '', 0, '', '' FROM pg_constraint
        WHERE conrelid::regclass::text LIKE 'nsync%'""",
}


def a_row(table: Table) -> dict[str, Any]:
    """Returns a value for each column that must have one."""
    values: dict[type, Any] = {int: 1, bytes: b"x" * 16, str: "x", bool: True}
    values[datetime] = datetime(2026, 1, 1)
    return {column.name: values[column.type.python_type] for column in table.columns if not column.nullable}


def test_upgrade_makes_the_tables_of_the_schema_and_no_other(engine: Engine) -> None:
    migrations.upgrade(engine)
    assert differences_to_schema(engine) == []
    declared = {name for name in tables(engine) if not name.startswith(WORDS)}
    assert declared == {*schema.TABLES, migrations.VERSION_TABLE, *RUCIO}
    assert current(engine) == migrations.newest() is not None


def test_upgrade_and_create_tables_make_the_same(engine: Engine) -> None:
    migrations.upgrade(engine)
    migrated = definitions(engine)
    with engine.begin() as connection:
        schema.metadata.drop_all(connection)
    assert definitions(engine) == set()
    create_tables(engine)
    # Once the models of Rucio are imported, they name the primary keys of all tables made later.
    named = re.compile(r'CONSTRAINT "\w+_PK" |(?<= INDEX )("\w+_PK"|\w+_pkey) ')
    assert {named.sub("", line) for line in definitions(engine)} == {named.sub("", line) for line in migrated} != set()


def test_a_second_upgrade_changes_nothing(engine: Engine) -> None:
    migrations.upgrade(engine)
    with engine.begin() as connection:
        for table in schema.metadata.sorted_tables:
            connection.execute(table.insert().values(a_row(table)))
    migrations.upgrade(engine)
    with engine.connect() as connection:
        assert all(len(connection.execute(table.select()).all()) == 1 for table in schema.metadata.sorted_tables)


def test_dropping_leaves_rucio_alone_and_nothing_behind(engine: Engine) -> None:
    migrations.upgrade(engine)
    first = definitions(engine)
    migrations.drop(engine)
    assert tables(engine) == set(RUCIO)
    assert definitions(engine) == set()
    migrations.drop(engine)
    migrations.upgrade(engine)
    assert differences_to_schema(engine) == []
    assert definitions(engine) == first
    assert versions(engine, "alembic_version") == ["rucio-head"]


def test_the_tables_of_a_newer_nsync_are_left_alone(engine: Engine) -> None:
    migrations.upgrade(engine)
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE {migrations.VERSION_TABLE} SET version_num = '9999'"))
    with engine.connect() as connection:
        assert "restart this program" in str(migrations.outdated(connection))
        assert "install that one again, or restore the backup" in str(migrations.outdated(connection))
    with pytest.raises(ConfigError, match="revision 9999, which this nsync does not know"):
        migrations.upgrade(engine)
    assert current(engine) == "9999"


def test_the_versions_are_kept_apart(engine: Engine) -> None:
    assert current(engine) is None  # the version of Rucio is not taken for it
    migrations.upgrade(engine)
    assert versions(engine, migrations.VERSION_TABLE) == [migrations.newest()]
    assert versions(engine, "alembic_version") == ["rucio-head"]


@pytest.mark.postgres
def test_tables_in_another_schema_are_another_rucios(postgres_url: str) -> None:
    theirs, mine = (
        create_engine(postgres_url),
        create_engine(postgres_url, connect_args={"options": "-c search_path=mine,public"}),
    )
    migrations.upgrade(theirs)
    with theirs.begin() as connection:
        connection.execute(text("CREATE SCHEMA mine"))
    assert current(mine) is None
    migrations.upgrade(mine)
    assert current(mine) == migrations.newest()
    migrations.drop(mine)
    assert current(mine) is None
    assert current(theirs) == migrations.newest()
    for one in (theirs, mine):
        one.dispose()


def test_an_upgrade_that_fails_leaves_nothing_behind(engine: Engine) -> None:
    in_the_way = schema.metadata.sorted_tables[-1].name
    with engine.begin() as connection:
        connection.execute(text(f"CREATE TABLE {in_the_way} (mine INTEGER)"))
    before = tables(engine)
    with pytest.raises(DBAPIError, match=f"{in_the_way}.*already exists"):
        migrations.upgrade(engine)
    assert tables(engine) == before


def test_the_names_of_the_files_are_the_revisions_of_alembic() -> None:
    scripts = ScriptDirectory(str(Path(migrations.__file__).parent)).walk_revisions()
    assert tuple(script.revision for script in scripts)[::-1] == migrations.revisions()
