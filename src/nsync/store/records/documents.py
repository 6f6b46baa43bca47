"""Reads the documents of records, and finds the records that they name."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, Row, Text, cast, exists, func, or_, select, union_all

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records import doi
from nsync.records.file_lists import shortfall, whole_number
from nsync.records.relations import IMPORTED, TYPES_OF_PARTS, Relation
from nsync.store import comparisons, schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.rows import document_of
from nsync.store.sql.bound_rows import among_dids
from nsync.store.sql.queries import chunks

DOCUMENTS_AT_ONCE = 50
"""How many documents are in memory at a time; fewer if they are large."""

_ROW = schema.record.c


class RelatedRecord(NamedTuple):
    """Describes the PUBLIC record that a relation names."""

    did: Did
    title: Optional[str]
    doi: Optional[str]


def published_documents(catalogue: Catalogue, dids: Collection[Did]) -> Iterator[tuple[Did, dict[str, Any]]]:
    """Yields the documents of those DIDs that have one and are no drafts, in their order."""
    for some in catalogue.batches(dids, DOCUMENTS_AT_ONCE):
        entries = catalogue.entries(some)
        for did in some:
            entry = entries.get(did)
            if isinstance(entry, DidEntry) and entry.opendata and entry.opendata_meta:
                yield did, document_of(entry)


def shortfalls(
    connection: Connection, catalogue: Catalogue, amounts: Mapping[Did, tuple[int, int]], for_readers: bool = False
) -> Iterator[tuple[Did, str]]:
    """Yields what PUBLIC datasets with these files and bytes lack of what their documents state. It
    reads no document of one that was found complete."""
    verdicts = comparisons.verdicts(connection, amounts, for_readers)
    unsure = sorted(did for did, verdict in verdicts.items() if verdict.state != comparisons.COMPLETE)
    for did, document in published_documents(catalogue, unsure):
        if lacking := shortfall(document, *amounts[did]):
            yield did, lacking


def may_name_parts(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of these records whose documents must be read to tell whether they have
    parts."""
    each = func.jsonb_each if connection.dialect.name == "postgresql" else func.json_each
    paths = each(_ROW.document_keys).table_valued("key", "value")
    may_be_a_relation = paths.c.key.like("%relat%") | paths.c.key.like("#%")  # a long path is a digest
    has_the_type = or_(*map(func.lower(cast(paths.c.value, Text)).contains, TYPES_OF_PARTS))
    query = select(_ROW.scope, _ROW.name).where(exists().select_from(paths).where(may_be_a_relation, has_the_type))
    conditions = among_dids(connection, schema.record, dids)
    return {Did(*names) for is_named in conditions for names in connection.execute(query.where(is_named))}


def related_records(
    connection: Connection, charter: Charter, did: Did, all_relations: Sequence[Relation], state: str = fields.PUBLIC
) -> Iterator[tuple[Relation, Optional[RelatedRecord]]]:
    """Yields each relation of a record, with the record in this state that it names.

    A recid means nothing at another portal, so it finds only records of the same home.
    """
    for relations in chunks(all_relations, DOCUMENTS_AT_ONCE):
        rows = _candidates(connection, did.scope, relations, state)
        by_doi = {row.doi_key: row for row in rows}
        by_name = {row.name: row for row in rows if row.scope == did.scope}
        by_id = {str(row.record_id): row for row in rows if charter.home(row.scope) == charter.home(did.scope)}
        by_did = {f"{row.scope}:{row.name}": row for row in rows}
        for relation in relations:
            row = by_did.get(relation.did) or by_name.get(IMPORTED + relation.recid)
            row = row or by_doi.get(_doi_key(relation)) or by_id.get(relation.recid)
            yield relation, None if row is None else RelatedRecord(Did(row.scope, row.name), row.title, row.doi)


def _candidates(connection: Connection, scope: str, relations: Sequence[Relation], state: str) -> Sequence[Row[Any]]:
    numbers = (whole_number(relation.recid) for relation in relations)
    dids = (relation.did.partition(":") for relation in relations if relation.did)
    ways = (
        *((_ROW.scope == its_scope) & (_ROW.name == name) for its_scope, _, name in dids),
        (_ROW.scope == scope) & _ROW.name.in_([IMPORTED + relation.recid for relation in relations]),
        _ROW.doi_key.in_([_doi_key(relation) for relation in relations if relation.doi]),
        _ROW.record_id.in_([number for number in numbers if number is not None and number <= fields.NUMBER_MAX]),
    )
    query = select(_ROW.scope, _ROW.name, _ROW.title, _ROW.doi, _ROW.doi_key, _ROW.record_id)
    return connection.execute(union_all(*(query.where(way, _ROW.state == state) for way in ways))).all()


def _doi_key(relation: Relation) -> str:
    return relation.doi and doi.keys(relation.doi)[0]
