"""Writes the relations by which the versions of a record lead to each other (R9.11).

nsync's entries name the other version by its DID, so they need no DOI. A curator's file does not
have them, so they stay when it replaces the document.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Optional

from nsync.records import forms
from nsync.records.relations import KEYS, NEWER, OLDER, Relation, relations_in
from nsync.records.true_names import TrueNames, is_named_after, mark_in, mark_of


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


def without_predecessors(document: Mapping[str, Any], but: Optional[str] = None) -> dict[str, Any]:
    """Returns the document without its older versions, except the one with the DID `but`."""
    others = set(predecessors_in(document)) - {but}
    kept = dict(document)
    for key in KEYS:
        if isinstance(entries := document.get(key), list) and entries:
            kept[key] = [entry for entry in entries if others.isdisjoint(predecessors_in({key: [entry]}))]
            if not kept[key]:
                del kept[key]
    return kept


def with_predecessor(document: Mapping[str, Any], did: str, doi: Optional[str]) -> dict[str, Any]:
    """Returns the document with `did` in the place of any other predecessor."""
    return with_version(without_predecessors(document, but=did), OLDER, did, doi)


def shared_files(record: str, document: Any, files: Iterable[str]) -> list[str]:
    """Returns those DIDs of an uploaded version that it has from an older one."""
    names = TrueNames(document)
    if names.folder is None or not predecessors_in(document):
        return []
    return sorted(file for file in files if not is_own_file(record, file, names.of(file.partition(":")[2])))


def is_own_file(record: str, file: str, path: str) -> bool:
    """Tells whether an upload of `record` has made the DID `file` for this true name."""
    (scope, dataset), (its_scope, name) = record.split(":", 1), file.split(":", 1)
    # A long name has lost its beginning, so only its hash tells.
    return its_scope == scope and (is_named_after(name, dataset) or mark_in(name) == mark_of(f"{dataset}/{path}"))
