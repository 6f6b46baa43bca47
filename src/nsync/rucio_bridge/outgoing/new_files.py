"""Publishes many new files at once, in sheets (R7.1).

A drain (`drain`) compares rows with the catalogue fact by fact, which is too slow for a million new
files. So it first lets this module take the files that are alike. Their rows are read column by
column, and no file becomes an object. `sharing` chooses the files and their links, and this module
only encodes them. `sheet_files` lists the files that were taken, so that the drain leaves them out.

A new file goes into a sheet if all that is shared of it fits there (`bulk_values`), and if its
scope has enough new files in this drain. Its JSON keys follow as runs. All other files, and
archives, are published fact by fact. A sheet may have only one file, so no SQL statement is sent
for a single sheet or collection.

An audit, or a new version of a record, names files that were published long ago. If they are
packed, their rows are read in the same way, and compared with what is shown (`unchanged_files`). If
they differ only by a new link, that is published here.

A file is *new* if no statement has ever named it, or if it has left the namespace and returns like
a new one (`returning`). The *candidates* are read one `FilePart` at a time, and a file is *taken*
if it is in a new sheet or unchanged. A *location* is an RSE of a sheet, with the paths of its files
unless Rucio's `hash` gives them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields, runs
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Replica, Wire, anchor_of, did_of, typed_key
from nsync.core.namespace.ops import Assert, Statement
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import FILES_MAX, Location, Sheet, SheetParent, encode_sheet, hashed_paths, make_sheet
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import plain_files, replica_marks
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import CONTENTS, DID_META, DIDS, supports_json
from nsync.rucio_access.tables.rows import REPLICAS, RSE_ID
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.outgoing import bulk_values
from nsync.rucio_bridge.outgoing.bulk_values import BulkValues
from nsync.rucio_bridge.outgoing.ordering import Spool, ops_of
from nsync.rucio_bridge.outgoing.sheet_files import FilePart, SheetCandidates
from nsync.rucio_bridge.outgoing.unchanged_files import find_unchanged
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
JSON_BYTES_MAX = 4096
"""The stored size up to which the JSON metadata of a whole part are read together."""

_COLUMNS = plain_files.selected_columns("c")
_FITS_A_SHEET = plain_files.fits_a_new_sheet("c")
_SMALL_JSON = f"CASE WHEN pg_column_size(c.meta) <= {JSON_BYTES_MAX} THEN CAST(c.meta AS text) END"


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
    unusable: list[Replica]
    """The replicas that no sheet would name, such as those that are still being copied."""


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
        self.later_ops: list[Iterator[bytes]] = []
        """The JSON keys of their files, and the new links of unchanged files."""
        self._spool = Spool()
        self._new_links = FactSet()
        self.parents: set[Fact] = set()
        """The collections and archives of the files in sheets, and those of the new links."""
        self.attached_files = FactSet()
        """The new files that have entered by a captured attachment."""
        self._attached: Counter[Did] = Counter()
        """How many links in each dataset the ops state."""
        self._unchanged: Counter[Did] = Counter()
        """How many links to unchanged files each dataset had before."""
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
                if not named.by_attachments:
                    continue
                parents = self.candidates.captured_parents(named.scope, until)
                if named.scope in shared_scopes:  # a new file was named itself, and is done
                    self._take_attached(named.scope, until, self._shared_parents(parents).surely, takes_new=False)
                else:
                    self._take_attached(named.scope, until, public_among(parents), takes_new=True)
        return self.candidates.rest_of_outbox(until)

    def _take_attached(self, scope: str, until: int, parents: set[Did], takes_new: bool) -> None:
        """Takes the files of `scope` whose attachments to `parents` the outbox names."""
        if not parents:
            return
        for part in self.candidates.add_attached(scope, until, parents, takes_new):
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
        """Returns `facts` without those that the ops state. With `packed_too`, the unchanged files
        are left out too, with their links and replicas."""
        facts = set(facts) - self._new_links.among(facts)
        has_taken_any = self.ops or (packed_too and self._unchanged)
        if not has_taken_any:
            return facts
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
        names, values = self._read_files(part)
        self.tx.note_read_dids(len(names))
        content = _content_by_parent(part)
        shared = self._shared_parents({parent.did for parent in content})
        replicas = self._read_replicas(part, sizes=dict(zip(names, values.columns.get("bytes", ()))))
        parents = self._parents_of_files(part, content, shared) | dict.fromkeys(values.unfit)
        rows_of_new, rows_of_packed = self._as_sheets(part, names, values.columns, parents, replicas)

        published = self._take_new(part, rows_of_new, values)
        unchanged = self._take_packed(part, rows_of_packed, values, replicas.unusable, shared.surely)
        part.narrow_to(published | unchanged)
        return published

    def _as_sheets(
        self,
        part: FilePart,
        names: Sequence[str],
        columns: Mapping[str, Sequence[Any]],
        parents: Mapping[str, Optional[tuple[SheetParent, ...]]],
        replicas: _Replicas,
    ) -> tuple[list[Sheet], list[Sheet]]:
        """Arranges the rows of one part as sheets. Returns those of new files, and those of packed
        ones."""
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
        return of_new, of_packed

    def _take_packed(
        self, part: FilePart, rows: Sequence[Sheet], values: BulkValues, unusable: Sequence[Replica], surely: set[Did]
    ) -> set[str]:
        """Returns the unchanged files in `rows`, and adds the ops for their new links. `surely` has
        the parents whose links are shared."""
        if not rows:
            return set()
        positions = {name: position for sheet in rows for name in sheet.names if (position := part.positions[name])}
        unchanged, links = find_unchanged(self.tx, rows, positions, values, unusable, surely)
        for sheet in rows:
            count = len(unchanged.intersection(sheet.names))
            self._unchanged.update({parent.did: count for parent in sheet.parents})
        if links:
            self.later_ops.append(self._spool.store_ops(ops_of(Assert(link, True) for link in links)))
            self._new_links.update(links)
            link_counts = Counter(link.parent for link in links)
            self._unchanged.subtract(link_counts)
            self._attached.update(link_counts)
            self.parents.update(link_counts)
            self.samples.update({(link.tag, link.parent): Assert(link, True) for link in links})
        return unchanged

    def _take_new(self, part: FilePart, rows: Sequence[Sheet], values: BulkValues) -> set[str]:
        """Adds the ops for the new files in `rows`, and returns those that they state."""
        fit = {name for sheet in rows for name in sheet.names}
        if part.returning:
            fit -= self._unfit_returning(rows, part.returning)
        while with_rare_key := _with_rare_key(fit, values.keys):
            fit -= with_rare_key

        published: dict[str, int] = {}  # each file with its place among the ops
        for sheet in rows:
            indexes = [index for index, name in enumerate(sheet.names) if name in fit]
            if indexes and self._add(sheet if len(indexes) == len(sheet.names) else sheet.only(indexes)):
                published.update((sheet.names[index], place) for place, index in enumerate(indexes, len(published)))
        # Only now, since no value of a file may be signed unless the file is.
        for field, by_name in sorted(values.keys.items()):
            names = sorted(by_name.keys() & published.keys(), key=published.__getitem__)
            run = runs.ops_of_run(RunTopic(part.scope, column=field), {name: by_name[name] for name in names})
            self.later_ops.append(self._spool.store_ops(op for _, op in run))
        return set(published)

    def _unfit_returning(self, sheets: Sequence[Sheet], returning_names: set[str]) -> set[str]:
        """Returns the returning files that must be published fact by fact.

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
        return {did.name for did in files if did not in fitting or did in unconfirmed}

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

    def _read_files(self, part: FilePart) -> tuple[Sequence[str], BulkValues]:
        """Returns the names of the files whose rows may fit a sheet (`plain_files`), and their
        values."""
        rows = part.read(DIDS, *_COLUMNS, where=_FITS_A_SHEET)
        documents = {}
        if supports_json(self.session):
            documents = dict(map(tuple, part.read(DID_META, _SMALL_JSON, where="c.meta IS NOT NULL")))
        unfit = {name for name, document in documents.items() if document is None}
        for table in plain_files.NOT_IN_A_NEW_SHEET:
            unfit.update(name for (name,) in part.read(table))
        unfit |= special(self.tx, RunTopic(part.scope), list(part.positions))
        # A row begins with its name. The range that was read may have other files too.
        names, columns = plain_files.shared_columns(
            [row for row in rows if row[0] in part.positions and row[0] not in unfit]
        )
        documents = {name: documents[name] for name in names if name in documents}
        return names, bulk_values.judge(self.tx, part.scope, names, columns, documents)

    def _parents_of_files(
        self, part: FilePart, content: Mapping[SheetParent, Sequence[str]], shared: SharedParents
    ) -> dict[str, Optional[tuple[SheetParent, ...]]]:
        """Returns the shared collections and archives of each file, sorted. A new file gets None if
        one of its parents is undecided, and so does a packed one with a late link. Such a file goes
        into no sheet."""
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
        rses = self.rows.rses(shared)
        rules = {rse_id: self.rows.path_rule(rse) for rse_id, rse in rses.items() if rse_id in shared}
        hashed = {rse_id for rse_id, rule in rules.items() if rule.is_hashed}
        only_at = {rse_id: (rse_id,) for rse_id in rules}  # one tuple for all files with one replica

        rse_ids_of: dict[str, tuple[str, ...]] = {}
        paths: dict[str, dict[str, str]] = defaultdict(dict)
        unusable: list[Replica] = []
        for name, rse_id, stored_path, size, state in replicas:
            if rse_id not in rules or name not in sizes:
                continue
            if state != "A" or size != sizes[name]:
                unusable.append(Replica(Did(part.scope, name), rses[rse_id].fact))
                continue
            if stored_path or rse_id not in hashed:
                path = rules[rse_id].path(part.scope, name, stored_path)
                if not path:
                    unusable.append(Replica(Did(part.scope, name), rses[rse_id].fact))
                    continue
                paths[rse_id][name] = path
            if name in rse_ids_of:
                rse_ids_of[name] = tuple(sorted(rse_ids_of[name] + only_at[rse_id]))
            else:
                rse_ids_of[name] = only_at[rse_id]
        return _Replicas(rse_ids_of, paths, unusable)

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


def _with_rare_key(names: set[str], keys: Mapping[str, Mapping[str, str]]) -> set[str]:
    """Returns those of the files that have a JSON key which too few of them have for a run. Beside
    a single statement, peers could not write their sheet as a whole."""
    with_each_key = (by_name.keys() & names for by_name in keys.values())
    return {name for with_key in with_each_key if len(with_key) < runs.STATEMENTS_MIN for name in with_key}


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
