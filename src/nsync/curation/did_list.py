"""Lists the DIDs that the shared namespace shows, with whom they come from and whether this Rucio
has them: for `nsync did list`.

Millions of DIDs may be shown. They are read scope by scope and page by page, in the order of the
index. One page is in memory.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.status.parked import BATCH_COLUMNS, Batch
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.comparisons import COMPLETE, INCOMPLETE, NOT_COMPARED, Verdict
from nsync.store.parked_codes import BatchKind
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.long_keys import key_column
from nsync.store.transaction import Transaction

PAGE_DIDS = 1000
"""Limits the DIDs that are read at once."""

TYPES = {fields.FILE: "FILE", fields.DATASET: "DATASET", fields.CONTAINER: "CONTAINER"}
"""Names the types of DIDs, as Rucio writes them."""

PARKED, HIDDEN = "parked", "hidden"
HERE = (COMPLETE, INCOMPLETE, PARKED, HIDDEN, NOT_COMPARED)
"""Lists the states of a DID in this Rucio: the result of its comparison, unless it is parked or
hidden."""

Verdicts = Callable[[Mapping[Did, DidEntry]], Mapping[Did, Verdict]]
"""Returns the verdicts of those DIDs that are compared."""

_UNCHECKED = Verdict(NOT_COMPARED, "", "only files and PUBLIC collections are compared")

_DID, _PARKED = schema.did.c, schema.parked.c


class DidFilter(NamedTuple):
    """Says which DIDs are wanted. None stands for all."""

    home: Optional[str] = None
    scope: Optional[str] = None
    opendata: Optional[str] = None
    """PUBLIC or SUSPENDED. None stands for both, and with `everything` also for no state."""
    here: Optional[str] = None
    """One of HERE."""
    everything: bool = False
    """Tells whether files are wanted too, and DIDs that are shared and not open."""
    doi: Optional[str] = None
    """A DOI in any form."""

    def admits(self, listed: ListedDid) -> bool:
        """Tells whether a record has the wanted home, scope and states."""
        required = (self.home, self.scope, self.opendata, self.here)
        return all(
            value in (None, has)
            for value, has in zip(required, (listed.home, listed.did.scope, listed.opendata, listed.here))
        )


class ListedDid(NamedTuple):
    """Describes one DID of the list."""

    did: Did
    type: str
    opendata: Optional[str]
    """PUBLIC or SUSPENDED; None if it is only shared."""
    home: Optional[str]
    origin: str
    """The instance that stated first that it exists."""
    here: str
    """One of HERE."""
    cause: str = ""
    """Why it is not complete, for programs."""
    why: str = ""


def dids(connection: Connection, charter: Charter, selection: DidFilter, verdicts: Verdicts) -> Iterator[ListedDid]:
    """Yields the wanted DIDs by scope and name. Call it within one snapshot of the database."""
    catalogue = Transaction(connection, charter).catalogue
    scopes = catalogue.names.scopes(_DID.type.is_not(None)) if selection.scope is None else [selection.scope]
    for scope in scopes:
        home = charter.home(scope)
        home_name = None if home is None else home.name
        if selection.home in (None, home_name):
            for entries, batches in _pages(catalogue, scope, selection):
                yield from (
                    listed
                    for listed in _describe(charter, entries, batches, verdicts)
                    if selection.here in (None, listed.here)
                )


def described(connection: Connection, charter: Charter, dids: Sequence[Did], verdicts: Verdicts) -> list[ListedDid]:
    """Returns a few DIDs that the catalogue shows, as the list has them."""
    shown = Transaction(connection, charter).catalogue.entries(dids)
    entries = {did: entry for did in dids if isinstance(entry := shown.get(did), DidEntry)}
    return list(_describe(charter, entries, parked_batches(connection, dids), verdicts))


def parked_batches(connection: Connection, dids: Sequence[Did]) -> dict[Did, Batch]:
    """Returns the batch of each of a few DIDs that is parked."""
    keys = sorted(map(key_column, dids))
    return _batches(connection, is_among(connection, _PARKED.key, keys)) if keys else {}


def can_be_stored(text: str) -> bool:
    """Tells whether a name can have `text` in it. Databases refuse a query with any other."""
    return re.search("[\0\ud800-\udfff]", text) is None


def _pages(
    catalogue: Catalogue, scope: str, selection: DidFilter
) -> Iterator[tuple[dict[Did, DidEntry], dict[Did, Batch]]]:
    """Yields the wanted DIDs of one scope with their entries, and the batch of each one that is
    parked."""
    kinds = _DID.type.is_not(None) if selection.everything else _DID.type.in_(("C", "D"))
    query = select(_DID.name).where(_DID.scope == scope, kinds).order_by(_DID.name).limit(PAGE_DIDS)
    after = ""
    while names := catalogue.connection.execute(query.where(_DID.name > after)).scalars().all():
        after = names[-1]
        is_in_page = (_PARKED.scope == scope) & _PARKED.name.between(names[0], after)
        batches = _batches(catalogue.connection, is_in_page)
        dids = [Did(scope, name) for name in names]
        entries = catalogue.entries(dids)
        yield (
            {
                did: entry
                for did in dids
                if isinstance(entry := entries[did], DidEntry) and _is_wanted(entry, selection)
            },
            batches,
        )


def _batches(connection: Connection, condition: ColumnElement[bool]) -> dict[Did, Batch]:
    rows = connection.execute(select(_PARKED.scope, _PARKED.name, *BATCH_COLUMNS).where(condition))
    return {Did(row.scope, row.name): Batch.in_row(row) for row in rows}


def _describe(
    charter: Charter, entries: Mapping[Did, DidEntry], batches: Mapping[Did, Batch], verdicts: Verdicts
) -> Iterator[ListedDid]:
    """Yields the row of each DID. That it is parked or hidden goes before its verdict."""
    verdict_by_did = verdicts(entries)
    for did, entry in entries.items():
        verdict, batch = verdict_by_did.get(did, _UNCHECKED), batches.get(did)
        if batch is None:
            here = verdict.state
        elif batch.kind is BatchKind.HIDDEN:
            here = HIDDEN
        else:
            here = PARKED
        home = charter.home(did.scope)
        home_name = None if home is None else home.name
        did_type = TYPES[entry.identity.type]
        yield ListedDid(did, did_type, entry.opendata, home_name, entry.origin, here, verdict.cause, verdict.text)


def _is_wanted(entry: DidEntry, selection: DidFilter) -> bool:
    if selection.opendata:
        return entry.opendata == selection.opendata
    return selection.everything or entry.opendata is not None
