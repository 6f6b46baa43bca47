"""Finds the records that stopped being PUBLIC in this Rucio without a trigger reporting it (R7.1).

Triggers do not fire while they are disabled, or with `session_replication_role = replica`, and a
poll sees no deletion. So the node compares the records that the catalogue shows as PUBLIC with
Rucio's table of open data, in the scopes where it may suspend:

    the row's state is                       own scope    scope with a grant of `publish`
    SUSPENDED or unknown                     suspend      suspend
    DRAFT, or deleted, or its DID is gone    suspend      leave: local daemons erase foreign DIDs
    not written yet, or that of a twin       leave        leave

It also finds the SUSPENDED rows of DIDs that peers show without a state, as parts of a record.

It reads no file and no record of other scopes. It states only SUSPENDED, since that shares nothing,
deletes no row at any peer, and can be undone. Other changes wait for an audit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Optional

from sqlalchemy import Row, bindparam, text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import close_key, open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, did_of, fact_of
from nsync.core.namespace.ops import Assert, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_access.tables.visibility import Audience, as_in_rucio, is_shared_sql
from nsync.rucio_bridge.capture.outbox import can_leave
from nsync.rucio_bridge.outgoing import accepting
from nsync.rucio_bridge.outgoing.drain import outdated_inventories
from nsync.rucio_bridge.outgoing.ordering import ops_of
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.status import changed_fields, parked, twins, waiting_states
from nsync.store.inheritance import PUBLISH
from nsync.store.records.index import PART_RECORDS
from nsync.store.sql.queries import chunks, using_indexes


def find(tx: RucioTransaction) -> list[Did]:
    """Returns the records for which this instance has to state a suspension. It only reads."""
    with using_indexes(tx.connection):
        differing = [*_records_not_public_here(tx), *_parts_suspended_here(tx)]
    return among(tx, differing)


def among(tx: RucioTransaction, dids: Collection[Did]) -> list[Did]:
    """Returns those of `dids` that were taken back here, and whose suspension this instance may
    state and has not stated yet."""
    maker, missed = StatementMaker(tx, shared_scopes=()), []
    for some in chunks(sorted(dids), PART_RECORDS):
        if taken_back := _taken_back(tx, some):
            new = maker.new_statements(list(map(_suspension, taken_back))).statements
            missed += [did_of(fact_of(statement.key)) for statement in new]
    return missed


def ops(tx: RucioTransaction, missed: Collection[Did]) -> list[bytes]:
    """Returns the ops that suspend these records."""
    changed = PublicAncestors(tx.session, counted_too=False)
    changed.add(missed)
    # A state closes an open collection, and only a close keeps its content shown (R6.5).
    closes = tx.catalogue.allowed_statements(tx.me, (Assert(close_key(did), True) for did in _open(tx, missed)))
    first = accepting.needed_first(tx, {close.key: close for close in closes})
    return list(ops_of([*first, *closes, *map(_suspension, missed), *outdated_inventories(tx, changed)]))


def _open(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[Did]:
    for some in chunks(sorted(dids), PART_RECORDS):
        entries = tx.catalogue.outlines(some)
        yield from (did for did in some if isinstance(entry := entries[did], DidEntry) and entry.closed is False)


def _suspension(did: Did) -> Statement:
    return Assert(open_data_key(did), fields.SUSPENDED)


# ---- which states differ


def _records_not_public_here(tx: RucioTransaction) -> Iterator[Did]:
    """Yields the PUBLIC records whose rows have another state, or none."""
    scopes = _where_it_may_suspend(tx, _scopes_in(tx, "nsync_record"))
    row_state = tx.visibility(Audience.OUTGOING).state_sql(*as_in_rucio(tx.session, "r.scope", "r.name"))
    differs = f"r.state = '{fields.PUBLIC}' AND coalesce({row_state}, '') <> '{fields.PUBLIC}'"
    for scope, name in _names_in(tx, "nsync_record r", scopes, differs):
        yield Did(scope, name)


def _parts_suspended_here(tx: RucioTransaction) -> Iterator[Did]:
    """Yields the shared DIDs that are no records at the peers, and whose rows are SUSPENDED."""
    scopes = _where_it_may_suspend(tx, map(external, _scopes_in(tx, OPEN.name)))
    is_suspended = open_states.is_suspended_sql("CAST(o.state AS TEXT)")
    signed_state = tx.visibility(Audience.MIRROR_GRANTS).state_sql("o.scope", "o.name")
    differs = f"{is_suspended} AND {signed_state} IS NULL AND {is_shared_sql(tx.session, 'o.scope', 'o.name')}"
    for scope, name in _names_in(tx, f"{OPEN.name} o", list(map(internal, scopes)), differs):
        yield Did(external(scope), name)


def _where_it_may_suspend(tx: RucioTransaction, scopes: Iterable[str]) -> list[str]:
    grants = (given.grant for given in tx.catalogue.rulings.grants_to(tx.me) if not given.revocations)
    granted_scopes = {grant.scope for grant in grants if PUBLISH in grant.verbs}
    return [scope for scope in scopes if scope in granted_scopes or tx.charter.is_home(tx.me, scope)]


def _scopes_in(tx: RucioTransaction, table: str) -> Sequence[str]:
    """Returns the scopes in a table. It reads one row of the index for each, whereas DISTINCT would
    read the records of all members."""
    query = f"""
        WITH RECURSIVE found (scope) AS (
            SELECT min(scope) FROM {table}
            UNION ALL
            SELECT (SELECT min(t.scope) FROM {table} t WHERE t.scope > f.scope) FROM found f WHERE f.scope IS NOT NULL
        ) SELECT scope FROM found WHERE scope IS NOT NULL
        """
    return tx.connection.scalars(text(query)).all()


def _names_in(tx: RucioTransaction, table: str, scopes: Sequence[str], condition: str) -> Iterator[Row[Any]]:
    query = text(f"SELECT scope, name FROM {table} WHERE scope IN :scopes AND {condition}")
    for some in chunks(scopes):
        yield from tx.connection.execute(query.bindparams(bindparam("scopes", some, expanding=True))).all()


# ---- which differences are suspensions


def _taken_back(tx: RucioTransaction, dids: Collection[Did]) -> list[Did]:
    """Returns those of `dids` that were taken back here, and not in the catalogue."""
    rows = tx.rows.read_states(dids, alone=tx.only_suspends)
    states = {did: rows[did].opendata if did in rows else None for did in dids}
    suspects = {
        did
        for did, state in states.items()
        if state == fields.SUSPENDED or (state is None and tx.charter.is_home(tx.me, did.scope))
    }
    suspects -= _without_written_state(tx, {did: states[did] for did in suspects})
    # The entries come last, since each has a document, and a node may postpone thousands of states.
    shown = tx.catalogue.outlines(suspects)
    taken_back = []
    for did in sorted(suspects - twins.find(tx, shown).keys()):
        entry = shown.get(did)
        if isinstance(entry, DidEntry) and entry.opendata not in (states[did], fields.SUSPENDED):
            taken_back.append(did)
    return [did for did in taken_back if can_leave(tx.charter, did)]


def _without_written_state(tx: RucioTransaction, states: Mapping[Did, Optional[str]]) -> set[Did]:
    """Returns the DIDs into whose rows the node may not have written the shared state yet, because
    it is parked (R7.6), postponed (R7.21) or held (ADR 71). `states` has the state of each row."""
    unwritten = changed_fields.fields_of(tx.connection, states)
    lacking = {did for did in states if fields.OPENDATA in unwritten.get(did, ())}
    # The DOI waits only with a row that had no state, so this suspension is not the node's own.
    for did, waiting in waiting_states.among(tx.connection, lacking).items():
        if fields.DOI in waiting and states[did_of(did)] == fields.SUSPENDED:
            lacking.remove(did_of(did))
    # A parked DID may lack any field, unless it has a row and the node has noted which ones.
    noted = parked.among(tx.session, unwritten, had_row=(True,))
    return lacking | (states.keys() & (parked.among(tx.session, states) - noted))
