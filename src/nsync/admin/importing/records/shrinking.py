"""Finds the published datasets that have more than their records now give them."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.importing.shapes import ImportedDid
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of

_PUBLISHED = """
    (SELECT scope, name FROM dids_opendata WHERE state <> 'D') o
    LEFT JOIN dids_opendata_doi i ON i.scope = o.scope AND i.name = o.name
    LEFT JOIN contents c ON c.scope = o.scope AND c.name = o.name
    """


def shrinking(session: Session, items: Sequence[ImportedDid]) -> list[ImportedDid]:
    """Returns the items whose datasets have a file or a DOI that the item lacks. A curator may have
    added it, and then it stays."""
    files = {item.did: {names_of(Did(one.scope, one.name)) for one in item.files} for item in items}
    without_doi = {item.did for item in items if not (item.opendata and item.opendata.doi)}
    columns, found = "o.scope, o.name, i.doi, c.child_scope, c.child_name", set()
    for scope, name, doi, *file in look_up(
        session, columns, _PUBLISHED, ("o.scope", "o.name"), list(map(names_of, files))
    ):
        did = Did(external(scope), name)
        if (doi and did in without_doi) or (file[0] and tuple(file) not in files[did]):
            found.add(did)
    return [item for item in items if item.did in found]
