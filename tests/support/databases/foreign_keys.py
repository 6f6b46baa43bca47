"""Gives a database the foreign keys that Rucio 42 has for open data, or those of earlier releases.

Rucio's migration 0e229f1d0edc takes ON DELETE CASCADE from four tables. The tests that take data
back run without it, whichever Rucio is installed (`WITH_KEYS_OF_42` in plugins/instances.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Optional
from weakref import WeakKeyDictionary

from sqlalchemy import Engine

from tests.support.programs.postgres import SCHEMA

PARENTS = {
    "dids_opendata": "dids",
    "dids_opendata_doi": "dids_opendata",
    "dids_opendata_record": "dids_opendata",
    "dids_opendata_meta": "dids_opendata",
}
CASCADE, AS_42 = " ON DELETE CASCADE", ""

of_copies: Optional[str] = None
"""The action that each new copy of a prepared database gets; None leaves that of Rucio."""
_GIVEN: WeakKeyDictionary[Engine, str] = WeakKeyDictionary()


def set_action(engine: Engine, action: str) -> None:
    """Gives the four keys the action CASCADE or AS_42."""
    _GIVEN[engine] = action
    with engine.begin() as connection:
        run = connection.exec_driver_sql
        if engine.dialect.name == "postgresql":
            run(f"SET LOCAL search_path = {SCHEMA}, public")
            for table, parent in PARENTS.items():
                name = run(f"SELECT conname FROM pg_constraint WHERE conrelid = '{table}'::regclass AND contype = 'f'")
                key = f'CONSTRAINT "{name.scalar_one()}"'
                run(f"ALTER TABLE {table} DROP {key}, ADD {key} FOREIGN KEY (scope, name) REFERENCES {parent}{action}")
            return
        # SQLite cannot alter a key, but allows this for changes that leave the stored rows alone.
        version = run("PRAGMA schema_version").scalar_one()
        run("PRAGMA writable_schema = ON")
        for table, parent in PARENTS.items():
            key = f"REFERENCES {parent} (scope, name)"
            new = f"replace(replace(sql, '{CASCADE}', ''), '{key}', '{key}{action}')"
            run(f"UPDATE sqlite_master SET sql = {new} WHERE name = '{table}'")
        run(f"PRAGMA schema_version = {version + 1}")
        run("PRAGMA writable_schema = RESET")


@contextmanager
def cascading(engine: Engine) -> Iterator[None]:
    """Lets Rucio itself erase open data for a while, as only releases before 42 can."""
    if _GIVEN.get(engine) != AS_42:
        yield
        return
    set_action(engine, CASCADE)
    yield
    set_action(engine, AS_42)
