"""Gives an instance a new key, and revokes the old one (R5.1).

A manifest revokes a key by naming the last valid positions of its log. A rotation has two steps,
and goes on where it was interrupted:

    what is found                               replace the key   revoke the old one
    only the key in use is valid                yes               when the peers have its whole log
    a file KEY.new is left from an earlier run  yes, by that one  when the peers have its whole log
    another key is valid beside the one in use  no                when the peers have its whole log
    anything, and the key was stolen            yes               at once, by the same manifest
    anything, and an own stamp is far ahead     yes               at once, from before that stamp
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Optional

from nsync import files
from nsync.clocks import wall_ms
from nsync.core.charter import amendments, documents
from nsync.core.charter.amendments import Ends
from nsync.core.charter.charter import Place, author_id
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.listed_keys import lapsed_revocations
from nsync.errors import ConfigError
from nsync.failpoints import failpoint
from nsync.federation import revocations, stored, wrong_stamp
from nsync.federation.branch_ends import applied_ends, branch_ends
from nsync.federation.signing import Signing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_bridge.host.engine import get_engine
from nsync.signing import KEY_CHECK_S, SigningKey
from nsync.store.peers import peer_table
from nsync.store.peers.peer_progress import peer_progress
from nsync.store.restating import WayBack
from nsync.store.transaction import Transaction
from nsync.wording import counted

ANSWER_S_MAX = 60.0
"""Limits the wait for the peers before an old key is revoked."""
POLL_S = 0.5


class Rotation(NamedTuple):
    """Tells how far a rotation has come."""

    signed: Sequence[DocumentState]
    unfinished: Optional[str] = None
    """Why the old key is not revoked yet, and what to do; None if it is."""


def rotate(
    signing: Signing, dialogue: Dialogue, stolen: bool = False, keep: Sequence[Place] = (), drop: Sequence[Place] = ()
) -> Rotation:
    """Does the steps of the table above that remain. Raises ConfigError.

    Of a `stolen` key, only what this database has signed stays valid, and what leads to the
    positions in `keep`. Without `stolen`, `keep` and `drop` only correct earlier revocations.
    """
    if stolen and drop:
        raise ConfigError("--drop corrects an earlier revocation; run it by itself, after --stolen")
    keys = _Keys(config.read(), signing, dialogue)
    stored.require_present(stored.known(get_engine()), keys.settings.me.organisation)
    stored.require_original(get_engine(), keys.settings.key_file)  # before a new key is made
    if (keep or drop) and not stolen:
        return Rotation(revocations.correct(keys.settings, keep, drop, signing, dialogue))
    kept = revocations.by_author(keys.settings.charter, keys.settings.me.keys, keep)
    # A lapsed revocation is repeated first, or what it had voided would be stated again.
    if not keys.lapsed and (way := wrong_stamp.find(keys.settings, stolen, dialogue)) is not None:
        keys.go_back(way, kept)
        return Rotation(keys.signed)
    old = keys.valid_beside(keys.settings.key)
    if stolen or keys.fresh_file.exists() or not old:
        old = keys.replace(stolen, kept)
        if stolen:
            dialogue.note(
                "Branches that this database has not signed are void, unless you named them with --keep. If one is"
                " yours, as after a restore, 'nsync key rotate --keep SEQ:HASH' brings it back"
            )
            return Rotation(keys.signed)
        if signing.imported is not None:
            return Rotation(keys.signed, "the old key is not revoked yet; run this command again, with --export")
    dialogue.note("waiting until every peer has all that the old key signed")
    if (lacking := await_peers(keys.settings, {author_id(old_key) for old_key in old})) is not None:
        return Rotation(keys.signed, f"the old key is not revoked yet: {lacking}. Run this again later")
    keys.revoke(old)
    return Rotation(keys.signed)


def await_peers(settings: Settings, authors: Collection[bytes]) -> Optional[str]:
    """Waits until every peer answers, and has reported the whole logs of `authors`. Says who has
    not; None if all have."""
    time.sleep(KEY_CHECK_S)  # the node may still sign with the old key
    end = time.monotonic() + ANSWER_S_MAX
    peers = {instance.name for instance in settings.charter.instances if not instance.is_closed} - {settings.me.name}
    while True:
        with get_engine().connect() as connection:
            branches = Transaction(connection, settings.charter).branches
            have = {
                record.name
                for record in peer_table.load(connection)
                if not record.failures and peer_progress(connection, branches, authors, record.heads).state == "same"
            }
        if peers <= have:
            return None
        if time.monotonic() > end:
            return (
                f"{', '.join(sorted(peers - have))} did not confirm within {ANSWER_S_MAX:g} s that it has received all"
                " that the key signed"
            )
        time.sleep(POLL_S)


class _Keys:
    """Changes the keys of this instance in the manifest, and remembers what it has signed."""

    def __init__(self, settings: Settings, signing: Signing, dialogue: Dialogue) -> None:
        self.settings, self._signing, self._dialogue, self._engine = settings, signing, dialogue, get_engine()
        self._key_file = files.behind_links(settings.key_file)
        self.fresh_file = self._key_file.with_name(f"{self._key_file.name}.new")
        self.signed: list[DocumentState] = []
        self.lapsed = lapsed_revocations(stored.known(self._engine), settings.me.organisation)

    def valid_beside(self, key: SigningKey) -> list[bytes]:
        """Returns the other public keys of this instance that are not revoked."""
        me = stored.known(self._engine).charter().by_name(self.settings.me.name)  # the node may be behind
        return [
            instance_key.key
            for instance_key in (me or self.settings.me).keys
            if instance_key.ends is None and instance_key.key != key.public
        ]

    def replace(self, stolen: bool, kept: Ends) -> list[bytes]:
        """Lists a new key in the manifest, and then puts it in the place of the key file. Returns
        the old public keys."""
        fresh = self._fresh_key()
        old = self.valid_beside(fresh)
        with self._changing() as (known, entry):
            self._list(fresh, known, entry)
            if stolen:
                self._show_branches(old)
                amendments.close_keys(entry, self._last_positions(old, signed_here=True))
                amendments.close_keys(entry, kept)
        self._use_fresh_key()
        return old

    def go_back(self, way: WayBack, kept: Ends) -> None:
        """Replaces the key, and revokes the old ones from before a wrong stamp."""
        fresh, me, known = self._fresh_key(), self.settings.me, stored.known(self._engine)
        entry = amendments.instance_entry(known, me.name, me.organisation)
        self._list(fresh, known, entry)
        way = way._replace(ends={old: ends for old, ends in way.ends.items() if old != author_id(fresh.public)})
        way.revoke_in(entry, known.charter().by_name(me.name) or me)
        amendments.close_keys(entry, kept)
        made = [amendments.manifest_with(known, me.organisation, entry)]
        signed = sign(known, made, self._signing, self.settings.root_key, self._dialogue)
        count = wrong_stamp.go_back(bridge_of(self.settings), way, signed, fresh, wall_ms(), self.settings.is_new)
        self._use_fresh_key()
        self._dialogue.note(f"the new key has stated {counted(count, 'changeset')} again")
        self.signed += stored.states(stored.save(self._engine, signed, self.settings.key_file), made)

    def _fresh_key(self) -> SigningKey:
        if not self.fresh_file.exists():
            SigningKey.generate().save(self.fresh_file)
        return SigningKey.load(self.fresh_file)

    def _list(self, fresh: SigningKey, known: KnownDocuments, entry: dict[str, Any]) -> None:
        new = documents.key_entry(known.federation, self.settings.me.name, fresh)
        if any(listed_key["key"] == new["key"] and "ends" in listed_key for listed_key in entry["keys"]):
            raise ConfigError(f"{self.fresh_file} is left from an earlier run, and is revoked; remove it")
        entry["keys"] = [*(listed_key for listed_key in entry["keys"] if listed_key["key"] != new["key"]), new]

    def _use_fresh_key(self) -> None:
        files.take_place(self.fresh_file, self._key_file)
        failpoint("key-replaced")
        self._dialogue.note(f"{self.settings.key_file} is the new key; nodes on other machines need this file too")

    def revoke(self, old: Sequence[bytes]) -> None:
        """Revokes keys at the ends of their logs. Repeats that if a node has signed more with one
        of them meanwhile."""
        revoked_at: Optional[Ends] = None
        while (ends := self._last_positions(old)) != revoked_at:
            with self._changing() as (_, entry):
                amendments.close_keys(entry, ends)
            revoked_at = ends
            time.sleep(POLL_S)

    @contextmanager
    def _changing(self) -> Iterator[tuple[KnownDocuments, dict[str, Any]]]:
        """Yields the entry of this instance, and then signs and stores the manifest that has it."""
        me, known = self.settings.me, stored.known(self._engine)
        entry = amendments.instance_entry(known, me.name, me.organisation)
        yield known, entry
        made = [amendments.manifest_with(known, me.organisation, entry)]
        signed = sign(known, made, self._signing, self.settings.root_key, self._dialogue)
        self.signed += stored.states(stored.save(self._engine, signed, self.settings.key_file), made)

    def _show_branches(self, keys: Sequence[bytes]) -> None:
        """Reports the branches of the logs that `keys` signed, and who signed each."""
        with self._engine.connect() as connection:
            for public in keys:
                for end in branch_ends(connection, self.settings.charter, author_id(public)):
                    self._dialogue.note(str(end))

    def _last_positions(self, keys: Sequence[bytes], signed_here: bool = False) -> Ends:
        """Returns the ends of the logs that `keys` signed; with `signed_here`, only those that this
        database has signed. A key that was revoked before gets no branch of a thief."""
        with self._engine.connect() as connection:
            ends = applied_ends(connection, self.settings.charter, signed_here)
            own = applied_ends(connection, self.settings.charter, signed_here=True)
        for key in self.lapsed:
            ends[key.author] = [*(key.ends or ()), *own.get(key.author, ())]
        return {author: ends.get(author, []) for author in map(author_id, keys)}
