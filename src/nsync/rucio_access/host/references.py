"""Reads from Rucio's models which tables refer to a DID (R5.7).

A row of `dids` can be deleted only after the rows that refer to it. Rucio changes both these tables
and their cascades between releases, so nsync keeps no list of them, and relies on no cascade:

    the table                             when a DID is to go
    open data, and dataset replicas       nsync deletes its rows first
    any other, also one of a later Rucio  a row is a *use*, and the DID stays
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rucio.db.sqla import models

from nsync.rucio_access.host.opendata_tables import DOCUMENTS, DOIS, OPEN, RECORD_TABLE, has_table

OPEN_DATA = tuple(filter(has_table, (DOIS.name, RECORD_TABLE, DOCUMENTS.name, OPEN.name)))
"""The tables of open data, each before the one to which it refers."""
DATASET_REPLICAS = models.CollectionReplica.__tablename__


class Reference(NamedTuple):
    """Names a table, and its two columns that name a DID."""

    table: str
    scope: str
    name: str


def _uses() -> Iterator[Reference]:
    deleted = {models.DataIdentifier.__tablename__, DATASET_REPLICAS, *OPEN_DATA}
    for table in models.BASE.metadata.tables.values():
        for key in table.foreign_key_constraints:
            if table.name not in deleted and key.referred_table.name in deleted:
                columns = {element.column.name: element.parent.name for element in key.elements}
                yield Reference(table.name, columns["scope"], columns["name"])


USES = tuple(sorted(_uses()))
"""The references that keep a DID from being deleted."""
