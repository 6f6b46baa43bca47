"""Writes charters and manifests for tests, with any root keys and on any line."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from functools import cache, reduce
from typing import Any

from nsync.core.charter.charter import Charter
from nsync.core.charter.documents import CHARTER, Document, charter_body, key_entry, new_charter, new_manifest
from nsync.signing import SigningKey


@cache
def key(name: str) -> SigningKey:
    """Returns the same key for the same name."""
    return SigningKey(hashlib.sha256(name.encode()).digest())


def listed(name: str, root: SigningKey | None = None, **more: Any) -> dict[str, Any]:
    """Returns the charter's entry of an organisation. By default its root is `key(name)`."""
    return {"name": name, "roots": [(root or key(name)).public.hex()], "threshold": 1, "scopes": [f"{name}."], **more}


def signed(document: Document, by: Iterable[SigningKey]) -> Document:
    return reduce(Document.with_signature, by, document)


def founded(name: str) -> Document:
    """Returns version 1 with one member, as `nsync init` makes it."""
    return new_charter("test", [listed(name)]).with_signature(key(name))


def after(before: Document, *entries: Mapping[str, Any], by: Iterable[SigningKey], **more: Any) -> Document:
    """Returns the version after `before`, in which `entries` are replaced or added."""
    organisations = {entry["name"]: entry for entry in (*before.body["organisations"], *entries)}
    body = {
        **before.body,
        "version": before.body["version"] + 1,
        "federation": charter_body(before).federation.hex(),
        "previous": before.hash.hex(),
        "organisations": [*organisations.values()],
    }
    return signed(Document(CHARTER, {**body, **more}, {}), by)


def naming(
    charter: Document, instance: str, named: SigningKey, by: SigningKey, number: int = 1, **more: Any
) -> Document:
    """Returns a manifest with one key, in the federation of `charter`."""
    federation = charter_body(charter).federation
    entry = {"name": instance, "url": "http://127.0.0.1:1", "keys": [key_entry(federation, instance, named)], **more}
    return new_manifest(federation, instance.partition("-")[0], number, [entry]).with_signature(by)


def false_line(first: Document, founder: SigningKey, victim: str, length: int) -> list[Document]:
    """Returns what a founder can sign alone: a line of `length` versions in which `victim` has
    another root key, and last a manifest that gives it `key("false key")`."""
    line, root = [first], key("false root")
    while len(line) < length:
        line.append(after(line[-1], listed(victim, root), by=[founder, root]))
    return [*line[1:], naming(first, f"{victim}-x", key("false key"), root, 99, rucio="https://127.0.0.1:1")]


def valid_keys(charter: Charter) -> set[bytes]:
    """Returns the public keys of which anything counts."""
    return {one.key for instance in charter.instances for one in instance.keys if one.ends != ()}
