"""Lists the files that one drain reads column by column, in the temporary table `nsync_in_sheet`.

Candidates are added in parts, which follow the order of their names. `new_files` removes those that
no sheet covers. The files that stay are done, and the rest of the drain leaves them out.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import chain, islice
from typing import Any, NamedTuple, Optional

from sqlalchemy import BigInteger, Column, Connection, Integer, MetaData, String, Table, func, select, text
from sqlalchemy.orm import Session

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.metadata import CONTENTS, DIDS
from nsync.rucio_access.tables.rows import Excluded
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT, CLOSURE, DID, RANGE, REPLICA, ROW_IS_THERE
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import KEYS_MAX, BoundRows, KeyedSql, same
from nsync.store.sql.queries import avoiding_plans, chunks, plain_rows, streamed, using_indexes
from nsync.store.sql.watch import BY_KEY

PART_FILES = 1 << 14
"""How many files are read at once."""

_TABLE = Table(
    "nsync_in_sheet",
    MetaData(),
    Column("part", Integer, index=True),
    Column("scope", String(255)),
    Column("name", String(1024)),
    Column("branch", Integer),
    Column("seq", BigInteger),
    prefixes=["TEMPORARY"],
    postgresql_on_commit="DROP",
)
"""Lists files by Rucio's names. A packed file has the position of its op; a new one has NULL.
One that has left the namespace counts as new, and has the seq 0."""


class CapturedScope(NamedTuple):
    """A scope of which the outbox names many DIDs."""

    scope: str
    by_attachments: bool
    """Whether the DIDs are named as the children of attachments, and not by themselves."""
    after: str
    last: str
    """The range of names that an audit has named is after `after`, up to `last`. Without a range
    both are empty."""


class SheetCandidates:
    """Maintains the temporary table of one drain. It is made when the first files are added."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._parts = 0
        """How many parts were added."""

    @property
    def excluded(self) -> Excluded:
        """Returns the table for `Rows` to leave its files out; None while there is none."""
        return _TABLE.name if self._parts else None

    # ---- files that the outbox names

    def captured_scopes(self, until: int, least: int) -> list[CapturedScope]:
        """Returns the scopes of which the outbox names a range, `least` DIDs, or `least` attached
        DIDs up to `until`. A scope comes twice if it has both DIDs and attached DIDs."""
        rows = direct.rows(self._session.connection(), _CAPTURED_SCOPES, {"until": until, "least": least})
        return [
            CapturedScope(external(scope), bool(by_attachments), after or "", last or "")
            for scope, by_attachments, after, last in rows
        ]

    def add_captured(self, named: CapturedScope, until: int, takes_new: bool) -> Iterator[FilePart]:
        """Adds the packed files of a scope that the outbox names, and with `takes_new` the new
        ones. Yields the parts that they make."""
        if not self._parts:
            self._make()
        values = {"until": until, "after": named.after, "last": named.last, "takes_new": takes_new}
        return self._add(named.scope, _CAPTURED, values)

    def end_captured(self) -> None:
        """Makes the index by name. After the captured files it takes half the time. It must be
        there before the files in collections are added, since one file can be in several."""
        if self._parts:
            self._index()

    def captured_parents(self, scope: str, until: int) -> set[Did]:
        """Returns the collections to which the outbox names attachments of DIDs in `scope`."""
        rows = self._session.execute(text(_CAPTURED_PARENTS), {"scope": internal(scope), "until": until})
        return {Did(external(in_scope), name) for in_scope, name in rows}

    def add_attached(self, scope: str, until: int, parents: Collection[Did], takes_new: bool) -> Iterator[FilePart]:
        """Adds the packed files of `scope`, and with `takes_new` the new ones, whose attachment to
        one of `parents` the outbox names, and Rucio has. Yields the parts that they make."""
        self._make_with_index()
        parent_names = _TEXTS.values(self._session.connection(), [("\n".join(names_of(did)),) for did in parents])
        values = {"until": until, **parent_names, "between": "\n", "takes_new": takes_new}
        return self._add(scope, _ATTACHED.format(_texts_query(self._session.connection())), values)

    def rest_of_outbox(self, until: int) -> Iterator[Sequence[Any]]:
        """Yields in parts the rows of the outbox that are not about listed files, and a row for
        each other DID in their ranges."""
        connection = self._session.connection()
        if self._parts:
            query = f"{_OUTBOX} AND NOT EXISTS ({_IS_DONE})"
            in_range = f"{_IN_RANGE} EXCEPT SELECT name FROM nsync_in_sheet WHERE scope = :scope"
        else:
            query, in_range = f"{_OUTBOX} {BY_KEY}", _IN_RANGE
        parts = streamed(connection, query, {"until": until}, PART_FILES)
        with avoiding_plans(connection, "nestloop", "mergejoin") if self._parts else nullcontext():
            first_part = list(islice(parts, 1))  # the query is planned here, and the files are hashed
        for part in chain(first_part, parts):
            yield part
            for kind, local_scope, after, last, _ in part:
                if kind == RANGE:
                    names = self._session.execute(text(in_range), {"scope": local_scope, "after": after, "last": last})
                    yield [(DID, local_scope, name, None, None) for name in names.scalars()]

    # ---- files in collections

    def scopes_in(self, collections: Collection[Did], least: int) -> dict[str, list[Did]]:
        """Returns the scopes of which `collections` together contain at least `least` files that
        are not listed yet, each with the collections that contain these."""
        connection = self._session.connection()
        query = _SCOPES_IN.format(self._files_in, _CHILD_IS_NOT_LISTED if self._parts else "1 = 1")
        file_counts, parents = Counter[str](), defaultdict[str, list[Did]](list)
        for some in chunks(sorted(collections), KEYS_MAX):
            for parent_scope, parent_name, scope, count in direct.tuples(connection, query, _bound(connection, some)):
                file_counts[external(scope)] += count
                parents[external(scope)].append(Did(external(parent_scope), parent_name))
        return {scope: parents[scope] for scope in sorted(parents) if file_counts[scope] >= least}

    def add_content(self, scope: str, collections: Collection[Did], takes_new: bool) -> Iterator[FilePart]:
        """Adds the packed files of `scope` in `collections`, and with `takes_new` the new ones.
        Yields the parts that they make."""
        self._make_with_index()
        values = {**_bound(self._session.connection(), collections), "takes_new": takes_new}
        return self._add(scope, _CONTENT.format(self._files_in), values)

    def among(self, dids: Collection[Did], packed_too: bool) -> set[Did]:
        """Returns those of `dids` that are listed as new files, or with `packed_too` at all."""
        listed = f"{_TABLE.name} n" if packed_too else _NEW
        with using_indexes(self._session.connection()):
            rows = look_up(self._session, "n.scope, n.name", listed, ("n.scope", "n.name"), list(map(names_of, dids)))
            return {Did(external(scope), name) for scope, name in rows}

    @property
    def _files_in(self) -> str:
        """Returns the attachments `c` of the files in the bound collections. OFFSET keeps the
        conditions on `c` out, for which the database might read a whole scope for each one."""
        sql = _COLLECTIONS.sql(self._session.connection())
        on = f"t.child_type = 'F' AND {same('t', 'scope', 'name')}"
        links = sql.select("t.scope, t.name, t.child_scope, t.child_name", f"{CONTENTS.name} t", on)
        return f"({links}) c" if sql.is_postgresql else f"({links} LIMIT -1 OFFSET 0) c"

    def _make_with_index(self) -> None:
        if not self._parts:
            self._make()
            self._index()

    def _make(self) -> None:
        self._session.execute(text(f"DROP TABLE IF EXISTS {_TABLE.name}"))
        _TABLE.create(self._session.connection(), checkfirst=False)

    def _index(self) -> None:
        self._session.execute(text("CREATE UNIQUE INDEX nsync_in_sheet_file ON nsync_in_sheet (scope, name)"))

    def _add(self, scope: str, candidates: str, values: Mapping[str, Any]) -> Iterator[FilePart]:
        """Lists the files that the query `candidates` names. Returns the new parts, each of which
        is read only when it is asked for."""
        values = {**values, "scope": internal(scope), "shared": scope, "part": self._parts, "size": PART_FILES}
        self._session.execute(text(_ADD.format(candidates)), values)
        last = self._session.execute(select(func.max(_TABLE.c.part))).scalar()
        first, self._parts = self._parts, max(self._parts, 0 if last is None else last + 1)
        return (FilePart(self._session, scope, number) for number in range(first, self._parts))


class FilePart:
    """Reads the rows of the files in one part of the temporary table.

    The files of an audit follow each other in Rucio's indexes, and so do those of most datasets.
    Then all rows from the first name to the last one are read, which takes a third of the time.
    """

    def __init__(self, session: Session, scope: str, number: int) -> None:
        self._connection, self.scope, self._number = session.connection(), scope, number
        self._values = {"part": number, "scope": internal(scope)}
        listed = self._all(_NAMES)
        self.positions: dict[str, Optional[LogPosition]] = {
            name: None if branch is None else LogPosition(branch, seq) for name, branch, seq in listed
        }
        """The position of the op of each packed file, and None for each new one."""
        self.returning = {name for name, branch, seq in listed if branch is None and seq is not None}
        """Those of the new ones that statements have named before."""
        ((first, last),) = self._all(_ENDS)
        self._values.update(first=first, last=last, most=2 * len(self.positions))
        self._source = _BETWEEN
        if self._all(_TOO_MANY):  # the range has too many other DIDs, so each file is looked up
            rows = KeyedSql.of(self._connection).join("{table}", "c", "{file}scope = n.scope AND {file}name = n.name")
            self._source = f"nsync_in_sheet n {rows} WHERE n.part = :part"

    def read(self, table: Table, *columns: str, where: str = "1 = 1", file: str = "c.") -> Sequence[Any]:
        """Returns the name of the file and `columns` for each row `c` that the files have in
        `table`; without `columns`, each name once. Rows of other files may be among them. `file`
        is how the columns begin that name the file."""
        source = self._source.format(table=table.name, file=file)
        selected = ", ".join((f"{file}name", *columns)) if columns else f"DISTINCT {file}name"
        return self._all(f"SELECT {selected} FROM {source} AND {where}")

    def narrow_to(self, done: Collection[str]) -> None:
        """Removes the files of this part from the table that are not in `done`."""
        if others := [(name,) for name in self.positions if name not in done]:
            statement = direct.prepared(_REMOVE.format(_texts_query(self._connection)))
            self._connection.execute(statement, {"part": self._number, **_TEXTS.values(self._connection, others)})

    def _all(self, query: str) -> Sequence[Any]:
        return plain_rows(self._connection.execute(text(query), self._values))


def _bound(connection: Connection, collections: Collection[Did]) -> dict[str, Any]:
    return _COLLECTIONS.values(connection, list(map(names_of, collections)))


def _texts_query(connection: Connection) -> str:
    return f"SELECT s.wanted FROM {_TEXTS.sql(connection).rows}"


# ---- which files are candidates

_OF_DIDS = f"'{DID}', '{CLOSURE}'"
_OUTBOX = "SELECT kind, a, b, c, d FROM nsync_outbox o WHERE id <= :until"
_CAPTURED_SCOPES = f"""
    SELECT CASE kind WHEN '{ATTACHMENT}' THEN c ELSE a END, kind = '{ATTACHMENT}',
        min(CASE kind WHEN '{RANGE}' THEN b END), max(CASE kind WHEN '{RANGE}' THEN c END)
    FROM nsync_outbox WHERE kind IN ({_OF_DIDS}, '{RANGE}', '{ATTACHMENT}') AND id <= :until
    GROUP BY 1, 2 HAVING count(*) >= :least OR count(CASE kind WHEN '{RANGE}' THEN 1 END) > 0 {BY_KEY}
    """
_IN_RANGE = f"SELECT name FROM {DIDS.name} WHERE scope = :scope AND name > :after AND name <= :last"
_CAPTURED = f"{_IN_RANGE} UNION SELECT b FROM nsync_outbox WHERE kind IN ({_OF_DIDS}) AND a = :scope AND id <= :until"

_COLLECTIONS = BoundRows("scope", "name")
_IS_NOT_LISTED = "(SELECT 1 FROM nsync_in_sheet n WHERE n.scope = {} AND n.name = {} LIMIT 1) IS NULL"
_CHILD_IS_NOT_LISTED = _IS_NOT_LISTED.format("c.child_scope", "c.child_name")
_NEW = "(SELECT scope, name FROM nsync_in_sheet WHERE branch IS NULL) n"
_SCOPES_IN = "SELECT c.scope, c.name, c.child_scope, count(*) FROM {} WHERE {} GROUP BY c.scope, c.name, c.child_scope"
_CONTENT = f"SELECT DISTINCT c.child_name AS name FROM {{}} WHERE c.child_scope = :scope AND {_CHILD_IS_NOT_LISTED}"

_FROM_ATTACHMENTS = f"FROM nsync_outbox o WHERE o.kind = '{ATTACHMENT}' AND o.c = :scope AND o.id <= :until"
_CAPTURED_PARENTS = f"SELECT DISTINCT o.a, o.b {_FROM_ATTACHMENTS}"
_TEXTS = BoundRows("wanted")
_ATTACHED = f"""
    SELECT DISTINCT o.d AS name {_FROM_ATTACHMENTS} AND (o.a || :between || o.b IN ({{}})) IS TRUE
    AND {ROW_IS_THERE} AND {_IS_NOT_LISTED.format("o.c", "o.d")}
    """
"""With IS TRUE, PostgreSQL hashes the `wanted` collections, and makes no join with them."""

_ADD = """
    INSERT INTO nsync_in_sheet (part, scope, name, branch, seq)
    SELECT :part + (number - 1) / :size, :scope, name, nullif(branch, -2),
        CASE WHEN branch = -2 THEN 0 WHEN branch >= 0 THEN
            (SELECT k.seq FROM nsync_did k WHERE k.scope = :shared AND k.name = g.name LIMIT 1)
        END
    FROM (
        SELECT f.name, row_number() OVER (ORDER BY f.name) AS number,
            (SELECT coalesce(k.branch, CASE WHEN k.type IS NULL THEN -2 ELSE -1 END)
             FROM nsync_did k WHERE k.scope = :shared AND k.name = f.name LIMIT 1) AS branch
        FROM ({}) f
    ) g
    WHERE branch >= 0 OR (coalesce(branch, -2) = -2 AND :takes_new)
    """
"""Adds the packed and the new files among the names that a query returns. A DID that is shown and
not packed gets the branch -1, and is left out. One that is known and hidden gets -2. For a join or
an EXISTS in place of the subqueries, PostgreSQL would take quadratic time on tables without
statistics."""

# ---- the rows of one part

_NAMES = "SELECT name, branch, seq FROM nsync_in_sheet WHERE part = :part"
_REMOVE = "DELETE FROM nsync_in_sheet WHERE part = :part AND (name IN ({})) IS TRUE"
_ENDS = "SELECT min(name), max(name) FROM nsync_in_sheet WHERE part = :part"
_BETWEEN = "{table} c WHERE {file}scope = :scope AND {file}name BETWEEN :first AND :last"
_TOO_MANY = f"SELECT 1 FROM {_BETWEEN.format(table=DIDS.name, file='c.')} LIMIT 1 OFFSET :most"

_IS_DONE = f"""
    SELECT 1 FROM nsync_in_sheet n
    WHERE n.scope = CASE WHEN o.kind IN ({_OF_DIDS}, '{REPLICA}') THEN o.a ELSE o.c END
    AND n.name = CASE WHEN o.kind IN ({_OF_DIDS}, '{REPLICA}') THEN o.b ELSE o.d END
    AND (n.branch IS NULL OR {ROW_IS_THERE})
    """
"""Selects the listed file that the row `o` of the outbox is about. Beside what its sheet says of a
packed file, something may have been stated that has no row any more. The drain must read that."""
