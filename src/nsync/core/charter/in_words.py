"""Says in words all that a first charter or a manifest holds, for the person who signs it (R5.1).

Each function names the fields that its words cover, and shows all others as JSON. So a file that
was changed on its way to an offline key can hide nothing. `differences` describes the later
versions of a charter.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Optional

from nsync.common.wording import quoted
from nsync.core.charter.documents import Document, manifest_body

_Row = tuple[str, str]
"""A label and its value."""


def founding(charter: Document) -> list[str]:
    """Describes version 1 of a charter."""
    lines = [line for entry in charter.body["organisations"] for line in organisation(entry)]
    lines += map(_line, _other_fields(charter.body, "format", "name", "version", "organisations"))
    return [f"You are founding the federation {charter.body['name']!r}, id {charter.hash.hex()}:", *lines]


def organisation(entry: Mapping[str, Any]) -> list[str]:
    """Describes the entry of an organisation in a charter."""
    rows = [("organisation", entry["name"])]
    rows += [("scopes", f"{quoted(prefix)}*  (this prefix can never be removed)") for prefix in entry["scopes"]]
    rows += [("DOIs", f"{quoted(prefix)}*") for prefix in entry.get("dois", ())]
    rows += [("root key", quoted(root)) for root in entry["roots"]]
    if entry["threshold"] != 1:
        rows.append(("a vote needs", f"{entry['threshold']} of these keys"))
    rows += _other_fields(entry, "name", "scopes", "dois", "roots", "threshold")
    return list(map(_line, rows))


def manifest(before: Optional[Document], after: Document) -> list[str]:
    """Describes a whole manifest, and marks what differs from the one `before` it."""
    new = _manifest_rows(after)
    old = new if before is None else _manifest_rows(before)
    body = manifest_body(after)
    lines = [f"You list the instances of {body.organisation} for all members (manifest {body.number}):"]
    for name in {**new, **old}:
        new_rows, old_rows = new.get(name, []), old.get(name, [])
        lines += [_line(row) + ("" if row in old_rows else "  (NEW)") for row in new_rows]
        lines += [f"{_line(row)}  (REMOVED)" for row in old_rows if row not in new_rows]
    return lines


def _manifest_rows(document: Document) -> dict[str, list[_Row]]:
    """Returns the rows of each instance by its name, and last those of the manifest itself."""
    body, rows = manifest_body(document), {}
    for instance, entry in zip(body.instances, document.body["instances"]):
        own = [("instance", instance.name), ("node at", quoted(instance.url))]
        if instance.rucio:
            own.append(("Rucio at", instance.rucio))
        for key, key_entry in zip(instance.keys, entry["keys"]):
            own.append(("node's key", key.key.hex() if key.ends is None else f"{key.key.hex()} {key.state_text()}"))
            own += _other_fields(key_entry, "key", "ends", "signature")  # by its signature the key agrees to this
        own += [("TLS pin", pin.hex()) for pin in instance.tls]
        rows[instance.name] = [*own, *_other_fields(entry, "name", "url", "rucio", "keys", "tls")]
    others = _other_fields(document.body, "format", "federation", "organisation", "number", "instances")
    return {**rows, "": [("federation id", body.federation.hex()), *others]}


def _other_fields(fields: Mapping[str, Any], *described: str) -> Iterator[_Row]:
    for name in sorted(fields.keys() - described):
        yield "further field", f"{json.dumps(name)} = {json.dumps(fields[name], sort_keys=True)}"


def _line(row: _Row) -> str:
    label, value = row
    return f"  {label + ':':<15}{value}"
