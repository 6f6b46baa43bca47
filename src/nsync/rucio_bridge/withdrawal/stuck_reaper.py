"""Frees a reaper that fails on open data because shared files are deleted here (R7.22).

cms withdraws the file f, and atlas releases its copy. f is the only file of a closed draft at
atlas, so the reaper deletes the bytes and then tries to erase the draft. From Rucio 42 on that
fails in each round (`rucio_access.tables.erasing`).

So the node does what the database did up to Rucio 41. It waits until the reaper has taken a
replica, since a rule can save the file until then. It leaves alone what only private files, or
shared files of this organisation, bring about: Rucio itself has chosen to refuse that.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Optional

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import erasing
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.visibility import as_in_nsync, is_shared_sql
from nsync.store.sql.bound_rows import has_row, same
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import retried

LOG = logging.getLogger(__name__)


def find(database: RucioDatabase, replicas_max: Optional[int]) -> list[Did]:
    """Returns the open data on which the reaper fails, by the first so many of the replicas that it
    has taken, or by all. It takes no lock."""
    with database.reading() as tx, using_indexes(tx.connection):
        if not database.is_known(tx) or erasing.has_cascade(tx.connection):
            return []
        return erasing.reaped_open_data(tx.rows, _concerned(tx, replicas_max))


@retried
def free(database: RucioDatabase, stuck: Collection[Did]) -> None:
    """Deletes the open-data rows of those `stuck` DIDs that the reaper will still erase."""
    with database.writing_known_rucio("the open data that block the reaper are not deleted") as tx:
        freed = erasing.free_for_reaper(tx.rows, stuck)
    if freed:
        LOG.warning(
            "deleted the open-data rows of DIDs that the reaper is erasing, since they block it: %s",
            some_of(sorted(map(str, freed))),
        )


def _concerned(tx: RucioTransaction, replicas_max: Optional[int]) -> set[Did]:
    """Returns the foreign or withdrawn files that the reaper is erasing, with their members and all
    that contains them."""
    scope, name = as_in_nsync(tx.session, "p.scope", "p.name")
    was_shared = has_row("nsync_did", "n", f"n.scope = {scope} AND n.name = {name}")
    is_withdrawn = has_row("nsync_withdrawn", "n", same("n", "scope", "name", of="p"))
    limit = "" if replicas_max is None else f"LIMIT {replicas_max}"
    query = f"""
        SELECT p.scope, p.name, {is_shared_sql(tx.session, "p.scope", "p.name")}
        FROM (SELECT scope, name FROM replicas WHERE state = '{ReplicaState.BEING_DELETED.value}' {limit}) p
        WHERE {was_shared} OR {is_withdrawn}
        """
    taken = {Did(external(scope), name): is_shared for scope, name, is_shared in tx.session.execute(text(query))}
    files = [did for did, is_shared in taken.items() if not (is_shared and tx.charter.is_home(tx.me, did.scope))]
    return erasing.at_stake_with(tx.rows, erasing.reaped_files(tx.session, files))
