"""Carries the values of a DID that do not fit their own field: in parts, in fields of their own
(R3.8).

A field has room for 60 000 bytes, and real open-data documents have ten times as many. nsync 0.2.0
refuses a wider value, and with it the rest of the log. It stores unknown fields unread. So a large
value of the field F is stated as

    large.ID.0, large.ID.1, …    (hash of the whole value, its next bytes)
    large.ID                     (F, hash of the whole value, number of parts)

Each part names the hash, so parts of two values cannot mix. The next value uses the same fields, so
old parts are never read again. The same way carries what is short and still does not fit: deep
JSON, whole numbers beyond 64 bits, and an empty text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b, sha256
from typing import Any, Callable, NamedTuple, Optional

from more_itertools import sliced

from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import json_problem
from nsync.core.namespace.keys import FIELD_CHARS_MAX, Attribute, Did
from nsync.core.namespace.ops import Assert, Retract, Statement

PART_BYTES = 60_000
"""How many bytes one part has. With the longest key it fits into an op."""
DOCUMENT_BYTES_MAX = 4 << 20
"""How many bytes an open-data document may have. The largest one of the CERN portal has 703
kB."""
VALUE_BYTES_MAX = 1 << 20
"""How many bytes a value of the JSON metadata may have: as many as all of a DID together."""
PARTS_MAX = DOCUMENT_BYTES_MAX // PART_BYTES + 1

TEXT_COLUMNS = ("campaign", "datatype", "phys_group", "prod_step", "project", "provenance", "stream_name", "version")
"""The metadata columns that have a text."""

DOCUMENT_FIELD = f"{fields.LARGE_PREFIX}{fields.OPENDATA_META}"
"""Begins the fields of a large open-data document. They need the same verb as a small one."""


class LargeValue(NamedTuple):
    """Names a large value: the field that it is for, its SHA-256, and its number of parts."""

    field: str
    digest: bytes
    parts: int


class StoredPart:
    """Stands for the bytes of a part, which are read only when its value is joined."""

    def __init__(self, read: Callable[[], bytes]) -> None:
        self.read = read

    def __eq__(self, other: object) -> bool:
        return self.read() == (other.read() if isinstance(other, StoredPart) else other)

    def __hash__(self) -> int:
        return hash(self.read())


def is_part(value: Any) -> bool:
    """Tells whether a value has the form of a part."""
    return type(value) is tuple and tuple(map(type, value)) in ((bytes, bytes), (bytes, StoredPart))


def can_be_large(field: str) -> bool:
    """Tells whether `field` can have a large value."""
    return field == fields.OPENDATA_META or field.startswith(fields.JSON_PREFIX) or field in TEXT_COLUMNS


def large_field(field: str) -> str:
    """Returns the field that names the large value of `field`. The name of a JSON key can fill a
    whole field, so it is hashed."""
    if field == fields.OPENDATA_META:
        return DOCUMENT_FIELD
    return f"{fields.LARGE_PREFIX}{blake2b(field.encode(), digest_size=16).hexdigest()}"


def value_problem(field: str, text: str) -> Optional[str]:
    """Says why `text` cannot be a large value of `field`; None if it can."""
    if field in TEXT_COLUMNS:
        return None if text == "" else "it is not empty"
    is_document = field == fields.OPENDATA_META
    if is_document and not text.startswith("{"):
        return "it is no JSON object"
    return json_problem(text, DOCUMENT_BYTES_MAX if is_document else VALUE_BYTES_MAX)


def statements(did: Did, field: str, text: str) -> list[Statement]:
    """Returns the statements that give `field` this large value, in order. Each takes an op.

    Nodes that know no large values keep the value before. For an empty text they show none.
    """
    raw, name = text.encode(), large_field(field)
    digest = sha256(raw).digest()
    parts = [Assert(Attribute(did, f"{name}.{n}"), (digest, part)) for n, part in enumerate(sliced(raw, PART_BYTES))]
    cleared = [] if text else [Retract(Attribute(did, field))]
    return [*cleared, *parts, Assert(Attribute(did, name), (field, digest, len(parts)))]


def named_by(field: str, value: Any) -> Optional[LargeValue]:
    """Returns the large value that a statement about `field` names; None if it names none."""
    if type(value) is not tuple or tuple(map(type, value)) != (str, bytes, int):
        return None
    large = LargeValue(*value)
    if not can_be_large(large.field) or not 0 <= large.parts <= PARTS_MAX or large_field(large.field) != field:
        return None
    return large if fields.is_text(large.field, FIELD_CHARS_MAX) else None


def joined(
    large: LargeValue, values_of: Callable[[str], Iterable[Any]], document: Optional[str] = None
) -> Optional[str]:
    """Returns the text of a large value; None unless it is whole and valid. `values_of` gives what
    its author states about a field. `document` is an open-data document that is known to be
    valid."""
    name = large_field(large.field)
    raw = b"".join(_part(large.digest, list(values_of(f"{name}.{n}"))) for n in range(large.parts))
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        return None
    if sha256(raw).digest() != large.digest:
        return None
    if large.field == fields.OPENDATA_META and text == document:
        return text
    return text if value_problem(large.field, text) is None else None


def _part(digest: bytes, values: Sequence[Any]) -> bytes:
    part = next((raw for part_digest, raw in filter(is_part, values) if part_digest == digest), b"")
    return part.read() if isinstance(part, StoredPart) else part
