"""Reads and writes constituents: files that lie in an archive. Rucio keeps them in
`archive_contents`."""

from __future__ import annotations

from collections.abc import Collection

from rucio.db.sqla import models
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Constituent
from nsync.rucio_access.tables.lookup import Names, internal
from nsync.rucio_access.tables.metadata import CONTENTS, DIDS
from nsync.store.sql.bound_rows import BoundQuery, same

ARCHIVES = models.ConstituentAssociation.__table__
HISTORY = models.ConstituentAssociationHistory.__table__


def add(session: Session, links: Collection[Names]) -> None:
    """Adds constituents, each given by the names of its archive and its own, as Rucio does: with
    the child's size, checksums, GUID and events. Marks the child, the archive, and the archive's
    datasets."""
    connection = session.connection()
    archives: set[Names] = {(scope, name) for scope, name, _, _ in links}
    _ADD.run(connection, links)
    _MARK_CONSTITUENTS.run(connection, {(scope, name) for _, _, scope, name in links})
    mark(session, archives.union(_DATASETS.rows(connection, archives)))


def mark(session: Session, dids: Collection[Names]) -> None:
    """Marks archives, or datasets that contain one."""
    _MARK_ARCHIVES.run(session.connection(), dids)


def remove(session: Session, constituents: Collection[Constituent]) -> None:
    """Moves constituents to Rucio's history. The marks stay, as in Rucio."""
    rows = [
        (internal(scope), name, internal(child_scope), child) for _, scope, name, child_scope, child in constituents
    ]
    _REMEMBER.run(session.connection(), rows)
    _REMOVE.run(session.connection(), rows)


def _marking(column: str) -> BoundQuery:
    unmarked = f"{same('t', *_DID)} AND t.{column} IS NOT TRUE"
    return BoundQuery(_DID, lambda sql: sql.update(DIDS.name, f"{column} = TRUE", unmarked))


_DID = ("scope", "name")
_LINK = (*_DID, "child_scope", "child_name")
_COLUMNS = "child_scope, child_name, scope, name, bytes, adler32, md5, guid, length, created_at, updated_at"
_ADD = BoundQuery(
    _LINK,
    lambda sql: (
        f"""
    INSERT INTO {ARCHIVES.name} ({_COLUMNS})
    SELECT d.scope, d.name, s.scope, s.name, d.bytes, d.adler32, d.md5, d.guid, d.events, :now, :now
    FROM {sql.rows} {sql.join(DIDS.name, "d", "d.scope = s.child_scope AND d.name = s.child_name")}
    """
    ),
)
_AT_CHILD = "c.child_scope = s.scope AND c.child_name = s.name"
_DATASETS = BoundQuery(
    _DID, lambda sql: f"SELECT c.scope, c.name FROM {sql.rows} {sql.join(CONTENTS.name, 'c', _AT_CHILD)}"
)
_MARK_ARCHIVES, _MARK_CONSTITUENTS = _marking("is_archive"), _marking("constituent")
_REMEMBER = BoundQuery(
    _LINK,
    lambda sql: (
        f"""
    INSERT INTO {HISTORY.name} ({_COLUMNS})
    SELECT c.child_scope, c.child_name, c.scope, c.name, c.bytes, c.adler32, c.md5, c.guid, c.length, c.created_at, :now
    FROM {sql.rows} {sql.join(ARCHIVES.name, "c", same("c", *_LINK))}
    """
    ),
)
_REMOVE = BoundQuery(_LINK, lambda sql: sql.delete(ARCHIVES.name, same("t", *_LINK)))
