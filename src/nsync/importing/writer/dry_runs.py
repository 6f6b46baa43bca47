"""Remembers what a dry run would have written, since each of its transactions is rolled back.

A later batch may depend on an earlier one: a container needs its datasets, and a DOI or a file may
be there already. So the items that last named the same things are written again before it. One long
transaction would instead lock Rucio's rows until the import ends.
"""

from __future__ import annotations

import pickle
import sqlite3
import weakref
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from nsync.importing.writer.items import ImportedDid, ImportedFile, ImportedRse

_TABLES = """
    CREATE TABLE item (id INTEGER PRIMARY KEY, item BLOB);
    CREATE TABLE file (item INTEGER, file BLOB);
    CREATE INDEX of_item ON file (item);
    CREATE TABLE named (name TEXT PRIMARY KEY, item INTEGER) WITHOUT ROWID;
    """


class DryRunMemory:
    """Stores the items of a dry run in a temporary file of this process."""

    def __init__(self) -> None:
        self.rses: dict[str, ImportedRse] = {}
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.executescript(_TABLES)
        weakref.finalize(self, self._file.close)

    def add(self, item: ImportedDid) -> None:
        """Remembers an item that would have been written."""
        data = item.opendata and item.opendata._replace(
            document=item.opendata.document and dict(item.opendata.document)
        )
        plain = item._replace(files=(), children=tuple(item.children), metadata=dict(item.metadata), opendata=data)
        number = self._file.execute("INSERT INTO item (item) VALUES (?)", [pickle.dumps(plain)]).lastrowid
        files = (pickle.dumps(file._replace(metadata=dict(file.metadata))) for file in item.files)
        self._file.executemany("INSERT INTO file VALUES (?, ?)", ((number, file) for file in files))
        self._file.executemany("REPLACE INTO named VALUES (?, ?)", ((name, number) for name in _names(item)))

    def before(self, items: Sequence[ImportedDid]) -> list[ImportedDid]:
        """Returns the items on which `items` depend, in the order in which they were written."""
        needed: dict[int, ImportedDid] = {}
        numbers = self._last_to_name(name for item in items for name in chain(_children(item), _names(item)))
        while numbers := numbers - needed.keys():
            needed.update((number, self._item(number)) for number in numbers)
            numbers = self._last_to_name(name for number in numbers for name in _children(needed[number]))
        return [needed[number] for number in sorted(needed)]

    def _last_to_name(self, names: Iterable[str]) -> set[int]:
        return {
            item for name in names for (item,) in self._file.execute("SELECT item FROM named WHERE name = ?", [name])
        }

    def _item(self, number: int) -> ImportedDid:
        item: ImportedDid = _loaded(self._file.execute("SELECT item FROM item WHERE id = ?", [number]).fetchone()[0])
        return item._replace(files=_RememberedFiles(self._file, number))


class _RememberedFiles:
    """Reads the files of an item, as often as it is asked."""

    def __init__(self, file: sqlite3.Connection, item: int) -> None:
        self._file, self._item = file, item

    def __iter__(self) -> Iterator[ImportedFile]:
        return (_loaded(file) for (file,) in self._file.execute("SELECT file FROM file WHERE item = ?", [self._item]))


def _loaded(raw: bytes) -> Any:
    return pickle.loads(raw)  # noqa: S301 - only this process has the file


def _names(item: ImportedDid) -> Iterator[str]:
    """Yields what an item takes for itself: its DID, those of its files, its DOI and record id."""
    yield ascii((item.did.scope, item.did.name))
    yield from (ascii((file.scope, file.name)) for file in item.files)
    if item.opendata is not None:
        yield from (ascii(value) for value in (item.opendata.doi, item.opendata.record_id) if value is not None)


def _children(item: ImportedDid) -> Iterator[str]:
    return (ascii((child.scope, child.name)) for child in item.children)
