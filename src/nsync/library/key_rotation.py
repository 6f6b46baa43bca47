"""Replaces the key with which a program signs."""

from __future__ import annotations

from typing import Any

from nsync.clocks import wall_ms
from nsync.core.charter import amendments, documents
from nsync.core.charter.charter import Charter, Instance
from nsync.errors import ConfigError
from nsync.federation.branch_ends import applied_ends
from nsync.federation.instance_files import InstanceFiles
from nsync.library.member_files import sign_and_store, with_next_key
from nsync.store import documents as stored
from nsync.store import restating
from nsync.store.restating import WayBack
from nsync.store.transaction import Transaction


def add_key(tx: Transaction, files: InstanceFiles, me: Instance) -> None:
    """Lists a further key. With it, a program that has lost its valid key can ask the peers what
    that has signed."""
    tx.adopt(
        _with_new_key(tx, files, me, amendments.instance_entry(stored.known(tx.connection), me.name, me.organisation))
    )


def list_new_key(tx: Transaction, files: InstanceFiles, me: Instance) -> None:
    """Lists a new key, and revokes the old ones after all that they have signed on any branch. Call
    `newest_key` after the COMMIT. Raises ConfigError."""
    if any(map(tx.branches.is_awaited, tx.branches.all_of(me))):
        raise ConfigError("the key was not rotated, since not all that it has signed is applied here; try again later")
    entry = amendments.instance_entry(stored.known(tx.connection), me.name, me.organisation)
    ends = applied_ends(tx.connection, tx.charter)
    amendments.close_keys(entry, {key.author: ends[key.author] for key in me.keys if key.ends is None})
    tx.adopt(_with_new_key(tx, files, me, entry))


def go_back(tx: Transaction, files: InstanceFiles, me: Instance, way: WayBack) -> None:
    """Lists a new key, and revokes the old ones from before a wrong stamp. The changes that this
    makes void are stated again with the new key (R3.7)."""
    list(restating.apply_own(tx, way))
    entry = amendments.instance_entry(stored.known(tx.connection), me.name, me.organisation)
    way.revoke_in(entry, me)
    restating.restate(tx, way, _with_new_key(tx, files, me, entry), with_next_key(files).make_key(), wall_ms())


def _with_new_key(tx: Transaction, files: InstanceFiles, me: Instance, entry: dict[str, Any]) -> Charter:
    """Adds a new key to the `entry` of `me`, and puts that manifest in effect."""
    known = stored.known(tx.connection)
    entry["keys"].append(documents.key_entry(known.federation, me.name, with_next_key(files).make_key()))
    sign_and_store(tx.connection, files, [amendments.manifest_with(known, me.organisation, entry)])
    return stored.put_in_effect(tx.connection, me.organisation)
