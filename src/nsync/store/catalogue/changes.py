"""Collects the facts whose entries changed in this transaction. Each full part is compressed, and
beyond MEMORY_BYTES these go to a temporary file. So a changeset with millions of files needs little
memory. The rollback of a savepoint takes no fact out of a list: `forget` does.

There is one list for each kind of fact, and the caller may use others. They are read in parts, in
the order in which the facts were added. A fact may be in a list twice. The reader compares it with
the current rows, and finds nothing to do the second time.
"""

from __future__ import annotations

import marshal
import os
import weakref
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Callable, NamedTuple, Optional

import zstandard
from sqlalchemy import Connection, text

from nsync.core.catalogue.entries import Entry, entry_from_wire
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Did, Fact, typed_key
from nsync.core.namespace.runs import RunTopic
from nsync.errors import ConfigError
from nsync.store.catalogue import sizes
from nsync.store.catalogue.entries import ChangedFact
from nsync.store.sql import long_keys
from nsync.store.sql.gc_pause import collector_paused

PART_FACTS = 1 << 14
"""How many facts are in memory at once, with their entries and rows; fewer if these are large
(`sizes`)."""

MEMORY_BYTES = 8 << 20
"""How much of the compressed parts stays in memory: some hundred thousand facts."""

_DIFFERENCES = text(
    """
    SELECT o.kind, o.key, o.whole, o.entry, e.entry
    FROM nsync_was o LEFT JOIN nsync_entry e ON e.key = o.key WHERE e.key IS NULL OR e.entry <> o.entry
    UNION ALL
    SELECT e.kind, e.key, e.whole, NULL, NULL
    FROM nsync_entry e LEFT JOIN nsync_was o ON o.key = e.key WHERE o.key IS NULL
    ORDER BY 2
    """
).execution_options(stream_results=True)

_Listed = tuple[bytes, Optional[bytes], Optional[bytes]]
"""Stands for a `ChangedFact` without its kind."""
_FactsByKey = dict[bytes, tuple[Fact, Optional[Entry]]]
_UNCHANGED = b""
"""Stands for the earlier entry of a fact that is listed although its entry has not changed."""


class ChangedEntries(dict[Fact, Optional[Entry]]):
    """Facts with their entries; None for a fact that is not shown."""

    def __init__(self) -> None:
        super().__init__()
        self.before: dict[Fact, Entry] = {}
        """The entries that DIDs had before the change, if they were shown."""
        self.new: set[Fact] = set()
        """The facts that were not shown before, if they are DIDs. One that is only to be written
        again is neither here nor in `before`."""


ReadEntries = Callable[[Collection[Fact]], Mapping[Fact, Entry]]


class _Span(NamedTuple):
    """Locates a full part in the temporary file."""

    start: int
    length: int
    until: int
    """How many facts its list has up to the end of this part."""


class SheetFiles(NamedTuple):
    """Names files of a sheet: those that no other statement is about."""

    branch: int
    first: int
    """The number of the op about the first file of the sheet."""
    size: int
    """How many files the sheet has."""
    indexes: Sequence[int]
    """Which files of the sheet these are."""


class ChangedRun(NamedTuple):
    """Names packed files of which a run has changed a column or a replica. It is compressed: a
    million files take some 20 MB."""

    topic: RunTopic
    origin: str
    """The instance that has stated it."""
    positions: Sequence[LogPosition]
    size: int
    """How many files these are."""
    compressed: bytes

    @classmethod
    def of(
        cls, topic: RunTopic, origin: str, positions: Sequence[LogPosition], columns: Sequence[Sequence[Any]]
    ) -> ChangedRun:
        """Returns the run with these `columns`."""
        return cls(topic, origin, positions, len(columns[0]), zstandard.compress(codec.pack(columns), 1))

    def columns(self) -> Sequence[Sequence[Any]]:
        """Returns the names of the files, and their new values or None. For a column, the three
        parts of their identities follow."""
        return codec.load(zstandard.decompress(self.compressed))  # type: ignore[no-any-return]


class Changes:
    """The lists of one transaction. Make one for each changeset: a new one is empty."""

    def __init__(self, connection: Connection, entries: ReadEntries, entry_sizes: sizes.Sizes) -> None:
        """`entries` reads the entries that are shown now."""
        self.connection = connection
        self._entries, self._entry_sizes = entries, entry_sizes
        self._counts: dict[int, int] = {}
        self._last: dict[int, list[_Listed]] = {}
        """The part of each list that is not full."""
        self._last_bytes = Counter[int]()
        """How many bytes the earlier entries in that part have."""
        self._full: dict[int, list[_Span]] = {}
        self._part_facts = PART_FACTS
        self._cached: _FactsByKey = {}
        """Facts and their entries by their keys, while all lists together are one part."""
        self._small: set[tuple[int, int, int]] = set()
        """The parts that need not be split by size, each by its list, its start and its end."""
        self.sheets: list[SheetFiles] = []
        """The new files that came in sheets, and are shown as these state them. Their facts
        are in no list."""
        self.runs: list[ChangedRun] = []
        """What runs have changed of packed files. These facts are in no list either."""
        self.withdrawals: set[Did] = set()
        """The DIDs whose withdrawal may have begun or ended. No entry shows that."""
        self.is_exact = True
        """Whether each fact is listed once for each change of its entry, and never otherwise."""

    def __len__(self) -> int:
        """Returns the number of facts in all lists, and of files in sheets and runs."""
        in_bulk = sum(len(sheet.indexes) for sheet in self.sheets) + sum(run.size for run in self.runs)
        return sum(self._counts.values()) + in_bulk

    def count(self, list_: int) -> int:
        """Returns the number of facts in one list."""
        return self._counts.get(list_, 0)

    def add(self, facts: Iterable[Fact], list_: Optional[int] = None, are_new: bool = False) -> None:
        """Adds `facts` to the lists of their kinds, or all of them to `list_`."""
        self.is_exact, was = False, None if are_new else _UNCHANGED
        self._append([(fact.tag if list_ is None else list_, *long_keys.key_columns(fact), was) for fact in facts])

    def put(self, facts: Sequence[ChangedFact]) -> None:
        """Adds facts in their stored form, each with its list. Call it whenever entries have
        changed."""
        self._cached, self._small = {}, set()
        self._append(facts)

    @collector_paused()
    def _append(self, facts: Iterable[Sequence[Any]]) -> None:
        for list_, key, whole, was in facts:
            self._counts[list_] = self._counts.get(list_, 0) + 1
            last = self._last.setdefault(list_, [])
            last.append((key, whole, was))
            if was:
                self._last_bytes[list_] += len(was)
            if len(last) == self._part_facts or (was and self._last_bytes[list_] >= sizes.PART_BYTES):
                span = _Span(*self._store(self._last.pop(list_)), until=self._counts[list_])
                self._full.setdefault(list_, []).append(span)
                del self._last_bytes[list_]

    def add_differences(self) -> None:
        """Adds the facts whose entries differ from the saved copy (`CatalogueTables.save_copy`)."""
        self._cached, self._small = {}, set()
        with self.connection.execute(_DIFFERENCES) as rows:
            self._append(
                (kind, key, whole, was if kind == fields.DID else None)
                for kind, key, whole, was, now in rows
                if was is None or now is None or not _is_older_form(whole or key, was, now)
            )

    def keys_in_parts(self) -> Iterator[list[bytes]]:
        """Yields the bytes of the keys in all lists."""
        full = (self._load(span) for spans in self._full.values() for span in spans)
        last = [listed for part in self._last.values() for listed in part]
        for part in chain(full, [last] if last else []):
            yield sorted(whole or key for key, whole, _ in part)

    def as_stored(self) -> Iterator[ChangedFact]:
        """Yields the facts of all lists in the form that `put` takes."""
        for list_ in self._counts:
            full = (self._load(span) for span in self._full.get(list_, ()))
            for part in chain(full, [self._last.get(list_, [])]):
                yield from ((list_, *listed) for listed in part)

    def parts(self, list_: int) -> Iterator[ChangedEntries]:
        """Reads a list in parts, each fact with its entry or None. Facts that are added meanwhile
        are read too."""
        after = 0
        while after < self.count(list_):
            span = next((span for span in self._full.get(list_, ()) if span.until > after), None)
            until = self.count(list_) if span is None else span.until
            rows = (self._last[list_] if span is None else self._load(span))[after - until :]
            if self._cache_all():
                yield self._part(rows, self._cached)
            else:
                for some in self._by_size(rows, (list_, after, until)):
                    yield self._part(some, self._read(some))
            after = until

    @collector_paused()
    def _part(self, rows: Sequence[_Listed], facts_by_key: _FactsByKey) -> ChangedEntries:
        part = ChangedEntries()
        for key, _, was in rows:
            fact, entry = facts_by_key[key]
            if was and fact not in part:  # of a fact that is listed twice, the first row counts
                part.before[fact] = entry_from_wire(fact, codec.load(was))
            elif was is None and fact not in part.before:
                part.new.add(fact)
            part[fact] = entry
        return part

    def _cache_all(self) -> bool:
        """Reads all lists at once if they are one part together, which saves queries. Tells
        whether they are."""
        if sum(self._counts.values()) > self._part_facts or self._full:
            return False
        unread = [(key, whole, was) for key, whole, was in chain(*self._last.values()) if key not in self._cached]
        _, *others = sizes.in_parts(_facts_of(unread).values(), self._entry_sizes)
        if not others:
            self._cached.update(self._read(unread))
        return not others

    def _by_size(self, rows: Sequence[_Listed], where: tuple[int, int, int]) -> list[Sequence[_Listed]]:
        """Splits a part by the sizes of the entries that are shown now."""
        if where not in self._small:
            facts = _facts_of(rows)
            parts = list(map(set, sizes.in_parts(facts.values(), self._entry_sizes)))
            if len(parts) > 1:
                return [[row for row in rows if facts[row[0]] in part] for part in parts]
            self._small.add(where)
        return [rows]

    @collector_paused()
    def _read(self, rows: Sequence[_Listed]) -> _FactsByKey:
        """Returns facts with their entries, by their keys."""
        facts = _facts_of(rows)
        entries = self._entries(facts.values()) if facts else {}
        return {key: (fact, entries.get(fact)) for key, fact in facts.items()}

    def clear(self) -> None:
        """Empties all lists."""
        self.sheets, self.runs, self.withdrawals, self.is_exact = [], [], set(), True
        self._counts, self._last, self._full, self._cached = {}, {}, {}, {}
        self._last_bytes, self._small = Counter(), set()
        if "_file" in vars(self):
            self._file.truncate(0)

    def forget(self, *lists: int) -> None:
        """Empties some lists, for example after the rollback of a savepoint in which they were
        filled."""
        self._small = set()
        for list_ in lists:
            for by_list in (self._counts, self._last, self._last_bytes, self._full):
                by_list.pop(list_, None)

    @cached_property
    def _file(self) -> IO[bytes]:
        file = SpooledTemporaryFile(MEMORY_BYTES)  # noqa: SIM115 - it lives as long as the lists
        weakref.finalize(self, file.close)
        return file

    def _store(self, part: list[_Listed]) -> tuple[int, int]:
        packed = zstandard.compress(marshal.dumps(part), 1)
        try:
            return self._file.seek(0, os.SEEK_END), self._file.write(packed)
        except OSError as error:
            raise ConfigError(
                f"the names of more than {len(self):,} changes do not fit into a temporary file: {error}; they wait."
                " Set TMPDIR to a directory with 1 GB of free space for each million"
            ) from error

    def _load(self, span: _Span) -> list[_Listed]:
        self._file.seek(span.start)
        return list(marshal.loads(zstandard.decompress(self._file.read(span.length))))  # noqa: S302 - by `_store`


def _facts_of(rows: Iterable[_Listed]) -> dict[bytes, Any]:
    return {key: typed_key(codec.load(whole or key)) for key, whole, _ in rows}


def _is_older_form(key: bytes, was: bytes, now: bytes) -> bool:
    """Tells whether `was` is the entry `now` as an earlier release stored it, with fewer fields."""
    try:
        return codec.pack(entry_from_wire(typed_key(codec.load(key)), codec.load(was))) == now  # type: ignore[arg-type]
    except (ValueError, TypeError):  # it was damaged
        return False
