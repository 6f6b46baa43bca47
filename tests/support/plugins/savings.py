"""Spares the process of the tests some work that no test is about: a plugin of pytest."""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import suppress
from typing import Any, Optional

import pytest
from sqlalchemy import Engine
from sqlalchemy.util import LRUCache

from nsync.cli.main import OBJECTS_BEFORE_GC

STATEMENTS_MAX = 2500


class _CompiledSql(LRUCache[Any, Any]):
    """Holds the compiled SQL of all engines. Each test has its own databases, but their statements
    are the same. SQLAlchemy's keys begin with one engine's dialect, so its kind stands here."""

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(_for_all_engines(key), default)

    def __setitem__(self, key: Any, value: Any) -> None:
        # Rucio maps a new class for each such table. A cached statement would keep it alive.
        if "TEMPORARY_" not in value.string:
            super().__setitem__(_for_all_engines(key), value)


def _for_all_engines(key: tuple[Any, ...]) -> tuple[Any, ...]:
    dialect, *rest = key
    kind = (type(dialect), type(dialect.identifier_preparer), getattr(dialect, "_json_serializer", None))
    return *kind, dialect.server_version_info, *rest


def _share_compiled_sql() -> None:
    compiled = _CompiledSql(STATEMENTS_MAX)
    Engine._compiled_cache = property(lambda engine: compiled, lambda engine, own: None)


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
    _trust_schemas_of_rucio()


def pytest_collection_finish() -> None:
    """Keeps the garbage collector from searching all modules and tests again and again."""
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: Optional[pytest.Item]) -> Generator[None, None, None]:
    """Does the same for what a file of tests has imported or cached."""
    yield
    if nextitem is not None and nextitem.path != item.path:
        gc.collect()
        gc.freeze()
