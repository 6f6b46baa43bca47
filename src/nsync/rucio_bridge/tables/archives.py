"""Reads and writes constituents: files that lie in an archive. Rucio keeps them in
`archive_contents`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from rucio.db.sqla import models
from sqlalchemy import DateTime, bindparam, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Constituent
from nsync.rucio_bridge.tables.lookup import internal, utc_now
from nsync.rucio_bridge.tables.metadata import CONTENTS, DIDS

ARCHIVES = models.ConstituentAssociation.__table__
HISTORY = models.ConstituentAssociationHistory.__table__


def add(session: Session, stage: str) -> None:
    """Adds the constituents that the table `stage` names, as Rucio does: with the child's size,
    checksums, GUID and events. Marks the child, the archive, and the archive's datasets."""
    session.execute(text(_ADD.format(stage=stage)).bindparams(_NOW), {"now": utc_now()})
    children = f"(scope, name) IN (SELECT child_scope, child_name FROM {stage})"
    session.execute(text(f"UPDATE {DIDS.name} SET constituent = TRUE WHERE constituent IS NOT TRUE AND {children}"))
    for archive in session.execute(text(f"SELECT DISTINCT scope, name FROM {stage}")).all():
        datasets = session.execute(_DATASETS, archive._asdict())
        session.execute(_MARK_ARCHIVE, [did._asdict() for did in (archive, *datasets)])


def mark_datasets(session: Session, stage: str) -> None:
    """Marks the datasets that get an archive by the attachments in the table `stage`."""
    if datasets := session.execute(text(_GET_ARCHIVES.format(stage=stage))).all():
        session.execute(_MARK_ARCHIVE, [did._asdict() for did in datasets])


def remove(session: Session, constituents: Collection[Constituent]) -> None:
    """Moves constituents to Rucio's history. The marks stay, as in Rucio."""
    rows = [_row(one) for one in constituents]
    if rows:
        session.execute(_REMEMBER, rows)
        session.execute(_REMOVE, rows)


def _row(one: Constituent) -> dict[str, Any]:
    scope, name, child_scope, child_name = one[1:]
    return {
        "scope": internal(scope),
        "name": name,
        "child_scope": internal(child_scope),
        "child_name": child_name,
        "now": utc_now(),
    }


_NOW = bindparam("now", type_=DateTime)
_COLUMNS = "child_scope, child_name, scope, name, bytes, adler32, md5, guid, length, created_at, updated_at"
_ONE = "scope = :scope AND name = :name AND child_scope = :child_scope AND child_name = :child_name"
_ADD = f"""
    INSERT INTO {ARCHIVES.name} ({_COLUMNS})
    SELECT d.scope, d.name, s.scope, s.name, d.bytes, d.adler32, d.md5, d.guid, d.events, :now, :now
    FROM {{stage}} s CROSS JOIN {DIDS.name} d
    WHERE d.scope = s.child_scope AND d.name = s.child_name
    """
_DATASETS = text(f"SELECT scope, name FROM {CONTENTS.name} WHERE child_scope = :scope AND child_name = :name")
_GET_ARCHIVES = f"""
    SELECT DISTINCT s.scope, s.name FROM {{stage}} s
    WHERE (
        SELECT d.is_archive AND d.did_type = 'F' FROM {DIDS.name} d
        WHERE d.scope = s.child_scope AND d.name = s.child_name
    )
    """
_MARK_ARCHIVE = text(
    f"""
    UPDATE {DIDS.name}
    SET is_archive = TRUE
    WHERE scope = :scope AND name = :name AND is_archive IS NOT TRUE
    """
)
_REMEMBER = text(
    f"""
    INSERT INTO {HISTORY.name} ({_COLUMNS})
    SELECT child_scope, child_name, scope, name, bytes, adler32, md5, guid, length, created_at, :now
    FROM {ARCHIVES.name}
    WHERE {_ONE}
    """
).bindparams(_NOW)
_REMOVE = text(f"DELETE FROM {ARCHIVES.name} WHERE {_ONE}")
