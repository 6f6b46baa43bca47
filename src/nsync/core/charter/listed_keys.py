"""Finds the keys and revocations that a manifest has stated, and that do not count (R5.1).

an unlisted key        only replaced root keys, or those of another line, have named it
a lapsed revocation    the manifest in effect lacks it, as when two were signed at the same time
"""

from __future__ import annotations

from collections.abc import Iterable

from nsync.core.charter.charter import InstanceKey
from nsync.core.charter.documents import Document, manifest_body
from nsync.core.charter.known_documents import KnownDocuments


def unlisted_keys(known: KnownDocuments, organisation: str) -> set[bytes]:
    """Returns the public keys that were named for `organisation`, and not by its newest roots."""
    named = {key.key for key in _keys(known.manifests(organisation))}
    return named - {key.key for key in _keys(known.counted_manifests(organisation))}


def lapsed_revocations(known: KnownDocuments, organisation: str) -> list[InstanceKey]:
    """Returns the keys that are valid again, each with the positions of its last revocation."""
    manifests = known.counted_manifests(organisation)
    revoked = {key.key: key for key in _keys(manifests) if key.ends is not None}
    still_revoked = {key.key for key in _keys(manifests[-1:]) if key.ends is not None}
    return [key for public, key in revoked.items() if public not in still_revoked]


def _keys(manifests: Iterable[Document]) -> list[InstanceKey]:
    return [key for manifest in manifests for instance in manifest_body(manifest).instances for key in instance.keys]
