"""Stores any number of facts in little memory, and gives them back in parts.

A set of more than FEW_FACTS is a private database of SQLite without a name. It stays in memory up
to CACHE_KIB. Beyond that, SQLite moves it to a file in TMPDIR that nobody else can open, and that
goes with the set.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, Optional, TypeVar

from nsync.core.namespace import codec
from nsync.core.namespace.keys import Fact, anchor_of, key_bytes, typed_key
from nsync.errors import ConfigError

FEW_FACTS = 256
"""How many facts a set has without a database, which takes longer to open than to fill."""
CACHE_KIB = 8192
PART_FACTS = 4096
"""After how many facts a part ends. To compare one with its row takes up to 8 KB of memory."""

_TABLE = "CREATE TABLE facts (anchor BLOB, fact BLOB, PRIMARY KEY (anchor, fact)) WITHOUT ROWID"

T = TypeVar("T", bound=Fact)


class FactSet:
    """Contains facts, each once, in the order of the DIDs, RSEs and scopes that they belong to."""

    def __init__(self, facts: Iterable[Fact] = ()) -> None:
        self._few: set[tuple[bytes, bytes]] = set()
        self._database: Optional[sqlite3.Connection] = None
        self.update(facts)

    def __len__(self) -> int:
        return len(self._few) if self._database is None else self._database.total_changes

    def update(self, facts: Iterable[Fact]) -> None:
        """Adds `facts`. Raises ConfigError if there is no room for them."""
        rows: Iterator[tuple[bytes, bytes]] = map(_row, facts)
        if self._database is None:
            for row in rows:
                self._few.add(row)
                if len(self._few) > FEW_FACTS:
                    break
            else:
                return
            self._database, rows, self._few = temporary_database(self, _TABLE), chain(self._few, rows), set()
        try:
            self._database.executemany("INSERT OR IGNORE INTO facts VALUES (?, ?)", rows)
        except sqlite3.OperationalError as error:
            raise ConfigError(
                f"the names of more than {len(self):,} changes do not fit into a temporary file: {error}; they wait."
                " Set TMPDIR to a directory with 1 GB of free space for each million"
            ) from error

    def add_new(self, facts: Iterable[T]) -> list[T]:
        """Adds `facts`, and returns those that were not in this set, in their order."""
        given = list(dict.fromkeys(facts))
        present = self.among(given)
        new = [fact for fact in given if fact not in present]
        self.update(new)
        return new

    def among(self, facts: Collection[T]) -> set[T]:
        """Returns those of `facts` that are in this set."""
        if self._database is None:
            return {fact for fact in facts if self._few and _row(fact) in self._few}
        query = "SELECT 1 FROM facts WHERE anchor = ? AND fact = ?"
        return {fact for fact in facts if self._database.execute(query, _row(fact)).fetchone()}

    def parts(self) -> Iterator[list[Any]]:
        """Yields all facts in parts. A DID is in one part with its replicas, and with its links to
        the DIDs that contain it."""
        part: list[Any] = []
        query = "SELECT * FROM facts ORDER BY anchor, fact"
        ordered = sorted(self._few) if self._database is None else self._database.execute(query)
        for _, rows in groupby(ordered, itemgetter(0)):
            part += [typed_key(codec.load(fact)) for _, fact in rows]
            if len(part) >= PART_FACTS:
                yield part
                part = []
        if part:
            yield part


def temporary_database(owner: object, tables_sql: str) -> sqlite3.Connection:
    """Opens a private database that goes with its `owner`."""
    database = sqlite3.connect("", check_same_thread=False)
    weakref.finalize(owner, database.close)
    database.executescript(f"PRAGMA cache_size = -{CACHE_KIB}; PRAGMA journal_mode = OFF; {tables_sql}")
    return database


def _row(fact: Fact) -> tuple[bytes, bytes]:
    return key_bytes(anchor_of(fact)), key_bytes(fact)
