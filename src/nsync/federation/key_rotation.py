"""Gives an instance a new key, and revokes the old one (R5.1).

A manifest revokes a key by naming the last valid positions of its log. A rotation has two steps,
and goes on where it was interrupted:

    what is found                               list a new key    revoke the old one
    only the key in use is valid                yes               when nobody needs it
    a file KEY.new is left from an earlier try  yes, that one     when nobody needs it
    another key is valid beside the one in use  no                when nobody needs it
    the operator names the new key              unless it is      when nobody needs it
    anything, and the key was stolen            yes               at once, by the same manifest
    anything, and an own stamp is far ahead     yes               at once, from before that stamp

Nobody needs the old key when the node signs with the new one, and the peers have the whole log of
the old one. The node may be on another host, so only its record in the database tells (ADR 55).
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional

from nsync.common import files
from nsync.common.clocks import wall_ms
from nsync.common.failpoints import failpoint
from nsync.common.wording import counted
from nsync.core.charter import amendments, documents
from nsync.core.charter.amendments import Ends
from nsync.core.charter.charter import Place, author_id
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.listed_keys import lapsed_revocations
from nsync.errors import ConfigError
from nsync.federation import revocations, stored, wrong_stamp
from nsync.federation.branch_ends import applied_ends, branch_ends
from nsync.federation.signing import Signing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_access.host.engine import get_engine
from nsync.signing import KEY_CHECK_S, SigningKey
from nsync.store.logs.branches import Branches
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_progress import peer_progress
from nsync.store.peers.running_nodes import NodeRecord, file_id, key_id
from nsync.store.restating import WayBack
from nsync.store.transaction import Transaction

ANSWER_S_MAX = 60.0
"""Limits the wait for the peers, and for a node that reads the key file of this host."""
COPY_S_MAX = 10.0
"""Limits the wait for a node with a key file of its own, which somebody must first replace."""
POLL_S = 0.5


class Rotation(NamedTuple):
    """Tells how far a rotation has come."""

    signed: Sequence[DocumentState]
    unfinished: Optional[str] = None
    """Why the old key is not revoked yet, and what to do; None if it is."""


def rotate(
    signing: Signing,
    dialogue: Dialogue,
    stolen: bool = False,
    keep: Sequence[Place] = (),
    drop: Sequence[Place] = (),
    to: Optional[Path] = None,
) -> Rotation:
    """Does the steps of the table above that remain. Raises ConfigError.

    `to` is the file of the new key. With it no key file is made or replaced, and the old private
    key is not needed.

    Of a `stolen` key, only what this database has signed stays valid, and what leads to the
    positions in `keep`. Without `stolen`, `keep` and `drop` only correct earlier revocations.
    """
    if stolen and drop:
        raise ConfigError("--drop corrects an earlier revocation; run it by itself, after --stolen")
    is_correction = bool(keep or drop) and not stolen
    if is_correction and to is not None:
        raise ConfigError("without --stolen, --keep and --drop correct an earlier revocation; leave out --to")
    keys = _Keys(_settings(needs_key=to is None), signing, dialogue, to)
    stored.require_present(stored.known(get_engine()), keys.settings.me.organisation)
    stored.require_original(get_engine(), keys.settings.key_file)  # before a new key is made
    if is_correction:
        return Rotation(revocations.correct(keys.settings, keep, drop, signing, dialogue))
    extra_ends = revocations.by_author(keys.settings.charter, keys.settings.me.keys, keep)
    # A lapsed revocation is repeated first, or what it had voided would be stated again.
    if not keys.lapsed and (way_back := wrong_stamp.find(keys.settings, stolen, dialogue)) is not None:
        keys.go_back(way_back, extra_ends)
        return Rotation(keys.signed)
    if stolen:
        keys.revoke_stolen(extra_ends)
        return Rotation(keys.signed)
    if keys.needs_listing():
        keys.add_new_key()
        if signing.imported is not None:  # the imported file has only the manifest of this first step
            return Rotation(keys.signed, "the old key is not revoked yet; run this command again, with --export")
    return _revoke_when_unused(keys, dialogue)


def _settings(needs_key: bool) -> Settings:
    """Reads the settings. Unless it `needs_key`, the key file may be missing or unlisted."""
    try:
        return config.read()
    except ConfigError:
        if needs_key:
            raise
        return config.read_without_key()  # it raises again if the key was not the reason


def _revoke_when_unused(keys: _Keys, dialogue: Dialogue) -> Rotation:
    """Revokes the old keys once the node and the peers can do without them. The node comes first:
    until it has changed keys, the old log may still grow."""
    new = SigningKey.load(keys.new_file)
    if not (old := keys.valid_beside(new)):
        dialogue.note(f"{keys.new_file} is the only valid key of {keys.settings.me.name}")
        return Rotation(keys.signed)
    dialogue.note("waiting until the node signs with the new key")
    if (lacking := await_node(keys.settings.key_file, new.public)) is not None:
        advice = f"Give {keys.new_file} to each node as its [nsync] key, let it run, and run this again"
        return Rotation(keys.signed, f"the old key is not revoked yet: {lacking}. {advice}")
    dialogue.note("waiting until every peer has all that the old key signed")
    if (lacking := await_peers(keys.settings, {author_id(old_key) for old_key in old})) is not None:
        return Rotation(keys.signed, f"the old key is not revoked yet: {lacking}. Run this again later")
    keys.revoke(old)
    return Rotation(keys.signed)


def await_node(key_file: Path, new: bytes) -> Optional[str]:
    """Waits until the nodes of this instance sign with the key `new`. Says why that is not certain;
    None if it is. `key_file` is the `[nsync] key` of this host."""
    file_with_new = file_id(key_file) if _contains_key(key_file, new) else None
    began_s = time.monotonic()
    while True:
        with get_engine().connect() as connection:
            nodes = running_nodes.load(connection)
        if (lacking := why_old_key_is_needed(nodes, key_id(new), file_with_new, wall_ms())) is None:
            return None
        is_shared = any(node.key_file == file_with_new for node in nodes)
        wait_s_max = ANSWER_S_MAX if is_shared else COPY_S_MAX
        if time.monotonic() - began_s > wait_s_max:
            return lacking
        time.sleep(POLL_S)


def why_old_key_is_needed(
    nodes: Sequence[NodeRecord], new: str, file_with_new: Optional[str], now_ms: int
) -> Optional[str]:
    """Says why a node may need another key than `new`; None if none does. `nodes` has the last one
    first. `file_with_new` is the `[nsync] key` of this host, if that has the new key."""
    running = [node for node in nodes if node.runs(now_ms)]
    for node in running:
        if node.key != new:
            return f"a node of this instance still signs with the key {node.key or 'that it had before'}"
    if running:
        return None
    if not nodes:
        return None if file_with_new else "no node has run with the new key yet"
    # A stopped node will start with the new key if it had that, or reads the file that has it now.
    last_node = nodes[0]
    if last_node.key == new or last_node.key_file == file_with_new:
        return None
    return "no node runs, and the last one is not known to have the new key"


def _contains_key(key_file: Path, public: bytes) -> bool:
    try:
        return SigningKey.load(key_file).public == public
    except ConfigError:
        return False


def await_peers(settings: Settings, authors: Collection[bytes]) -> Optional[str]:
    """Waits until every peer answers, and has reported the whole logs of `authors`. Says who has
    not; None if all have."""
    time.sleep(KEY_CHECK_S)  # the node may still sign with the old key
    end_s = time.monotonic() + ANSWER_S_MAX
    peers = {instance.name for instance in settings.charter.instances if not instance.is_closed} - {settings.me.name}
    while True:
        with get_engine().connect() as connection:
            branches = Transaction(connection, settings.charter).branches
            up_to_date = {
                record.name
                for record in peer_table.load(connection)
                if not record.failures and peer_progress(connection, branches, authors, record.heads).state == "same"
            }
        if peers <= up_to_date:
            return None
        if time.monotonic() > end_s:
            return (
                f"{', '.join(sorted(peers - up_to_date))} did not confirm within {ANSWER_S_MAX:g} s that it has"
                " received all that the key signed"
            )
        time.sleep(POLL_S)


class _Keys:
    """Changes the keys of this instance in the manifest, and remembers what it has signed."""

    def __init__(self, settings: Settings, signing: Signing, dialogue: Dialogue, to: Optional[Path]) -> None:
        self.settings, self._signing, self._dialogue, self._engine = settings, signing, dialogue, get_engine()
        self._given = None if to is None else SigningKey.load(to)
        self.new_file = to or settings.key_file
        """The file that holds the new key once it is listed."""
        self._key_file = files.behind_links(settings.key_file)
        self._fresh_file = self._key_file.with_name(f"{self._key_file.name}.new")
        self.signed: list[DocumentState] = []
        self.lapsed = lapsed_revocations(stored.known(self._engine), settings.me.organisation)
        """The keys that were revoked once, and are valid again because a later manifest lacks
        that."""

    def valid_beside(self, key: SigningKey) -> list[bytes]:
        """Returns the other public keys of this instance that are not revoked."""
        return [public for public in self._valid() if public != key.public]

    def _valid(self) -> list[bytes]:
        me = stored.known(self._engine).charter().by_name(self.settings.me.name)  # the node may be behind
        return [instance_key.key for instance_key in (me or self.settings.me).keys if instance_key.ends is None]

    def needs_listing(self) -> bool:
        """Tells whether the first step is still to do."""
        if self._given is not None:
            return self._given.public not in self._valid()
        # Two valid keys show that an earlier command has listed the new one, and replaced the file.
        has_begun = self.settings.key.public in self._valid() and bool(self.valid_beside(self.settings.key))
        return self._fresh_file.exists() or not has_begun

    def add_new_key(self) -> None:
        """Lists the new key in the manifest, beside the old ones."""
        fresh = self._fresh_key()
        with self._changing() as (known, entry):
            self._add_to_entry(fresh, known, entry)
        self._use_fresh_key()

    def revoke_stolen(self, extra_ends: Ends) -> None:
        """Lists the new key, and revokes the old ones after what this database has signed. What
        leads to `extra_ends`, the positions of --keep, stays valid too."""
        fresh = self._fresh_key()
        if self._given is not None and self._valid() == [fresh.public] and not extra_ends:
            self._dialogue.warn(
                f"nothing is revoked, since {self.new_file} is the only valid key. If this one was stolen, make another"
                " with 'nsync charter keygen FILE', and give that as --to"
            )
            return
        old = self.valid_beside(fresh)
        with self._changing() as (known, entry):
            self._add_to_entry(fresh, known, entry)
            self._show_branches(old)
            amendments.close_keys(entry, self._last_positions(old, signed_here=True))
            amendments.close_keys(entry, extra_ends)
        self._use_fresh_key()
        self._dialogue.note(
            "Changes that were signed with the old key outside this database have no effect, unless you named their "
            "branch with --keep. If a branch is yours, as after a restore, 'nsync key rotate --keep SEQ:HASH' brings "
            "it back"
        )
        self._warn_of_other_copies(fresh)

    def go_back(self, way: WayBack, extra_ends: Ends) -> None:
        """Lists the new key, and revokes the old ones from before a wrong stamp. This cannot wait
        for the node, which would give the new key that stamp too. `extra_ends` are the positions of
        --keep."""
        fresh, me, known = self._fresh_key(), self.settings.me, stored.known(self._engine)
        new_author = author_id(fresh.public)
        with self._engine.connect() as connection:
            if Branches(connection, known.charter()).of(new_author):
                raise ConfigError(
                    "to sign these changes again, nsync needs a key that has signed nothing yet; make one with "
                    "'nsync charter keygen FILE', and give that as --to"
                )

        entry = amendments.instance_entry(known, me.name, me.organisation)
        self._add_to_entry(fresh, known, entry)
        # The new key may have been listed before, and must not be revoked with the old ones.
        way = way._replace(ends={author: ends for author, ends in way.ends.items() if author != new_author})
        way.revoke_in(entry, known.charter().by_name(me.name) or me)
        amendments.close_keys(entry, extra_ends)
        made = [amendments.manifest_with(known, me.organisation, entry)]
        signed = sign(known, made, self._signing, self.settings.root_key, self._dialogue)

        # This stores the manifest too. The key file is replaced only once its new key is listed.
        count = wrong_stamp.go_back(bridge_of(self.settings), way, signed, fresh, wall_ms(), self.settings.is_new)
        self._use_fresh_key()
        self._dialogue.note(f"the new key has signed {counted(count, 'changeset')} again")
        self.signed += stored.states(stored.save(self._engine, signed, self.settings.key_file), made)
        self._warn_of_other_copies(fresh)

    def _fresh_key(self) -> SigningKey:
        """Returns the key of --to, or else the one in KEY.new, which is made if it is missing."""
        if self._given is not None:
            return self._given
        if not self._fresh_file.exists():
            try:
                SigningKey.generate().save(self._fresh_file)
            except ConfigError as error:
                raise ConfigError(
                    f"{error}. Make the key where you keep your keys, with 'nsync charter keygen FILE', and give it to"
                    " this command as --to FILE"
                ) from error
            if self._signing.export is not None:
                self._dialogue.note(f"{self._fresh_file} is made, and will be the new key; keep it for --import")
        return SigningKey.load(self._fresh_file)

    def _add_to_entry(self, fresh: SigningKey, known: KnownDocuments, entry: dict[str, Any]) -> None:
        """Makes `fresh` the last key of `entry`, which is the one in use. Raises ConfigError if it
        is revoked, or has another use."""
        new = documents.key_entry(known.federation, self.settings.me.name, fresh)
        if any(listed_key["key"] == new["key"] and "ends" in listed_key for listed_key in entry["keys"]):
            if self._given is not None:
                raise ConfigError(
                    f"--to {self.new_file}: this key is revoked; make one with 'nsync charter keygen FILE'"
                )
            raise ConfigError(f"{self._fresh_file} is left from an earlier try, and is revoked; remove it")
        charter = known.charter()
        owner = charter.by_author(author_id(fresh.public))
        if owner is not None and owner.name != self.settings.me.name:
            raise ConfigError(f"--to {self.new_file}: this is a key of {owner.name}; each instance needs its own")
        if any(fresh.public in organisation.roots for organisation in charter.organisations):
            raise ConfigError(f"--to {self.new_file}: this is a root key, which a node must never have")
        entry["keys"] = [*(listed_key for listed_key in entry["keys"] if listed_key["key"] != new["key"]), new]

    def _use_fresh_key(self) -> None:
        """Replaces the key file by the key that this command has made. Call it after the manifest
        that lists this key is stored, since a node cannot start with an unlisted one."""
        stored.record_key(self._engine, self.settings.me.name, self._fresh_key().public)
        if self._given is not None:
            return
        try:
            files.take_place(self._fresh_file, self._key_file)
        except OSError as error:  # such as a file that is mounted by itself
            raise ConfigError(
                f"{self._key_file} cannot be replaced: {error.strerror}. The new key {self._fresh_file} is in the "
                f"manifest already; keep it, give it to the node, and run 'nsync key rotate --to {self._fresh_file}'"
            ) from error
        failpoint("key-replaced")
        self._dialogue.note(
            f"{self.settings.key_file} is the new key. Keep a copy of it; nodes on other machines need this file too"
        )

    def _warn_of_other_copies(self, fresh: SigningKey) -> None:
        """Warns if a key was revoked at once, and a node will not find the new one by itself."""
        key_file = self.settings.key_file
        file_with_new = file_id(key_file) if _contains_key(key_file, fresh.public) else None
        with self._engine.connect() as connection:
            nodes = running_nodes.load(connection)
        if any(node.key != key_id(fresh.public) and node.key_file != file_with_new for node in nodes):
            self._dialogue.warn(f"the node publishes nothing until it has {self.new_file} as its [nsync] key")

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
