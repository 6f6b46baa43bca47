"""Collects the facts whose entries changed in this transaction, in a temporary table. So a
changeset with a million files needs no memory.

There is one list for each kind of fact, and the caller may use others. They are read in parts, in
the order in which the facts were added. A fact may be in a list twice. The reader compares it with
the current rows, and finds nothing to do the second time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Callable, NamedTuple, Optional

from sqlalchemy import Connection, text

from nsync.core.catalogue.entries import AttachmentEntry, Entry, ReplicaEntry, entry_from_wire
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Fact, key_of
from nsync.store.catalogue.changed_runs import ChangedRun
from nsync.store.catalogue.entries import ChangedFact
from nsync.store.sql import long_keys
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.gc_pause import collector_paused

PART_FACTS = 1 << 14
"""Says how many facts are in memory at once, with their entries and rows."""

_TABLE = "nsync_changed"
_MAKE = {
    "sqlite": (
        f"CREATE TEMPORARY TABLE IF NOT EXISTS {_TABLE} "
        "(list INTEGER, n INTEGER, key BLOB, whole BLOB, was BLOB, PRIMARY KEY (list, n)) WITHOUT ROWID"
    ),
    "postgresql": (
        f"CREATE TEMPORARY TABLE IF NOT EXISTS {_TABLE} "
        "(list integer, n bigint, key bytea, whole bytea, was bytea, PRIMARY KEY (list, n)) ON COMMIT DELETE ROWS"
    ),
}
_PART = text(
    f"SELECT c.n, c.key, c.whole, c.was, e.entry FROM {_TABLE} c "  # noqa: S608 - a constant
    "LEFT JOIN nsync_entry e ON e.key = c.key WHERE c.list = :list AND c.n > :after ORDER BY c.n LIMIT :size"
)


class ChangedEntries(dict[Fact, Optional[Entry]]):
    """Holds facts with their entries; None for a fact that is not shown."""

    def __init__(self) -> None:
        super().__init__()
        self.before: dict[Fact, Entry] = {}
        """Holds the entries that DIDs had before the change, if they were shown."""


ReadEntries = Callable[[Collection[Fact]], Mapping[Fact, Entry]]


class SheetFiles(NamedTuple):
    """Names files of a sheet: those that no other statement is about."""

    branch: int
    first: int
    """Holds the number of the op about the first file of the sheet."""
    size: int
    """Says how many files the sheet has."""
    indexes: Sequence[int]
    """Says which files of the sheet these are."""


class Changes:
    """Holds the lists of one transaction. Make one for each changeset: a new one is empty."""

    def __init__(self, connection: Connection, packed_entries: ReadEntries) -> None:
        """`packed_entries` reads the entries of packed files, which are in no table."""
        self.connection = connection
        self._packed_entries = packed_entries
        self._counts: dict[int, int] = {}
        self._is_made = False
        self.sheets: list[SheetFiles] = []
        """Holds the new files that came in sheets, and are shown as these state them. Their facts
        are in no list."""
        self.runs: list[ChangedRun] = []
        """Holds what runs have changed of packed files. Their replicas come first in `parts`. The
        DIDs whose columns they change are in no list."""

    def __len__(self) -> int:
        """Returns the number of facts in all lists, and of files in sheets and runs."""
        in_bulk = sum(len(sheet.indexes) for sheet in self.sheets) + sum(run.size for run in self.runs)
        return sum(self._counts.values()) + in_bulk

    def count(self, list_: int) -> int:
        """Returns the number of facts in one list."""
        return self._counts.get(list_, 0)

    def add(self, facts: Iterable[Fact], list_: Optional[int] = None) -> None:
        """Adds `facts` to the lists of their kinds, or all of them to `list_`."""
        self.put([(fact[0] if list_ is None else list_, *long_keys.key_columns(fact), None) for fact in facts])

    @collector_paused()
    def put(self, facts: Sequence[ChangedFact]) -> None:
        """Adds facts in their stored form, each with its list."""
        rows = []
        for list_, key, whole, was in facts:
            n = self._counts[list_] = self._counts.get(list_, 0) + 1
            rows.append((list_, n, key, whole, was))
        if rows:
            self._make()
            bulk_insert(self.connection, _TABLE, ("list", "n", "key", "whole", "was"), rows)

    def add_differences(self) -> None:
        """Adds the facts whose entries differ from the saved copy (`CatalogueTables.save_copy`)."""
        self._make()
        self.connection.exec_driver_sql(
            f"INSERT INTO {_TABLE} (list, n, key, whole, was) "  # noqa: S608
            "SELECT kind, row_number() OVER (PARTITION BY kind ORDER BY key), key, whole, was FROM ("
            f"SELECT o.kind, o.key, o.whole, CASE o.kind WHEN {fields.DID} THEN o.entry END AS was "
            "FROM nsync_was o LEFT JOIN nsync_entry e ON e.key = o.key "
            "WHERE e.key IS NULL OR e.entry <> o.entry "
            "UNION ALL "
            "SELECT e.kind, e.key, e.whole, NULL FROM nsync_entry e LEFT JOIN nsync_was o ON o.key = e.key "
            "WHERE o.key IS NULL) changed"
        )
        counted = self.connection.exec_driver_sql(f"SELECT list, count(*) FROM {_TABLE} GROUP BY list")  # noqa: S608
        self._counts = {row[0]: row[1] for row in counted}

    def parts(self, list_: int) -> Iterator[ChangedEntries]:
        """Reads a list in parts, each fact with its entry or None. Facts that are added meanwhile
        are read too."""
        yield from (_replicas_in(run) for run in self.runs if list_ == fields.REPLICA and run.topic.rse is not None)
        after = 0
        while after < self.count(list_):
            part, after = self._part(list_, after)
            yield part

    @collector_paused()
    def _part(self, list_: int, after: int) -> tuple[ChangedEntries, int]:
        """Returns the next part of a list, and the number of its last fact."""
        found, values = ChangedEntries(), {"list": list_, "after": after, "size": PART_FACTS}
        for n, key, whole, was, entry in self.connection.execute(_PART, values):
            fact: Fact = key_of(codec.load(key if whole is None else whole))  # type: ignore[assignment]
            if was is not None and fact not in found:
                found.before[fact] = entry_from_wire(fact, codec.load(was))
            found[fact] = (
                None
                if entry is None
                else _ATTACHED
                if fact[0] == fields.ATTACHMENT
                else entry_from_wire(fact, codec.load(entry))
            )
            after = n
        found.update(self._packed_entries([fact for fact, entry in found.items() if entry is None]))
        return found, after

    def clear(self) -> None:
        """Empties all lists."""
        self.sheets, self.runs = [], []
        if self._counts:
            self.connection.exec_driver_sql(f"DELETE FROM {_TABLE}")  # noqa: S608
            self._counts = {}

    def forget(self, *lists: int) -> None:
        """Empties some lists, for example after the rollback of a savepoint in which they were
        filled."""
        for list_ in lists:
            if self._counts.pop(list_, 0):
                self.connection.exec_driver_sql(f"DELETE FROM {_TABLE} WHERE list = {int(list_)}")  # noqa: S608

    def _make(self) -> None:
        """Creates the table, or empties it: it stays with its connection, and may hold facts of an
        earlier transaction."""
        if not self._is_made:
            self.connection.exec_driver_sql(_MAKE[self.connection.dialect.name])
            self.connection.exec_driver_sql(f"DELETE FROM {_TABLE}")  # noqa: S608
            self._is_made = True


@collector_paused()
def _replicas_in(run: ChangedRun) -> ChangedEntries:
    (names, paths), found = run.columns(), ChangedEntries()
    entries = [None if path is None else ReplicaEntry(path) for path in paths]
    found.update(zip(map(key_of, run.topic.keys(names)), entries))  # type: ignore[arg-type]  # replicas are facts
    return found


_ATTACHED = AttachmentEntry()
