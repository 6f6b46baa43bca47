"""Defines what the catalogue shows: one entry for each fact, and the conflicts that the rules
report."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timezone
from itertools import starmap
from operator import attrgetter
from typing import Any, NamedTuple, Optional, Union

from nsync.core.namespace import fields
from nsync.core.namespace.fields import DidType, Identity, OpenDataState
from nsync.core.namespace.keys import Fact, Wire, typed_key
from nsync.core.namespace.storage import StorageProtocol
from nsync.crdt import Slot
from nsync.crdt.clock import Stamp

FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_TYPE_NAMES: dict[str, DidType] = {fields.FILE: "FILE", fields.DATASET: "DATASET", fields.CONTAINER: "CONTAINER"}


class ScopeEntry(NamedTuple):
    """Describes a shared scope, with the name of its home. `marks` are the statements that make it
    not attachable, each as author and seq (R5.5)."""

    home: str
    marks: tuple[tuple[bytes, int], ...] = ()


class DidEntry(NamedTuple):
    """Describes a shared DID."""

    identity: Identity
    """The type, size and checksums, which never change."""
    origin: str
    """The instance that first published this identity."""
    closed: Optional[bool]
    """Whether a collection is closed; None for a file."""
    opendata: Optional[OpenDataState]
    """Its own open-data state: "PUBLIC", "SUSPENDED" or None. The content of a collection does not
    inherit it."""
    doi: Optional[str]
    """The DOI; None if it has none."""
    record: Optional[int] = None
    """The record id in the open-data portal."""
    opendata_meta: Optional[str] = None
    """The open-data document as JSON text. `document` has it as a dict."""
    monotonic: bool = False
    """Rucio's flag `monotonic`: content cannot be detached."""
    hidden: bool = False
    """Rucio's flag `hidden`, which is unrelated to `nsync did hide`."""
    obsolete: bool = False
    """Rucio's flag `obsolete`."""
    meta: tuple[tuple[str, Any], ...] = ()
    """Rucio's metadata columns and the JSON keys, sorted. `metadata` has them as a dict."""
    content: str = ""
    """For a container, the types of its attachments: "D", "C" or both. Of both, only the first is
    in the catalogue, unless its home's Rucio has both in it (R6.1). Empty for other DIDs."""
    inventory: Optional[fields.Inventory] = None
    """What the Rucio of its home has in this public collection, if the home has published that."""

    @property
    def did_type(self) -> DidType:
        """Returns "FILE", "DATASET" or "CONTAINER"."""
        return _TYPE_NAMES[self.identity.type]

    @property
    def size(self) -> Optional[int]:
        """Returns the bytes of a file."""
        return self.identity.size

    @property
    def adler32(self) -> Optional[str]:
        """Returns the adler32 of a file, in hexadecimal digits."""
        return None if self.identity.adler32 is None else self.identity.adler32.hex()

    @property
    def md5(self) -> Optional[str]:
        """Returns the md5 of a file, in hexadecimal digits."""
        return None if self.identity.md5 is None else self.identity.md5.hex()

    @property
    def metadata(self) -> dict[str, Any]:
        """Returns the columns, flags and JSON keys that are set, as plain values. A JSON key with
        the name of a column keeps its prefix "json."."""
        flags = {flag: True for flag in FLAGS if getattr(self, flag)}
        return {**flags, **dict(starmap(plain_field, self.meta))}

    @property
    def document(self) -> dict[str, Any]:
        """Returns the open-data document; empty if there is none."""
        return dict(json.loads(self.opendata_meta or "{}"))

    def __repr__(self) -> str:
        """Shows what is set, as plain values. The document can be large, so it is cut."""
        named = [f"{name}={value!r}" for name in _SHOWN if (value := getattr(self, name)) not in (None, {})]
        document = [] if self.opendata_meta is None else [f"document={fields.show(self.document)}"]
        return f"DidEntry({', '.join(named + document)})"

    def stated(self) -> dict[str, Any]:
        """Returns the value of each field that a row of Rucio stands for, and that has one. A flag
        that is false is no value."""
        values = {field: value for field, value in self.meta if value is not False}
        own = zip(_STATED, _stated_values(self))
        values.update((field, value) for field, value in own if value is not None and value is not False)
        return values

    def with_values(self, values: Mapping[str, Any]) -> DidEntry:
        """Returns this entry with other values for some fields; None takes a value away."""
        own = {field: value for field, value in values.items() if field in _STATED}
        own.update({flag: bool(own[flag]) for flag in own if isinstance(getattr(self, flag), bool)})
        meta = {**dict(self.meta), **{field: value for field, value in values.items() if field not in own}}
        return self._replace(meta=tuple(sorted(pair for pair in meta.items() if pair[1] is not None)), **own)


def plain_field(field: str, value: Any) -> tuple[str, Any]:
    """Returns the name and the value of a field as the properties of `DidEntry` give them."""
    if field == fields.OPENDATA_META:
        return "document", json.loads(value)
    key = field.removeprefix(fields.JSON_PREFIX)
    if key == field:
        return key, value.hex() if isinstance(value, bytes) else value
    return field if key in fields.METADATA or key in FLAGS else key, json.loads(value)


_SHOWN = ("did_type", "origin", "size", "adler32", "md5", "closed", "opendata", "doi", "record", "metadata")
_STATED = ("closed", "opendata", "doi", "record", "opendata_meta", "monotonic", "hidden", "obsolete")
"""The fields of a DidEntry that have the names of their keys."""
_stated_values = attrgetter(*_STATED)

# These return groups of the fields of a DidEntry, so that millions of entries are compared quickly.
state_values = attrgetter("closed", "opendata", "doi", "record")
metadata_values = attrgetter("opendata_meta", "monotonic", "hidden", "obsolete", "meta")
changeable_values = attrgetter(*_STATED, "meta")
row_values = attrgetter("identity", "origin", *_STATED, "meta")
values_without_inventory = attrgetter(*(name for name in DidEntry._fields if name != "inventory"))


class AttachmentEntry(NamedTuple):
    """Says that an attachment is shown."""


class ConstituentEntry(NamedTuple):
    """Says that a file is shown in an archive."""


class RseEntry(NamedTuple):
    """Describes a storage element that its instance shares for reading, as a client from outside
    sees it."""

    protocols: tuple[StorageProtocol, ...]
    """The protocols by which other members can read the files."""
    attributes: tuple[tuple[str, str], ...]
    """The shared RSE attributes, as pairs of key and value."""


class ReplicaEntry(NamedTuple):
    """Describes a shown replica. `path` lies below the prefix of its RSE's protocols."""

    path: str
    state: str = fields.AVAILABLE


Entry = Union[ScopeEntry, DidEntry, AttachmentEntry, ConstituentEntry, RseEntry, ReplicaEntry]


def stated_entries(stated: Mapping[Wire, Any], origin: str) -> dict[Fact, Entry]:
    """Returns the entries of a new file of `origin`, if the catalogue shows all that one op states
    about it. `stated` has the value of each wire key."""
    entries: dict[Fact, Entry] = {}
    meta = {}
    for key, value in stated.items():
        # Each wire key begins with its tag. That of an attribute has the name of its field next.
        if key[0] == fields.ATTRIBUTE:
            meta[key[1]] = value
        elif key[0] == fields.REPLICA:
            entries[typed_key(key)] = ReplicaEntry(value)  # type: ignore[index]
        elif key[0] != fields.DID:
            entries[typed_key(key)] = AttachmentEntry() if key[0] == fields.ATTACHMENT else ConstituentEntry()  # type: ignore[index]
    (did,) = (key for key in stated if key[0] == fields.DID)
    identity = Identity._make(stated[did])
    entries[typed_key(did)] = DidEntry(identity, origin, None, None, None, meta=tuple(sorted(meta.items())))  # type: ignore[index]
    return entries


class Conflict(NamedTuple):
    """Tells which statement a rule overruled, and what resolves it. Winner and loser are texts:
    `instance: value`."""

    rule: str
    """The merge rule that decided, as a sentence."""
    winner: str
    """The statement that is in effect."""
    loser: str
    """The statement that was overruled."""
    resolve: str
    """What to do to resolve the conflict."""
    stamps: str = ""
    """When the statements were made, by their authors' clocks: `winner …, loser …`. The winner
    is left out if it is not a single statement."""
    winner_instance: str = ""
    """The instance that made the statement in effect; empty if that is not a single statement."""
    loser_instance: str = ""
    """The instance that made the overruled statement; empty if that is not a single statement."""
    loser_id: str = ""
    """Tells the overruled statement from the others of that instance. Its form may change."""


def stamps_of(winner: Optional[Slot], loser: Slot) -> str:
    """Returns the stamps of two statements as a conflict shows them."""
    said = f"loser {time_of(loser.stamp)}"
    return said if winner is None else f"winner {time_of(winner.stamp)}, {said}"


def time_of(stamp: Stamp) -> str:
    """Returns a stamp as text: UTC, with the logical part if there is one. A year beyond four
    digits is shown in milliseconds."""
    try:
        text = (
            datetime.fromtimestamp(stamp.ms // 1000, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S")
            + f".{stamp.ms % 1000:03}Z"
        )
    except (OverflowError, ValueError, OSError):
        text = f"{stamp.ms} ms"
    return f"{text}+{stamp.logical}" if stamp.logical else text


_KINDS: dict[int, type] = {
    fields.SCOPE: ScopeEntry,
    fields.DID: DidEntry,
    fields.ATTACHMENT: AttachmentEntry,
    fields.CONSTITUENT: ConstituentEntry,
    fields.RSE: RseEntry,
    fields.REPLICA: ReplicaEntry,
}


def entry_from_wire(fact: Fact, wire: tuple[Any, ...]) -> Entry:
    """Returns the entry of `fact` that was stored as the plain tuples `wire`."""
    entry: Entry = _KINDS[fact[0]](*wire)
    if isinstance(entry, DidEntry):
        inventory = entry.inventory and fields.Inventory(*entry.inventory)
        return entry._replace(identity=Identity(*entry.identity), inventory=inventory)
    if isinstance(entry, RseEntry):
        return entry._replace(protocols=tuple(StorageProtocol(*protocol) for protocol in entry.protocols))
    return entry
