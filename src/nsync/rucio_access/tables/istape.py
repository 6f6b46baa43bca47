"""Derives the attribute `istape` of a foreign RSE from its type (R7.4).

Rucio's server knows a tape by the type of the RSE. Its client and many RSE expressions ask for
`istape`. The receiver derives that, and only with `derive_istape`, since it changes what the
expressions of the site select. Whoever writes or compares rows takes the derived value as a part
of the entry. So it is checked against the subscriptions, and removed, like a stated one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Optional, TypeVar, Union

from rucio.db.sqla import models
from sqlalchemy import Connection, false, select

from nsync.core.catalogue.entries import Entry, RseEntry
from nsync.core.namespace import storage
from nsync.core.namespace.keys import Fact, Rse
from nsync.rucio_access.tables.rows import RSES, Rows
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql import named_values

KEY = "istape"

_NAME = "derives istape"
_Entry = TypeVar("_Entry", bound=Optional[Entry])


def with_istape(entry: RseEntry) -> RseEntry:
    """Returns the entry of an RSE with the attribute `istape` that its type implies, unless its
    home has set that. An RSE that is no longer shared has no known type, and gets none."""
    if not entry.protocols or KEY in dict(entry.attributes):
        return entry
    derived = (KEY, str(storage.TAPE in entry.attributes))
    return entry._replace(attributes=tuple(sorted([*entry.attributes, derived])))


def as_written(rows: Rows, entries: Mapping[Fact, _Entry]) -> Mapping[Fact, Union[_Entry, RseEntry]]:
    """Returns the catalogue's entries with what this instance derives for foreign RSEs."""
    derived: dict[Fact, RseEntry] = {
        fact: with_istape(entry)
        for fact, entry in entries.items()
        if isinstance(fact, Rse) and isinstance(entry, RseEntry) and fact.instance != rows.instance
    }
    return {**entries, **derived} if derived and is_derived(rows.session.connection()) else entries


def is_derived(connection: Connection) -> bool:
    """Tells whether the option is in effect."""
    return named_values.read(connection, _NAME) == b"true"


def switch(rows: Rows, catalogue: Catalogue, derives: bool) -> list[Rse]:
    """Puts the option in effect. Returns the foreign RSEs that gain or lose a derived value; the
    caller must write them again in this transaction."""
    named_values.write(rows.session.connection(), _NAME, b"true" if derives else b"false")
    foreign = [rse for rse in rows.all_rses() if rse.fact.instance != rows.instance and not rse.deleted]
    entries, changing = catalogue.entries([rse.fact for rse in foreign]), []
    for rse in foreign:
        entry = entries.get(rse.fact)
        if isinstance(entry, RseEntry) and with_istape(entry) != entry:
            old_value = None if derives else storage.TAPE in entry.attributes
            if rse.attributes.get(KEY) is old_value:
                changing.append(rse.fact)
    return changing


def is_used(connection: Connection) -> bool:
    """Tells whether a local RSE has `istape`, or a subscription names it."""
    attribute, subscription = models.RSEAttrAssociation.__table__.c, models.Subscription.__table__.c
    rses = select(RSES.c.id).where(
        RSES.c.deleted == false(),
        RSES.c.id.in_(select(attribute.rse_id).where(attribute.key == KEY)),
        RSES.c.id.not_in(select(attribute.rse_id).where(attribute.key == ORIGIN)),
    )
    subscriptions = select(subscription.id).where(subscription.replication_rules.contains(KEY))
    return any(connection.execute(query.limit(1)).first() for query in (rses, subscriptions))
