"""Publishes new files in sheets: their rows are read column by column, and no file becomes an
object (R7.1).

A file is new if no statement has ever named it. It goes into a sheet if all that is shared of it
fits there, and if enough files are like it: in the same collections, at the same RSEs, with the
same fields. All other files, and archives, are published fact by fact (`drain`).

An audit names files that were published long ago. If they are packed, their rows are compared with
their sheets, in the same way and as fast. If they agree, there is nothing to publish.

The names of all these files are in a temporary table, `nsync_in_sheet`. Those that stay there are
done, and `drain` leaves them out.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Optional

from sqlalchemy import Column, Integer, MetaData, String, Table, delete, func, select, text
from sqlalchemy.orm import Session

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, key_of
from nsync.core.namespace.large_values import TEXT_COLUMNS
from nsync.core.namespace.ops import Assert, Statement
from nsync.core.namespace.sheets import FILES_MAX, Holder, Location, Sheet, encode_sheet, hashed_paths, make_sheet
from nsync.errors import RejectedSegment
from nsync.rucio_bridge.capture.captured_tables import DID, RANGE, REPLICA, ROW_IS_THERE
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.archives import ARCHIVES
from nsync.rucio_bridge.tables.lookup import external, internal
from nsync.rucio_bridge.tables.metadata import COLUMNS, CONTENTS, DID_META, DIDS, FLAGS, shared_values
from nsync.rucio_bridge.tables.opendata import OPEN
from nsync.rucio_bridge.tables.rows import REPLICAS, RSE_ID
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.store import withdrawn, withheld
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import avoiding_plans, chunks, is_among, plain_rows, using_indexes

FILES_MIN = 32
"""How many files a sheet has at least. For fewer of them, single facts cost less."""

PART_FILES = 1 << 14
"""How many files are read at once."""


class NewFiles:
    """Finds new files within one transaction."""

    def __init__(self, tx: RucioTransaction, shared_scopes: Collection[str], withholds: bool) -> None:
        """`withholds`: whether anything is withheld here."""
        self._withholds = withholds
        self.compared_in: set[Fact] = set()
        """The collections and archives of the packed files that agree with their sheets."""
        self.tx, self.session, self.rows = tx, tx.session, tx.rows
        self._shared_scopes = shared_scopes
        self._opening: set[Did] = set()
        """Collections that begin to be shared, since something PUBLIC holds them."""
        self._sharing: dict[Did, Optional[bool]] = {}
        self.ops: list[bytes] = []
        """The sheets."""
        self.samples: list[Statement] = []
        """What is stated about one file of each sheet, for what must be stated with it."""
        self._paths: dict[str, dict[str, str]] = {}
        """The paths that may not be those of `hash`, by RSE and file, of the last part."""
        self._parts = 0
        """How many parts were looked at."""

    @property
    def holders(self) -> set[Fact]:
        """The collections and archives of the files in sheets."""
        links = (one.key for one in self.samples if isinstance(one.key, (Attachment, Constituent)))
        return {Did(*link[1:3]) for link in links}

    def take_captured(self, until: int) -> Iterator[Sequence[Any]]:
        """Publishes the new files in shared scopes that the outbox names up to `until`. Compares
        the packed ones with their sheets, in all scopes. Returns what else the outbox names, in
        parts."""
        scopes = self.session.execute(text(_SCOPES), {"until": until, "least": FILES_MIN}).all()
        for local, after, last in scopes:
            scope, values = external(local), {"until": until, "after": after or "", "last": last or ""}
            self._take(scope, _CAPTURED, {**values, "takes_new": scope in self._shared_scopes})
        if self._parts:
            self._index()
        return self._left(until)

    def _left(self, until: int) -> Iterator[Sequence[Any]]:
        """Yields the rows of the outbox that are not about files in sheets, and a row for each
        other DID in their ranges."""
        rows, in_range = f"SELECT kind, a, b, c, d FROM nsync_outbox o WHERE id <= {until}", _IN_RANGE
        if self._parts:
            rows += f" AND NOT EXISTS ({_IS_DONE})"
            in_range += " EXCEPT SELECT name FROM nsync_in_sheet WHERE scope = :scope"
        with avoiding_plans(self.session.connection(), "nestloop", "mergejoin"):  # the files are hashed
            found = self.session.connection().execute(text(rows).execution_options(stream_results=True))
        with found:
            for part in found.partitions(PART_FILES):
                yield part
                for _, local, after, last, _ in (row for row in part if row[0] == RANGE):
                    names = self.session.execute(text(in_range), {"scope": local, "after": after, "last": last})
                    yield [(DID, local, name, None, None) for name in names.scalars()]

    def take_below(self, dids: Collection[Did], through: Callable[[set[Did]], set[Did]]) -> None:
        """Publishes the new files below `dids`, whatever their scopes are. It follows the
        collections that `through` returns."""
        opening = self.rows.collections_below(dids, through)
        self._opening |= opening
        self._sharing.clear()
        for did in sorted(opening):
            at = {"in_scope": internal(did.scope), "in_name": did.name, "takes_new": True}
            for local in self.session.execute(text(_SCOPES_BELOW), {**at, "least": FILES_MIN}).scalars().all():
                self._take(external(local), _BELOW, at)

    def _take(self, scope: str, candidates: str, values: Mapping[str, Any]) -> None:
        if not self.tx.charter.is_home(self.tx.me, scope) or swapped(scope) != scope:
            return
        if not self._parts:
            self.session.execute(text(f"DROP TABLE IF EXISTS {_DONE_FILES.name}"))
            _DONE_FILES.create(self.session.connection(), checkfirst=False)
            self.rows.skips_done = True
            if candidates is _BELOW:
                self._index()
        at = {**values, "scope": internal(scope), "shared": scope, "part": self._parts, "size": PART_FILES}
        with using_indexes(self.session.connection()):
            self.session.execute(text(candidates), at)
            last = self.session.execute(select(func.max(_DONE_FILES.c.part))).scalar()
            for part in range(self._parts, (-1 if last is None else last) + 1):
                self._look_at(scope, part)
                self._parts = part + 1

    def _index(self) -> None:
        """Makes the index by name: after the captured files, which takes half the time, and before
        those in collections, since several can hold one file."""
        self.session.execute(text("CREATE UNIQUE INDEX nsync_in_sheet_file ON nsync_in_sheet (scope, name)"))

    # ---- one part of a scope

    @collector_paused()
    def _look_at(self, scope: str, number: int) -> None:
        """Publishes the new files of one part in sheets, and compares the packed ones with theirs.
        Removes all others from the temporary table."""
        part = _Part(self.session, scope, number)
        known = part.known
        names, columns = self._read_files(part)
        holders, places = self._read_holders(part), self._read_places(part, dict(zip(names, columns.get("bytes", ()))))
        likes = zip(
            [holders.get(name, ()) for name in names],
            [places.get(name, ()) for name in names],
            [known[name] is None for name in names],
            *([value is None for value in column] for column in columns.values() if None in column),
        )
        alike: dict[Any, list[int]] = defaultdict(list)
        for index, like in enumerate(likes):
            alike[like].append(index)
        done: set[str] = set()
        for (held, at, is_new, *_), indexes in alike.items():
            for some in chunks(sorted(indexes, key=names.__getitem__), FILES_MAX) if held is not None else ():
                its_names = [names[index] for index in some]
                its_columns = {field: [column[index] for index in some] for field, column in columns.items()}
                sheet = make_sheet(scope, held, self._places(scope, its_names, at), its_names, its_columns)
                if not is_new:
                    done.update(self._unchanged(sheet, known))
                    self.compared_in.update(Did(holder.scope, holder.name) for holder in held)
                elif len(some) >= FILES_MIN and self._add(sheet):
                    done.update(its_names)
        for others in chunks([name for name in known if name not in done]):
            named = is_among(self.session.connection(), _DONE_FILES.c.name, others)
            self.session.execute(delete(_DONE_FILES).where(_DONE_FILES.c.part == number, named))

    def _add(self, sheet: Sheet) -> bool:
        """Adds the bytes of a sheet, if this instance may state what is in it, and peers accept
        it."""
        sample = [Assert(key_of(key), fields.typed(key, value)) for key, value in sheet.statements(0).items()]
        if self.tx.catalogue.allowed_statements(self.tx.me, sample) != sample:
            return False
        try:
            self.ops.append(encode_sheet(sheet))
        except RejectedSegment:
            return False  # `drain` finds out which file it is
        self.samples += sample
        return True

    def _unchanged(self, sheet: Sheet, known: Mapping[str, str]) -> Iterator[str]:
        """Yields those files of `sheet` of which the sheet in the log says the same."""
        positions = {LogPosition(*map(int, known[name].split(":"))): i for i, name in enumerate(sheet.names)}
        left = sorted(positions)
        while left:
            stored = self.tx.catalogue.statements.reader.sheet_with(left[0])
            count = bisect_left(left, LogPosition(stored.branch, stored.first + len(stored.sheet.names)))
            pairs = [(positions[one], one.seq - stored.first) for one in left[:count]]
            left = left[count:]
            if sheet.only([i for i, _ in pairs]) == stored.sheet.only([i for _, i in pairs]):
                yield from (sheet.names[i] for i, _ in pairs)
            else:
                same = (i for i, other in pairs if sheet.statements(i) == stored.sheet.statements(other))
                yield from (sheet.names[i] for i in same)

    # ---- the rows of one part

    def _read_files(self, part: _Part) -> tuple[Sequence[str], dict[str, Sequence[Any]]]:
        """Returns the names of the files that a sheet can hold, and the fields that any of them
        has."""
        rows = [row for row in part.read(DIDS, *_VALUES, where=_IS_PLAIN) if row[0] in part.known]
        # `drain` must see archives, since what is in them may be shared with them.
        special = {name for table in (OPEN, DID_META, ARCHIVES) for (name,) in part.read(table)}
        if self._withholds:
            packed = [Did(part.scope, name) for name, known in part.known.items() if known is not None]
            special.update(str(one.fact[2]) for one in withheld.of(self.tx.connection, packed))
        if special:
            rows = [row for row in rows if row[0] not in special]
        names, *columns = zip(*rows) if rows else ((),)
        found = {}
        for field, column in zip((*fields.FILE_IDENTITY, *COLUMNS), columns):
            if field in COLUMNS and self.tx.private.has(field):
                continue
            if _has_values(column) and _has_values(values := shared_values(field, column)):
                found[field] = values
        return names, found

    def _read_holders(self, part: _Part) -> dict[str, Optional[tuple[Holder, ...]]]:
        """Returns the shared collections and archives that hold each file; None if it is not known
        yet whether one of them is shared."""
        found: dict[str, Optional[tuple[Holder, ...]]] = {}
        content: dict[tuple[int, str, str], list[str]] = defaultdict(list)
        for kind, table in ((fields.ATTACHMENT, CONTENTS), (fields.CONSTITUENT, ARCHIVES)):
            for name, in_scope, in_name in part.read(table, "c.scope", "c.name", file="c.child_"):
                content[kind, in_scope, in_name].append(name)
        for holder, names in sorted((Holder(at[0], external(at[1]), at[2]), names) for at, names in content.items()):
            shared, held = self._is_shared(Did(*holder[1:])), (holder,)
            for name in names if shared is not False else ():
                before = found.get(name, ())
                found[name] = before + held if shared and before is not None else None
        return found

    def _is_shared(self, did: Did) -> Optional[bool]:
        """Tells whether a collection or archive is shared. None if it or something that holds it is
        PUBLIC, and nobody has looked yet what this shares; for reopened open data, whose late
        attachments must be stated alone; and for what is withdrawn."""
        if did not in self._sharing:
            shared = did.scope in self._shared_scopes or did in self._opening or bool(self.tx.catalogue.entries([did]))
            above = {did, *self.rows.held_by([did])} if not shared else ()
            is_open = any(row.opendata == fields.PUBLIC for row in self.rows.read_dids(above).values())
            self._sharing[did] = None if is_open or self.rows.reopened([did]) or self._is_withdrawn(did) else shared
        return self._sharing[did]

    def _is_withdrawn(self, did: Did) -> bool:
        return bool(withdrawn.among(self.tx.connection, [did]))

    def _read_places(self, part: _Part, sizes: Mapping[str, int]) -> dict[str, tuple[str, ...]]:
        """Returns the ids of the lent RSEs where each file is with the right size. Keeps the paths
        that do not follow from the names."""
        found: dict[str, tuple[str, ...]] = {}
        lent = self.rows.lent()
        rules = {id: self.rows.path_rule(rse) for id, rse in self.rows.rses(lent).items() if id in lent}
        at, hashed = {id: (id,) for id in rules}, {id for id, rule in rules.items() if rule.is_hashed}
        self._paths = {id: {} for id in rules}
        # The state is compared here, so that PostgreSQL does not choose the index on it.
        for name, id, path, size, state in part.read(REPLICAS, RSE_ID, "c.path", "c.bytes", "c.state"):
            if state != "A" or id not in at or size != sizes.get(name):
                continue
            if path or id not in hashed:
                if not (path := rules[id].path(part.scope, name, path)):
                    continue
                self._paths[id][name] = path
            found[name] = tuple(sorted(found[name] + at[id])) if name in found else at[id]
        return found

    def _places(self, scope: str, names: Sequence[str], rse_ids: Sequence[str]) -> list[Location]:
        """Returns the RSEs of files that are all at the same ones."""
        found = []
        for rse_id in rse_ids:
            local, known = self.rows.rses([rse_id])[rse_id], self._paths[rse_id]
            hashed = tuple(hashed_paths(scope, names)) if known else ()
            paths = tuple(known.get(name, path) for name, path in zip(names, hashed))
            found.append(Location(local.fact.instance, local.fact.rse, None if paths == hashed else paths))
        return sorted(found, key=lambda place: place[:2])


def _has_values(column: Sequence[Any]) -> bool:
    return column[0] is not None or column.count(None) < len(column)


class _Part:
    """Reads the rows of the files in one part of the temporary table.

    The files of an audit follow each other in Rucio's indexes, and so do those of most datasets.
    Then all rows from the first name to the last one are read, which takes a third of the time.
    """

    def __init__(self, session: Session, scope: str, number: int) -> None:
        self._connection, self.scope = session.connection(), scope
        self._values = {"part": number, "scope": internal(scope)}
        self.known: dict[str, Any] = dict(self._all(_NAMES))
        """The column `known` of each file."""
        ((first, last),) = self._all(_ENDS)
        self._values.update(first=first, last=last, most=2 * len(self.known))
        self._source = _ONE_BY_ONE if self._all(_TOO_MANY) else _BETWEEN

    def read(self, table: Table, *columns: str, where: str = "1 = 1", file: str = "c.") -> Sequence[Any]:
        """Returns the name of the file and `columns` for each row `c` that the files have in
        `table`; without `columns`, each name once. Rows of other files may be among them. `file`
        is how the columns begin that name the file."""
        source = self._source.format(table=table.name, file=file)
        selected = ", ".join((f"{file}name", *columns)) if columns else f"DISTINCT {file}name"
        return self._all(f"SELECT {selected} FROM {source} AND {where}")

    def _all(self, query: str) -> Sequence[Any]:
        return plain_rows(self._connection.execute(text(query), self._values))


_DONE_FILES = Table(
    "nsync_in_sheet",
    MetaData(),
    Column("part", Integer, index=True),
    Column("scope", String(255)),
    Column("name", String(1024)),
    Column("known", String(40)),
    prefixes=["TEMPORARY"],
)
"""Files of which a sheet says everything, by Rucio's names. `known` is NULL for a new file, and the
position of its op for a packed one."""

# For a join or an EXISTS, PostgreSQL would take quadratic time on tables without statistics.
_KNOWN = """
    (SELECT coalesce(k.branch || ':' || k.seq, '') FROM nsync_did k
     WHERE k.scope = :shared AND k.name = f.name LIMIT 1)
    """
_ADD = f"""
    INSERT INTO nsync_in_sheet (part, scope, name, known)
    SELECT :part + (number - 1) / :size, :scope, name, known
    FROM (SELECT f.name, {_KNOWN} AS known, row_number() OVER (ORDER BY f.name) AS number FROM ({{}}) f) g
    WHERE known <> '' OR (known IS NULL AND :takes_new)
    """
_SCOPES = f"""
    SELECT a, min(CASE kind WHEN '{RANGE}' THEN b END), max(c) FROM nsync_outbox
    WHERE kind IN ('{DID}', '{RANGE}') AND id <= :until
    GROUP BY a HAVING count(*) >= :least OR count(c) > 0
    """
"""The scopes of which the outbox names many DIDs, each with the ends of its range if it has one."""
_IN_RANGE = f"SELECT name FROM {DIDS.name} WHERE scope = :scope AND name > :after AND name <= :last"
_CAPTURED = _ADD.format(
    f"{_IN_RANGE} UNION SELECT b FROM nsync_outbox WHERE kind = '{DID}' AND a = :scope AND id <= :until"
)
_IN = f"FROM {CONTENTS.name} WHERE scope = :in_scope AND name = :in_name AND child_type = 'F'"
_SCOPES_BELOW = f"SELECT child_scope {_IN} GROUP BY child_scope HAVING count(*) >= :least"
_HAS = "SELECT 1 FROM nsync_in_sheet n WHERE n.scope = :scope AND n.name = child_name LIMIT 1"
_BELOW = _ADD.format(f"SELECT child_name AS name {_IN} AND child_scope = :scope AND ({_HAS}) IS NULL")

_NAMES = "SELECT name, known FROM nsync_in_sheet WHERE part = :part"
_ENDS = "SELECT min(name), max(name) FROM nsync_in_sheet WHERE part = :part"
_ONE_BY_ONE = "nsync_in_sheet n JOIN {table} c ON {file}scope = n.scope AND {file}name = n.name WHERE n.part = :part"
_BETWEEN = "{table} c WHERE {file}scope = :scope AND {file}name BETWEEN :first AND :last"
_TOO_MANY = f"SELECT 1 FROM {_BETWEEN.format(table=DIDS.name, file='c.')} LIMIT 1 OFFSET :most"
_VALUES = [
    "replace(CAST(c.guid AS VARCHAR(36)), '-', '')" if name == "guid" else f"c.{name}"
    for name in (*fields.FILE_IDENTITY, *COLUMNS)
]
_IS_PLAIN = " AND ".join(
    (
        "c.did_type = 'F'",
        *(f"c.{flag} IS NOT TRUE" for flag in FLAGS),
        *(f"(c.{name} = '') IS NOT TRUE" for name in TEXT_COLUMNS),
    )
)

_IS_DONE = f"""
    SELECT 1 FROM nsync_in_sheet n
    WHERE n.scope = CASE WHEN o.kind IN ('{DID}', '{REPLICA}') THEN o.a ELSE o.c END
    AND n.name = CASE WHEN o.kind IN ('{DID}', '{REPLICA}') THEN o.b ELSE o.d END
    AND (n.known IS NULL OR {ROW_IS_THERE})
    """
"""Beside what its sheet says of a packed file, something may have been stated that has no row any
more. So `drain` looks at it."""
