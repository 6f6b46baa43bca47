"""Computes *digests*: the share of a group of rows in the inventory of their collection (R7.9).

A digest has the number of files, and hashes of their content and metadata. Digests can be added, so
after a change only the group around it is read again. A digest also names the reasons for which its
rows differ from the catalogue.

The digests come from Rucio's rows. The catalogue is read only for rows that may have more, or
something else, than what is shared.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from functools import cache, cached_property
from itertools import chain
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import Table

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.inventory import InventorySum, compared_values
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.doubtful_values import with_values_of
from nsync.rucio_access.tables.metadata import NoJsonEntry, agree
from nsync.rucio_bridge.completeness.causes import Causes, Troubles
from nsync.rucio_bridge.status import twins
from nsync.rucio_bridge.sums.content import ChildDid
from nsync.rucio_bridge.sums.values import PRIVATE, Digest, Placement
from nsync.store import schema
from nsync.store.catalogue.sizes import in_parts
from nsync.store.sql.fact_rows import rows_about
from nsync.store.sql.query_cache import has_rows

# There are three *ways* to compute a digest. These values are stored with the sums.
AS_AUTHOR = "keeper"
"""The way of the instance that states the inventory: all that is not private counts."""
AS_PEER = "peer"
"""The usual way of all other instances: the rows count as they are."""
THOROUGH = "thorough"
"""The way of those other instances after their sums have differed from the inventory: each row is
compared with the catalogue, and the metadata keys of local users are left out."""


_SharedPart = tuple[Identity, dict[str, Any]]
"""What an inventory counts of a row: its identity, and the values of its fields."""


class Member(NamedTuple):
    """A DID in a collection, or the collection itself."""

    link: Optional[Union[Attachment, Constituent]]
    did: Did
    row: DidEntry


class _Known(NamedTuple):
    """Holds the contents of nsync's tables for the members that are compared with the catalogue."""

    members: Set[tuple[Optional[Fact], Did]]
    """The link and the DID of each."""
    entries: Mapping[Fact, Entry]
    troubles: Troubles
    twins: Set[Did]


class RowDigester:
    """Computes digests within one snapshot of the database. It writes nothing."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._is_home: dict[str, bool] = {}
        self._may_lack_values = cache(tx.may_lack_shared_values)
        self._may_write_in = cache(tx.may_write_in)

    @cached_property
    def _tables_of_troubles(self) -> list[Table]:
        tables = (schema.withheld, schema.conflict, schema.parked, schema.unwritten)
        return [table for table in tables if has_rows(self._tx.connection, table)]

    def _suspects(self, members: Iterable[Member]) -> set[Fact]:
        """Returns the rows and links that are withheld, overruled, parked or not written."""
        if not self._tables_of_troubles:
            return set()
        facts = _facts_of(members)
        return {fact for table in self._tables_of_troubles for fact, _ in rows_about(self._tx.connection, table, facts)}

    def usual_way(self, parent: Did) -> str:
        """Returns the way in which the content of a parent is most likely to be compared."""
        return AS_AUTHOR if self.is_own(parent) else AS_PEER

    def is_own(self, did: Did) -> bool:
        """Tells whether this organisation is the home of a DID."""
        if did.scope not in self._is_home:
            self._is_home[did.scope] = self._tx.charter.is_home(self._tx.me, did.scope)
        return self._is_home[did.scope]

    def stays_here(self, placement: Placement) -> bool:
        """Tells whether the DIDs with this placement are own and private. Another member's
        collection may contain their dataset, and its inventory does not have them (R5.9)."""
        return placement.visibility == PRIVATE and self.is_own(Did(placement.scope, ""))

    def digests(self, way: str, parent_type: str, ranges: Sequence[tuple[Did, Sequence[ChildDid]]]) -> list[Digest]:
        """Sums up each range. It comes as its parent, and the DIDs that were read with entries.
        The large ones are read here, in parts."""
        link: type[Union[Attachment, Constituent]] = Constituent if parent_type == fields.FILE else Attachment
        groups, sums = [], [(InventorySum(), Causes()) for _ in ranges]
        for (parent, children), of_range in zip(ranges, sums):
            members, large = [], []
            for child in children:
                if way != AS_AUTHOR and self.is_own(parent) and self.stays_here(child.placement):
                    continue
                if child.entry is None:
                    large.append(child.did)
                else:
                    members.append(Member(link(parent, child.did), child.did, child.entry))
            groups.append(members)
            for some in in_parts(large, self._tx.rows.sizes, self._tx.catalogue.tables.sizes) if large else ():
                rows = self._tx.rows.read_dids(some).items()
                self._add(way, [[Member(link(parent, did), did, row) for did, row in rows]], [of_range])
        self._add(way, groups, sums)
        return [Digest(total.inventory(), causes.counts()) for total, causes in sums]

    def of_members(self, way: str, groups: Sequence[Sequence[Member]]) -> list[Digest]:
        """Sums up each group of rows in one of the three ways. It reads for all groups at once."""
        sums = [(InventorySum(), Causes()) for _ in groups]
        self._add(way, groups, sums)
        return [Digest(total.inventory(), causes.counts()) for total, causes in sums]

    def _add(self, way: str, groups: Sequence[Sequence[Member]], sums: Sequence[tuple[InventorySum, Causes]]) -> None:
        to_compare: list[Member] = []
        others: list[Member] = []
        for member in chain.from_iterable(groups):
            (to_compare if self._needs_the_catalogue(way, member) else others).append(member)
        if suspects := self._suspects(others):
            to_compare += [member for member in others if member.did in suspects or member.link in suspects]
        known = self._read_known(way, to_compare)

        for members, (total, causes) in zip(groups, sums):
            for member in members:
                link, did, row = member
                shared = self._as_shared(way, member, known, causes) if (link, did) in known.members else None
                identity, values = shared or (row.identity, compared_values(row))
                total.add(link, did, identity, values)

    def _needs_the_catalogue(self, way: str, member: Member) -> bool:
        """Tells whether a row may have more than what is shared, or something else."""
        is_collection = member.row.closed is not None
        if way == THOROUGH or is_collection:
            return True
        if way == AS_AUTHOR:
            if not self.is_own(member.did) or self._may_lack_values(member.did.scope):
                return True
            return bool(self._tx.private.public_values(member.row))
        return False

    def _read_known(self, way: str, members: Sequence[Member]) -> _Known:
        facts, dids = _facts_of(members), [member.did for member in members]
        may_have_twins = way == AS_AUTHOR and schema.parked in self._tables_of_troubles
        private = set(twins.parked_among(self._tx, dids)) if may_have_twins else set()
        keys = {(member.link, member.did) for member in members}
        return _Known(keys, self._tx.catalogue.entries(facts), Troubles(self._tx, facts), private)

    def _as_shared(self, way: str, member: Member, known: _Known, causes: Causes) -> Optional[_SharedPart]:
        """Returns the identity and the shared values of a row; None if it has no entry. Where they
        are not those of the catalogue, it adds the reason to `causes`."""
        (link, did, row), troubles = member, known.troubles
        if link is not None and link not in known.entries and not troubles.add_withheld(causes, link, did):
            troubles.add(causes, link, f"{link} exists only in this Rucio, and the other members do not have it")

        entry = known.entries.get(did)
        if not isinstance(entry, DidEntry):
            return None
        shared = self._shared_values(way, did, row, entry)
        wrong_fields = _different_fields(shared, entry)
        if (wrong_fields or troubles.is_paused(did)) and not troubles.add_withheld(causes, did):
            troubles.add_fields(causes, did, wrong_fields, isinstance(row, NoJsonEntry))
        if did in known.twins:  # not even a digest of its values may leave (R7.27)
            return entry.identity, compared_values(entry)
        return shared

    def _shared_values(self, way: str, did: Did, row: DidEntry, entry: DidEntry) -> _SharedPart:
        """Returns what is compared of a row: at the home all that is not private, and elsewhere the
        fields that are shared."""
        row = self._tx.private_in(did.scope).with_values_of(row, entry)  # other instances may have stated some
        if self._may_write_in(did.scope):  # a doubtful value is no part of the DID until it is released (R7.28)
            row = with_values_of(row, self._tx.doubts.new_in(row, entry), entry)
        in_row, in_catalogue = compared_values(row), compared_values(entry)
        if way != AS_AUTHOR or not self.is_own(did):
            return _in_both(row, entry, in_row, in_catalogue)

        for field, public in self._tx.private.public_values(row).items():
            if public is None and field in in_catalogue:
                public = in_catalogue[field]  # another instance has stated it
            if not agree(field, in_row[field], in_catalogue.get(field)):
                in_row[field] = public
        return row.identity, {field: value for field, value in in_row.items() if value is not None}


def _facts_of(members: Iterable[Member]) -> set[Fact]:
    return {fact for link, did, _ in members for fact in (link, did) if fact is not None}


def _in_both(row: DidEntry, entry: DidEntry, in_row: dict[str, Any], in_catalogue: dict[str, Any]) -> _SharedPart:
    """Returns the row's identity and values, without the checksums and fields that the entry
    lacks."""
    parts = (None if shared is None else here for here, shared in zip(row.identity, entry.identity))
    return Identity._make(parts), {field: in_row[field] for field in in_row.keys() & in_catalogue.keys()}


def _different_fields(shared_part: _SharedPart, entry: DidEntry) -> list[str]:
    """Names the fields in which the shared part of a row differs from its entry."""
    identity, in_row = shared_part
    in_catalogue = compared_values(entry)
    names = sorted(in_catalogue.keys() | in_row.keys())
    different = [field for field in names if not agree(field, in_catalogue.get(field), in_row.get(field))]
    if identity != entry.identity:
        different.append("size or checksum")
    return different
