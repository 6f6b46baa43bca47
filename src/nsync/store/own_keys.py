"""Remembers for which keys of its organisation this site has signed.

A copy of a root key makes the same signatures as the original. So only this record tells a key that
was listed here from one that was listed elsewhere. Signing a later manifest, which repeats all
keys, does not add them to the record.
"""

from __future__ import annotations

from sqlalchemy import Connection

from nsync.core.charter.charter import InstanceKey, organisation_of
from nsync.core.charter.documents import manifest_body
from nsync.core.charter.known_documents import KnownDocuments
from nsync.store import documents
from nsync.store.sql import named_values

_NAME = "keys listed here"


def record(connection: Connection, instance: str, key: bytes) -> None:
    """Adds a public key that this site has listed, or that its operator has confirmed."""
    keys = _recorded(connection, documents.known(connection), instance) | {key}
    value = " ".join(sorted(public.hex() for public in keys)).encode()
    if value != named_values.read(connection, _NAME):
        named_values.write(connection, _NAME, value)


def listed_elsewhere(connection: Connection, instance: str) -> dict[str, list[InstanceKey]]:
    """Returns the other keys of the organisation of `instance`, by their instances. A revoked key
    is among them unless all that it has signed is void, since a thief can revoke his own key."""
    known = documents.known(connection)
    organisation = documents.newest(connection).organisation(organisation_of(instance)) if len(known) else None
    if organisation is None:
        return {}
    recorded = _recorded(connection, known, instance)
    by_instance: dict[str, list[InstanceKey]] = {}
    for listed in organisation.instances:
        for key in listed.keys:
            if key.key not in recorded and key.ends != ():
                by_instance.setdefault(listed.name, []).append(key)
    return by_instance


def _recorded(connection: Connection, known: KnownDocuments, instance: str) -> set[bytes]:
    value = named_values.read(connection, _NAME)
    return _baseline(known, instance) if value is None else set(map(bytes.fromhex, value.decode().split()))


def _baseline(known: KnownDocuments, instance: str) -> set[bytes]:
    """Returns the keys with which a record begins, also after an upgrade: those of `instance`, and
    all in the manifest with which it has joined."""
    keys: set[bytes] = set()
    for manifest in known.manifests(organisation_of(instance)) if len(known) else ():
        by_instance = {listed.name: {key.key for key in listed.keys} for listed in manifest_body(manifest).instances}
        if instance in by_instance and not keys:
            keys.update(*by_instance.values())
        keys.update(by_instance.get(instance, ()))
    return keys
