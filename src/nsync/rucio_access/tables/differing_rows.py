"""Finds the collections whose rows in this Rucio are not what the catalogue says (R7.29).

A rule copies by the rows. So they are read and compared, whatever may have made them differ: a
parked detachment, a withdrawal at the home, or what a local user has attached.
"""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables.content_links import ATTACHED, links_from
from nsync.rucio_access.tables.scope_names import in_effect
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.queries import using_indexes

# An empty cause is a lagging log, whose changes the rows have already.
_OUTDATED = BoundQuery(
    ("scope", "name"),
    lambda sql: sql.select("t.scope, t.name", "nsync_outdated t", f"{same('t', 'scope', 'name')} AND t.cause <> ''"),
)
_PARKED = BoundQuery(
    ("scope", "name"),
    lambda sql: sql.select("t.scope, t.name", "nsync_parked t", f"{same('t', 'scope', 'name')} AND t.name IS NOT NULL"),
)


def differing(catalogue: Catalogue, collections: Collection[Did]) -> set[Did]:
    """Returns those of `collections` for which a change is parked, or that have extra content."""
    outdated = {Did(*row) for row in _OUTDATED.rows(catalogue.connection, [did.names for did in collections])}
    return outdated | with_extra_content(catalogue, set(collections) - outdated)


def with_extra_content(catalogue: Catalogue, collections: Collection[Did]) -> set[Did]:
    """Returns those of `collections` to which a row attaches something that the catalogue does not
    show in them, or a parked DID. That may be a private one of the same name."""
    connection, found = catalogue.connection, set[Did]()
    if not collections:
        return found
    with in_effect(connection), Session(bind=connection) as session, using_indexes(connection):
        for links in links_from(session, ATTACHED, collections):
            shown = catalogue.entries(links)
            parked = {Did(*row) for row in _PARKED.rows(connection, [link.child.names for link in links])}
            found.update(link.parent for link in links if link not in shown or link.child in parked)
    return found
