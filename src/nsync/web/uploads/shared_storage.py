"""Tells which files readers could fetch. It asks Rucio's rows, and no storage (R9.9).

Readers get the addresses at the shared RSEs of all members. A replica there counts also on tape and
during a downtime, since its holder ends these without a curator.
"""

from __future__ import annotations

from collections.abc import Collection
from shlex import quote

from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.errors import some_of
from nsync.records.doubts import Doubt, Kind
from nsync.rucio_access.host.vouching import ORIGIN
from nsync.rucio_access.tables.lookup import look_up
from nsync.store import schema
from nsync.store.sql.bound_rows import has_row, same
from nsync.web.auth.rights import DidName

OFFERED_MAX = 5
"""Limits the RSEs that an advice offers."""

_IS_OWN = has_row(schema.lent.name, "l", "l.rse_id = replace(CAST(p.rse_id AS VARCHAR(36)), '-', '')")
_IS_FOREIGN = has_row("rse_attr_map", "a", f"a.rse_id = p.rse_id AND a.key = '{ORIGIN}'")
_IS_STORED = f"{same('p', 'scope', 'name', of='d')} AND CAST(p.state AS VARCHAR(1)) IN ('A', 'T')"
_IS_READABLE = has_row("replicas", "p", f"{_IS_STORED} AND ({_IS_OWN} OR {_IS_FOREIGN})")


def is_shared(session: Session, rse: str) -> bool:
    """Tells whether the node shares an RSE of this instance."""
    rse_id = session.scalar(select(models.RSE.id).filter_by(rse=rse, deleted=False))
    return session.scalar(select(schema.lent.c.rse_id).filter_by(rse_id=rse_id)) is not None


def unreadable(session: Session, files: Collection[str]) -> set[str]:
    """Returns those of these DIDs that no shared RSE has, not even within another one of them."""
    columns, keys = f"d.scope, d.name, {_IS_READABLE} AS is_readable", [tuple(file.split(":", 1)) for file in files]
    rows = look_up(session, columns, "dids d", ("d.scope", "d.name"), keys)
    readable = {(row.scope, row.name) for row in rows if row.is_readable}
    lacking, child = set(keys) - readable, ("c.child_scope", "c.child_name")
    packed = look_up(session, f"c.scope, c.name, {', '.join(child)}", "archive_contents c", child, list(lacking))
    lacking -= {(link.child_scope, link.child_name) for link in packed if (link.scope, link.name) in readable}
    return set(map(":".join, lacking))


def doubt(files: Collection[str], advice: str) -> Doubt:
    """Returns the doubt about `unreadable` files."""
    cause = f"readers could not fetch {some_of(sorted(files))}, which no shared RSE has; {advice}"
    return Doubt(Kind.INCOMPLETE, "storage", cause)


def how_to_copy(session: Session, record: DidName) -> str:
    """Returns the advice that brings the files of a record to a shared disk."""
    rse, shared = models.RSE, session.scalars(select(schema.lent.c.rse_id)).all()
    disks = select(rse.rse).filter_by(rse_type=RSEType.DISK, availability_write=True, deleted=False)
    names = session.scalars(disks.where(rse.id.in_(shared)).order_by(rse.rse).limit(OFFERED_MAX)).all()
    if not names:
        return "ask your operator to share an RSE (docs/operator/storage.md)"
    command = f"rucio rule add {quote(str(record))} --copies 1 --rses {quote('|'.join(names))}"
    return f"once anybody may read the data, copy them with this rule, and wait until it is OK: {command}"
