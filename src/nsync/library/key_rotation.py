"""Replaces the key with which a program signs.

The old key is revoked after the last change that it has signed. If atlas was restored from a
backup, cms may have later changes of that key than atlas itself. So the peers are asked first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nsync.common.clocks import wall_ms
from nsync.core.charter import amendments, documents
from nsync.core.charter.charter import Charter, Instance
from nsync.errors import ConfigError, TransportError
from nsync.federation.branch_ends import applied_ends
from nsync.federation.instance_files import InstanceFiles
from nsync.library.database import LibraryDatabase
from nsync.library.gossiping import Gossiping
from nsync.library.member_files import files_in, newest_key, sign_and_store, with_next_key
from nsync.store import documents as stored
from nsync.store import feed, restating
from nsync.store.restating import WayBack
from nsync.store.transaction import Transaction
from nsync.transport import clone_check


def rotate(database: LibraryDatabase, new_gossip: Callable[[], Gossiping]) -> None:
    """Lists a new key, revokes the old ones, and signs with the new one from now on. Raises
    ConfigError, and TransportError if a peer does not answer."""
    if database.directory is None or database.process.gossip is not None:
        raise ConfigError("only a namespace of Namespace.found or join can rotate its key, and not while it gossips")
    files = files_in(database.directory)
    try:
        errors = _ask_peers(database, new_gossip)
    except ConfigError:
        if (me := database.with_revoked_key()) is None:
            raise
        _replace_lost_key(database, files, me)
        errors = _ask_peers(database, new_gossip)
    if (reason := database.clock_problem) is not None:
        raise ConfigError(f"the key was not rotated: {reason}")
    with database.writing() as tx:
        me, _ = database.signer()
        if (way := restating.plan(tx, me, wall_ms())) is not None:
            _go_back(tx, files, me, way)
        elif errors:
            raise TransportError(
                f"the key was not rotated, since a peer may have more that it signed: {'; '.join(errors)}"
            )
        else:
            _add_new_key(tx, files, me)
        feed.add_read_all(tx.connection, "the own key was rotated, as after a restore")
    _use_newest_key(database, tx.charter, files)


def _ask_peers(database: LibraryDatabase, new_gossip: Callable[[], Gossiping]) -> list[str]:
    """Exchanges with every peer, and returns the errors."""
    database.require_original()
    with new_gossip() as gossip:
        errors = [report.error for report in gossip.sync() if report.error]
    database.signer()  # they may have told that the key is revoked
    return errors


def _replace_lost_key(database: LibraryDatabase, files: InstanceFiles, me: Instance) -> None:
    """Gives a valid key to a program whose backup is older than a rotation. The key of that
    rotation is lost, unless this is a copy and the original still runs."""
    clone_check.require_original(database.log.engine, me.keys[-1].key, database.proxy)
    with database.writing() as tx:
        _add_key(tx, files, me)
    _use_newest_key(database, tx.charter, files)
    database.clone_check = None


def _use_newest_key(database: LibraryDatabase, charter: Charter, files: InstanceFiles) -> None:
    database.log.charter, database.key = charter, newest_key(charter, files)


def _add_key(tx: Transaction, files: InstanceFiles, me: Instance) -> None:
    """Lists a further key. With it, a program that has lost its valid key can ask the peers what
    that has signed."""
    tx.adopt(
        _with_new_key(tx, files, me, amendments.instance_entry(stored.known(tx.connection), me.name, me.organisation))
    )


def _add_new_key(tx: Transaction, files: InstanceFiles, me: Instance) -> None:
    """Lists a new key, and revokes the old ones after all that they have signed on any branch. Call
    `_use_newest_key` after the COMMIT. Raises ConfigError."""
    if any(map(tx.branches.is_awaited, tx.branches.all_of(me))):
        raise ConfigError("the key was not rotated, since not all that it has signed is applied here; try again later")
    entry = amendments.instance_entry(stored.known(tx.connection), me.name, me.organisation)
    ends = applied_ends(tx.connection, tx.charter)
    amendments.close_keys(entry, {key.author: ends[key.author] for key in me.keys if key.ends is None})
    tx.adopt(_with_new_key(tx, files, me, entry))


def _go_back(tx: Transaction, files: InstanceFiles, me: Instance, way: WayBack) -> None:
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
