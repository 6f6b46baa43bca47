"""Defines what can be asserted about a fact or one of its fields: types, limits and their checks
(R3.1, R6.5, R6.6).

A value is checked only for what could harm any reader: its type, its size, control characters.
Whether it fits the columns of a given Rucio is decided by the bridge there, which parks what does
not fit (R7.6). So a Rucio with wider columns does not cut off its log from the others. Fields that
this version does not know are stored as they are, and have no effect yet.

The checks take values as they are on the wire, and test the type of every part, because the codec
does not.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Callable, Final, Literal, NamedTuple, Optional

from nsync.core.namespace import codec
from nsync.core.namespace.canonical_json import check_json, check_json_object
from nsync.errors import RejectedSegment

SCOPE, DID, ATTACHMENT, CONSTITUENT, RSE, REPLICA, ATTRIBUTE = range(1, 8)
"""The tags that keys begin with on the wire."""

TEXT_CHARS_MAX = 255
NAME_CHARS_MAX = 1024
PATH_CHARS_MAX = 1024
PROTOCOLS_MAX = 16
ATTRIBUTES_MAX = 64
BYTES_MAX = 1 << 50
"""How many bytes a file may have: 1 PiB. The sizes of thousands of files still add up within
the 63 bits of Rucio's columns."""
EVENTS_MAX = 1 << 50
"""How many events a file may have, for the same reason."""
NUMBER_MAX = (1 << 63) - 1
"""The greatest number that a BIGINT column can store."""
INTEGER_MAX = (1 << 31) - 1
"""The same for an INTEGER column, such as that of Rucio's record ids. Logs allow greater ones."""

ADLER32_BYTES = 4
MD5_BYTES = 16
GUID_BYTES = 16
INVENTORY_DIGEST_BYTES = 16

DidType = Literal["FILE", "DATASET", "CONTAINER"]
"""The types of DIDs, by Rucio's names."""
# The same by Rucio's letters.
FILE: Final = "F"
DATASET: Final = "D"
CONTAINER: Final = "C"

OpenDataState = Literal["PUBLIC", "SUSPENDED"]
"""The open-data states that are shared. A draft is an entry without a state."""
PUBLIC: Final = "PUBLIC"
SUSPENDED: Final = "SUSPENDED"

ReplicaState = Literal["AVAILABLE", "BAD", "TEMPORARY_UNAVAILABLE"]
"""The states that a shared replica can have."""
STATES = AVAILABLE, BAD, TEMPORARY_UNAVAILABLE = "AVAILABLE", "BAD", "TEMPORARY_UNAVAILABLE"
"""The states of a replica that concern other instances. A replica without a state is
AVAILABLE.

BAD and TEMPORARY_UNAVAILABLE are decisions of the storage's owner about a replica that stays in the
namespace. Nobody should read it there now, and it can become available again without a new path.
COPYING and UNAVAILABLE are not replicas yet, and BEING_DELETED is no longer one. These are steps of
local transfers and deletions, and the Assert and the Retract of the Replica express them.
"""

CLOSED = "closed"
"""Field of a Did: True if it is closed, False if it is open."""
OPENDATA = "opendata"
"""Field of a Did: PUBLIC or SUSPENDED."""
DOI = "doi"
"""Field of a Did: its DOI."""
RECORD = "record"
"""Field of a Did: the number of its record in the open-data portal."""
OPENDATA_META = "opendata_meta"
"""Field of a Did: the whole open-data document, as canonical JSON. Rucio replaces the document as a
whole, and a mixture of two might be wrong for both."""
MONOTONIC, HIDDEN, OBSOLETE = "monotonic", "hidden", "obsolete"
"""Fields of a Did: flags."""
PROTOCOLS = "protocols"
"""Field of an Rse, in logs of 0.2.0: a tuple of Protocol."""
ATTRIBUTES = "attributes"
"""Field of an Rse, in logs of 0.2.0: a sorted tuple of (key, value) pairs."""
STORAGE = "storage"
"""Field of an Rse: all that a client from outside sees of it (`storage`)."""
STATE = "state"
"""Field of a Replica: AVAILABLE, BAD or TEMPORARY_UNAVAILABLE."""
ATTACHABLE = "attachable"
"""Field of a Scope: False hides each attachment of its DIDs whose author had seen this mark
(R5.5)."""
JSON_PREFIX = "json."
"""Prefix of fields of a Did: `json.<key>` has that key of its JSON metadata, as canonical
JSON."""
LARGE_PREFIX = "large."
"""Prefix of fields of a Did that carry values too large for their own field (`large_values`)."""
WITHDRAWN = "withdrawn"
"""Field of a Did: its home has taken it back on purpose (`store.catalogue.withdrawals`)."""
MIXED = "mixed"
"""Field of a Did: True if its home lets this container show both datasets and containers (R6.1)."""
INVENTORY = "inventory"
"""Field of a Did: what the Rucio of its home has in this public collection (`Inventory`).

This field, STORAGE, WITHDRAWN, MIXED and those with LARGE_PREFIX are not checked on arrival. nsync
0.2.0 accepts any value for them, and all nodes must accept the same logs. A value of another form
has no effect.
"""


class Identity(NamedTuple):
    """What a DID name stands for, for ever (R3.6). Checksums are raw bytes, so that each has
    only one form."""

    type: Literal["F", "D", "C"]
    """The type: "F" for a file, "D" for a dataset, or "C" for a container."""
    size: Optional[int] = None
    """The size of a file in bytes; None for a collection."""
    adler32: Optional[bytes] = None
    """The Adler-32 checksum, 4 bytes; None if there is none."""
    md5: Optional[bytes] = None
    """The MD5 checksum, 16 bytes; None if there is none."""

    def agrees(self, other: Identity) -> bool:
        """Tells whether both can be the same content: they are equal wherever both have a value."""
        pairs = ((self.size, other.size), (self.adler32, other.adler32), (self.md5, other.md5))
        return self.type == other.type and all(a is None or b is None or a == b for a, b in pairs)

    def __str__(self) -> str:
        parts = {"F": "file", "D": "dataset", "C": "container"}[self.type]
        if self.size is not None:
            parts += f" of {self.size} bytes"
        if self.adler32 is not None:
            parts += f", adler32 {self.adler32.hex()}"
        return parts + (f", md5 {self.md5.hex()}" if self.md5 is not None else "")


class Inventory(NamedTuple):
    """Sums up what a Rucio has in a collection, at any depth (R7.9)."""

    files: int
    content: bytes
    """The digest of all attachments and constituents, each with the identity of its child."""
    metadata: bytes
    """The digest of the shared fields of the collection and of all that is in it."""
    lacks: str = ""
    """Why the home cannot share all of it, as a code; empty if it can."""

    def agrees(self, other: Inventory) -> bool:
        """Tells whether both sum up the same rows, whatever they lack."""
        return self.files == other.files and self.content == other.content and self.metadata == other.metadata


def inventory_in(value: Any) -> Optional[Inventory]:
    """Returns the inventory that a statement has as its value; None if it has another form. Later
    versions may add parts at the end."""
    if not isinstance(value, tuple) or tuple(map(type, value[:4])) != (int, bytes, bytes, str):
        return None
    inventory = Inventory(*value[:4])
    is_valid = inventory.files >= 0 and len(inventory.content) == len(inventory.metadata) == INVENTORY_DIGEST_BYTES
    return inventory if is_valid and _CODE.fullmatch(inventory.lacks) else None


_CODE = re.compile("[a-z-]{0,32}")


class Protocol(NamedTuple):
    """Says in logs of 0.2.0 how an RSE can be read. `lan`, `wan` and `tpc` are priorities from
    1 on. That release says None for "off" and for Rucio's 0."""

    scheme: str
    hostname: str
    port: int
    prefix: str
    impl: str
    lan: Optional[int]
    wan: Optional[int]
    tpc: Optional[int]


Check = Callable[[Any], None]
"""Raises RejectedSegment for a value that could harm a reader."""

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def check_text(value: Any, what: str, chars_max: int) -> None:
    """Raises RejectedSegment unless `value` is a text of 1 to `chars_max` characters without
    control characters."""
    if type(value) is not str or not 0 < len(value) <= chars_max:
        raise RejectedSegment(f"{show(value)} is no {what}: it needs 1 to {chars_max} characters")
    if not value.isprintable() and _CONTROL.search(value):
        raise RejectedSegment(f"{what} {show(value)} has a control character")


def is_text(value: str, chars_max: int) -> bool:
    """Tells whether `check_text` accepts `value`."""
    return 0 < len(value) <= chars_max and not _CONTROL.search(value)


def require(condition: bool, value: Any, what: str) -> None:
    """Raises RejectedSegment unless `condition`."""
    if not condition:
        raise RejectedSegment(f"{show(value)} is not {what}")


def show(value: Any) -> str:
    """Returns `value` as text, cut to a length that fits a log line."""
    text = repr(value)
    return text if len(text) <= 120 else text[:117] + "..."


def _text(chars_max: int = TEXT_CHARS_MAX, what: str = "text") -> Check:
    return lambda value: check_text(value, what, chars_max)


def _number(low: int, high: int) -> Check:
    what = f"a number from {low} to {high}"
    return lambda value: require(type(value) is int and low <= value <= high, value, what)


def _flag(what: str = "true or false") -> Check:
    return lambda value: require(type(value) is bool, value, what)


def _bytes(length: int) -> Check:
    return lambda value: require(type(value) is bytes and len(value) == length, value, f"{length} bytes")


def _one_of(*values: str) -> Check:
    return lambda value: require(value in values, value, " or ".join(values))


def _true(of: str) -> Check:
    return lambda value: require(value is True, value, f"the value of {of}, which is true")


def _identity(value: Any) -> None:
    require(type(value) is tuple and len(value) == 4 and type(value[0]) is str, value, "an identity")
    kind, size, adler32, md5 = value
    if kind != FILE:
        require(kind in (DATASET, CONTAINER), value, "an identity")
        require(size is adler32 is md5 is None, value, "an identity: a collection has no bytes or checksums")
        return
    require(type(size) is int and 0 <= size <= BYTES_MAX, value, "an identity: a file has a size")
    require(
        adler32 is None or (type(adler32) is bytes and len(adler32) == ADLER32_BYTES),
        value,
        "an identity: adler32 is 4 bytes",
    )
    require(md5 is None or (type(md5) is bytes and len(md5) == MD5_BYTES), value, "an identity: md5 is 16 bytes")


def _protocols(value: Any) -> None:
    require(type(value) is tuple and len(value) <= PROTOCOLS_MAX, value, f"at most {PROTOCOLS_MAX} protocols")
    for item in value:
        _protocol(item)


def _protocol(value: Any) -> None:
    require(type(value) is tuple and len(value) == len(Protocol._fields), value, "a protocol")
    protocol = Protocol(*value)
    for text in (protocol.scheme, protocol.impl):
        check_text(text, "protocol field", NAME_CHARS_MAX)
    for text in (protocol.hostname, protocol.prefix):
        require(type(text) is str and len(text) <= NAME_CHARS_MAX and not _CONTROL.search(text), value, "a protocol")
    require(type(protocol.port) is int and 0 <= protocol.port < 1 << 16, value, "a protocol: its port is 0 to 65535")
    for priority in (protocol.lan, protocol.wan, protocol.tpc):
        require(
            priority is None or (type(priority) is int and 0 <= priority < 1 << 16),
            value,
            "a protocol: priorities are small numbers",
        )


def _attributes(value: Any) -> None:
    require(type(value) is tuple and len(value) <= ATTRIBUTES_MAX, value, f"at most {ATTRIBUTES_MAX} attributes")
    for pair in value:
        require(type(pair) is tuple and len(pair) == 2, pair, "a pair of key and value")
        check_text(pair[0], "attribute", TEXT_CHARS_MAX)
        check_text(pair[1], "attribute value", TEXT_CHARS_MAX)
    require(list(value) == sorted(set(value)), value, "sorted attributes")


def check_doi(value: Any) -> None:
    """Raises RejectedSegment unless `value` is a DOI that Rucio and the logs can store."""
    check_text(value, "DOI", TEXT_CHARS_MAX)
    require(_DOI.fullmatch(value) is not None, value, "a DOI")


_DOI = re.compile(r"10\.\d{4,9}/[-._;()/:A-Za-z0-9]+", re.ASCII)
"""The form of a DOI, as Rucio's core/opendata.py checks it."""

FILE_IDENTITY: Mapping[str, Check] = {
    "bytes": _number(0, BYTES_MAX),
    "adler32": _bytes(ADLER32_BYTES),
    "md5": _bytes(MD5_BYTES),
}
"""The columns of Rucio's `dids` that have the identity of a file, in the order of
Identity."""

METADATA: Mapping[str, Check] = {
    "events": _number(0, EVENTS_MAX),
    "guid": _bytes(GUID_BYTES),
    "project": _text(),
    "datatype": _text(),
    "run_number": _number(-NUMBER_MAX, NUMBER_MAX),
    "stream_name": _text(),
    "prod_step": _text(),
    "version": _text(),
    "campaign": _text(),
    "task_id": _number(-NUMBER_MAX, NUMBER_MAX),
    "panda_id": _number(-NUMBER_MAX, NUMBER_MAX),
    "lumiblocknr": _number(-NUMBER_MAX, NUMBER_MAX),
    "provenance": _text(),
    "phys_group": _text(),
    "transient": _flag(),
}
"""The metadata columns of Rucio's `dids` that have fields of their own, by their names there.

This list is part of log 1, and never changes: a released node refuses a sheet with another column,
and all that follows it. Further columns are shared by `rucio_access.host.later_columns`.

Some columns are not shared, since they follow from shared facts: bytes, adler32, md5 (identity);
length, and bytes and events of collections (content); is_archive, constituent (constituents);
availability, complete (replicas). Others are not shared, since each instance has its own: account,
suppressed, is_new, purge_replicas, expired_at, eol_at, accessed_at, access_cnt, closed_at,
deleted_at.
"""

_FACTS: Mapping[int, Check] = {
    SCOPE: _true("Scope"),
    DID: _identity,
    ATTACHMENT: _true("Attachment"),
    CONSTITUENT: _true("Constituent"),
    RSE: _true("Rse"),
    REPLICA: _text(PATH_CHARS_MAX, "path"),
}

_FIELDS: Mapping[tuple[int, str], Check] = {
    (SCOPE, ATTACHABLE): _flag(),
    (DID, CLOSED): _flag("true (closed) or false (open)"),
    (DID, MONOTONIC): _flag(),
    (DID, HIDDEN): _flag(),
    (DID, OBSOLETE): _flag(),
    (DID, OPENDATA): _one_of(PUBLIC, SUSPENDED),
    (DID, DOI): check_doi,
    (DID, RECORD): _number(0, NUMBER_MAX),
    (DID, OPENDATA_META): check_json_object,
    **{(DID, name): check for name, check in METADATA.items()},
    (RSE, PROTOCOLS): _protocols,
    (RSE, ATTRIBUTES): _attributes,
    (REPLICA, STATE): _one_of(*STATES),
}


def check_value(key: tuple[Any, ...], value: Any) -> None:
    """Raises RejectedSegment for a value that nobody may assert about the checked wire key
    `key`."""
    tag = key[0]
    if tag != ATTRIBUTE:
        _FACTS[tag](value)
        return
    field, of = key[1], key[2]
    check = _FIELDS.get((of, field))
    if check is not None:
        check(value)
    elif of == DID and field.startswith(JSON_PREFIX):
        check_json(value)
    else:
        require(value is not None, value, f"a value of field {show(field)}")
        codec.check(value, f"field {show(field)}", depth=2)  # 2: the value is in a statement, which is in an op


def typed(key: tuple[Any, ...], value: Any) -> Any:
    """Returns the checked `value` as a named tuple, if its parts have names."""
    if key[0] == DID:
        return Identity._make(value)
    if key[:3] == (ATTRIBUTE, PROTOCOLS, RSE):
        return tuple(Protocol._make(protocol) for protocol in value)
    return value
