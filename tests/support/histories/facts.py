"""Reads rows, statements and the answers to readers as facts of the model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import Attachment, Constituent, Did, Key, Replica, ends_of, fact_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.readers.gate import CannotTell, Gate
from nsync.store import withheld
from tests.models.reference.bridge import DID, FILE, LINK, OPEN, REPLICA, STATE, Fact, Facts, about, links, names
from tests.support.databases.instances import Instance

_ROWS = """
    SELECT 'did', scope, name, '', CAST(did_type AS TEXT) FROM dids
    UNION ALL SELECT 'open', scope, name, '', '' FROM dids WHERE is_open AND did_type <> 'F'
    UNION ALL SELECT 'state', scope, name, '', CAST(state AS TEXT) FROM dids_opendata
    UNION ALL SELECT 'link', scope, name, child_scope || ':' || child_name, '' FROM contents
    UNION ALL SELECT 'link', scope, name, child_scope || ':' || child_name, '' FROM archive_contents
    UNION ALL SELECT 'value', scope, name, 'campaign', campaign FROM dids
    UNION ALL SELECT 'value', scope, name, 'doi', doi FROM dids_opendata_doi
    UNION ALL SELECT 'replica', r.scope, r.name, CASE WHEN a.key IS NULL THEN :prefix || s.rse ELSE s.rse END, ''
        FROM replicas r JOIN rses s ON s.id = r.rse_id
        LEFT JOIN rse_attr_map a ON a.rse_id = s.id AND a.key = 'nsync_origin' WHERE r.state = 'A'
"""
_JSON_ROWS = """
    UNION ALL SELECT 'value', scope, name, 'colour', meta ->> 'colour' FROM did_meta
    UNION ALL SELECT 'value', scope, name, 'document', meta ->> 'title' FROM dids_opendata_meta
"""


def rows_at(instance: Instance) -> Facts:
    """Reads Rucio's tables with plain SQL."""
    query = _ROWS + _JSON_ROWS if instance.engine.dialect.name == "postgresql" else _ROWS
    rows = instance.query(query, prefix=f"{instance.name.upper()}_")
    return frozenset(
        Fact(kind, f"{scope}:{name}", key, value) for kind, scope, name, key, value in rows if value is not None
    )


def did_named(name: str) -> Did:
    return Did(*name.split(":"))


def subject_of(key: Key) -> Optional[Fact]:
    """Returns the DID, link or replica that a key is about, without a value."""
    fact = fact_of(key)
    if isinstance(fact, Did):
        return Fact(DID, str(fact))
    if isinstance(fact, (Attachment, Constituent)):
        return Fact(LINK, *map(str, ends_of(fact)))
    if isinstance(fact, Replica):
        return Fact(REPLICA, str(fact.did), f"{fact.rse.instance.upper()}_{fact.rse.rse}")
    return None


def shape_of(catalogue: Mapping[Key, Entry]) -> Facts:
    """Returns the DIDs, links and states that a catalogue shows."""
    found = {subject_of(key) for key in catalogue if isinstance(key, (Attachment, Constituent))}
    for did, entry in catalogue.items():
        if isinstance(entry, DidEntry):
            found.add(Fact(DID, str(did), "", entry.identity.type))
            if entry.opendata is not None:
                found.add(Fact(STATE, str(did), "", entry.opendata[0]))
            if entry.closed is False:
                found.add(Fact(OPEN, str(did)))
    return frozenset(found)


def found_by_readers(instance: Instance, rows: Facts, through_gate: bool = False) -> Facts:
    """Returns the DIDs and links among `rows` that nsync gives to readers."""
    with instance.bridge.database.reading() as tx:
        visibility = tx.visibility(Audience.READER)
        if through_gate:
            found = about(rows, set(filter(partial(_is_admitted, Gate(tx)), names(rows))))
        else:
            found = about(rows, set(map(str, visibility.above_each(map(did_named, names(rows))))))
        attached = (link for link in links(found) if link.name not in names(rows, DID, FILE))
        shown = visibility.shown_links([Attachment(did_named(link.name), did_named(link.key)) for link in attached])
    return frozenset(fact for fact in found if fact.kind == DID) | set(map(subject_of, shown))


def _is_admitted(gate: Gate, name: str) -> bool:
    try:
        return gate.admit(did_named(name)) is not None
    except CannotTell:
        return False


def withheld_at(instance: Instance, code: str) -> list[Key]:
    with instance.engine.connect() as connection:
        return [row.fact for row in withheld.listing(connection, [code])]


def in_words(facts: Iterable[Fact]) -> str:
    return "; ".join(sorted(" ".join(filter(None, fact)) for fact in facts))
