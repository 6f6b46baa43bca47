"""Publishes new files in sheets: their rows are read column by column, and no file becomes an
object (R7.1).

A file is new if no statement has ever named it. It goes into a sheet if all that is shared of it
fits there, and if its scope has enough new files in this drain. A sheet holds the files that are
alike: in the same collections, at the same RSEs, with the same fields. It may hold only one, and no
SQL statement is sent for a single sheet or collection. All other files, and archives, are published
fact by fact (`drain`).

An audit names files that were published long ago. If they are packed, their rows are read in the
same way, and compared with their sheets (`unchanged_files`). If they agree, there is nothing to
publish.

`sheet_files` lists all these files, so that `drain` can leave them out.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Replica, Wire, anchor_of, did_of, key_of
from nsync.core.namespace.large_values import TEXT_COLUMNS
from nsync.core.namespace.ops import Assert, Statement
from nsync.core.namespace.sheets import FILES_MAX, Location, Sheet, SheetParent, encode_sheet, hashed_paths, make_sheet
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import COLUMNS, CONTENTS, DID_META, DIDS, FLAGS, shared_values
from nsync.rucio_access.tables.opendata import OPEN
from nsync.rucio_access.tables.rows import REPLICAS, RSE_ID
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.drain.sheet_files import FilePart, SheetCandidates
from nsync.store import withdrawn, withheld
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks, using_indexes

FILES_MIN = 32
"""How many new files of one scope a drain must have to make sheets. For fewer of them, single
facts cost less."""
COUNTED_FILES_MIN = 500
"""From how many files on it is cheaper to count the content of a dataset than to look up each
file of it."""


class _SheetGroup(NamedTuple):
    """Holds what the files of one sheet have in common, besides which of their fields are empty."""

    holders: tuple[SheetParent, ...]
    """Their shared collections and archives."""
    rse_ids: tuple[str, ...]
    is_new: bool
    """Whether they are new. Otherwise they are packed."""


class NewFiles:
    """Finds new files within one transaction."""

    def __init__(
        self, tx: RucioTransaction, shared_scopes: Collection[str], withholds: bool, drained: DrainedNames
    ) -> None:
        """Prepares one drain. `withholds` says whether anything is withheld here."""
        self._withholds = withholds
        self._drained = drained
        self.tx, self.session, self.rows = tx, tx.session, tx.rows
        self._shared_scopes = shared_scopes
        self._opening: set[Did] = set()
        """Collections that begin to be shared, since something PUBLIC holds them."""
        self.ops: list[bytes] = []
        """The sheets."""
        self._captured_ops = 0
        """How many of them `take_captured` has made."""
        self.holders: set[Fact] = set()
        """The collections and archives of the files in sheets."""
        self._attached: Counter[Did] = Counter()
        """How many files of each dataset are in sheets."""
        self._samples: dict[Wire, Statement] = {}
        self._paths: dict[str, dict[str, str]] = {}
        """The paths that may not be those of `hash`, by RSE and file, of the last part."""
        self._unoffered: set[str] = set()
        """Its files with a replica at a shared RSE that no sheet would name. Beside the sheet
        of a packed one, that replica may still be shown."""
        self.candidates = SheetCandidates(tx.session)

    @property
    def samples(self) -> list[Statement]:
        """Returns one statement of the sheets for each scope, holder and RSE that they name. What
        must be stated with these must be stated with all."""
        return list(self._samples.values())

    def take_captured(self, until: int, in_public: Callable[[set[Did]], set[Did]]) -> Iterator[Sequence[Any]]:
        """Publishes the new files that the outbox names up to `until`: those in shared scopes, and
        those attached to the collections that `in_public` returns. Compares the packed ones with
        their sheets, in all scopes. Returns what else the outbox names, in parts."""
        rows = self.candidates.captured_scopes(until, FILES_MIN)
        scopes = [(scope, *rest) for local, *rest in rows if self._is_own(scope := external(local))]
        with using_indexes(self.session.connection()):
            for scope, are_attached, after, last in scopes:
                if not are_attached:
                    between, takes_new = (after or "", last or ""), scope in self._shared_scopes
                    self._take(self.candidates.add_captured(scope, until, between, takes_new))
            self.candidates.end_captured()
            for scope, are_attached, _, _ in scopes:
                if not are_attached or scope in self._shared_scopes:
                    continue
                named = self.candidates.captured_parents(scope, until)
                if named and (parents := in_public(named)):
                    self._take(self.candidates.add_attached(scope, until, parents))
        self._captured_ops = len(self.ops)
        return self.candidates.rest_of_outbox(until)

    def take_below(self, dids: Collection[Did], through: Callable[[set[Did]], set[Did]]) -> None:
        """Publishes the new files below `dids`, whatever their scopes are. It follows the
        collections that `through` returns."""
        if not dids:
            return
        with using_indexes(self.session.connection()):
            opening = self.rows.collections_below(dids, through, self.tx.inheritance.passing)
            self._opening |= opening
            for scope, collections in self.candidates.scopes_in(opening - self.whole(opening), FILES_MIN).items():
                if self._is_own(scope):
                    self._take(self.candidates.add_content(scope, collections))

    def whole(self, dids: Collection[Did]) -> set[Did]:
        """Returns large datasets among `dids` whose files are all in the sheets of this drain.
        Nobody needs to look for others in them."""
        large = [did for did in dids if self._attached[did] >= COUNTED_FILES_MIN]
        count_of = partial(look_up, self.session, "count(*)", f"{CONTENTS.name} c", ("c.scope", "c.name"))
        counts = {did: count for did in large for (count,) in count_of([names_of(did)])}
        return {did for did in large if counts[did] == self._attached[did]}

    def without_taken(self, facts: Collection[Fact]) -> set[Fact]:
        """Leaves out the facts of the files that `take_below` has put into sheets. The outbox may
        have named them before it was known that they are shared."""
        if len(self.ops) == self._captured_ops:
            return set(facts)
        taken = self.candidates.new_among({did for did in map(anchor_of, facts) if isinstance(did, Did)})
        return {fact for fact in facts if anchor_of(fact) not in taken}

    def _take(self, parts: Iterable[FilePart]) -> None:
        for part in parts:
            self._make_sheets(part)

    def _is_own(self, scope: str) -> bool:
        return self.tx.charter.is_home(self.tx.me, scope) and swapped(scope) == scope

    # ---- one part of a scope

    @collector_paused()
    def _make_sheets(self, part: FilePart) -> None:
        """Publishes the new files of one part in sheets, and compares the packed ones with theirs.
        All others are no candidates any more."""
        names, columns = self._read_files(part)
        done, packed = set[str](), list[Sheet]()
        groups = self._groups(part, names, columns)
        takes_new = sum(len(indexes) for group, indexes in groups if group.is_new) >= FILES_MIN
        for group, indexes in groups:
            if group.is_new and not takes_new:
                continue
            for some in chunks(sorted(indexes, key=names.__getitem__), FILES_MAX):
                its_names = [names[index] for index in some]
                its_columns = {field: [column[index] for index in some] for field, column in columns.items()}
                locations = self._locations(part.scope, its_names, group.rse_ids)
                sheet = make_sheet(part.scope, group.holders, locations, its_names, its_columns)
                self._drained.add_sheet(sheet)
                if not group.is_new:
                    packed.append(sheet)
                elif self._add(sheet):
                    done.update(its_names)
        unchanged = set(unchanged_files(packed, part.positions, self.tx)) - self._unoffered
        part.keep_only(done | unchanged)

    def _groups(
        self, part: FilePart, names: Sequence[str], columns: Mapping[str, Sequence[Any]]
    ) -> list[tuple[_SheetGroup, list[int]]]:
        """Returns the groups of files that fit into one sheet, each with its indexes in `names`."""
        holders, rse_ids = self._read_holders(part), self._read_rses(part, dict(zip(names, columns.get("bytes", ()))))
        keys = zip(  # plain tuples, since there is one for each file
            [holders.get(name, ()) for name in names],
            [rse_ids.get(name, ()) for name in names],
            [part.positions[name] is None for name in names],
            *([value is None for value in column] for column in columns.values() if None in column),
        )
        groups: dict[Any, list[int]] = defaultdict(list)
        for index, key in enumerate(keys):
            groups[key].append(index)
        return [
            (_SheetGroup(its_holders, its_rse_ids, is_new), indexes)
            for (its_holders, its_rse_ids, is_new, *_), indexes in groups.items()
            if its_holders is not None
        ]

    def _add(self, sheet: Sheet) -> bool:
        """Adds the bytes of a sheet, if this instance may state what is in it, and peers accept
        it."""
        samples = _samples(sheet)
        if len(self.tx.catalogue.allowed_statements(self.tx.me, samples.values())) < len(samples):
            return False
        try:
            self.ops.append(encode_sheet(sheet))
        except RejectedSegment:
            return False  # `drain` finds out which file it is
        self._samples.update(samples)
        self.holders.update(holder.did for holder in sheet.parents)
        datasets = (holder.did for holder in sheet.parents if holder.kind == fields.ATTACHMENT)
        self._attached.update(dict.fromkeys(datasets, len(sheet.names)))
        return True

    # ---- the rows of one part

    def _read_files(self, part: FilePart) -> tuple[Sequence[str], dict[str, Sequence[Any]]]:
        """Returns the names of the files that a sheet can hold, and the fields that any of them
        has."""
        rows = [row for row in part.read(DIDS, *_VALUES, where=_IS_PLAIN) if row[0] in part.positions]
        # `drain` must see archives, since what is in them may be shared with them.
        special = {name for table in (OPEN, DID_META, ARCHIVES) for (name,) in part.read(table)}
        if self._withholds:
            packed = [Did(part.scope, name) for name, position in part.positions.items() if position is not None]
            special.update(did_of(row.fact).name for row in withheld.of(self.tx.connection, packed))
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

    def _read_holders(self, part: FilePart) -> dict[str, Optional[tuple[SheetParent, ...]]]:
        """Returns the shared collections and archives that hold each file; None if it is not known
        yet whether one of them is shared."""
        found: dict[str, Optional[tuple[SheetParent, ...]]] = {}
        content: dict[tuple[int, str, str], list[str]] = defaultdict(list)
        for kind, table in ((fields.ATTACHMENT, CONTENTS), (fields.CONSTITUENT, ARCHIVES)):
            for name, in_scope, in_name in part.read(table, "c.scope", "c.name", file="c.child_"):
                if name in part.positions:
                    content[kind, in_scope, in_name].append(name)
        by_holder = {SheetParent(kind, external(scope), name): names for (kind, scope, name), names in content.items()}
        sharing = self._sharing({holder.did for holder in by_holder})
        for holder, names in sorted(by_holder.items()):
            is_shared, this_holder = sharing[holder.did], (holder,)
            if is_shared is None:
                found.update(dict.fromkeys(names, None))
            elif is_shared:
                for name in names:
                    if (before := found.get(name, ())) is not None:
                        found[name] = before + this_holder
        return found

    def _sharing(self, dids: set[Did]) -> dict[Did, Optional[bool]]:
        """Tells whether each collection or archive is shared. None if it or something that holds it
        is PUBLIC, and it is not known yet what this shares; for reopened open data, whose late
        attachments must be stated alone; and for what is withdrawn."""
        private = {did for did in dids if did.scope not in self._shared_scopes and did not in self._opening}
        private.difference_update(self.tx.catalogue.entries(private) if private else ())
        unknown = private & self._public_here(private)
        unknown |= self.rows.reopened(dids) | withdrawn.among(self.tx.connection, dids)
        return {did: None if did in unknown else did not in private for did in dids}

    def _public_here(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids`, and of the DIDs above them, that are PUBLIC in Rucio or lie in
        something that is."""
        held, found = self.rows.ancestors_of(dids), set[Did]()
        rows = self.rows.read_states(dids.union(held))
        frontier = {did for did, row in rows.items() if row.opendata == fields.PUBLIC}
        while frontier:
            found |= frontier
            frontier = {child for did in frontier for child in held.get(did, ())} - found
        return found

    def _read_rses(self, part: FilePart, sizes: Mapping[str, int]) -> dict[str, tuple[str, ...]]:
        """Returns the ids of the shared RSEs where each file is with the right size. Keeps the
        paths that do not follow from the names."""
        found: dict[str, tuple[str, ...]] = {}
        shared = self.rows.shared_rse_ids()
        rules = {id: self.rows.path_rule(rse) for id, rse in self.rows.rses(shared).items() if id in shared}
        only_at, hashed = {id: (id,) for id in rules}, {id for id, rule in rules.items() if rule.is_hashed}
        self._paths, self._unoffered = {id: {} for id in rules}, set()
        # The state is compared here, so that PostgreSQL does not choose the index on it.
        for name, id, path, size, state in part.read(REPLICAS, RSE_ID, "c.path", "c.bytes", "c.state"):
            if id not in rules:
                continue
            if state != "A" or size != sizes.get(name):
                self._unoffered.add(name)
                continue
            if path or id not in hashed:
                if not (path := rules[id].path(part.scope, name, path)):
                    self._unoffered.add(name)
                    continue
                self._paths[id][name] = path
            found[name] = tuple(sorted(found[name] + only_at[id])) if name in found else only_at[id]
        return found

    def _locations(self, scope: str, names: Sequence[str], rse_ids: Sequence[str]) -> list[Location]:
        """Returns the RSEs of files that are all at the same ones."""
        found = []
        for rse_id in rse_ids:
            local, known = self.rows.rses([rse_id])[rse_id], self._paths[rse_id]
            hashed = tuple(hashed_paths(scope, names)) if known else ()
            paths = tuple(known.get(name, path) for name, path in zip(names, hashed))
            found.append(Location(local.fact.instance, local.fact.rse, None if paths == hashed else paths))
        return sorted(found, key=attrgetter("instance", "rse"))


def _samples(sheet: Sheet) -> dict[Wire, Statement]:
    """Returns what a sheet states about its first file, by the scope, holder or RSE that is named.
    Its fields are left out: the home of a file may state them all."""
    found: dict[Wire, Statement] = {}
    for wire, value in sheet.statements(0).items():
        key = key_of(wire)
        if isinstance(key, Attribute):
            continue
        if isinstance(key, Did):
            named: Wire = (key.scope,)
        elif isinstance(key, Replica):
            named = key.rse
        else:
            named = did_of(key)
        found[key.tag, named] = Assert(key, fields.typed(wire, value))
    return found


def _has_values(column: Sequence[Any]) -> bool:
    return column[0] is not None or column.count(None) < len(column)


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


# ---- Compares the rows of packed files with what is shown of them, for an audit (R7.1).
#
# Both come as sheets, so most files are compared column by column.


def unchanged_files(
    rows: Sequence[Sheet], positions: Mapping[str, Optional[LogPosition]], tx: RucioTransaction
) -> Iterator[str]:
    """Yields those files in `rows` of which the catalogue shows the same, apart from the replicas
    of other instances. They are of one scope, and `positions` has the op of each."""
    index_of = {name: (number, index) for number, sheet in enumerate(rows) for index, name in enumerate(sheet.names)}
    files = {name: position for name in index_of if (position := positions[name]) is not None}
    if not files:
        return
    for sheet in tx.catalogue.packed.columns(rows[0].scope, files).sheets():
        shown = sheet._replace(locations=tuple(place for place in sheet.locations if place.instance == tx.me.name))
        number, _ = index_of[shown.names[0]]
        if shown == rows[number]:
            yield from shown.names
            continue
        pairs: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for shown_index, name in enumerate(shown.names):
            number, row_index = index_of[name]
            pairs[number].append((row_index, shown_index))
        for number, indexes in pairs.items():
            yield from _equal_files(rows[number], shown, indexes)


def _equal_files(rows: Sheet, shown: Sheet, indexes: Sequence[tuple[int, int]]) -> list[str]:
    """Returns the files of which two sheets say the same. `indexes` has their places in both."""
    in_rows, in_shown = zip(*indexes)
    if rows.only(in_rows) == shown.only(in_shown):
        return [rows.names[index] for index in in_rows]
    return [rows.names[index] for index, other in indexes if rows.statements(index) == shown.statements(other)]
