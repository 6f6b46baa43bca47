"""Finds the transfers that can bring the bytes of deleted files back (R7.22).

When a rule ends, Rucio moves its requests into `requests_history`, then asks FTS to cancel them,
and only logs a failure. So such a *forgotten* request may still write a file that no row names.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

from rucio.db.sqla.constants import RequestState
from sqlalchemy import Row

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.replica_marks import plain_id

QUEUE_TIME = timedelta(hours=168)
"""How long a job may wait at FTS: Rucio's default of `max_time_in_queue`."""

_AT_DID = ("c.scope", "c.name")
_COLUMNS = f"""c.scope, c.name, c.state, c.updated_at, c.dest_url, c.external_host, c.external_id,
    {plain_id("c.dest_rse_id")} AS rse_id, (SELECT r.rse FROM rses r WHERE r.id = c.dest_rse_id) AS rse"""
_UNFINISHED = (RequestState.SUBMITTING.value, RequestState.SUBMITTED.value)


class Transfer(NamedTuple):
    """A request that Rucio has given to FTS."""

    did: Did
    rse: str
    rse_id: str
    url: str
    """The destination."""
    server: str
    job: str
    """The id at that server; empty if Rucio has not learnt it."""


def submitted(tx: RucioTransaction, dids: Collection[Did]) -> list[Transfer]:
    """Returns the transfers of some files that Rucio still follows."""
    return sorted(_transfer(row) for row in _rows(tx, "requests c", dids) if row.external_host)


def forgotten(tx: RucioTransaction, dids: Collection[Did], withdrawn_ms: int) -> list[Transfer]:
    """Returns the transfers that Rucio has dropped unfinished, unless FTS had given them up before
    the files were withdrawn."""
    since = datetime.fromtimestamp(withdrawn_ms // 1000, timezone.utc).replace(tzinfo=None) - QUEUE_TIME
    unfinished = (row for row in _rows(tx, "requests_history c", dids) if row.state in _UNFINISHED)
    return sorted(_transfer(row) for row in unfinished if str(row.updated_at) >= str(since))  # SQLite gives text


def _rows(tx: RucioTransaction, source: str, dids: Collection[Did]) -> Iterator[Row[Any]]:
    return look_up(tx.session, _COLUMNS, source, _AT_DID, list(map(names_of, dids)))


def _transfer(row: Row[Any]) -> Transfer:
    did = Did(external(row.scope), row.name)
    return Transfer(did, row.rse, row.rse_id, row.dest_url or "", row.external_host, row.external_id or "")
