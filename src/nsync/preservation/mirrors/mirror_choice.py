"""Finds the public datasets that a mirror chooses now."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rucio.common.exception import DIDFilterSyntaxError, UnsupportedOperation
from sqlalchemy import ColumnElement, String, case, select, type_coerce

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.mirrors.tables import MirrorChoice
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables import scope_names
from nsync.rucio_bridge.tables.metadata import DIDS, holds_json
from nsync.store import copies, schema
from nsync.store.copies import PublicDataset

_PUBLIC = schema.dataset.c


def chosen(tx: RucioTransaction, choice: MirrorChoice) -> Iterator[PublicDataset]:
    """Yields the datasets, some perhaps twice. Those of this organisation are among them only if
    the choice names it, or one of its scopes or DIDs. Raises ConfigError for a wrong filter."""
    is_named = choice.dids or choice.organisation or choice.scope
    found = {one.did for one in _within(tx, _matching(tx, choice.filter))} if choice.filter else None
    every = copies.each(tx.connection, home=choice.organisation, scope=choice.scope)
    for one in _within(tx, choice.dids) if choice.dids else every:
        is_inside = choice.organisation in (None, one.home) and choice.scope in (None, one.did.scope)
        if is_inside and (is_named or one.home != tx.me.organisation) and (found is None or one.did in found):
            yield one


def is_unlisted(tx: RucioTransaction) -> bool:
    """Tells whether the node has still to find the datasets of some PUBLIC container."""
    query = select(_PUBLIC.name).where(_PUBLIC.due > 0, _PUBLIC.type == fields.CONTAINER)
    return tx.connection.execute(query.limit(1)).first() is not None


def _within(tx: RucioTransaction, roots: Iterable[Did]) -> Iterator[PublicDataset]:
    """Yields the public datasets among and below `roots`. A container that is only within a PUBLIC
    one has no list of its datasets, so its rows are read."""
    roots = set(roots)
    direct = copies.of(tx.connection, roots)
    yield from direct.values()
    for root in roots - direct.keys():
        listed = list(copies.within(tx.connection, root))
        yield from listed or copies.of(tx.connection, tx.rows.collections_below([root], lambda all_: all_)).values()


def _matching(tx: RucioTransaction, text: str) -> list[Did]:
    """Returns the PUBLIC records and the public datasets that `nsync query --filter` finds."""
    from nsync.rucio_bridge.filters import sql  # it imports Flask, which only a node with a filter needs

    swaps = scope_names.stored_swaps(tx.connection)
    scope: ColumnElement[str] = case(swaps, value=_PUBLIC.scope, else_=_PUBLIC.scope) if swaps else _PUBLIC.scope
    name: ColumnElement[str] = _PUBLIC.name
    if tx.connection.dialect.name == "postgresql":  # with another collation, it does not use Rucio's index
        scope, name = scope.collate("default"), name.collate("default")
    query = select(_PUBLIC.scope, _PUBLIC.name).join(DIDS, (DIDS.c.scope == scope) & (DIDS.c.name == name))
    local = type_coerce(DIDS.c.scope, String)
    common = case(swaps, value=local, else_=local) if swaps else local
    try:
        wanted = sql.where(sql.parse(text), "all", common, holds_json(tx.session))
    except (DIDFilterSyntaxError, UnsupportedOperation) as error:
        raise ConfigError(f"the filter {text!r} is wrong: {' '.join(map(str, error.args))}") from error
    return [Did(*row) for row in tx.connection.execute(query.where(wanted))]
