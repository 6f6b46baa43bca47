"""Checks and corrects the last valid positions of revoked keys (R5.1).

While one of them is unknown, the key's whole log counts. So no command adds a position that is not
applied here, in the log of that very key.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sqlalchemy import Connection

from nsync.core.charter import amendments
from nsync.core.charter.amendments import Ends
from nsync.core.charter.charter import AuthorId, Charter, InstanceKey, Place
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.listed_keys import lapsed_revocations, unlisted_keys
from nsync.core.charter.prefixes import ListedEntry
from nsync.errors import ConfigError
from nsync.federation import stored
from nsync.federation.branch_ends import applied_ends, branch_ends
from nsync.federation.signing import Signing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.store import own_keys
from nsync.store.logs.branches import Branches
from nsync.store.logs.revoked_keys import not_in_effect


def by_author(charter: Charter, keys: Sequence[InstanceKey], positions: Iterable[Place]) -> dict[AuthorId, list[Place]]:
    """Sorts the positions of --keep by the logs of `keys`. Raises ConfigError if one is in none."""
    grouped: dict[AuthorId, list[Place]] = {}
    with get_engine().connect() as connection:
        branches = Branches(connection, charter)
        for position in positions:
            author = next((key.author for key in keys if branches.find(key.author, position)), None)
            if author is None:
                ends = "; ".join(str(end) for key in keys for end in branch_ends(connection, charter, key.author))
                raise ConfigError(
                    f"--keep {position.text()}: no segment in the log of an old key ends there, and nothing was "
                    f"signed. Correct it, or wait until a peer has sent it. The branches here: {ends or 'none'}"
                )
            grouped.setdefault(author, []).append(position)
    return grouped


def correct(
    settings: Settings, keep: Sequence[Place], drop: Sequence[Place], signing: Signing, dialogue: Dialogue
) -> list[DocumentState]:
    """Adds positions to the revocations of this organisation, and takes others out. Raises
    ConfigError."""
    known, organisation = stored.known(get_engine()), settings.me.organisation
    unlisted = unlisted_keys(known, organisation)
    revoked = [key for key in _keys(known, organisation) if key.ends is not None and key.key not in unlisted]
    if not revoked:
        raise ConfigError(f"{'--keep' if keep else '--drop'} needs a revoked key, and {organisation} has none")
    if both := set(keep) & set(drop):
        raise ConfigError(f"{min(both).text()} is given with --keep and with --drop; leave one out")
    added_ends = by_author(known.charter(), revoked, keep)
    entries = amendments.instance_entries(known, organisation).values()
    for entry in entries:
        amendments.close_keys(entry, added_ends)
    for position in drop:
        keys = _to_drop_from(known.charter(), revoked, position, dialogue)
        for entry in entries:
            amendments.close_keys(entry, {key.author: () for key in keys}, [position])
    return _sign_manifest(settings, known, entries, signing, dialogue)


def _to_drop_from(
    charter: Charter, revoked: Sequence[InstanceKey], position: Place, dialogue: Dialogue
) -> list[InstanceKey]:
    """Returns the keys that lose a position. Earlier releases added one to all revoked keys: then
    it stays with the key whose log has it."""
    with_position = [key for key in revoked if position in (key.ends or ())]
    if not with_position:
        raise ConfigError(f"--drop {position.text()}: no revocation has this position; see 'nsync charter show'")
    with get_engine().connect() as connection:
        branches = Branches(connection, charter)
        mistaken = [key for key in with_position if branches.missing(key.author, [position])]
        for key in mistaken or with_position:
            dialogue.note(
                f"What the key {key.key.hex()} has signed stays valid only up to the positions that remain in its "
                "revocation. The key signed:"
            )
            for end in branch_ends(connection, charter, key.author):
                dialogue.note(f"  {end}")
    return mistaken or with_position


def relist(public: bytes, signing: Signing, dialogue: Dialogue) -> list[DocumentState]:
    """Lists a key of this organisation again, as it was last listed, or last revoked. One that was
    only listed elsewhere is confirmed. Raises ConfigError."""
    settings = config.read()
    known, organisation = stored.known(get_engine()), settings.me.organisation
    stored.require_present(known, organisation)
    entry = amendments.entry_with_key(known, organisation, public)
    if lapsed := {key.author: key.ends or () for key in lapsed_revocations(known, organisation) if key.key == public}:
        if public == settings.key.public:
            raise ConfigError("this host still signs with that key; run 'nsync key rotate', which keeps what it signed")
        amendments.close_keys(entry, lapsed)
    elif public in unlisted_keys(known, organisation):
        dialogue.warn(f"what this key has signed will be attributed to {organisation}; make sure that the key is yours")
    elif _is_listed_elsewhere(settings, public):
        dialogue.confirm(f"Has somebody of {organisation} listed this key for {entry['name']}?")
        stored.record_key(get_engine(), settings.me.name, public)
        dialogue.note("this key is confirmed; nothing is signed")
        return []
    else:
        dialogue.note("this key is listed correctly; nothing is signed")
        return []
    states = _sign_manifest(settings, known, [entry], signing, dialogue)
    stored.record_key(get_engine(), settings.me.name, public)
    return states


def _is_listed_elsewhere(settings: Settings, public: bytes) -> bool:
    with get_engine().connect() as connection:
        by_instance = own_keys.listed_elsewhere(connection, settings.me.name)
    return any(key.key == public for keys in by_instance.values() for key in keys)


def require_in_effect(connection: Connection, known: KnownDocuments, organisation: str) -> None:
    """Raises ConfigError if a revocation of `organisation` is not in effect. After it has left, it
    could not correct that."""
    for revocation in not_in_effect(connection, known):
        if revocation.instance.organisation == organisation:
            raise ConfigError(f"correct this first: {revocation.text}")


def final_ends(connection: Connection, known: KnownDocuments, organisation: str, dialogue: Dialogue) -> Ends:
    """Returns where the logs of an organisation end if it leaves now: at what is valid here."""
    for revocation in not_in_effect(connection, known):
        if revocation.instance.organisation == organisation:
            dialogue.warn(f"{revocation.text}. If you continue, every applied change of this key stays valid for ever")
    branches = Branches(connection, known.charter())
    ends = applied_ends(connection, branches.charter)
    for key in _keys(known, organisation):
        if key.ends is not None and branches.is_finished(key.author):
            ends[key.author] = list(key.ends)
    return ends


def _keys(known: KnownDocuments, organisation: str) -> Sequence[InstanceKey]:
    member = known.charter().organisation(organisation)
    return () if member is None else member.keys


def _sign_manifest(
    settings: Settings, known: KnownDocuments, entries: Iterable[ListedEntry], signing: Signing, dialogue: Dialogue
) -> list[DocumentState]:
    made = [amendments.manifest_with(known, settings.me.organisation, *entries)]
    signed = sign(known, made, signing, settings.root_key, dialogue)
    return stored.states(stored.save(get_engine(), signed, settings.key_file), made)
