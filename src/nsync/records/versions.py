"""Writes the relations by which the versions of a record lead to each other (R9.11).

nsync's entries name the other version by its DID, so they need no DOI. A curator's file does not
have them, so they stay when it replaces the document.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Optional

from nsync.records import forms
from nsync.records.relations import KEYS, NEWER, OLDER, Relation, relations_in


def versions_in(document: Any) -> list[Relation]:
    """Returns the older and newer versions that a document names by their DIDs."""
    return [relation for relation in relations_in(document) if relation.did and relation.kind in (OLDER, NEWER)]


def predecessors_in(document: Any) -> list[str]:
    """Returns the DIDs of the older ones."""
    return [version.did for version in versions_in(document) if version.kind == OLDER]


def with_version(document: Mapping[str, Any], kind: str, did: str, doi: Optional[str]) -> dict[str, Any]:
    """Returns the document with a relation to another version, unless it has that."""
    if any((version.kind, version.did) == (kind, did) for version in versions_in(document)):
        return dict(document)
    # Released servers find a record only by its DOI, and otherwise show the title.
    entry = {"type": kind, "did": did, **({"doi": doi} if doi else {"title": did})}
    plain = forms.in_plain_keys(document)
    for key in KEYS:  # Zenodo has an object under the first
        if isinstance(entries := plain.get(key) or [], list):
            return {**document, key: [*entries, entry]}
    return dict(document)


def with_versions_of(stored: Any, document: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a document that replaces `stored`, with the versions that this names."""
    kept = dict(document)
    for version in versions_in(stored):
        kept = with_version(kept, version.kind, version.did, version.doi)
    return kept


def with_predecessor(document: Mapping[str, Any], did: str, doi: Optional[str]) -> dict[str, Any]:
    """Returns the document with `did` in the place of any other predecessor."""
    others = set(predecessors_in(document)) - {did}
    kept = dict(document)
    for key in KEYS:
        if isinstance(entries := document.get(key), list):
            kept[key] = [entry for entry in entries if others.isdisjoint(predecessors_in({key: [entry]}))]
    return with_version(kept, OLDER, did, doi)
