"""Holds any number of facts in little memory, and gives them back in parts.

Each set is a private database of SQLite without a name. It stays in memory up to CACHE_KIB. Beyond
that, SQLite moves it to a file in TMPDIR that nobody else can open, and that goes with the set.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, TypeVar

from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace import codec
from nsync.core.namespace.keys import Fact, anchor_of, key_bytes, key_of
from nsync.errors import ConfigError

CACHE_KIB = 8192
PART_FACTS = 4096
"""After how many facts a part ends. To compare one with its row takes up to 8 KB of memory."""

T = TypeVar("T", bound=Fact)


class FactSet:
    """Holds facts, each once, in the order of the DIDs, RSEs and scopes that they belong to."""

    def __init__(self, facts: Iterable[Fact] = ()) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._database.close)
        self._database.executescript(
            f"PRAGMA cache_size = -{CACHE_KIB}; PRAGMA journal_mode = OFF;"
            " CREATE TABLE facts (anchor BLOB, fact BLOB, PRIMARY KEY (anchor, fact)) WITHOUT ROWID"
        )
        self.update(facts)

    def __len__(self) -> int:
        return self._database.total_changes

    def update(self, facts: Iterable[Fact]) -> None:
        """Adds `facts`. Raises ConfigError if there is no room for them."""
        try:
            self._database.executemany("INSERT OR IGNORE INTO facts VALUES (?, ?)", map(_row, facts))
        except sqlite3.OperationalError as error:
            raise ConfigError(
                f"the names of more than {len(self):,} changes do not fit into a temporary file: {error}; they wait."
                " Set TMPDIR to a directory with 1 GB of room for each million"
            ) from error

    def among(self, facts: Collection[T]) -> set[T]:
        """Returns those of `facts` that are in this set."""
        query = "SELECT 1 FROM facts WHERE anchor = ? AND fact = ?"
        return {fact for fact in facts if self and self._database.execute(query, _row(fact)).fetchone()}

    def parts(self, session: Session) -> Iterator[list[Any]]:
        """Yields all facts in parts. A DID is in one part with its replicas, and with its links to
        the DIDs that hold it. `session` is kept alive meanwhile: PostgreSQL ends a writer that is
        silent for long."""
        part: list[Any] = []
        for _, rows in groupby(self._database.execute("SELECT * FROM facts ORDER BY anchor, fact"), itemgetter(0)):
            part += [key_of(codec.load(fact)) for _, fact in rows]
            if len(part) >= PART_FACTS:
                yield part
                part = []
                session.execute(select(1))
        if part:
            yield part


def _row(fact: Fact) -> tuple[bytes, bytes]:
    return key_bytes(anchor_of(fact)), key_bytes(fact)
