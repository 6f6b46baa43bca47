"""Spares the process of the tests some work that no test is about: a plugin of pytest."""

from __future__ import annotations

import gc
import sys
from collections.abc import Generator
from contextlib import suppress
from functools import lru_cache
from types import ModuleType
from typing import Any, Optional

import pytest
from sqlalchemy import Engine
from sqlalchemy.schema import CreateTable
from sqlalchemy.util import LRUCache

from nsync.cli.main import OBJECTS_BEFORE_GC

STATEMENTS_MAX = 2500


class _CompiledSql(LRUCache[Any, Any]):
    """Holds the compiled SQL of all engines. Each test has its own databases, but their statements
    are the same. SQLAlchemy's keys begin with one engine's dialect, so its kind stands here."""

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(_for_all_engines(key), default)

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(_for_all_engines(key), value)


def _for_all_engines(key: tuple[Any, ...]) -> tuple[Any, ...]:
    dialect, *rest = key
    kind = (type(dialect), type(dialect.identifier_preparer), getattr(dialect, "_json_serializer", None))
    return *kind, dialect.server_version_info, *rest


def _share_compiled_sql() -> None:
    compiled = _CompiledSql(STATEMENTS_MAX)
    Engine._compiled_cache = property(lambda engine: compiled, lambda engine, own: None)


def _keep_converted_sql() -> None:
    """psycopg remembers the placeholders of 128 short statements, and one test sends more."""
    with suppress(ImportError):  # it comes with the extra for PostgreSQL
        from psycopg import _queries

        _queries._query2pg = _queries._query2pg_nocache = lru_cache(STATEMENTS_MAX)(_queries._query2pg_nocache)


def _keep_classes_of_temporary_tables(util: ModuleType) -> None:
    """Rucio maps a new class each time that it creates a temporary table, and all SQL about it is
    compiled again. The tables are still created and emptied as Rucio does it."""
    create, classes = util._create_temp_table, {}

    def create_with_known_class(name: str, *columns: Any, session: Any, **options: Any) -> Any:
        dialect = session.bind.dialect.name
        known = classes.get((name, dialect))
        if known is None:
            known = classes[name, dialect] = create(name, *columns, session=session, **options)
        elif dialect == "postgresql":
            session.execute(CreateTable(known.__table__))
        else:
            session.execute(CreateTable(known.__table__, if_not_exists=True))
            session.query(known).delete()
        return known

    util._create_temp_table = create_with_known_class


def _trust_schemas_of_rucio() -> None:
    """Rucio checks its own schema each time that it validates a name, which can take a quarter of a
    test with many requests. The names are still validated."""
    with suppress(ImportError):  # it comes with Rucio
        from jsonschema import Draft202012Validator

        Draft202012Validator.check_schema = classmethod(lambda cls, schema: None)


# ---- the hooks of pytest


def pytest_configure() -> None:
    gc.set_threshold(OBJECTS_BEFORE_GC)  # as in a node
    _share_compiled_sql()
    _keep_converted_sql()
    _trust_schemas_of_rucio()


def pytest_collection_finish() -> None:
    if util := sys.modules.get("rucio.db.sqla.util"):  # the tests of the core run without Rucio
        _keep_classes_of_temporary_tables(util)
    gc.freeze()  # else the garbage collector searches all modules and tests again and again


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: Optional[pytest.Item]) -> Generator[None, None, None]:
    """Freezes what a file of tests has imported or cached."""
    yield
    if nextitem is not None and nextitem.path != item.path:
        gc.collect()
        gc.freeze()
