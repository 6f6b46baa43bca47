"""Carries out `nsync did hide`: takes a DID of another organisation out of this Rucio only.

For example, the operator of cms hides a dataset of atlas. Its rows at cms are removed, and all
other instances still have it.

The DID is *parked*: listed as received, but not to be written (`parked.hide`). So nothing brings it
back before the operator says so, and nothing is published: what is parked is never published as
removed.
"""

from __future__ import annotations

from collections.abc import Callable

from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, did_of
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import archives, bystanders, metadata
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.incoming.checks import is_home
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status import outdated, parked


def hide(tx: RucioTransaction, did: Did, now_ms: int, warn: Callable[[str], None]) -> None:
    """Removes the rows of `did`, and parks it. Raises ConfigError if something here needs it, or
    if it is not another organisation's; the transaction must then be rolled back. `warn` gets the
    local collections that have it only through foreign ones."""
    if did not in tx.catalogue.entries([did]):
        raise ConfigError(f"the shared namespace has no {did}")
    if is_home(tx.charter, tx.me.name, did):
        raise ConfigError(f"{did} belongs to {tx.me.organisation} itself: suspend or remove it in Rucio, for everybody")
    if parked.hidden(tx.session, [did]):
        return

    stage = Stage(tx.session)
    removal, collections = Removal(tx, stage), CollectionWriter(tx.session, stage)
    if parked.among(tx.session, [did]) and tx.rows.read([did]) and not removal.written_by_nsync([did]):
        raise ConfigError(
            f"{did} is a local DID here, and hiding would delete it; the shared one is parked ('nsync conflict list')"
        )
    stale.mark_hidden(tx, did)  # first, since it finds the collections above by their rows
    row_locks.lock_facts(tx, [did, *removal.foreign_replicas([did])])
    links = _links(tx, removal, did)
    harmed = bystanders.of(tx.session, [did])
    # A rule on a container above may have no row that names the DID.
    is_locked = bool(bystanders.locked_only_through(tx.session, did, [did]))
    # What nsync wrote goes first, so that whatever still refers to the DID is local.
    _detach(tx, removal, collections, did, links)
    replicas_in_use = removal.replicas([link for link in links if isinstance(link, Replica)])
    _delete_did(tx, removal, did, has_replicas_in_use=bool(replicas_in_use), is_locked=is_locked, holders=harmed)
    if harmed:
        warn(bystanders.warning(harmed))
    collections.recount()
    batches = parked.by_batch(tx.session, {did, *links})
    parked.hide(tx.session, did, links, now_ms)
    outdated.follow_parked(tx, {batch.changeset for batch in batches})


def _detach(tx: RucioTransaction, removal: Removal, collections: CollectionWriter, did: Did, links: set[Fact]) -> None:
    """Removes the attachments and constituents among `links`."""
    attachments = [link for link in links if isinstance(link, Attachment)]
    collections.changed({link.parent for link in attachments if link.parent != did})
    removal.attachments(attachments)
    archives.remove(tx.session, [link for link in links if isinstance(link, Constituent)])


def _delete_did(
    tx: RucioTransaction, removal: Removal, did: Did, has_replicas_in_use: bool, is_locked: bool, holders: set[Did]
) -> None:
    """Deletes the row of `did` with its shared JSON. Raises ConfigError if it has a local use."""
    uses = {"rules or transfers"} if has_replicas_in_use else removal.local_uses([did]).get(did, set())
    uses.discard("metadata")  # they are judged below, when the shared JSON has gone
    if is_locked and not uses:
        uses = {"rules"}
    if uses or not removal.removable([did]):
        who = " and ".join(sorted(uses)) or "users"
        where = f" (it is needed in {some_of(sorted(map(str, holders)))})" if holders else ""
        raise ConfigError(
            f"{did} stays in this Rucio, since local {who} use it{where}: end that use, and hide it again"
        )
    metadata.delete_json(tx.session, tx.catalogue.about, [did])
    if removal.dids([did]):
        raise ConfigError(f"{did} stays in this Rucio, since users here wrote metadata of it")


def _links(tx: RucioTransaction, removal: Removal, did: Did) -> set[Fact]:
    """Returns the attachments, archive members and replicas of `did` that nsync wrote, without
    those that this organisation made."""
    links: set[Fact] = {link for link in tx.rows.links_to([did]) if not isinstance(link, Replica)}
    links.update(removal.foreign_replicas([did]))
    shown = tx.catalogue.entries(links)
    return {link for link in shown if isinstance(link, Replica) or not is_home(tx.charter, tx.me.name, did_of(link))}
