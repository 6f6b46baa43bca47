"""Computes the share of some rows in an inventory, and why they differ from the catalogue (R7.9).

The digests come from Rucio's rows. The catalogue is read only for rows that may have more, or
something else, than what is shared.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import InventorySum, compared_values
from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, anchor_of, key_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import NoJsonEntry, agree
from nsync.rucio_bridge.completeness.causes import Causes, Troubles
from nsync.rucio_bridge.sums.content import ChildDid
from nsync.rucio_bridge.sums.values import PRIVATE, Digest, Placement
from nsync.store import schema
from nsync.store.sql.query_cache import is_known_empty

AS_KEEPER = "keeper"
"""The way of the instance that states the inventory: all that is not private counts."""
AS_PEER = "peer"
"""The way of the others: the rows count as they are."""
THOROUGH = "thorough"
"""Their way if the sums differ: each row is compared, and the keys of local users are left out."""

SUSPECTS_MAX = 50_000
"""How many rows of each list of troubles are read. With more, every DID is compared with the
catalogue."""


class Member(NamedTuple):
    """A DID in a collection, or the collection itself."""

    link: Optional[Union[Attachment, Constituent]]
    did: Did
    row: DidEntry


class RowDigester:
    """Works within one snapshot of the database. It writes nothing."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._is_home: dict[str, bool] = {}

    @cached_property
    def suspects(self) -> Optional[set[Any]]:
        """Returns the DIDs of which something is withheld, overruled, parked or not written; None
        for all."""
        found: set[Any] = set()
        for table in (schema.withheld, schema.conflict, schema.parked, schema.unwritten):
            if is_known_empty(self._tx.connection, table):
                continue
            rows = self._tx.connection.execute(select(table.c.key, table.c.whole).limit(SUSPECTS_MAX)).all()
            if len(rows) == SUSPECTS_MAX:
                return None
            found.update(anchor_of(key_of(codec.load(row.whole or row.key))) for row in rows)
        return found

    def usual_way(self, parent: Did) -> str:
        """Returns the way in which the content of a parent is most likely to be compared."""
        return AS_KEEPER if self.is_own(parent) else AS_PEER

    def is_own(self, did: Did) -> bool:
        """Tells whether this organisation is the home of a DID."""
        if did.scope not in self._is_home:
            self._is_home[did.scope] = self._tx.charter.is_home(self._tx.me, did.scope)
        return self._is_home[did.scope]

    def stays_here(self, placement: Placement) -> bool:
        """Tells whether DIDs are own and private. Another member's collection may hold their
        dataset, and its inventory does not have them (R5.9)."""
        return placement.visibility == PRIVATE and self.is_own(Did(placement.scope, ""))

    def digest(self, way: str, parent: Did, parent_type: str, children: Sequence[ChildDid]) -> Digest:
        """Sums up DIDs that were read with their entries."""
        link: type[Union[Attachment, Constituent]] = Constituent if parent_type == fields.FILE else Attachment
        members = []
        for child in children:
            assert child.entry is not None
            if way != AS_KEEPER and self.is_own(parent) and self.stays_here(child.placement):
                continue
            members.append(Member(link(parent, child.did), child.did, child.entry))
        return self.of_members(way, members)

    def of_members(self, way: str, members: Sequence[Member]) -> Digest:
        """Sums up rows in one of the three ways."""
        total, causes = InventorySum(), Causes()
        doubtful = [member for member in members if self._is_doubtful(way, member)]
        shared = self._as_shared(way, doubtful, causes) if doubtful else {}
        for link, did, row in members:
            identity, values = shared.get(did) or (row.identity, compared_values(row))
            total.add(link, did, identity, values)
        return Digest(total.inventory(), causes.counts())

    def _is_doubtful(self, way: str, member: Member) -> bool:
        if way == THOROUGH or member.row.closed is not None or self.suspects is None or member.did in self.suspects:
            return True
        return way == AS_KEEPER and (not self.is_own(member.did) or bool(self._tx.private.public_values(member.row)))

    def _as_shared(
        self, way: str, doubtful: Sequence[Member], causes: Causes
    ) -> dict[Did, tuple[Identity, dict[str, Any]]]:
        """Returns the identity and the shared values of each row, and notes where they are not
        those of the catalogue."""
        facts: set[Fact] = {fact for member in doubtful for fact in (member.did, member.link) if fact is not None}
        entries, troubles = self._tx.catalogue.entries(facts), Troubles(self._tx, facts)
        found = {}
        for link, did, row in doubtful:
            entry = entries.get(did)
            if link is not None and link not in entries and not troubles.is_withheld(causes, link, did):
                troubles.add(causes, link, f"{link} is in this Rucio, and not in the shared namespace")
            if isinstance(entry, DidEntry):
                found[did] = identity, values = self._shared_values(way, did, row, entry)
                wanted = compared_values(entry)
                names = sorted(wanted.keys() | values.keys())
                wrong = [field for field in names if not agree(field, wanted.get(field), values.get(field))]
                if identity != entry.identity:
                    wrong.append("size or checksum")
                if (wrong or troubles.is_held_back(did)) and not troubles.is_withheld(causes, did):
                    troubles.add_fields(causes, did, wrong, isinstance(row, NoJsonEntry))
        return found

    def _shared_values(self, way: str, did: Did, row: DidEntry, entry: DidEntry) -> tuple[Identity, dict[str, Any]]:
        """Returns what is compared of a row: at the home all that is not private, and elsewhere the
        fields that are shared."""
        values, wanted = compared_values(row), compared_values(entry)
        if way != AS_KEEPER or not self.is_own(did):
            parts = (None if there is None else here for here, there in zip(row.identity, entry.identity))
            return Identity._make(parts), {field: values[field] for field in values.keys() & wanted.keys()}
        for field, public in self._tx.private.public_values(row).items():
            if public is None and field in wanted:
                public = wanted[field]  # another instance has stated it
            if not agree(field, values[field], wanted.get(field)):
                values[field] = public
        return row.identity, {field: value for field, value in values.items() if value is not None}
