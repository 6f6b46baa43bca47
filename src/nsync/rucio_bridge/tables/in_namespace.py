"""Tells in SQL whether a row of Rucio names a DID that is shared, and not parked.

Each condition is a look-up for one row. For EXISTS, or through the view `nsync_shared`, PostgreSQL
may read all DIDs. With another collation than theirs, it does not use the indexes of nsync.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import ColumnElement, exists, select
from sqlalchemy.orm import Session

from nsync.rucio_bridge.tables.scope_names import swapped_sql
from nsync.store import schema


def is_shared(session: Session, common_scope: Any, name: Any) -> ColumnElement[bool]:
    """Returns the condition for Rucio's column `name`, in a scope as the catalogue names it."""
    did, parked = schema.did.c, schema.parked.c
    is_parked = exists().where(parked.scope == did.scope, parked.name == did.name)
    found = select(did.type).where(did.name == (name.collate("C") if _collate(session) else name))
    found = found.where(did.scope == common_scope, ~is_parked)
    return found.correlate_except(schema.did).scalar_subquery().is_not(None)


def is_shared_sql(session: Session, scope: str, name: str) -> str:
    """Returns the same as text, for two columns of Rucio. The map of scopes must be in effect."""
    scope, name = as_in_nsync(session, scope, name)
    return f"""(
        SELECT 1 FROM nsync_did e WHERE e.scope = {scope} AND e.name = {name} AND e.type IS NOT NULL
        AND (SELECT 1 FROM nsync_parked w WHERE w.scope = e.scope AND w.name = e.name LIMIT 1) IS NULL LIMIT 1
    ) IS NOT NULL"""


def as_in_nsync(session: Session, scope: str, name: str) -> tuple[str, str]:
    """Returns the SQL for two columns of Rucio as the tables of nsync have them."""
    return f"({swapped_sql(scope)}){_collate(session)}", f"({name}){_collate(session)}"


def as_in_rucio(session: Session, scope: str, name: str) -> tuple[str, str]:
    """Does the opposite, for two columns of nsync."""
    return f"({swapped_sql(scope)}){_collate(session, 'default')}", f"({name}){_collate(session, 'default')}"


def _collate(session: Session, collation: str = "C") -> str:
    return f' COLLATE "{collation}"' if session.connection().dialect.name == "postgresql" else ""
