"""Gives the sums of parents: the stored ones, and for each range that has changed those of its
rows now. So its answers are right also before the node has caught up.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple, Optional, Protocol

from sqlalchemy import Connection, select

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import Names, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.sums import table
from nsync.rucio_bridge.sums.content import ChildDid, ContentReader, Span
from nsync.rucio_bridge.sums.table import SummedRange
from nsync.rucio_bridge.sums.values import (
    NOT_PUBLIC,
    PRIVATE,
    Digest,
    FileSum,
    Placement,
    Publishers,
    RangeSums,
    joined,
)
from nsync.store import schema
from nsync.store.logs.grants import HomeGrants
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import among_dids
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

LINKS_MAX = 1000
"""How many DIDs a range has at most. Two neighbours together have more, except around the last
small change."""
PIECE_LINKS_MAX = 125
"""How many DIDs the pieces have into which a small change cuts its range, so that the next one
nearby reads less. All ranges cannot be that small: a change reads the sums of all of them."""
SPANS_AT_ONCE = {fields.DATASET: 16, fields.FILE: 16, fields.CONTAINER: 2}
"""How many ranges one statement reads, by the type of their parents. Collections have documents,
which take far more memory than a file."""
DUE_MAX = 500
"""Of how many marked ranges the node takes the parents in one snapshot."""
READ_S_MAX = 2.0
"""After how long it begins no further ones."""


class Digester(Protocol):
    """Computes the shares of ranges in inventories."""

    def usual_way(self, parent: Did) -> str:
        """Returns the way in which the content of a parent is most likely to be compared."""

    def digests(self, way: str, parent_type: str, ranges: Sequence[tuple[Did, Sequence[ChildDid]]]) -> list[Digest]:
        """Sums up each range. It comes as its parent, and the DIDs that were read with entries."""


class Renewed(NamedTuple):
    """What the node has read in one snapshot."""

    ranges: Mapping[Did, Sequence[SummedRange]]
    """All ranges of each parent of which any was read."""
    unshared: Collection[Did]
    """The parents that are marked, and were not read since they are not shared."""
    changed_unnoticed: Collection[Did]
    """The parents in which an audit has found a change that nothing had marked."""


class _Reread(NamedTuple):
    """What has become of a range."""

    ranges: Sequence[SummedRange]
    is_small_change: bool


class _Undigested(NamedTuple):
    """A range that was just read."""

    parent: Did
    children: Sequence[ChildDid]
    digests: dict[str, Digest]
    """The digests in its sums, which are still to be filled."""


class Sums:
    """Answers within one transaction, in which the map of scopes is in effect. It writes
    nothing."""

    audience = Audience.PRESERVATION
    """Decides which datasets are public."""

    def __init__(
        self,
        tx: RucioTransaction,
        digester: Optional[Digester] = None,
        changed: Collection[Names] = (),
        read_s_max: float = math.inf,
    ) -> None:
        """Only the node needs a `digester`. `changed` has the keys of rows that are not marked yet.
        After `read_s_max`, to read a further range raises ConfigError."""
        self.tx = tx
        self._inheritance = tx.inheritance
        self._digester = digester
        self._changed = changed
        self._ends_s = time.monotonic() + read_s_max
        self._ranges: dict[Did, list[SummedRange]] = {}
        self._prefixes_by_scope: dict[str, list[str]] = {}
        self._changed_unnoticed: set[Did] = set()

    def of(self, parents: Mapping[Did, str], way: Optional[str] = None) -> dict[Did, list[RangeSums]]:
        """Returns the sums of parents, which are given with their types. With `way`, each has that
        digest."""
        ranges = self.as_stored(parents)
        for parent_type in SPANS_AT_ONCE:
            of_type = (summed for did in parents if parents[did] == parent_type for summed in ranges[did])
            self._renew([summed for summed in of_type if not self._is_usable(summed, way)], parent_type, way)
        return {did: [summed.sums for summed in self._ranges[did] if summed.sums is not None] for did in parents}

    def below(self, parents: Mapping[Did, str], way: Optional[str] = None) -> dict[Did, list[RangeSums]]:
        """Returns the sums of these parents and of all parents in them, at any depth."""
        reached: dict[Did, list[RangeSums]] = {}
        while parents:
            reached.update(self.of(parents, way))
            inner = (item for did in parents for sums in reached[did] for item in sums.inner.items())
            parents = {did: did_type for did, did_type in inner if did not in reached}
        return reached

    def count_rows(self, parents: Mapping[Did, str]) -> dict[Did, int]:
        """Returns how many links each parent has in Rucio, whoever sees them."""
        return {did: sum(sums.links for sums in ranges) for did, ranges in self.of(parents).items()}

    def as_stored(self, parents: Collection[Did]) -> dict[Did, list[SummedRange]]:
        """Returns the ranges of parents, valid or not. It reads no row of Rucio."""
        unknown = [did for did in parents if did not in self._ranges]
        self._ranges.update(table.load(self.tx.connection, unknown, self._changed, renews=self._digester is not None))
        return {did: self._ranges[did] for did in parents}

    def same_as_stored(self, parents: Collection[Did]) -> Collection[Did]:
        """Returns the parents in which it counts the same links as the node does."""
        return parents

    def of_files(self, files: Collection[Did]) -> dict[Did, tuple[Placement, FileSum]]:
        """Reads single files now. Their placements name all their shared datasets."""
        children = ContentReader(self.tx, with_entries=False).named(files) if files else {}
        return {did: item for did, child in children.items() for item in self._placements([child]).items()}

    def as_readers_see(self, files: Iterable[tuple[Placement, FileSum]]) -> list[tuple[Placement, FileSum]]:
        """Returns the files of public datasets, with the visibility NOT_PUBLIC for those that are
        neither PUBLIC nor inherit that state from any dataset."""
        all_files = list(files)
        sources = {dataset for placement, _ in all_files for dataset in placement.public_through or ()}
        public = self.tx.visibility(self.audience).public_among(sources)
        marked = []
        for placement, amount in all_files:
            is_hidden = placement.public_through is not None and public.isdisjoint(placement.public_through)
            visibility = NOT_PUBLIC if is_hidden and placement.visibility != PRIVATE else placement.visibility
            marked.append((placement._replace(visibility=visibility, public_through=None), amount))
        return marked

    def renew_due(self) -> Renewed:
        """Reads the marked ranges that have waited longest. Returns them with all that was read
        before."""
        began_s = time.monotonic()
        due = [did for did in table.due_parents(self.tx.connection, DUE_MAX) if did not in self._ranges]
        types = shared_types(self.tx, due)
        for some in chunks([did for did in due if did in types], SPANS_AT_ONCE[fields.DATASET]):
            self.of({did: types[did] for did in some})
            if time.monotonic() - began_s > READ_S_MAX:
                break
        return self.renewed()._replace(unshared=set(due) - types.keys())

    def renewed(self) -> Renewed:
        """Returns the ranges that were read so far."""
        read = {did: ranges for did, ranges in self._ranges.items() if not all(summed.is_saved for summed in ranges)}
        return Renewed(read, (), self._changed_unnoticed)

    def stored_rse_ids(self, parents: Collection[Did]) -> dict[Did, set[str]]:
        """Returns the RSEs at which each parent had a replica when its sums were stored."""
        ranges = self.as_stored(parents)
        return {
            did: {id_ for summed in ranges[did] for row in summed.versions for id_ in row.rse_ids} for did in parents
        }

    # ---- reading ranges again

    def _is_usable(self, summed: SummedRange, way: Optional[str]) -> bool:
        """Tells whether the stored sums of a range are valid, have the digest `way`, and were made
        under the grants that are in effect now."""
        sums = summed.sums
        if sums is None or not summed.is_valid:
            return False
        if way is not None and way not in sums.digests:
            return False
        grants = self._prefixes_for(sums.placements), self._publishers_for(summed.span.parent, sums.placements)
        return (sums.prefixes, sums.publishers) == grants

    def _renew(self, outdated: Sequence[SummedRange], parent_type: str, way: Optional[str]) -> None:
        """Replaces ranges by those that their rows make now. Then it joins small neighbours."""
        counts = Counter(summed.span.parent for summed in outdated)
        # Only the node stores what it reads.
        changed_alone = {did for did, count in counts.items() if count == 1 and self._digester is not None}
        read = self._read_all(outdated, parent_type, way, changed_alone)
        for parent in counts:
            self._ranges[parent] = _replaced(self._ranges[parent], read[parent])

    def _read_all(
        self, outdated: Sequence[SummedRange], parent_type: str, way: Optional[str], changed_alone: Collection[Did]
    ) -> dict[Did, dict[Optional[Names], _Reread]]:
        """Reads ranges, and splits those that have grown beyond LINKS_MAX. Returns the result for
        each by its parent and its end, since what is left to read of a range has the same end."""
        read: dict[Did, dict[Optional[Names], _Reread]] = defaultdict(dict)
        unread = list(outdated)
        while unread:
            if time.monotonic() > self._ends_s:
                raise ConfigError(
                    f"the node has not computed the digest of {unread[0].span.parent} yet; see 'nsync status'"
                )
            count = SPANS_AT_ONCE[parent_type]
            some, unread = unread[:count], unread[count:]
            for old, new in zip(some, self._read(some, parent_type, way, changed_alone)):
                parent, end = old.span.parent, new.ranges[-1].span.end
                earlier = read[parent].get(old.span.end)
                read[parent][old.span.end] = new if earlier is None else _Reread([*earlier.ranges, *new.ranges], False)
                if end is not None and end != old.span.end:
                    unread.append(old._replace(span=old.span._replace(start=end)))
        return read

    @collector_paused()
    def _read(
        self,
        outdated: Sequence[SummedRange],
        parent_type: str,
        way: Optional[str],
        changed_alone: Collection[Did],
    ) -> list[_Reread]:
        """Reads the first LINKS_MAX DIDs of each range."""
        reader, read = ContentReader(self.tx, with_entries=self._digester is not None), []
        by_way: dict[str, list[_Undigested]] = defaultdict(list)
        for old, children in zip(outdated, reader.first_in([old.span for old in outdated], parent_type, LINKS_MAX + 1)):
            span, is_whole = old.span, len(children) <= LINKS_MAX
            if not is_whole:  # one more was read, and the next range begins with it
                span = span._replace(end=names_of(children.pop().did))
            children = self._counted(span.parent, children)
            is_small_change = is_whole and span.parent in changed_alone and self._differs_little(old, children)
            pieces = _cut(span, children) if is_small_change else [(span, children)]
            ranges = []
            for piece, some in pieces:
                digests: dict[str, Digest] = {}
                ranges.append(self._summed(old._replace(span=piece), some, digests))
                for its_way in self._ways(old, way):
                    by_way[its_way].append(_Undigested(piece.parent, some, digests))
            read.append(_Reread(ranges, is_small_change))
        for its_way, undigested in by_way.items():
            self._fill_digests(its_way, parent_type, undigested)
        return read

    def _differs_little(self, old: SummedRange, children: Sequence[ChildDid]) -> bool:
        """Tells whether a change has marked a range, and has added, removed or moved few DIDs."""
        if old.sums is None or old.is_valid or abs(old.sums.links - len(children)) > PIECE_LINKS_MAX:
            return False
        before = Counter({placement: amount.files for placement, amount in old.sums.placements.items()})
        now = Counter({placement: amount.files for placement, amount in self._placements(children).items()})
        return sum((now - before).values()) <= PIECE_LINKS_MAX

    def _summed(self, old: SummedRange, children: Sequence[ChildDid], digests: Mapping[str, Digest]) -> SummedRange:
        dids, placements = [child.did for child in children], self._placements(children)
        sums = RangeSums(
            links=len(children),
            bounds=(min(dids), max(dids)) if dids else None,
            placements=placements,
            inner={child.did: child.did_type for child in children if child.is_parent},
            digests=digests,
            prefixes=self._prefixes_for(placements),
            publishers=self._publishers_for(old.span.parent, placements),
            has_hidden_links=any(child.hidden_in for child in children),
        )
        if old.before_audit is not None and old.before_audit.amounts != sums.amounts:
            self._changed_unnoticed.add(old.span.parent)
        return SummedRange(old.span, sums, is_valid=True, versions=old.versions)

    def _counted(self, parent: Did, children: list[ChildDid]) -> list[ChildDid]:
        """Returns the children of a range that are summed up."""
        return children

    def _ways(self, old: SummedRange, asked: Optional[str]) -> set[str]:
        """Returns each digest that is likely to be asked for, so that the rows are read once."""
        if self._digester is None:
            return set()
        usual = self._digester.usual_way(old.span.parent)
        return {usual, asked or usual, *(old.sums.digests if old.sums else ())}

    def _fill_digests(self, way: str, parent_type: str, ranges: Sequence[_Undigested]) -> None:
        """Computes one digest of many ranges together, since that may take queries."""
        assert self._digester is not None
        digests = self._digester.digests(way, parent_type, [(new.parent, new.children) for new in ranges])
        for new, digest in zip(ranges, digests):
            new.digests[way] = digest

    def _placements(self, children: Sequence[ChildDid]) -> dict[Placement, FileSum]:
        """Groups the files among `children` by their placement, with the longest prefix of a grant
        that fits their names, and sums up each group."""
        groups: dict[Placement, list[ChildDid]] = {}
        for child in children:
            if child.did_type == fields.FILE:
                placement = child.placement
                for prefix in self._prefixes(placement.scope):
                    if child.did.name.startswith(prefix):
                        placement = placement._replace(prefix=prefix)
                groups.setdefault(placement, []).append(child)
        return {
            placement: FileSum(
                len(files), sum(file.bytes for file in files), max(files, key=attrgetter("bytes")).did.name
            )
            for placement, files in groups.items()
        }

    def _prefixes(self, scope: str) -> list[str]:
        """Returns the prefixes of the grants in `scope`, each before those that begin with it."""
        if scope not in self._prefixes_by_scope:
            homes = [self.tx.branches.home_grants(home) for home in self.tx.charter.organisations]
            prefixes = {grant.prefix for grant in replica_grants(homes, scope) if grant.prefix}
            self._prefixes_by_scope[scope] = sorted(prefixes)
        return self._prefixes_by_scope[scope]

    def _prefixes_for(self, placements: Collection[Placement]) -> tuple[tuple[str, str], ...]:
        scopes = sorted({placement.scope for placement in placements})
        return tuple((scope, prefix) for scope in scopes for prefix in self._prefixes(scope))

    def _publishers_for(self, parent: Did, placements: Collection[Placement]) -> Publishers:
        scopes = sorted(
            {placement.scope for placement in placements if self._inheritance.crosses(parent.scope, placement.scope)}
        )
        return tuple((scope, repr(self._inheritance.publish_grants(scope))) for scope in scopes)


def _cut(span: Span, children: Sequence[ChildDid]) -> list[tuple[Span, Sequence[ChildDid]]]:
    """Cuts a range into pieces, each with its children."""
    parts = list(chunks(children, PIECE_LINKS_MAX)) or [()]
    cuts = [names_of(part[0].did) for part in parts[1:]]
    ends: list[Optional[Names]] = [*cuts, span.end]
    return [(Span(span.parent, start, end), part) for start, end, part in zip([span.start, *cuts], ends, parts)]


def _replaced(ranges: Sequence[SummedRange], read: Mapping[Optional[Names], _Reread]) -> list[SummedRange]:
    """Returns the ranges of a parent with those that were read, which are given by their old ends.
    Pieces stay until a change cuts another range or is not small, so a parent has few."""
    for index, old in enumerate(ranges):
        new = read.get(old.span.end)
        if new is not None and new.is_small_change:  # and so the only one
            before, after = ranges[:index], ranges[index + 1 :]
            if len(new.ranges) == 1:
                return [*before, *new.ranges, *after]
            return [*_joining_small(before), *new.ranges, *_joining_small(after)]
    parts = (read[old.span.end].ranges if old.span.end in read else [old] for old in ranges)
    return list(_joining_small([summed for part in parts for summed in part]))


def _joining_small(ranges: Sequence[SummedRange]) -> Iterator[SummedRange]:
    """Joins neighbouring ranges as long as they have at most LINKS_MAX DIDs together."""
    if not ranges:
        return
    last, *following = ranges
    for summed in following:
        assert last.sums is not None and summed.sums is not None, "all ranges of a parent are renewed together"
        if last.sums.links + summed.sums.links <= LINKS_MAX:
            span, versions = last.span._replace(end=summed.span.end), last.versions | summed.versions
            last = SummedRange(span, joined(last.sums, summed.sums), is_valid=True, versions=versions)
        else:
            yield last
            last = summed
    yield last


def save_renewed(tx: RucioTransaction, renewed: Renewed, now_ms: int) -> dict[Did, list[RangeSums]]:
    """Stores what the node has read. Returns the new sums of the datasets among it, and none for
    what is not shared any more.

    Only shared parents have rows, since the changes of others are not captured.
    """
    parents = {*renewed.ranges, *renewed.unshared}
    types = shared_types(tx, parents)
    table.remove(tx.connection, parents - types.keys())
    saved = table.save(tx.connection, {did: ranges for did, ranges in renewed.ranges.items() if did in types}, now_ms)
    sums: dict[Did, list[RangeSums]] = {did: [] for did in parents - types.keys()}
    for did in saved:
        if types[did] == fields.DATASET:
            sums[did] = [summed.sums for summed in renewed.ranges[did] if summed.sums is not None]
    return sums


def shared_types(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the types of those DIDs that the catalogue shows."""
    read = partial(_read_types, tx.connection)
    return dict(query_cache.once_each(tx.connection, frozenset({schema.did.name}), "types", dids, read, len))


def _read_types(connection: Connection, dids: Collection[Did]) -> dict[Did, str]:
    query = select(schema.did.c.scope, schema.did.c.name, schema.did.c.type)
    types = {}
    for is_named in among_dids(connection, schema.did, dids):
        for scope, name, did_type in connection.execute(query.where(is_named)):
            if did_type is not None:
                types[Did(scope, name)] = did_type
    return types


def replica_grants(homes: Iterable[HomeGrants], scope: Optional[str] = None) -> Iterator[Grant]:
    """Yields each grant of `replica` that is not revoked; only those in `scope`, if it is given."""
    for home in homes:
        for recorded in home.in_scope(scope):
            if "replica" in recorded.grant.verbs and not recorded.revocations:
                yield recorded.grant
