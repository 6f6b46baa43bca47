"""Finds the data that are checked although they are not public: suspended data, and all that
mirrors and keeping rules hold. These may be the last copies. Nothing is signed about them."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import exists, select

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.preservation.copies import selection
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.incoming.keeping import KEPT_SCOPE, keepings
from nsync.store import schema


def datasets(tx: RucioTransaction) -> dict[Did, str]:
    """Returns these datasets and single files with their types."""
    record, mirrored, public = schema.record.c, schema.mirrored.c, schema.dataset.c
    suspended = select(record.scope, record.name).where(record.state == fields.SUSPENDED)
    is_listed = exists().where(public.scope == mirrored.scope, public.name == mirrored.name)
    of_mirrors = select(mirrored.scope, mirrored.name).where(mirrored.rule_id.is_not(None), ~is_listed)
    roots = {Did(*names) for query in (suspended, of_mirrors) for names in tx.connection.execute(query)}
    roots.update(Did(KEPT_SCOPE, keeping.container) for keeping in keepings(tx.connection))
    types = _datasets_in(tx, roots)
    return {did: types[did] for did in among(tx, types)}


def among(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of these datasets that are not public. The node may not have listed all yet."""
    unlisted = set(dids) - copies.of(tx.connection, dids).keys()
    if not unlisted:
        return set()
    shared = tx.visibility(Audience.PRESERVATION).above_all(tx.catalogue, unlisted, tx.rows.links_above(unlisted))
    return {did for did in unlisted if did not in shared or shared[did].state != fields.PUBLIC}


def named(tx: RucioTransaction, typed: Collection[str], not_public: dict[Did, str]) -> dict[Did, str]:
    """Returns those of `not_public` that some SCOPE:NAME is, contains or lies in, or that are kept
    for it."""
    if not (not_public and (dids := set(selection.as_dids(tx, typed).values()))):
        return {}
    related = {*_datasets_in(tx, dids), *tx.rows.ancestors_of(dids)}
    for keeping in keepings(tx.connection):
        if Did(external(keeping.scope), keeping.name) in dids:
            related.add(Did(KEPT_SCOPE, keeping.dataset))
    return {dataset: not_public[dataset] for dataset in related & not_public.keys()}


def _datasets_in(tx: RucioTransaction, roots: Collection[Did]) -> dict[Did, str]:
    """Returns these DIDs with their types, with each container replaced by its datasets."""
    columns, key = "d.scope, d.name, CAST(d.did_type AS TEXT)", ("d.scope", "d.name")
    types = {}
    for scope, name, did_type in list(look_up(tx.session, columns, "dids d", key, list(map(names_of, roots)))):
        did = Did(external(scope), name)
        if did_type == fields.CONTAINER:
            types.update(dict.fromkeys(tx.visibility(Audience.OWN_USER).below(did), fields.DATASET))
        else:
            types[did] = did_type
    return types
