"""Lists what some ops name: records, scopes, RSEs and metadata keys (R7.23).

It reads only the ops and the catalogue, so it cannot name anything else. The lists lie in a
temporary database, as those of a `FactSet` do, and can be read after the transaction has ended.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry, Entry, RseEntry
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    Replica,
    Rse,
    did_of,
    fact_of,
    typed_key,
)
from nsync.core.namespace.ops import Assert, Grant, OpContent, Retract, Statement, decode_op, is_sheet, stored_op
from nsync.core.namespace.sheets import SIZE, Sheet, hashed_paths, read_sheet
from nsync.core.namespace.storage import StorageProtocol
from nsync.records.personal_data import looks_personal, personal_at
from nsync.rucio_bridge.outgoing.differences import differences
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.fact_set import FactSet, temporary_database
from nsync.store.withheld import Withheld

SAMPLE_CHARS_MAX = 100
REMOVED = "REMOVED"
"""Stands for the state of a record that leaves the namespace."""

_NO_METADATA = (fields.CLOSED, fields.OPENDATA, fields.MIXED, fields.INVENTORY, *fields.FILE_IDENTITY)

_TABLES = """
    CREATE TABLE dids (did PRIMARY KEY, scope, bytes) WITHOUT ROWID;
    CREATE TABLE links (parent, child, PRIMARY KEY (parent, child)) WITHOUT ROWID;
    CREATE TABLE records (did PRIMARY KEY, state) WITHOUT ROWID;
    CREATE TABLE keys (kind, key, count, sample, did, rank, digest, PRIMARY KEY (kind, key)) WITHOUT ROWID;
    CREATE TABLE withheld (text, json)"""
_ADD_KEY = """
    INSERT INTO keys VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (kind, key) DO UPDATE SET count = count + excluded.count,
        digest = CASE WHEN digest = excluded.digest THEN digest END,
        sample = CASE WHEN excluded.rank > rank THEN excluded.sample ELSE sample END,
        did = CASE WHEN excluded.rank > rank THEN excluded.did ELSE did END, rank = max(rank, excluded.rank)"""
_FILES_BELOW = """
    WITH RECURSIVE below (did) AS (SELECT ? UNION SELECT child FROM below CROSS JOIN links ON parent = did)
    SELECT bytes FROM below CROSS JOIN dids USING (did) WHERE bytes IS NOT NULL"""
_EMPTY, _ORDINARY, _PERSONAL = range(3)
"""The ranks of values as samples."""


class RecordSummary(NamedTuple):
    """Open data that change, or whose content does, with their new files."""

    did: str
    state: str
    files: int
    bytes: int


class ScopeSummary(NamedTuple):
    """The new DIDs in a scope."""

    scope: str
    collections: int
    files: int
    bytes: int
    sample: str


class RseSummary(NamedTuple):
    """An RSE that changes or gets replicas."""

    rse: str
    addresses: Sequence[str] = ()
    attributes: Sequence[str] = ()
    replicas: int = 0
    sample: str = ""
    """The path of one replica."""


class KeySummary(NamedTuple):
    """A metadata key, or a path within JSON, such as `authors[].name`."""

    kind: str
    """`column`, `json` or `document`."""
    key: str
    dids: int
    sample: str
    sample_did: str
    looks_personal: bool
    has_other_values: bool


class Preview:
    """Takes ops in their order, and lists what they name."""

    def __init__(self) -> None:
        self._database = temporary_database(self, _TABLES)
        self._looked_up = FactSet()
        self._rses: dict[Rse, RseSummary] = {}
        self._large_parts: dict[str, Any] = {}
        self.grants: list[Grant] = []

    # ---- the lists

    def records(self) -> Iterator[RecordSummary]:
        """Yields the records by name. A file counts once in each record that contains it."""
        for did, state in self._database.execute("SELECT * FROM records ORDER BY did"):
            yield RecordSummary(did, state, *self._files(_FILES_BELOW, did))

    def scopes(self) -> Iterator[ScopeSummary]:
        """Yields the scopes that get DIDs, by name."""
        query = "SELECT scope, count(*) - count(bytes), min(did) FROM dids GROUP BY scope ORDER BY scope"
        in_scope = "SELECT bytes FROM dids WHERE did > ? AND did < ? AND bytes IS NOT NULL"
        for scope, collections, sample in self._database.execute(query):
            yield ScopeSummary(scope, collections, *self._files(in_scope, f"{scope}:", f"{scope};"), sample)

    def rses(self) -> list[RseSummary]:
        """Returns the RSEs by name."""
        return sorted(self._rses.values())

    def metadata(self) -> Iterator[KeySummary]:
        """Yields the keys, first those that are most likely a mistake: with a value that looks
        personal, and then the rarest."""
        query = "SELECT * FROM keys ORDER BY rank = ? DESC, count, kind, key"
        for kind, key, count, sample, did, rank, digest in self._database.execute(query, [_PERSONAL]):
            yield KeySummary(kind, key, count, sample, did, rank == _PERSONAL, digest is None)

    def withheld(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yields what is withheld, as a text and as JSON."""
        return ((text, json.loads(row)) for text, row in self._database.execute("SELECT * FROM withheld"))

    def _files(self, query: str, *values: str) -> tuple[int, int]:
        """Counts and adds up sizes. SQLite's own sum could overflow."""
        files = total = 0
        for (size,) in self._database.execute(query, values):
            files, total = files + 1, total + size
        return files, total

    # ---- filling them

    def set_withheld(self, rows: Iterable[Withheld]) -> None:
        """Replaces the list of what is withheld."""
        self._database.execute("DELETE FROM withheld")
        texts = ((str(row), json.dumps(row.as_json())) for row in rows)
        self._database.executemany("INSERT INTO withheld VALUES (?, ?)", texts)

    def add(self, ops: Iterable[bytes], catalogue: Catalogue) -> None:
        """Takes the next ops. `catalogue` must have applied them."""
        changed, new_files = set[Did](), set[Did]()
        for raw in ops:
            if is_sheet(raw):
                sheet = read_sheet(stored_op(raw))
                self._add_sheet(sheet)
                changed.update(parent.did for parent in sheet.parents)
                continue
            for part in decode_op(raw):
                if isinstance(part, Grant):
                    self.grants.append(part)
                elif isinstance(part, (Assert, Retract)):
                    self._add_statement(part)
                    if isinstance(fact := fact_of(part.key), (Did, Attachment, Constituent, Replica)):
                        changed.add(did_of(fact))
                    if isinstance(part, Assert) and isinstance(part.key, Did) and part.value.type == fields.FILE:
                        new_files.add(part.key)
        self._add_records_above(changed - new_files, catalogue)
        self._add_addresses(catalogue)

    def add_rows(self, rows: Mapping[Fact, Entry], catalogue: Catalogue) -> set[Did]:
        """Takes what a drain would state of own rows, for `rses` and `metadata`. They must have no
        private values, and each replica comes with its RSE. Returns the DIDs that differ."""
        shown, differing = catalogue.entries(rows), set()
        for fact, row in rows.items():
            if isinstance(fact, (Did, Replica)):
                for statement in differences(fact, row, shown.get(fact), ""):
                    self._add_statement(statement)
                    differing.add(did_of(fact))
        for fact, row in rows.items():
            # An RSE is first stated with its first replica.
            if isinstance(fact, Rse) and (fact in self._rses or row != shown.get(fact, row)):
                self._add_replicas(fact, 0, [])
                self._describe(fact, row)
        return differing

    def _add_sheet(self, sheet: Sheet) -> None:
        dids = [f"{sheet.scope}:{name}" for name in sheet.names]
        self._add_dids(sheet.scope, dids, sheet.columns.get(SIZE) or [sheet.same[SIZE]] * len(dids))
        for parent in sheet.parents:
            self._add_links(parent.did, dids)
        for location in sheet.locations:
            self._add_replicas(location.key, len(dids), location.paths or hashed_paths(sheet.scope, sheet.names[:1]))
        for field, column in {**{field: [value] for field, value in sheet.same.items()}, **sheet.columns}.items():
            if field not in _NO_METADATA:
                self._add_key("column", field, len(dids), column, dids[column.index(max(column, key=_rank))])

    def _add_statement(self, statement: Statement) -> None:
        key = statement.key
        if isinstance(key, Attribute) and key.field == fields.OPENDATA:
            self._set_state(did_of(key.fact), statement.value if isinstance(statement, Assert) else REMOVED)
        elif isinstance(statement, Retract):
            return
        elif isinstance(key, Did):
            self._add_dids(key.scope, [str(key)], [statement.value.size])
        elif isinstance(key, (Attachment, Constituent)):
            self._add_links(did_of(key), [str(key.child)])
        elif isinstance(key, Replica):
            self._add_replicas(key.rse, 1, [statement.value])
        elif isinstance(rse := fact_of(key), Rse):
            self._add_replicas(rse, 0, [])
        elif isinstance(key, Attribute) and isinstance(key.fact, Did) and key.field not in _NO_METADATA:
            self._add_value(str(key.fact), key.field, statement.value)

    def _add_value(self, did: str, field: str, value: Any) -> None:
        if large := large_values.named_by(field, value):  # it comes after its parts
            self._add_value(did, large.field, large_values.joined(large, lambda name: [self._large_parts.pop(name)]))
        elif field.startswith(fields.LARGE_PREFIX):
            self._large_parts[field] = value
        elif field == fields.OPENDATA_META:
            for path, values in _values_by_path(json.loads(value)).items():
                self._add_key("document", path, 1, values, did)
        elif field.startswith(fields.JSON_PREFIX):
            for path, values in _values_by_path({field.removeprefix(fields.JSON_PREFIX): json.loads(value)}).items():
                self._add_key("json", path, 1, values, did)
        else:
            self._add_key("column", field, 1, [value], did)

    def _add_records_above(self, dids: set[Did], catalogue: Catalogue) -> None:
        """Adds the open data at and above `dids`, with the links that were shared before."""
        while level := self._looked_up.add_new(dids):
            stated = (key for about in catalogue.about(level).values() for key in about.slots)
            links = [key for key in stated if isinstance(key, (Attachment, Constituent))]
            dids = set()
            for fact, entry in catalogue.entries([*level, *links]).items():
                if isinstance(fact, (Attachment, Constituent)):
                    self._add_links(did_of(fact), [str(fact.child)])
                    dids.add(did_of(fact))
                elif isinstance(entry, DidEntry) and entry.opendata is not None:
                    self._set_state(did_of(fact), entry.opendata)

    def _add_addresses(self, catalogue: Catalogue) -> None:
        for rse, entry in catalogue.entries(self._rses).items():
            self._describe(rse, entry)

    def _describe(self, rse: Fact, entry: Entry) -> None:
        assert isinstance(rse, Rse) and isinstance(entry, RseEntry)
        addresses, attributes = list(map(_address, entry.protocols)), list(map("=".join, entry.attributes))
        self._rses[rse] = self._rses[rse]._replace(addresses=addresses, attributes=attributes)

    def _add_replicas(self, rse: Rse, count: int, paths: Sequence[str]) -> None:
        before = self._rses.get(rse) or RseSummary(rse.rse)
        sample = max([before.sample, *paths], key=lambda path: _rank(path and f"/{path}"))
        self._rses[rse] = before._replace(replicas=before.replicas + count, sample=sample)

    def _add_dids(self, scope: str, dids: Sequence[str], sizes: Sequence[Optional[int]]) -> None:
        rows = ((did, scope, size) for did, size in zip(dids, sizes))
        self._database.executemany("INSERT OR IGNORE INTO dids VALUES (?, ?, ?)", rows)

    def _add_links(self, parent: Did, children: Sequence[str]) -> None:
        self._database.executemany("INSERT OR IGNORE INTO links VALUES (?, ?)", zip(repeat(str(parent)), children))

    def _set_state(self, did: Did, state: str) -> None:
        self._database.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", (str(did), state))

    def _add_key(self, kind: str, key: str, count: int, values: Sequence[Any], did: str) -> None:
        sample = max(values, key=_rank)
        rank = _PERSONAL if _rank(key) == _PERSONAL else _rank(sample)
        digest = hash(repr(sample)) if values.count(sample) == len(values) else None  # None stands for several
        self._database.execute(_ADD_KEY, (kind, key, count, _excerpt(sample), did, rank, digest))


def kinds_in(ops: Iterable[bytes]) -> Counter[str]:
    """Counts the statements in `ops` by what they are about."""
    counts = Counter[str]()
    for raw in ops:
        if is_sheet(raw):  # its files all have the same kinds
            sheet = read_sheet(stored_op(raw))
            for key in sheet.statements(0):
                counts[type(typed_key(key)).__name__.lower()] += len(sheet.names)
        else:
            counts.update([_kind(part) for part in decode_op(raw)] or ["acknowledgement"])
    return counts


def _kind(part: OpContent) -> str:
    if isinstance(part, (Assert, Retract)):
        return f"{type(part.key).__name__.lower()}{' removed' if isinstance(part, Retract) else ''}"
    return type(part).__name__.lower()


def _values_by_path(document: dict[str, Any]) -> dict[str, list[Any]]:
    """Returns the values of each path that ends in a plain or an empty value."""
    values: dict[str, list[Any]] = {}
    pending = deque(document.items())
    while pending:
        path, value = pending.popleft()
        if isinstance(value, dict) and value:
            pending.extend((f"{path}.{key}", inner) for key, inner in value.items())
        elif isinstance(value, list) and value:
            pending.extend((f"{path}[]", inner) for inner in value)
        else:
            values.setdefault(path, []).append(value)
    return values


def _rank(value: Any) -> int:
    if looks_personal(value):
        return _PERSONAL
    return _ORDINARY if value else _EMPTY


def _excerpt(value: Any) -> str:
    """Returns the beginning of a value, or else its part that looks personal."""
    if not isinstance(value, str):
        value = value.hex() if isinstance(value, bytes) else json.dumps(value, ensure_ascii=False)
    personal = personal_at(value) if len(value) > SAMPLE_CHARS_MAX else None
    start = max(0, personal - SAMPLE_CHARS_MAX // 2) if personal else 0
    end = start + SAMPLE_CHARS_MAX
    return f"{'…' if start else ''}{value[start:end]}{'…' if end < len(value) else ''}"


def _address(protocol: StorageProtocol) -> str:
    user = f"{protocol.user}@" if protocol.user else ""
    prefix = protocol.prefix if protocol.prefix.startswith("/") else f"/{protocol.prefix}"
    return f"{protocol.scheme}://{user}{protocol.hostname}:{protocol.port}{protocol.web_service_path or ''}{prefix}"
