"""Stores for each public dataset which organisations hold it (R7.13).

The node counts, and the commands only read the results. So they take as long with a million files
as with none. A dataset that has changed is due, and keeps its last count until the next one.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, Select, case, delete, exists, func, null, or_, select, tuple_

from nsync.core.charter.charter import Charter
from nsync.core.namespace import checks, fields
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Did
from nsync.store import comparisons, due, schema
from nsync.store.due import DueRow
from nsync.store.sql import named_values
from nsync.store.sql.bound_rows import among_dids, is_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import chunks
from nsync.store.sql.query_cache import has_rows

DISK, TAPE, MIXED = "disk", "tape", "mixed"

PAGE_ROWS = 1000
"""How many datasets are in memory at once."""

_ROW, _IN = schema.dataset.c, schema.dataset_in.c
_HAS_FILES = _ROW.type != fields.CONTAINER


# RseHolding, Holding and DamageReport are stored as JSON lists, so new fields go at their ends.


class RseHolding(NamedTuple):
    """Says what one RSE has of a dataset."""

    instance: str
    rse: str
    """Its name at its own instance."""
    is_tape: bool
    files: int
    """How many files count there."""
    bytes: int
    ungranted: int = 0
    """How many files are there without a grant of `replica`. They count only at the instance
    itself, since it cannot tell others when they go."""
    check: Optional[SignedCheck] = None
    uncounted: int = 0
    """How many files are there, were not found bad, and are no copy."""
    reason: str = ""
    """Why they are none (`reasons`)."""
    is_assumed: bool = False
    """Whether files count although their holder has not said that they are held."""

    @property
    def checked_ms(self) -> Optional[int]:
        """Returns the time of its check, unless files have arrived or were replaced since."""
        check = self.check
        if check is None or check.files - check.bad_files < self.files:
            return None
        if check.files == self.files and check.bytes != self.bytes:
            return None
        return check.checked_ms

    @property
    def verified_ms(self) -> Optional[int]:
        """Returns when all bytes of its files were read and found intact; None if they were not."""
        return self.checked_ms if self.check is not None and self.check.method == checks.BY_READING else None


class Holding(NamedTuple):
    """Says what one organisation has of a dataset."""

    organisation: str
    files: int
    bytes: int
    is_whole: bool
    medium: str
    """DISK if all its files are on disk, or else TAPE if all are on tape, or else MIXED."""
    checked_ms: Optional[int]
    """Since when each of its files has been checked; None if some never were."""
    rses: tuple[RseHolding, ...]

    @property
    def verified_ms(self) -> Optional[int]:
        """Returns since when all bytes of its files were read, at one RSE or at all together; None
        if some were not."""
        with_files = [rse for rse in self.rses if rse.files]
        times_ms = [rse.verified_ms for rse in with_files if rse.files == self.files]
        if with_files and all(rse.verified_ms is not None for rse in with_files if rse.checked_ms is not None):
            times_ms.append(self.checked_ms)
        return max((ms for ms in times_ms if ms is not None), default=None)


class DamageReport(NamedTuple):
    """Says that another instance has found a replica of this one bad, after the last check here."""

    by: str
    checked_ms: int
    rse: str
    scope: str
    name: str


class PublicDataset(NamedTuple):
    """The count of a dataset, or of a file that is PUBLIC itself."""

    did: Did
    did_type: str
    home: str
    is_due: bool = False
    """Tells whether it has changed since it was counted."""
    files: int = 0
    bytes: int = 0
    copies: int = 0
    """How many organisations hold all of it."""
    holdings: tuple[Holding, ...] = ()
    reports: tuple[DamageReport, ...] = ()
    counted_ms: int = 0
    """0 if it was never counted."""
    spoilt: int = 0
    """Of how many files every replica was found bad."""
    is_only_audited: bool = False
    """Tells whether it is due only since an audit renews all counts."""

    @property
    def verified_copies(self) -> int:
        """Returns how many organisations have read all of it, and found it intact."""
        return len([holding for holding in self.holdings if holding.is_whole and holding.verified_ms is not None])

    @property
    def tape_copies(self) -> int:
        """Returns how many further copies cannot be verified, since files are only on tape."""
        return len([holding for holding in self.holdings if holding.is_whole and holding.medium != DISK])


class CopyCount(NamedTuple):
    """Sums up the datasets with one number of copies."""

    datasets: int
    files: int
    bytes: int


class CopyTally(NamedTuple):
    """Sums up all public datasets."""

    due: int
    """How many datasets and containers have changed since they were counted."""
    by_copies: dict[int, CopyCount]
    """The last counts of the datasets that have files."""


# ---- reading


def each(
    connection: Connection,
    *,
    home: Optional[str] = None,
    scope: Optional[str] = None,
    holder: Optional[str] = None,
    fewer_than: Optional[int] = None,
    after: Optional[Did] = None,
    rare_first: bool = False,
) -> Iterator[PublicDataset]:
    """Yields the datasets that meet all given conditions, sorted by name or, with `rare_first`, by
    their number of copies. `fewer_than` leaves out those without files, and those that were never
    counted."""
    where: list[ColumnElement[bool]] = []
    if home is not None:
        where.append(_ROW.home == home)
    if scope is not None:
        where.append(_ROW.scope == scope)
    if fewer_than is not None:
        where += [_ROW.copies < fewer_than, _ROW.files > 0]
    if after is not None:
        where.append(tuple_(_ROW.scope, _ROW.name) > (after.scope, after.name))
    if holder is None:
        return _paged(connection, where, rare_first)
    # The search in the JSON text spares decoding most other rows. It can also match an RSE's name.
    where.append(_ROW.holdings.contains(json.dumps(holder), autoescape=True))
    candidates = _paged(connection, where, rare_first)
    return (dataset for dataset in candidates if any(holding.organisation == holder for holding in dataset.holdings))


def of(connection: Connection, dids: Collection[Did]) -> dict[Did, PublicDataset]:
    """Returns those of `dids` that are public datasets."""
    queries = (
        select(schema.dataset).where(named, _HAS_FILES) for named in among_dids(connection, schema.dataset, dids)
    )
    return {dataset.did: dataset for query in queries for dataset in map(_dataset, connection.execute(query))}


def within(connection: Connection, root: Did) -> Iterator[PublicDataset]:
    """Yields the datasets of a PUBLIC container by name, or else `root` itself if it is a public
    dataset."""
    yield from of(connection, [root]).values()
    links = select(_ROW.scope, _ROW.name).join_from(schema.dataset_in, schema.dataset, _IN.dataset == _ROW.digest)
    names = sorted(Did(*row) for row in connection.execute(links.where(_IN.container == checks.digest_of(root))))
    for some in chunks(names, PAGE_ROWS):
        yield from sorted(of(connection, some).values())


def tally(connection: Connection, home: Optional[str] = None) -> CopyTally:
    """Sums up the datasets of one organisation, or of all."""
    where = [] if home is None else [_ROW.home == home]
    sums = select(_ROW.copies, func.count(), func.sum(_ROW.files), func.sum(_ROW.bytes)).where(_ROW.files > 0, *where)
    rows = connection.execute(sums.group_by(_ROW.copies).order_by(_ROW.copies))
    by_copies = {copies: CopyCount(datasets, int(files), int(size)) for copies, datasets, files, size in rows}
    return CopyTally(connection.execute(select(func.count()).where(_ROW.due > 0, *where)).scalar_one(), by_copies)


def reported(connection: Connection, most: int) -> list[PublicDataset]:
    """Returns the first datasets of which others have found a replica of this instance bad."""
    query = select(schema.dataset).where(_ROW.reports.is_not(None)).order_by(_ROW.scope, _ROW.name)
    return list(map(_dataset, connection.execute(query.limit(most))))


def due_among(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of these datasets and containers that have changed since they were counted."""
    queries = (
        select(_ROW.scope, _ROW.name).where(named, _ROW.due > 0)
        for named in among_dids(connection, schema.dataset, dids)
    )
    return {Did(*row) for query in queries for row in connection.execute(query)}


def has_due(connection: Connection) -> bool:
    """Tells whether any dataset or container waits to be counted."""
    return bool(due.COUNTS.take(connection, 1))


def in_containers(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that a PUBLIC container contained when it was listed last."""
    by_digest = {checks.digest_of(did): did for did in dids}
    queries = (select(_IN.dataset).where(_IN.dataset.in_(some)) for some in chunks(by_digest))
    return {by_digest[digest] for query in queries for digest in connection.execute(query).scalars()}


def basis(connection: Connection) -> bytes:
    """Returns the digest of the RSEs, grants and members by which the node counts; empty if it has
    to begin again."""
    return named_values.read(connection, due.COUNT_BASIS) or b""


def has_any(connection: Connection) -> bool:
    """Tells whether there are any public data."""
    return has_rows(connection, schema.dataset)


# ---- sums by home, and the datasets whose files are not all known here

_COMPARED = schema.comparison.c
_CAUSES = [cause for cause in comparisons.CAUSES if cause not in (comparisons.UNREADABLE, comparisons.NOT_PUBLIC)]
"""The causes of incompleteness that can make a count wrong. A file without a readable replica is
not among them, since the count shows just that. Nor is a part that is not public."""
_INCOMPLETE = select(_COMPARED.scope, _COMPARED.name, _COMPARED.cause).where(_COMPARED.cause.in_(_CAUSES))
_IS_SAME = (_ROW.scope == _COMPARED.scope) & (_ROW.name == _COMPARED.name)


class CopySum(NamedTuple):
    """Sums up the datasets of one organisation that have the same number of copies."""

    home: str
    copies: Optional[int]
    """None for those whose count is not settled."""
    datasets: int
    bytes: int
    is_empty: bool = False
    """Whether they are settled and have no files. Then no copy is missing."""

    @property
    def label(self) -> str:
        """Returns the number of copies as the metrics name it."""
        if self.is_empty:
            return "empty"
        return "unsettled" if self.copies is None else str(self.copies)


def by_home(connection: Connection, changed: Collection[Did] = ()) -> list[CopySum]:
    """Sums up all public datasets by their home and their number of copies. Those that are due,
    incomplete, in an incomplete container or among `changed` are not settled."""
    # With wrong statistics, a join would compare each dataset with each collection.
    its_digest = select(_ROW.digest).where(_IS_SAME).correlate(schema.comparison).scalar_subquery()
    incomplete_digests = select(its_digest).where(_COMPARED.cause.in_(_CAUSES))
    their_datasets = select(_IN.dataset).where(_IN.container.in_(incomplete_digests))
    unsettled_if = [_ROW.due > 0, _ROW.digest.in_(incomplete_digests), _ROW.digest.in_(their_datasets)]
    if changed:
        unsettled_if.append(is_among(connection, _ROW.digest, sorted(map(checks.digest_of, changed))))
    settled_copies = case((or_(*unsettled_if), null()), else_=_ROW.copies).label("copies")
    counts = select(_ROW.home, settled_copies, _ROW.files, _ROW.bytes).where(_HAS_FILES).subquery()
    is_empty = (counts.c.files == 0) & counts.c.copies.is_not(None)
    rows = select(counts, is_empty.label("is_empty")).subquery().c
    groups = (rows.home, rows.copies, rows.is_empty)
    query = select(*groups, func.count(), func.sum(rows.bytes)).group_by(*groups).order_by(rows.home)
    sums = []
    for home, copies, has_no_files, datasets, size in connection.execute(query):
        sums.append(CopySum(home, copies, datasets, int(size), has_no_files))
    return sums


def has_due_containers(connection: Connection, home: Optional[str]) -> bool:
    """Tells whether the node has yet to list the datasets of a container of `home`, or of any."""
    where = [_ROW.due > 0, _ROW.type == fields.CONTAINER, *([] if home is None else [_ROW.home == home])]
    return connection.execute(select(_ROW.due).where(*where).limit(1)).first() is not None


def incomplete(connection: Connection) -> dict[Did, tuple[Did, str]]:
    """Maps each collection that is incomplete here, and each dataset in such a container, to the
    incomplete collection and the cause."""
    causes = {}
    for scope, name, container_scope, container_name, cause in connection.execute(_in_incomplete()):
        causes[Did(scope, name)] = (Did(container_scope, container_name), cause)
    for scope, name, cause in connection.execute(_INCOMPLETE):  # second, so that its own cause is named
        causes[Did(scope, name)] = (Did(scope, name), cause)
    return causes


def unlisted(connection: Connection) -> list[Did]:
    """Returns the PUBLIC collections that are not counted, as this Rucio has no row of them."""
    query = _INCOMPLETE.where(~exists().where(_IS_SAME))
    return [Did(row.scope, row.name) for row in connection.execute(query.order_by(_COMPARED.scope, _COMPARED.name))]


def _in_incomplete() -> Select[Any]:
    """Returns the query for the datasets in incomplete containers, with container and cause."""
    member = schema.dataset.alias()
    return (
        select(member.c.scope, member.c.name, _COMPARED.scope, _COMPARED.name, _COMPARED.cause)
        .join_from(schema.comparison, schema.dataset, _IS_SAME)
        .join(schema.dataset_in, _IN.container == _ROW.digest)
        .join(member, member.c.digest == _IN.dataset)
        .where(_COMPARED.cause.in_(_CAUSES), _COMPARED.cause != comparisons.SHORT)  # that names its dataset
    )


# ---- writing


def save(connection: Connection, counts: Mapping[DueRow, Optional[PublicDataset]], now_ms: int) -> None:
    """Stores counts. None stands for what is not public any more."""
    results = {row: None if dataset is None else _result(dataset) for row, dataset in counts.items()}
    due.COUNTS.save(connection, results, now_ms)


def link(connection: Connection, charter: Charter, container: Did, datasets: Collection[Did]) -> set[Did]:
    """Stores which datasets a container makes public now. Returns those that it has gained or lost.

    A lost dataset becomes due, since it may not be public any more. One without a row gets one.
    """
    container_digest = checks.digest_of(container)
    members = {checks.digest_of(did): did for did in datasets}
    old_members = _linked(connection, container_digest)

    lost = old_members.keys() - members.keys()
    for some in chunks(lost):
        connection.execute(delete(schema.dataset_in).where(_IN.container == container_digest, _IN.dataset.in_(some)))
    new_links = [(container_digest, digest) for digest in members.keys() - old_members.keys()]
    bulk_insert(connection, schema.dataset_in.name, ("container", "dataset"), new_links)

    due.recount(connection, lost)
    without_row = [did for digest, did in members.items() if old_members.get(digest) is None]
    due.add_to_counts(connection, charter, dict.fromkeys(without_row, fields.DATASET))
    return {did for did in old_members.values() if did is not None}.symmetric_difference(datasets)


def _linked(connection: Connection, container_digest: str) -> dict[str, Optional[Did]]:
    """Returns the stored datasets of a container by their digests; None for one without a row."""
    query = select(_IN.dataset, _ROW.scope, _ROW.name).outerjoin(schema.dataset, _IN.dataset == _ROW.digest)
    members: dict[str, Optional[Did]] = {}
    for digest, scope, name in connection.execute(query.where(_IN.container == container_digest)):
        members[digest] = None if name is None else Did(scope, name)
    return members


# ---- rows


def _paged(connection: Connection, where: list[ColumnElement[bool]], rare_first: bool) -> Iterator[PublicDataset]:
    """Yields the datasets that meet `where`. Each page continues after the last row of the one
    before."""
    order = (_ROW.copies, _ROW.scope, _ROW.name) if rare_first else (_ROW.scope, _ROW.name)
    query = select(schema.dataset).where(_HAS_FILES, *where).order_by(*order).limit(PAGE_ROWS)
    rows = connection.execute(query).all()
    yield from map(_dataset, rows)
    while len(rows) == PAGE_ROWS:
        last_values = [getattr(rows[-1], column.name) for column in order]
        rows = connection.execute(query.where(tuple_(*order) > tuple_(*last_values))).all()
        yield from map(_dataset, rows)


def _result(dataset: PublicDataset) -> tuple[Any, ...]:
    """Returns the values for the columns that `due.COUNTS` saves."""
    holdings = json.dumps(dataset.holdings)
    reports = json.dumps(dataset.reports) if dataset.reports else None
    return (
        dataset.did_type,
        dataset.home,
        dataset.files,
        dataset.bytes,
        dataset.copies,
        holdings,
        reports,
        dataset.spoilt,
    )


def _dataset(row: Row[Any]) -> PublicDataset:
    return PublicDataset(
        did=Did(row.scope, row.name),
        did_type=row.type,
        home=row.home,
        is_due=row.due > 0,
        is_only_audited=row.due > 0 and not due.has_changed(row.due),
        files=row.files,
        bytes=row.bytes,
        copies=row.copies,
        holdings=tuple(map(_holding, json.loads(row.holdings))),
        reports=tuple(map(DamageReport._make, json.loads(row.reports or "[]"))),
        counted_ms=row.counted_ms,
        spoilt=row.spoilt,
    )


# JSON has made a list of each named tuple. These functions turn the lists back, level by level.


def _holding(values: Iterable[Any]) -> Holding:
    holding = Holding._make(values)
    return holding._replace(rses=tuple(map(_rse_holding, holding.rses)))


def _rse_holding(values: Iterable[Any]) -> RseHolding:
    holding = RseHolding(*values)  # an earlier release has stored fewer
    if holding.check is None:
        return holding
    check = SignedCheck(*holding.check)
    return holding._replace(check=check._replace(bad=tuple(map(_bad_file, check.bad))))


def _bad_file(values: Iterable[Any]) -> BadFile:
    file = BadFile._make(values)
    return file._replace(also_bad=tuple((instance, rse) for instance, rse in file.also_bad))
