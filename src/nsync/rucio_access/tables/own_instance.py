"""Reads from the database which instance this Rucio is, for processes that have no settings."""

from __future__ import annotations

from typing import NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import Connection, inspect, select
from sqlalchemy.orm import Session

from nsync.core.charter.charter import Charter, Instance
from nsync.rucio_access.host.vouching import is_vouched_for
from nsync.store import documents, schema, token_key


class OwnInstance(NamedTuple):
    """Holds the charter in effect, and this instance in it."""

    charter: Charter
    me: Instance


def read(connection: Connection) -> Optional[OwnInstance]:
    """Returns None if this Rucio is in no federation, or has no nsync tables yet."""
    if not inspect(connection).has_table(schema.named_value.name):
        return None
    charter, key = documents.in_effect(connection), token_key.load(connection)
    me = charter.by_author(key.author) if charter is not None and key is not None else None
    return None if charter is None or me is None else OwnInstance(charter, me)


def vouches_for(session: Session, rse_id: str) -> bool:
    """Tells whether this site vouches for the storage of an RSE (R9.6). It asks no cache."""

    def own_organisation() -> Optional[str]:
        own = read(session.connection())
        return None if own is None else own.me.organisation

    attribute = models.RSEAttrAssociation
    rows = session.execute(select(attribute.key, attribute.value).where(attribute.rse_id == rse_id))
    return is_vouched_for({row.key: row.value for row in rows}, own_organisation)
