"""Publishes many new files at once, in sheets (R7.1).

A drain (`drain`) compares rows with the catalogue fact by fact, which is too slow for a million new
files. So it first lets this module take the files that are alike. Their rows are read column by
column, and no file becomes an object. `sharing` chooses the files and their links, and this module
only encodes them. `sheet_files` lists the files that were taken, so that the drain leaves them out.

A new file goes into a sheet if all that is shared of it fits there, and if its scope has enough new
files in this drain. All other files, and archives, are published fact by fact. A sheet may have
only one file, so no SQL statement is sent for a single sheet or collection.

An audit names files that were published long ago. If they are packed, their rows are read in the
same way, and compared with their sheets (`unchanged_files`). If they agree, there is nothing to
publish.

    sheet       the ops about new files of one scope that are in the same collections, at the same
                RSEs, and have values in the same fields, by column (`core.namespace.sheets`)
    new         said of a file that no statement has ever named, or that has left the namespace and
                returns like a new one (`returning`)
    packed      said of a published file for which only the position of its op in the log is stored
                (`store.catalogue.packed_files`)
    unchanged   said of a packed file whose rows agree with its sheet
    taken       said of a file that is in a new sheet, or unchanged
    candidates  the files that this module looks at; it reads them one `FilePart` at a time
    location    an RSE of a sheet, with the paths of its files unless Rucio's `hash` gives them
    captured    named in the outbox, the queue of changed rows
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Replica, Wire, anchor_of, did_of, typed_key
from nsync.core.namespace.ops import Assert, Statement
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import FILES_MAX, Location, Sheet, SheetParent, encode_sheet, hashed_paths, make_sheet
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import plain_files, replica_marks
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import COLUMNS, CONTENTS, DIDS
from nsync.rucio_access.tables.rows import REPLICAS, RSE_ID
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.outgoing.sheet_files import FilePart, SheetCandidates
from nsync.rucio_bridge.status.run_files import special
from nsync.store.catalogue import returning
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks, using_indexes

FILES_MIN = 32
"""How many new files of one scope a drain must have to make sheets. For fewer of them, single
facts cost less."""
COUNTED_FILES_MIN = 500
"""The size of a dataset from which it is cheaper to count its content than to look up each file."""

_COLUMNS = plain_files.selected_columns("c")
_FITS_A_SHEET = plain_files.fits_a_new_sheet("c")


class _SheetGroup(NamedTuple):
    """The properties that all files of one sheet have, apart from which fields are empty."""

    parents: tuple[SheetParent, ...]
    """Their shared collections and archives."""
    rse_ids: tuple[str, ...]
    is_new: bool
    """Whether they are new. Otherwise they are packed."""


class _Replicas(NamedTuple):
    """The replicas of the files of one part, at shared RSEs."""

    rse_ids: dict[str, tuple[str, ...]]
    """For each file, the sorted ids of the RSEs where it is available with the right size."""
    paths: dict[str, dict[str, str]]
    """The paths that may not be those of `hash`, by the id of the RSE and the file."""
    with_unusable: set[str]
    """The files with a replica that no sheet would name. Beside the sheet of a packed file, that
    replica may still be shown."""


class SharedParents(NamedTuple):
    """The collections and archives whose links to shared files are shared."""

    surely: set[Did]
    perhaps: set[Did]
    """The parents in `surely`, and the *undecided* ones, which may yet enter or leave, or may have
    late links (R6.5). The new files in an undecided parent are judged one by one."""


class NewFiles:
    """Makes the sheets of one drain."""

    def __init__(
        self, tx: RucioTransaction, shared_parents: Callable[[set[Did]], SharedParents], drained: DrainedNames
    ) -> None:
        self._drained = drained
        self.tx, self.session, self.rows = tx, tx.session, tx.rows
        self._shared_parents = shared_parents
        self.ops: list[bytes] = []
        """The sheets."""
        self.parents: set[Fact] = set()
        """The collections and archives of the files in sheets."""
        self.attached_files = FactSet()
        """The new files that have entered by a captured attachment."""
        self._attached: Counter[Did] = Counter()
        """How many files of each dataset are in sheets."""
        self._unchanged: Counter[Did] = Counter()
        """How many packed files of each dataset agree with their rows."""
        self.samples: dict[Wire, Statement] = {}
        """One statement of the sheets for each scope, parent and RSE that they name. What must be
        stated with these must be stated with all."""
        self.candidates = SheetCandidates(tx.session)

    def take_captured(
        self, until: int, shared_scopes: Collection[str], public_among: Callable[[set[Did]], set[Did]]
    ) -> Iterator[Sequence[Any]]:
        """Takes the files that the outbox names up to the id `until`. Returns its other rows.

        Users of atlas upload 1000 files into a shared scope, and attach 1000 files of a private
        scope to a PUBLIC dataset. Both go into sheets: `public_among` tells which of the datasets
        with new attachments are public. Packed files are compared with their sheets, in all scopes.
        """
        scopes = [named for named in self.candidates.captured_scopes(until, FILES_MIN) if self._is_own(named.scope)]
        with using_indexes(self.session.connection()):
            for named in scopes:
                if not named.by_attachments:
                    for part in self.candidates.add_captured(named, until, takes_new=named.scope in shared_scopes):
                        self._make_sheets(part)
            # The index must be there now, so that no file is listed a second time for its links.
            self.candidates.end_captured()
            for named in scopes:
                # In a shared scope, a new file was named itself and is done.
                if named.by_attachments and named.scope not in shared_scopes:
                    parents = public_among(self.candidates.captured_parents(named.scope, until))
                    self._take_attached(named.scope, until, parents)
        return self.candidates.rest_of_outbox(until)

    def _take_attached(self, scope: str, until: int, parents: set[Did]) -> None:
        """Takes the files of `scope` whose attachments to `parents` the outbox names."""
        if not parents:
            return
        for part in self.candidates.add_attached(scope, until, parents):
            new_names = self._make_sheets(part)
            self.attached_files.update(Did(scope, name) for name in new_names)

    def take_content(self, collections: set[Did], takes_new: bool) -> None:
        """Takes the unchanged files in `collections`, and with `takes_new` the new ones too.

        atlas sets a dataset with 1000 private files to PUBLIC. The outbox names only the dataset,
        so its files are found here, whether their scopes are shared or not.
        """
        for scope, parents in self.candidates.scopes_in(collections - self.whole(collections), FILES_MIN).items():
            if self._is_own(scope):
                for part in self.candidates.add_content(scope, parents, takes_new):
                    self._make_sheets(part)

    def whole(self, dids: Collection[Did]) -> set[Did]:
        """Returns the large datasets among `dids` whose files are all taken. The drain need not
        look for other files in them."""
        taken = self._attached + self._unchanged
        large = [did for did in dids if taken[did] >= COUNTED_FILES_MIN]
        return {did for did in large if self._count_content(did) == taken[did]}

    def _count_content(self, did: Did) -> int:
        ((count,),) = look_up(self.session, "count(*)", f"{CONTENTS.name} c", ("c.scope", "c.name"), [names_of(did)])
        return int(count)

    def unchanged(self, dids: set[Did]) -> set[Did]:
        """Returns the datasets among `dids` in which the logs have only unchanged files."""
        counts = self.tx.catalogue.statements.count_links_to(dids & self._unchanged.keys())
        return {did for did, count in counts.items() if count == self._unchanged[did]}

    def without_taken(self, facts: Collection[Fact], packed_too: bool = False) -> set[Fact]:
        """Returns `facts` without the files in new sheets, their links and their replicas. With
        `packed_too`, the same goes for unchanged files."""
        has_taken_any = self.ops or (packed_too and self._unchanged)
        if not has_taken_any:
            return set(facts)
        taken = self.candidates.among({did for did in map(anchor_of, facts) if isinstance(did, Did)}, packed_too)
        return {fact for fact in facts if anchor_of(fact) not in taken}

    def _is_own(self, scope: str) -> bool:
        """Tells whether this organisation is the home of `scope`, and `scope_map` lets it leave."""
        return self.tx.charter.is_home(self.tx.me, scope) and swapped(scope) == scope

    # ---- one part of a scope

    @collector_paused()
    def _make_sheets(self, part: FilePart) -> set[str]:
        """Takes the new and the unchanged files of one part. Returns the names of the new ones.

        All other files stop being candidates, and so the drain reads them fact by fact.
        """
        rows_of_new, rows_of_packed, with_unusable_replicas = self._read_as_sheets(part)
        if part.returning:
            rows_of_new = self._without_unfit_returning(rows_of_new, part.returning)
        published: set[str] = set()
        for sheet in rows_of_new:
            if self._add(sheet):
                published.update(sheet.names)

        unchanged = set(unchanged_files(rows_of_packed, part.positions, self.tx)) - with_unusable_replicas
        for sheet in rows_of_packed:
            count = len(unchanged.intersection(sheet.names))
            self._unchanged.update({parent.did: count for parent in sheet.parents})
        part.narrow_to(published | unchanged)
        return published

    def _read_as_sheets(self, part: FilePart) -> tuple[list[Sheet], list[Sheet], set[str]]:
        """Reads the rows of one part, and arranges them as sheets. Returns the sheets of new files,
        the sheets of packed files, and the files with a replica that no sheet would name."""
        names, columns = self._read_files(part)
        self.tx.note_read_dids(len(names))
        parents = self._read_parents(part)
        replicas = self._read_replicas(part, sizes=dict(zip(names, columns.get("bytes", ()))))
        groups = _groups(part, names, columns, parents, replicas.rse_ids)
        has_enough_new = sum(len(indexes) for group, indexes in groups if group.is_new) >= FILES_MIN

        of_new: list[Sheet] = []
        of_packed: list[Sheet] = []
        for group, indexes in groups:
            if group.is_new and not has_enough_new:
                continue
            for sheet_indexes in chunks(sorted(indexes, key=names.__getitem__), FILES_MAX):
                sheet_names = [names[index] for index in sheet_indexes]
                locations = self._locations(part.scope, sheet_names, group.rse_ids, replicas.paths)
                sheet = make_sheet(part.scope, group.parents, locations, sheet_names, _only(columns, sheet_indexes))
                self._drained.add_sheet(sheet)
                if group.is_new:
                    of_new.append(sheet)
                else:
                    of_packed.append(sheet)
        return of_new, of_packed, replicas.with_unusable

    def _without_unfit_returning(self, sheets: Sequence[Sheet], returning_names: set[str]) -> list[Sheet]:
        """Returns `sheets` without the returning files that must be published fact by fact.

        atlas undoes a withdrawal, and most files return in sheets. A file does not if a sheet
        would not say all about it, or would state a replica whose bytes nobody has found (R7.17).
        """
        files: dict[Did, tuple[Sheet, int]] = {}
        replicas: list[Replica] = []
        for sheet in sheets:
            for index, name in enumerate(sheet.names):
                if name in returning_names:
                    did = Did(sheet.scope, name)
                    files[did] = sheet, index
                    replicas += [Replica(did, location.key) for location in sheet.locations]
        fitting = returning.like_new(self.tx.catalogue, self.tx.branches.own_branch(self.tx.me.author), files)
        unconfirmed = set(map(did_of, replica_marks.unconfirmed_among(self.rows, replicas)))
        unfit = {did.name for did in files if did not in fitting or did in unconfirmed}

        fit_sheets = []
        for sheet in sheets:
            indexes = [index for index, name in enumerate(sheet.names) if name not in unfit]
            if indexes:
                fit_sheets.append(sheet if len(indexes) == len(sheet.names) else sheet.only(indexes))
        return fit_sheets

    def _add(self, sheet: Sheet) -> bool:
        """Adds a sheet to the ops, if this instance may state what is in it, and peers accept it.
        Tells whether it did."""
        samples = _samples(sheet)
        if len(self.tx.catalogue.allowed_statements(self.tx.me, samples.values())) < len(samples):
            return False
        try:
            self.ops.append(encode_sheet(sheet))
        except RejectedSegment:
            return False  # `drain` finds out which file it is
        self.samples.update(samples)
        for parent in sheet.parents:
            self.parents.add(parent.did)
            if parent.kind == fields.ATTACHMENT:
                self._attached[parent.did] += len(sheet.names)
        return True

    # ---- the rows of one part

    def _read_files(self, part: FilePart) -> tuple[Sequence[str], dict[str, Sequence[Any]]]:
        """Returns the names of the files that fit a sheet (`plain_files`), and the column of each
        field that any of them has. Private columns are left out, and so are the files with a value
        that may be doubtful (R7.28)."""
        rows = part.read(DIDS, *_COLUMNS, where=_FITS_A_SHEET)
        unfit: set[str] = set()
        for table in plain_files.NOT_IN_A_NEW_SHEET:
            unfit.update(name for (name,) in part.read(table))
        unfit |= special(self.tx, RunTopic(part.scope), list(part.positions))
        # A row begins with its name. The range that was read may have other files too.
        fitting = [row for row in rows if row[0] in part.positions and row[0] not in unfit]
        if not fitting:
            return (), {}
        private = list(filter(self.tx.private.has, COLUMNS))
        names, columns = plain_files.shared_columns(fitting, without=private)
        suspect: set[str] = set()
        for field in columns.keys() & COLUMNS:
            suspect |= self.tx.doubts.suspect_files(field, names, columns[field])
        if suspect:
            return plain_files.shared_columns([row for row in fitting if row[0] not in suspect], without=private)
        return names, columns

    def _read_parents(self, part: FilePart) -> dict[str, Optional[tuple[SheetParent, ...]]]:
        """Returns the shared collections and archives of each file, sorted. A new file gets None if
        one of its parents is undecided, and so does a packed one with a late link. Such a file goes
        into no sheet."""
        content = _content_by_parent(part)
        shared = self._shared_parents({parent.did for parent in content})
        parents_of: dict[str, Optional[tuple[SheetParent, ...]]] = {}
        for parent, names in sorted(content.items()):
            if parent.did not in shared.perhaps:
                continue  # a private parent is left out of the sheet
            is_undecided = parent.did not in shared.surely
            this_parent = (parent,)  # one tuple for all files with one parent
            for name in names:
                if is_undecided and part.positions[name] is None:  # only a packed file has a position
                    parents_of[name] = None
                elif (earlier_parents := parents_of.get(name, ())) is not None:
                    parents_of[name] = earlier_parents + this_parent
        for reopened in self.rows.reopened(shared.perhaps - shared.surely):
            names = content.get(SheetParent(fields.ATTACHMENT, *reopened.names), [])
            links = [Attachment(reopened, Did(part.scope, name)) for name in names if parents_of[name] is not None]
            parents_of.update(dict.fromkeys(link.child.name for link in self.tx.late_among(links)))
        return parents_of

    def _read_replicas(self, part: FilePart, sizes: Mapping[str, int]) -> _Replicas:
        """Reads the replicas of one part at the shared RSEs. `sizes` has the size of each file."""
        # The state is compared here, so that PostgreSQL does not choose the index on it.
        replicas = list(part.read(REPLICAS, RSE_ID, "c.path", "c.bytes", "c.state"))
        shared = self.rows.shared_rse_ids() & {rse_id for _, rse_id, _, _, _ in replicas}
        rules = {rse_id: self.rows.path_rule(rse) for rse_id, rse in self.rows.rses(shared).items() if rse_id in shared}
        hashed = {rse_id for rse_id, rule in rules.items() if rule.is_hashed}
        only_at = {rse_id: (rse_id,) for rse_id in rules}  # one tuple for all files with one replica

        rse_ids_of: dict[str, tuple[str, ...]] = {}
        paths: dict[str, dict[str, str]] = defaultdict(dict)
        with_unusable: set[str] = set()
        for name, rse_id, stored_path, size, state in replicas:
            if rse_id not in rules:
                continue
            if state != "A" or size != sizes.get(name):
                with_unusable.add(name)
                continue
            if stored_path or rse_id not in hashed:
                path = rules[rse_id].path(part.scope, name, stored_path)
                if not path:
                    with_unusable.add(name)
                    continue
                paths[rse_id][name] = path
            if name in rse_ids_of:
                rse_ids_of[name] = tuple(sorted(rse_ids_of[name] + only_at[rse_id]))
            else:
                rse_ids_of[name] = only_at[rse_id]
        return _Replicas(rse_ids_of, paths, with_unusable)

    def _locations(
        self, scope: str, names: Sequence[str], rse_ids: Sequence[str], paths_at: Mapping[str, Mapping[str, str]]
    ) -> list[Location]:
        """Returns the locations of files that are all at the same RSEs. A location lists its paths
        only if one of them is not that of `hash`."""
        locations = []
        for rse_id in rse_ids:
            rse, paths = self.rows.rses([rse_id])[rse_id].fact, None
            if special_paths := paths_at.get(rse_id):
                hashed = tuple(hashed_paths(scope, names))
                actual = tuple(special_paths.get(name, path) for name, path in zip(names, hashed))
                paths = None if actual == hashed else actual
            locations.append(Location(rse.instance, rse.rse, paths))
        return sorted(locations, key=attrgetter("instance", "rse"))


def _content_by_parent(part: FilePart) -> dict[SheetParent, list[str]]:
    """Returns the collections and archives of the files in `part`, each with its files."""
    content: dict[tuple[int, str, str], list[str]] = defaultdict(list)  # plain tuples, since each row makes one
    for kind, table in ((fields.ATTACHMENT, CONTENTS), (fields.CONSTITUENT, ARCHIVES)):
        for name, parent_scope, parent_name in part.read(table, "c.scope", "c.name", file="c.child_"):
            if name in part.positions:
                content[kind, parent_scope, parent_name].append(name)
    return {SheetParent(kind, external(scope), name): files for (kind, scope, name), files in content.items()}


def _groups(
    part: FilePart,
    names: Sequence[str],
    columns: Mapping[str, Sequence[Any]],
    parents: Mapping[str, Optional[tuple[SheetParent, ...]]],
    rse_ids: Mapping[str, tuple[str, ...]],
) -> list[tuple[_SheetGroup, list[int]]]:
    """Returns the groups of files that fit into one sheet, each with its indexes in `names`. Files
    are in one group if they have the same parents and RSEs, are all new or all packed, and have
    values in the same fields. A file whose `parents` are None is in no group."""
    parents_of_each = [parents.get(name, ()) for name in names]
    rse_ids_of_each = [rse_ids.get(name, ()) for name in names]
    is_each_new = [part.positions[name] is None for name in names]
    gaps = []  # for each field that some files lack, whether each file lacks it
    for column in columns.values():
        if None in column:
            gaps.append([value is None for value in column])

    indexes_by_key: dict[Any, list[int]] = defaultdict(list)  # plain tuples, since each file makes one
    for index, key in enumerate(zip(parents_of_each, rse_ids_of_each, is_each_new, *gaps)):
        indexes_by_key[key].append(index)
    groups = []
    for (group_parents, group_rse_ids, is_new, *_), indexes in indexes_by_key.items():
        if group_parents is not None:
            groups.append((_SheetGroup(group_parents, group_rse_ids, is_new), indexes))
    return groups


def _only(columns: Mapping[str, Sequence[Any]], indexes: Sequence[int]) -> dict[str, list[Any]]:
    """Returns `columns` with only the values at `indexes`."""
    selected = {}
    for field, column in columns.items():
        selected[field] = [column[index] for index in indexes]
    return selected


def _samples(sheet: Sheet) -> dict[Wire, Statement]:
    """Returns the statements of a sheet about its first file, by the scope, parent or RSE that each
    names. They stand for all files, which need the same permissions, scopes, RSEs and closes. The
    fields are left out, since the home of a file may state them all."""
    samples: dict[Wire, Statement] = {}
    for wire, value in sheet.statements(0).items():
        key = typed_key(wire)
        if isinstance(key, Attribute):
            continue
        if isinstance(key, Did):
            named: Wire = (key.scope,)
        elif isinstance(key, Replica):
            named = key.rse
        else:
            named = did_of(key)
        samples[key.tag, named] = Assert(key, fields.typed(wire, value))
    return samples


# ---- Compares the rows of packed files with what is shown of them, for an audit (R7.1).
#
# Both come as sheets, so most files are compared column by column.


def unchanged_files(
    rows: Sequence[Sheet], positions: Mapping[str, Optional[LogPosition]], tx: RucioTransaction
) -> Iterator[str]:
    """Yields the files in `rows` of which the catalogue shows the same, apart from the replicas of
    other instances.

    `rows` are sheets of one scope that were made from Rucio's rows. `positions` says where in the
    log each file was published.
    """
    index_of: dict[str, tuple[int, int]] = {}
    packed_files: dict[str, LogPosition] = {}
    for number, sheet in enumerate(rows):
        for index, name in enumerate(sheet.names):
            index_of[name] = number, index
            position = positions[name]
            if position is not None:
                packed_files[name] = position
    if not packed_files:
        return
    for sheet in tx.catalogue.packed.columns(rows[0].scope, packed_files).sheets():
        own_locations = tuple(location for location in sheet.locations if location.instance == tx.me.name)
        yield from _unchanged_in(sheet._replace(locations=own_locations), rows, index_of)


def _unchanged_in(shown: Sheet, rows: Sequence[Sheet], index_of: Mapping[str, tuple[int, int]]) -> Iterator[str]:
    """Yields the files of `shown` of which `rows` say the same. `index_of` has for each file the
    number of its sheet in `rows`, and its index in that sheet."""
    first_number, _ = index_of[shown.names[0]]
    if shown == rows[first_number]:  # the rows have been grouped as they were when they were published
        yield from shown.names
        return
    index_pairs: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for shown_index, name in enumerate(shown.names):
        number, row_index = index_of[name]
        index_pairs[number].append((row_index, shown_index))
    for number, indexes in index_pairs.items():
        yield from _equal_files(rows[number], shown, indexes)


def _equal_files(rows: Sheet, shown: Sheet, indexes: Sequence[tuple[int, int]]) -> list[str]:
    """Returns the files of which two sheets say the same. `indexes` has their index in each."""
    in_rows, in_shown = zip(*indexes)
    if rows.only(in_rows) == shown.only(in_shown):
        return [rows.names[index] for index in in_rows]
    return [rows.names[index] for index, other in indexes if rows.statements(index) == shown.statements(other)]
