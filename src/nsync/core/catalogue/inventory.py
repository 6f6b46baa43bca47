"""Sums up what a public collection contains, and says who states that inventory (R7.9)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from operator import attrgetter
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.charter.charter import Charter
from nsync.core.namespace import codec, fields
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.fields import INVENTORY_DIGEST_BYTES, Identity, Inventory
from nsync.core.namespace.keys import Did, Fact


class InventorySum:
    """Adds up a collection and all that is in it, in any order."""

    def __init__(self) -> None:
        self._files = self._content = self._metadata = 0

    def add(self, link: Optional[Fact], did: Did, identity: Identity, values: Mapping[str, Any]) -> None:
        """Adds a DID with its attachment or constituent; the collection itself has none."""
        if link is not None:
            self._content += _digest((link, identity))
            if identity.type == fields.FILE:
                self._files += 1
        if values:
            self._metadata += _digest((did, sorted(values.items())))

    def inventory(self) -> Inventory:
        """Returns the sum."""
        return Inventory(self._files, _bytes(self._content), _bytes(self._metadata))


def added(parts: Iterable[Inventory]) -> Inventory:
    """Returns the sum of sums."""
    files = content = metadata = 0
    for part in parts:
        files += part.files
        content += int.from_bytes(part.content, "big")
        metadata += int.from_bytes(part.metadata, "big")
    return Inventory(files, _bytes(content), _bytes(metadata))


def is_compared(entry: Optional[Entry]) -> bool:
    """Tells whether this is the entry of a PUBLIC collection."""
    return isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC and entry.closed is not None


def inventory_author(charter: Charter, did: Did, entry: Optional[DidEntry]) -> Optional[str]:
    """Returns the instance that states the inventory: the one of the home that made the collection,
    or else the first one of the home."""
    names = sorted(
        instance.name
        for instance in charter.instances
        if not instance.is_closed and charter.is_home(instance, did.scope)
    )
    return entry.origin if entry is not None and entry.origin in names else next(iter(names), None)


def compared_values(entry: DidEntry) -> dict[str, Any]:
    """Returns the fields that are compared. A reopening changes no data."""
    if _COMPARED(entry) == _NOTHING:
        return {}
    values = entry.stated()
    values.pop(fields.CLOSED, None)
    return values


def values_as_in_rucio(entry: DidEntry) -> dict[str, Any]:
    """Returns the `compared_values` of an entry that a program has stated. Rucio gives some numbers
    of JSON another form, such as 1e16."""
    values = compared_values(entry)
    for field, value in values.items():
        if field == fields.OPENDATA_META or field.startswith(fields.JSON_PREFIX):
            values[field] = normal_json(value)
    return values


_COMPARED = attrgetter("opendata", "doi", "record", "opendata_meta", "monotonic", "hidden", "obsolete", "meta")
_NOTHING = _COMPARED(DidEntry(Identity(fields.FILE), origin="", closed=None, opendata=None, doi=None))


def _digest(value: Any) -> int:
    return int.from_bytes(blake2b(codec.pack(value), digest_size=INVENTORY_DIGEST_BYTES).digest(), "big")


def _bytes(total: int) -> bytes:
    """Returns a sum of digests. Unlike a hash of all, it does not depend on the order of rows."""
    return (total % (1 << 8 * INVENTORY_DIGEST_BYTES)).to_bytes(INVENTORY_DIGEST_BYTES, "big")
