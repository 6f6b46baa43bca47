"""Deletes the rows of DIDs, and tells what Rucio's daemons can and will erase (R5.7, R7.22).

Up to Rucio 41 the database deletes the open-data rows with their DID. From 42 on it refuses to
delete the DID, and Rucio's daemons do not delete these rows. The reaper or the undertaker then
fails for all that it has taken together with this DID, in each round. So nsync deletes these rows
itself, in every release: before it deletes a DID, and when it leaves one to the reaper.
"""

from __future__ import annotations

from collections.abc import Collection

from rucio.common.config import config_get_bool
from sqlalchemy import Connection, inspect
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Attachment, Did, did_of
from nsync.rucio_access.host import references
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rows import DIDS, Rows
from nsync.store.inheritance import children_by_parent
from nsync.store.sql.bound_rows import BoundQuery, has_row, same
from nsync.store.sql.queries import using_indexes

FIRST_END_OPEN_DATA = (
    ". This Rucio cannot erase it while it is open data, so first remove its open-data state"
    ' (docs/operator/taking_back.md, "Erasing open data")'
)
"""What is added to each advice to erase a DID that is `refused`."""

_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_DELETE_DATASET_REPLICAS = BoundQuery(_DID, lambda sql: sql.delete(references.DATASET_REPLICAS, _AT_DID))
_DELETE_DIDS = BoundQuery(_DID, lambda sql: sql.delete(DIDS.name, _AT_DID))


def delete_dids(session: Session, dids: Collection[Did]) -> int:
    """Deletes DIDs that have no use (`references`), and returns how many had rows."""
    names = list(map(names_of, dids))
    opendata.delete(session, dids)
    _DELETE_DATASET_REPLICAS.run(session.connection(), names)
    return _DELETE_DIDS.run(session.connection(), names)


def refused(session: Session, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that Rucio's daemons cannot erase, since they are open data."""
    open_data = opendata.among(session, dids)
    return open_data if open_data and not has_cascade(session.connection()) else set()


def precondition(session: Session, did: Did) -> str:
    """Returns the end of an advice to erase `did`: what must be done first, if anything."""
    return FIRST_END_OPEN_DATA if refused(session, [did]) else ""


def has_cascade(connection: Connection) -> bool:
    """Tells whether open data go with their DID. It asks the database, which may be migrated before
    or after the installed Rucio."""
    keys = inspect(connection).get_foreign_keys(OPEN.name)
    return all(key["options"].get("ondelete") == "CASCADE" for key in keys)


# ---- what the reaper will erase (`__cleanup_after_replica_deletion` in rucio/core/replica.py)


def free_for_reaper(rows: Rows, dids: Collection[Did]) -> list[Did]:
    """Deletes the open-data rows of those `dids` that the reaper will erase with the replicas that
    are due, and returns them. The others keep their state, DOI and document."""
    reaped = reaped_open_data(rows, dids)
    opendata.delete(rows.session, reaped)
    return reaped


def reaped_open_data(rows: Rows, dids: Collection[Did]) -> list[Did]:
    """Returns the open data among `dids` that the reaper will erase. It reads all their content."""
    return [did for did in opendata.among(rows.session, dids) if _will_be_reaped(rows, did)]


def at_stake_with(rows: Rows, files: set[Did]) -> set[Did]:
    """Returns all that the reaper may erase with some files: these, the members of those that are
    archives, and all that contains them."""
    with_members = files.union(link.child for link in rows.links_in(files))
    return with_members.union(map(did_of, rows.links_above(with_members)))


def _will_be_reaped(rows: Rows, did: Did) -> bool:
    """The reaper detaches each file that it erases, and with it all collections above that file
    from their parents. It erases a closed collection that is empty then."""
    content = rows.with_content(did)
    detached = reaped_files(rows.session, content)
    if did in detached:
        return True
    links = [link for link in rows.links_in(content) if isinstance(link, Attachment)]
    while above := {link.parent for link in links if link.child in detached} - detached:
        detached |= above
    is_emptied = did in detached and children_by_parent(links)[did] <= detached
    erases_open_ones = config_get_bool("reaper", "remove_open_did", default=False, session=rows.session)
    return is_emptied and bool(rows.read_states([did])[did].closed or erases_open_ones)


def reaped_files(session: Session, dids: Collection[Did]) -> set[Did]:
    """Returns the files whose bytes all go, also those in archives."""
    loses_archive = has_row("dids", "z", f"{same('z', *_DID, of='m')} AND {_loses_replicas_sql('z')}")
    keeps_archive = has_row("archive_contents", "m", f"{_is_member_sql('d')} AND NOT {loses_archive}")
    columns = f"d.scope, d.name, {_loses_replicas_sql('d')} AND NOT {keeps_archive} AS is_reaped"
    with using_indexes(session.connection()):
        found = look_up(
            session, columns, "dids d", ("d.scope", "d.name"), list(map(names_of, dids)), due=str(utc_now())
        )
        return {Did(external(row.scope), row.name) for row in found if row.is_reaped}


def _loses_replicas_sql(file: str) -> str:
    """Returns the condition that a file is stored, and that all its replicas are due: they have a
    tombstone, or get one when the judge ends their expired rules. A LOST file is never erased."""
    of_file, of_replica = same("p", *_DID, of=file), same("k", *_DID, "rse_id", of="p")
    has_expired = has_row("rules", "q", "q.id = k.rule_id AND q.expires_at <= :due AND q.locked IS NOT TRUE")
    is_locked = has_row("locks", "k", of_replica)
    stays_locked = has_row("locks", "k", f"{of_replica} AND NOT {has_expired}")
    has_tombstone = "coalesce(p.lock_cnt, 0) = 0 AND p.tombstone <= :due"
    is_due = f"CASE WHEN {is_locked} THEN NOT {stays_locked} ELSE ({has_tombstone}) IS TRUE END"
    is_stored = f"({has_row('replicas', 'p', of_file)} OR {has_row('archive_contents', 'm', _is_member_sql(file))})"
    keeps_replica = has_row("replicas", "p", f"{of_file} AND NOT {is_due}")
    return f"({is_stored} AND NOT {keeps_replica} AND CAST({file}.availability AS text) <> 'L')"


def _is_member_sql(file: str) -> str:
    return f"m.child_scope = {file}.scope AND m.child_name = {file}.name"
