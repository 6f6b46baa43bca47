"""Makes the next version of a charter or manifest (R5.1)."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from nsync.core.charter import redactions
from nsync.core.charter.charter import AuthorId, Place, author_id
from nsync.core.charter.documents import CHARTER, MANIFEST, Document, new_manifest
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry, amended_members
from nsync.core.charter.quorum import Proposal
from nsync.core.charter.roots import awaits_review
from nsync.errors import ConfigError

Ends = Mapping[AuthorId, Sequence[Place]]
"""Stands for the last valid positions on the branches of each author's log."""

COPIED_ORDER_BYTES_MAX = 2 << 10
"""Up to which size an order of redaction is copied into the next version. Older releases copy any
field, and their votes count only for the same document. A copy has no effect, and takes room."""


def charter_with(known: KnownDocuments, entries: Iterable[ListedEntry]) -> Document:
    """Returns the next version of the charter, without signatures. `entries` replace those of the
    same organisations, or are added."""
    before = known.current_document()
    organisations = {listed["name"]: listed for listed in before.body["organisations"]}
    organisations.update({entry["name"]: entry for entry in entries})
    body = {
        **before.body,
        "version": before.body["version"] + 1,
        "federation": known.federation.hex(),
        "previous": before.hash.hex(),
        "organisations": list(organisations.values()),
    }
    if len(json.dumps(body.get(redactions.FIELD))) > COPIED_ORDER_BYTES_MAX:
        del body[redactions.FIELD]
    return Document(CHARTER, body, {})


def leaving(known: KnownDocuments, organisation: str, ends: Ends) -> ListedEntry:
    """Returns the entry of an organisation that leaves. `ends` are the last valid positions of its
    keys; a revoked key that is not among them keeps its own. Raises ConfigError if it is no member.
    """
    member = known.charter().organisation(organisation)
    if member is None or member.has_left:
        raise ConfigError(f"the charter has no member {organisation!r}; 'nsync charter show' lists them")
    (entry,) = (entry for entry in known.current_document().body["organisations"] if entry["name"] == organisation)
    left = [{"key": key.key.hex(), "ends": ends_json(ends.get(key.author, key.ends or ()))} for key in member.keys]
    return {**entry, "left": left}


def manifest_with(known: KnownDocuments, organisation: str, *entries: ListedEntry) -> Document:
    """Returns the next manifest of `organisation`, without signatures. `entries` replace those of
    the same instances, or are added. Raises ConfigError if that would confirm a thief's keys."""
    if awaits_review(known, organisation):
        raise ConfigError(
            f"a root key of {organisation} was stolen, so its manifest may be the thief's. First run 'nsync charter"
            f" roots {organisation} --root KEY --stolen'"
        )
    before = known.manifest(organisation)
    instances = {**instance_entries(known, organisation), **{entry["name"]: entry for entry in entries}}
    number = 1 + (before.body["number"] if before is not None else 0)
    return new_manifest(known.federation, organisation, number, instances.values())


def instance_entries(known: KnownDocuments, organisation: str) -> dict[str, dict[str, Any]]:
    """Returns what is in effect about each instance of `organisation`, by name.

    That includes the keys that the manifest in effect leaves out. They are valid, so they must be
    there to be revoked, and to outlive a change of the root keys.
    """
    manifests = known.counted_manifests(organisation)
    entries: dict[str, dict[str, Any]] = {}
    seen_keys: set[bytes] = set()
    for manifest in reversed(manifests):  # the newest mention of an instance or a key decides
        for instance in manifest.body["instances"]:
            keys = [dict(key) for key in instance["keys"] if bytes.fromhex(key["key"]) not in seen_keys]
            for key in keys:
                seen_keys.add(bytes.fromhex(key["key"]))
                if manifest is not manifests[-1]:  # only the manifest in effect revokes
                    key.pop("ends", None)
            entry = entries.setdefault(instance["name"], {**instance, "keys": []})
            entry["keys"] = keys + entry["keys"]  # older keys first, since the last one is in use
    return {name: entry for name, entry in entries.items() if entry["keys"]}


def instance_entry(known: KnownDocuments, name: str, organisation: str) -> dict[str, Any]:
    """Returns one of the `instance_entries`. Raises ConfigError if there is none for `name`."""
    entry = instance_entries(known, organisation).get(name)
    if entry is None:
        raise ConfigError(f"no manifest lists the instance {name!r}; 'nsync charter show' has those that are listed")
    return entry


def entry_with_key(known: KnownDocuments, organisation: str, public: bytes) -> dict[str, Any]:
    """Returns the entry of the instance for which the key `public` was last named, with that key.
    Raises ConfigError if no manifest of `organisation` names it."""
    for manifest in reversed(known.manifests(organisation)):
        for instance in manifest.body["instances"]:
            if named := [key for key in instance["keys"] if bytes.fromhex(key["key"]) == public]:
                entry = instance_entries(known, organisation).get(instance["name"], {**instance, "keys": []})
                other_keys = [key for key in entry["keys"] if bytes.fromhex(key["key"]) != public]
                return {**entry, "keys": [*named, *other_keys]}
    raise ConfigError(f"no manifest of {organisation} names the key {public.hex()}; see 'nsync charter show'")


def close_keys(entry: dict[str, Any], ends: Ends, dropped: Collection[Place] = ()) -> None:
    """Revokes the keys of the authors in `ends` in the entry of an instance, at these positions.
    Positions that a key has stay, unless they are `dropped`."""
    for index, key in enumerate(entry["keys"]):
        author = author_id(bytes.fromhex(key["key"]))
        if author in ends:
            old_ends = {Place(seq, bytes.fromhex(hash_)) for seq, hash_ in key.get("ends", ())}
            entry["keys"][index] = {**key, "ends": ends_json(old_ends.union(ends[author]).difference(dropped))}


def ends_json(ends: Iterable[Place]) -> list[list[Any]]:
    """Returns the last valid positions of a log as a document has them."""
    return [[end.seq, end.hash.hex()] for end in sorted(ends)]


def title(document: Document) -> str:
    """Returns the name of a document, as people call it."""
    body = document.body
    if document.kind == CHARTER:
        return f"version {body['version']} of the charter {body['name']!r}"
    return f"manifest {body['number']} of {body['organisation']}"


def changed_in(document: Document, known: KnownDocuments) -> set[str]:
    """Returns the organisations that a charter admits, lets leave, or gives another entry, beyond
    the one in effect; none for a manifest."""
    joining_or_leaving = set()
    for entry in document.body.get("organisations", ()):
        member = known.member(entry["name"])
        if member is None or ("left" in entry and not member.has_left):
            joining_or_leaving.add(entry["name"])
    return joining_or_leaving | amended_members(document, known)


def open_proposals(known: KnownDocuments) -> list[Proposal]:
    """Returns the proposals that would still change something. Others have been overtaken by later
    documents, or are for another line."""
    return [
        proposal
        for proposal in known.proposals
        if known.is_of_own_line(proposal.document) and not _is_overtaken(proposal.document, known)
    ]


def _is_overtaken(proposal: Document, known: KnownDocuments) -> bool:
    if proposal.kind != MANIFEST:
        return not changed_in(proposal, known)
    in_effect = known.manifest(proposal.body["organisation"])
    return in_effect is not None and proposal.body["number"] <= in_effect.body["number"]
