"""Stores the names of all DIDs of which there is a statement, and knows which of them are packed.

A file that came in a sheet is packed while its op there, and the runs after it, say all that is
shown of it. It has one row, with the position of that op, and neither entries nor rows in the
index. Whoever asks for them gets them from the ops (`Statements`, `Catalogue.entries`). As soon as
the rules change one of its entries, the file is unpacked, and is like any other one. If it
leaves the namespace, a later sheet may pack it again (`returning`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Optional

from sqlalchemy import ColumnElement, Connection, delete, func, select, text, update

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, anchor_of
from nsync.core.namespace.sheets import Sheet
from nsync.store import schema
from nsync.store.sql.bound_rows import BoundQuery, among_dids, same
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.long_keys import name_column

_DID = schema.did.c

CACHED_POSITIONS_MAX = 1 << 14
"""How many answers about packed files are cached. The same DIDs are asked for again and
again."""

_ADD = BoundQuery(
    ("scope", "name", "type"),
    lambda sql: (
        f"INSERT INTO nsync_did (scope, name, type) SELECT s.* FROM {sql.rows} WHERE TRUE ON CONFLICT DO NOTHING"  # noqa: S608
    ),
)


class DidNames:
    """Reads and writes `nsync_did` within one transaction."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._positions: dict[Did, Optional[LogPosition]] = {}
        """Where packed files have their ops, and None for other DIDs, as far as was asked."""
        self._new: set[Did] = set()
        """Those of these DIDs that have no row."""

    def packed(self, anchors: Iterable[Any]) -> dict[Did, LogPosition]:
        """Returns the packed files among `anchors`, each with the position of its op."""
        dids = [anchor for anchor in set(anchors) if anchor[0] == fields.DID]
        self._read(dids)
        return {did: position for did in dids if (position := self._positions[did]) is not None}

    def without_new(self, facts: Collection[Fact]) -> list[Fact]:
        """Leaves out the facts of DIDs for which `packed` has found no row. They have neither
        entries nor conflicts, so nobody needs to look for these."""
        return [fact for fact in facts if anchor_of(fact) not in self._new] if self._new else list(facts)

    def _read(self, dids: list[Did]) -> None:
        """Reads the rows of `dids`. Older answers are forgotten first if there is no room."""
        unread = [did for did in dids if did not in self._positions]
        if unread and len(self._positions) + len(unread) > CACHED_POSITIONS_MAX:
            self._forget()
            unread = dids
        # Each DID counts as new and not packed, until its row says otherwise.
        self._positions.update(dict.fromkeys(unread))
        named = [did.names for did in unread if name_column(did.name) is not None]
        self._new.update(Did(*names) for names in named)
        for scope, name, branch, seq in _POSITIONS.rows(self.connection, named):
            did = Did(scope, name)
            self._new.discard(did)
            self._positions[did] = None if branch is None else LogPosition(branch, seq)

    def _forget(self) -> None:
        self._positions.clear()
        self._new.clear()

    def next_packed(self, scope: str, after: str, most: int) -> Sequence[Did]:
        """Returns the next packed files of `scope` after a name."""
        query = select(_DID.name).where(_DID.scope == scope, _DID.name > after, _DID.branch.is_not(None))
        names = self.connection.execute(query.order_by(_DID.name).limit(most)).scalars()
        return [Did(scope, name) for name in names]

    def shown_in(self, scopes: Collection[str]) -> Iterator[Did]:
        """Returns every DID that is shown in one of `scopes`."""
        for scope in scopes:
            names = select(_DID.name).where(_DID.scope == scope, _DID.type.is_not(None))
            yield from (Did(scope, name) for name in self.connection.execute(names).scalars())

    def scopes(self, *conditions: ColumnElement[bool]) -> Iterator[str]:
        """Yields the scopes that have a DID for which `conditions` hold. It reads one row of an
        index for each."""
        query, after = select(func.min(_DID.scope)).where(*conditions), ""
        while (scope := self.connection.execute(query.where(_DID.scope > after)).scalar()) is not None:
            yield scope
            after = scope

    # ---- writing

    def pack(self, branch: int, sheets: Mapping[int, Sheet]) -> set[int]:
        """Adds the files of sheets, which are given by the number of their first op. Returns the
        numbers of the ops about files that a statement has named before: they are not packed."""
        seqs_by_scope: dict[str, dict[str, int]] = {}
        # The last sheet comes first, so that of two ops about one file the earlier one stays.
        for first, sheet in sorted(sheets.items(), reverse=True):
            seqs_by_scope.setdefault(sheet.scope, {}).update(zip(sheet.names, count(first)))
        added = sum(self._add_files(branch, scope, seqs) for scope, seqs in seqs_by_scope.items())
        if sheets:
            self._forget()  # the cache may say that these files have no row
        if added == sum(len(sheet.names) for sheet in sheets.values()):
            return set()

        # Some file had a row already. The rows tell which ops have become those of packed files.
        packed = self.packed(Did(scope, name) for scope, seqs in seqs_by_scope.items() for name in seqs)
        all_seqs = {seq for first, sheet in sheets.items() for seq in range(first, first + len(sheet.names))}
        return all_seqs - {position.seq for position in packed.values() if position.branch == branch}

    def _add_files(self, branch: int, scope: str, seqs: Mapping[str, int]) -> int:
        """Adds the rows of those files that have none. Returns how many these are."""
        if self.connection.dialect.name != "postgresql":
            rows = [(scope, name, fields.FILE, branch, seq) for name, seq in seqs.items()]
            return bulk_insert(self.connection, schema.did.name, _COLUMNS, rows, skip_known=True)
        names = sorted(seqs)
        files = {"names": "\n".join(names), "seqs": ",".join([str(seqs[name]) for name in names])}
        values = {**files, "scope": scope, "branch": branch, "first": names[0], "last": names[-1]}
        return self.connection.execute(_PACK, values).rowcount

    def pack_again(self, branch: int, seqs: Mapping[Did, int]) -> None:
        """Packs hidden files, each given with the number of its op in a new sheet."""
        for condition in among_dids(self.connection, schema.did, seqs):
            self.connection.execute(delete(schema.did).where(condition))
        for scope in {did.scope for did in seqs}:
            self._add_files(branch, scope, {did.name: seq for did, seq in seqs.items() if did.scope == scope})
        self._forget()

    def unpack(self, dids: Collection[Did]) -> None:
        """Notes that `dids` are not packed any more."""
        self._positions.update(dict.fromkeys(dids))
        for condition in among_dids(self.connection, schema.did, dids):
            self.connection.execute(update(schema.did).where(condition).values(branch=None, seq=None))

    def put(self, types: Mapping[Did, Optional[str]], named: Collection[Did]) -> None:
        """Records the types of DIDs that are shown now, or None for those that are not any more.
        Adds the rows of `named`, which statements name too."""
        dids = {*types, *named}
        self._new -= dids
        rows = [(did.scope, did.name, types.get(did)) for did in dids if name_column(did.name) is not None]
        if _ADD.run(self.connection, rows) == len(rows):
            return
        # Some had a row already, which the insert has left as it was.
        for type_ in set(types.values()):
            of_type = [did for did, did_type in types.items() if did_type == type_]
            for condition in among_dids(self.connection, schema.did, of_type):
                differs = _DID.type.is_distinct_from(type_)
                self.connection.execute(update(schema.did).where(condition, differs).values(type=type_))

    def clear(self) -> None:
        """Deletes the rows of all that is not packed."""
        self.connection.execute(delete(schema.did).where(_DID.branch.is_(None)))


_POSITIONS = BoundQuery(
    ("scope", "name"),
    lambda sql: (
        "SELECT s.scope, s.name, k.branch, k.seq"  # noqa: S608 - constants
        f" FROM {sql.rows} {sql.join(schema.did.name, 'k', same('k', 'scope', 'name'))}"
    ),
)
_COLUMNS = ("scope", "name", "type", "branch", "seq")
_IN_SCOPE = "FROM nsync_did k WHERE k.scope = CAST(:scope AS VARCHAR)"
_PACK = text(
    f"""
    INSERT INTO nsync_did ({", ".join(_COLUMNS)})
    SELECT CAST(:scope AS VARCHAR), f.name, '{fields.FILE}', :branch, f.seq
    FROM unnest(string_to_array(:names, chr(10)), CAST(string_to_array(:seqs, ',') AS bigint[])) f (name, seq)
    WHERE (SELECT min(k.name) {_IN_SCOPE} AND k.name BETWEEN :first AND :last) IS NULL
    OR (SELECT 1 {_IN_SCOPE} AND k.name = f.name LIMIT 1) IS NULL
    """  # noqa: S608 - constants
)
"""Nobody else writes this table at the same time. ON CONFLICT would take twice as long. Most often
no known name lies between the first and the last one, and then none is looked up."""
