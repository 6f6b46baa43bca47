"""Changes the root keys of a member in the charter (R5.1, ADR 44).

A lost key, a stolen key, a spare key and an heir all need the same two steps. First a majority
signs a charter with other `roots`. Then a new root key signs a manifest, and from then on nothing
counts that only the replaced keys have signed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any, Optional

from nsync.core.charter.charter import Organisation
from nsync.core.charter.documents import INSTANCES_MAX, KEYS_MAX, Document, charter_body, manifest_body, new_manifest
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry, entries_of
from nsync.core.charter.quorum import has_signed
from nsync.errors import ConfigError

HEIR = "heir"
"""The field of a member's entry that names the member which owns its root keys."""
STOLEN = "roots_stolen"
"""The field which says that its last root keys were replaced because of a theft."""


def entry_with_roots(
    known: KnownDocuments, organisation: str, roots: Collection[bytes], heir: Optional[str], stolen: bool = False
) -> ListedEntry:
    """Returns the entry of a member with exactly these root keys."""
    entry = {**_entry_in_effect(known, organisation), "roots": sorted(root.hex() for root in roots)}
    if heir is not None:
        entry[HEIR] = heir
    if stolen or awaits_review(known, organisation):
        entry[STOLEN] = True
    else:
        entry.pop(STOLEN, None)
    return entry


def heir_of(known: KnownDocuments, organisation: str) -> Optional[str]:
    """Returns the member that has taken over `organisation`, or None."""
    return heir_in(_entry_in_effect(known, organisation))


def _entry_in_effect(known: KnownDocuments, organisation: str) -> ListedEntry:
    return entries_of(known.current_document()).get(organisation, {})


def heir_in(entry: ListedEntry) -> Optional[str]:
    """Returns the heir that an entry names, or None."""
    name = entry.get(HEIR)
    return name if isinstance(name, str) and name.isalnum() else None


def needs_manifest(known: KnownDocuments, organisation: str) -> bool:
    """Tells whether replaced root keys still decide which keys speak for a member."""
    member, manifest = known.member(organisation), known.manifest(organisation)
    if member is None or member.has_left or manifest is None:
        return False
    return not has_signed(manifest, member)


def has_new_heir(known: KnownDocuments, organisation: str) -> bool:
    """Tells whether a member has another heir than when its root keys last signed a manifest. That
    heir runs no instance of it yet."""
    heir, manifest = heir_of(known, organisation), known.manifest(organisation)
    if heir is None or manifest is None:
        return False
    for version in reversed(known.charter_chain()):
        member = known.lines.versions[version].organisation(organisation)
        if member is not None and has_signed(manifest, member):
            return heir_in(entries_of(known.document(version))[organisation]) != heir
    return True


def awaits_review(known: KnownDocuments, organisation: str) -> bool:
    """Tells whether the manifest in effect may be a thief's, so that no new root key may build on
    it."""
    return needs_manifest(known, organisation) and STOLEN in _entry_in_effect(known, organisation)


# ---- before a vote


def replacements(known: KnownDocuments, charter: Document) -> Iterator[tuple[Organisation, Organisation]]:
    """Yields each member whose root keys `charter` changes, before and after."""
    for after in charter_body(charter).organisations:
        before = known.member(after.name)
        if before is not None and (before.roots, before.threshold) != (after.roots, after.threshold):
            yield before, after


def keys_in(entry: ListedEntry) -> set[bytes]:
    """Returns the root keys that an entry lists."""
    return set(map(bytes.fromhex, entry.get("roots", ())))


def warning(organisation: str) -> str:
    """Tells a voter what to do about one of the `replacements`."""
    return f"this CHANGES THE ROOT KEYS of {organisation}. Compare them with their owner by another channel"


def remarks(known: KnownDocuments, before: ListedEntry, after: ListedEntry, signatures: set[bytes]) -> list[str]:
    """Tells a voter what it means if a member gets other root keys. `signatures` are the keys that
    have signed the proposal."""
    name, old, new = before["name"], keys_in(before), keys_in(after)
    if (old, before["threshold"]) == (new, after["threshold"]):
        return []
    lines = [f"The key {root.hex()} has signed nothing yet" for root in sorted(new - old - _used_keys(known))]
    if len(old & signatures) >= before["threshold"]:
        lines.append(f"A present root key of {name} has signed this")
    else:
        lines.append(f"No present root key of {name} has signed this so far")
    if new - old:
        lines.append(f"Whoever holds an added key gains the vote of {name}, and can change or withdraw all its data")
    return lines


def require_usable(known: KnownDocuments, charter: Document, after: Organisation) -> None:
    """Raises ConfigError unless signatures show that somebody holds the new root keys. With a
    mistyped key the member would lose its vote."""
    if len(after.roots & _used_keys([charter, *known])) < after.threshold:
        raise ConfigError(
            f"nothing is signed: no new root key of {after.name} has signed yet, so it may be mistyped. Its owner"
            f" first runs 'nsync charter roots {after.name}' with the same keys, and with the key's file as --root"
        )


def _used_keys(documents: Iterable[Document]) -> set[bytes]:
    return {root for document in documents for root in document.signatures}


def require_same_manifest(known: KnownDocuments, after: Organisation) -> None:
    """Raises ConfigError if the vote would bring an older manifest back. That would undo
    revocations, and void what newer keys have signed."""
    counted_after = [manifest for manifest in known.manifests(after.name) if has_signed(manifest, after)]
    counted_now = known.counted_manifests(after.name)
    if not counted_after:
        return
    newest = min(counted_after, key=lambda manifest: (-manifest.body["number"], manifest.hash))
    if counted_now and newest.hash == counted_now[-1].hash and _authors(counted_after) == _authors(counted_now):
        return
    roots = ", ".join(sorted(root.hex() for root in after.roots & newest.signatures.keys()))
    raise ConfigError(
        f"nothing is signed: with these root keys, older manifests of {after.name} would take effect again."
        f" Use a new key in place of {roots}"
    )


def _authors(manifests: Collection[Document]) -> set[bytes]:
    return {author for manifest in manifests for author in manifest_body(manifest).authors}


# ---- after a theft


def manifest_after_theft(known: KnownDocuments, member: Organisation, trusted: Document) -> Document:
    """Returns the next manifest, without signatures, with the addresses, keys and revocations of
    `trusted`.

    It also revokes each other key from its start, because nodes without an anchor accept a key
    until it is revoked by name. Keys beyond the limits of a manifest are left out.
    """
    entries = {entry["name"]: {**entry, "keys": list(entry["keys"])} for entry in trusted.body["instances"]}
    manifests = known.manifests(member.name)
    _add_as_revoked(entries, [entry for manifest in manifests for entry in manifest.body["instances"]])

    # The thief's numbers are ignored, since they may have reached the limit.
    by_new_roots = [manifest for manifest in manifests if has_signed(manifest, member)]
    number = 1 + max(manifest.body["number"] for manifest in [trusted, *by_new_roots])
    return new_manifest(known.federation, member.name, number, entries.values())


def _add_as_revoked(entries: dict[str, dict[str, Any]], suspect_entries: Iterable[ListedEntry]) -> None:
    """Adds to `entries` each key that only `suspect_entries` have, revoked from its start, as far
    as a manifest has room."""
    listed_keys = {bytes.fromhex(key["key"]) for entry in entries.values() for key in entry["keys"]}
    for suspect in suspect_entries:
        name = suspect["name"]
        if name not in entries and len(entries) >= INSTANCES_MAX:
            continue
        for key in suspect["keys"]:
            public = bytes.fromhex(key["key"])
            if public in listed_keys or len(listed_keys) >= KEYS_MAX:
                continue
            listed_keys.add(public)
            entry = entries.setdefault(name, {"name": name, "url": "https://revoked.invalid", "keys": []})
            # It goes first, since the last key of an instance is the one in use.
            entry["keys"].insert(0, {"key": public.hex(), "signature": key["signature"], "ends": []})
