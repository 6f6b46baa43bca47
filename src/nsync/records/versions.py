"""Reads and writes what the document of a new version says of its predecessor (R9.11).

Only the newer document has the link, under the key ADDED, where nsync puts what it adds to a
curator's document: `{"_nsync": {"predecessor": "atlas.open:v1"}}`. The link back and the DOIs are
derived when they are read, so a correction cannot leave a wrong copy behind.

Release 0.9.0 wrote an entry into the lists of relations of both documents instead. A curator's file
does not have these *copied links*, so they stay when it replaces the document.

A new version attaches the unchanged files of its predecessor. `shared_files` tells these from its
own files, by their names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Optional

from nsync.records import forms
from nsync.records.file_lists import ADDED, object_in, objects_in
from nsync.records.relations import KEYS, NEWER, OLDER, relations_in
from nsync.records.true_names import TrueNames, is_named_after, mark_in, mark_of

SUPERSEDES, BUILDS_ON = "predecessor", "builds_on"
"""The keys for the predecessor. The second is used if the publisher may not publish that record,
which then gets no link back."""
NO_PREDECESSOR = "none"
"""Stands in the place of a DID, to remove the link."""


def link_in(document: Any) -> dict[str, str]:
    """Returns the one of these keys that a document has, with its DID."""
    added = object_in(document, ADDED)
    return {key: added[key] for key in (SUPERSEDES, BUILDS_ON) if isinstance(added.get(key), str)}


def with_link(document: Mapping[str, Any], link: Mapping[str, str]) -> dict[str, Any]:
    """Returns the document with `link` in the place of its own."""
    if link == link_in(document):
        return dict(document)
    added = {key: value for key, value in object_in(document, ADDED).items() if key not in (SUPERSEDES, BUILDS_ON)}
    return {**document, ADDED: {**added, **link}}


def predecessor_of(document: Any) -> Optional[str]:
    """Returns the DID that an upload has named as the predecessor."""
    return next(iter([*link_in(document).values(), *(link["did"] for link in copied_links(document, OLDER))]), None)


def predecessors_in(document: Any) -> list[str]:
    """Returns the DIDs of all older versions, also those that a curator has written."""
    stated = [relation.did for relation in relations_in(document) if relation.did and relation.kind == OLDER]
    return list(dict.fromkeys([*link_in(document).values(), *stated]))


def copied_links(document: Any, *kinds: str) -> list[Mapping[str, Any]]:
    """Returns the copied links of these kinds."""
    return [entry for key in KEYS for entry in objects_in(document, key) if _is_copied(entry, kinds)]


def _is_copied(entry: Any, kinds: tuple[str, ...]) -> bool:
    """Tells a copied link from a curator's relation by its shape. Release 0.9.0 wrote exactly
    `type`, `did`, and either `doi` or a `title` that repeats the DID."""
    if not isinstance(entry, Mapping) or entry.get("type") not in kinds or not isinstance(entry.get("did"), str):
        return False
    return len(entry) == 3 and ("doi" in entry or entry.get("title") == entry["did"])


def with_copied_links(document: Mapping[str, Any], links: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the document with those of the links that it lacks. They are appended under the first
    of KEYS, the keys for relations, that has a list or nothing."""
    stated = {(relation.kind, relation.did) for relation in relations_in(document)}
    lacking = [link for link in links if (link["type"], link["did"]) not in stated]
    if not lacking:
        return dict(document)
    # A repository's document may have its list further down, as in `metadata`. The new list at the
    # top hides that one, so it repeats its entries. All else stays as the curator has written it.
    unwrapped = forms.in_plain_keys(document)
    for key in KEYS:
        if isinstance(entries := unwrapped.get(key) or [], list):  # Zenodo's `relations` is an object, and stays
            return {**document, key: [*entries, *lacking]}
    return dict(document)


def changing_copied_links(document: Mapping[str, Any], change: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the document with `change` of each copied link. None takes the link out."""
    changed = dict(document)
    for key in KEYS:
        if isinstance(entries := document.get(key), list) and entries:
            changed[key] = []
            for entry in entries:
                if not _is_copied(entry, (OLDER, NEWER)):
                    changed[key].append(entry)
                elif (link := change(entry)) is not None:
                    changed[key].append(link)
            if not changed[key]:
                del changed[key]
    return changed


def shared_files(record: str, document: Any, files: Iterable[str]) -> list[str]:
    """Returns those DIDs of an uploaded version that it has from an older one."""
    names = TrueNames(document)
    # Each upload stores a base folder. Without one, names do not tell who has made the files.
    if names.folder is None or not predecessors_in(document):
        return []
    return sorted(file for file in files if not is_own_file(record, file, names.of(file.partition(":")[2])))


def is_own_file(record: str, file: str, path: str) -> bool:
    """Tells whether an upload of `record` has made the DID `file` for this true name.

    An upload of atlas.open:v2 gives `a/b.root` the name `v2--a--b.root`. If such a name is too
    long, its beginning is replaced by a *mark*, the hash of `v2/a/b.root`. Then only that tells.
    """
    (scope, dataset), (its_scope, name) = record.split(":", 1), file.split(":", 1)
    return its_scope == scope and (is_named_after(name, dataset) or mark_in(name) == mark_of(f"{dataset}/{path}"))
