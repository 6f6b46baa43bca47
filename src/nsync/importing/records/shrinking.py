"""Finds the published datasets that have something else than their records now give them."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import ImportedDid
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of

_COLUMNS = "o.scope, o.name, i.doi, c.child_scope, c.child_name AS file, s.rse, p.path"
_PUBLISHED = """
    (SELECT scope, name FROM dids_opendata WHERE state <> 'D') o
    LEFT JOIN dids_opendata_doi i ON i.scope = o.scope AND i.name = o.name
    LEFT JOIN contents c ON c.scope = o.scope AND c.name = o.name
    LEFT JOIN replicas p ON p.scope = c.child_scope AND p.name = c.child_name AND p.lock_cnt > 0
    LEFT JOIN rses s ON s.id = p.rse_id
    """


def shrinking(session: Session, items: Sequence[ImportedDid]) -> list[ImportedDid]:
    """Returns the items whose datasets have a file, a locked replica or a DOI that the item lacks.
    A curator may have added it, and then it stays."""
    files = {item.did: {names_of(Did(one.scope, one.name)): one for one in item.files} for item in items}
    dois, found = {item.did: item.opendata and item.opendata.doi for item in items}, set()
    rows = look_up(session, _COLUMNS, _PUBLISHED, ("o.scope", "o.name"), list(map(names_of, files)))
    for scope, name, doi, *named, rse, path in rows:
        did = Did(external(scope), name)
        file = files[did].get(tuple(named))
        lacks_replica = file is not None and path is not None and (rse, path) not in (one[:2] for one in file.replicas)
        if doi not in (None, dois[did]) or (named[0] and file is None) or lacks_replica:
            found.add(did)
    return [item for item in items if item.did in found]
