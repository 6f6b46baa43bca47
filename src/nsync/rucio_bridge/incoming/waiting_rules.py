"""Keeps the rules of this Rucio from acting on new content while the node is behind (R7.21).

Rucio's judge copies what was attached to a collection under a rule, once a row of `updated_dids`
names that collection. The rest of a lagging log may detach it again. So that row waits, and the
collection is noted instead.
"""

from __future__ import annotations

import json

from rucio.db.sqla.constants import DIDReEvaluation
from sqlalchemy import Connection

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.staging import Stage
from nsync.store import backlog
from nsync.store.inheritance import reached_from
from nsync.store.sql import named_values

_NAME = "unjudged collections"
_ATTACH = DIDReEvaluation.ATTACH.value


def postpone(tx: RucioTransaction, stage: Stage) -> None:
    """Takes the evaluations that must wait out of `stage`, and stores their collections."""
    attached = {(scope, name) for scope, name, action in stage.reevaluated if action == _ATTACH}
    filled = {Did(external(scope), name) for scope, name in attached - stage.new_collections}
    if not filled:
        return
    lagging_scopes = tx.backlog.blocked_scopes(tx.catalogue, (did.scope for did in filled))
    if not lagging_scopes:
        return
    waiting = _under_rules(tx, {did for did in filled if did.scope in lagging_scopes})
    if waiting:
        stage.reevaluated -= {(*names_of(did), _ATTACH) for did in waiting}
        _save(tx.connection, _load(tx.connection) | waiting)
        tx.backlog = tx.backlog._replace(waiting_scopes=tx.backlog.waiting_scopes | {did.scope for did in waiting})
        backlog.save(tx.connection, tx.backlog)


def end_wait(connection: Connection, scopes: set[str]) -> set[Did]:
    """Ends the wait in these scopes, and returns the collections that the judge must evaluate."""
    waiting = _load(connection)
    ended = {did for did in waiting if did.scope in scopes}
    if ended:
        _save(connection, waiting - ended)
    return ended


def _under_rules(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns those of `dids` that have a rule, or lie at any depth in a collection that has
    one."""
    children_of = tx.rows.ancestors_of(dids)
    names = list(map(names_of, dids.union(children_of)))
    rules = look_up(tx.session, "r.scope, r.name", "rules r", ("r.scope", "r.name"), names)
    return dids & reached_from({Did(external(scope), name) for scope, name in rules}, children_of)


def _load(connection: Connection) -> set[Did]:
    return {Did(*names) for names in json.loads(named_values.read(connection, _NAME) or b"[]")}


def _save(connection: Connection, dids: set[Did]) -> None:
    named_values.write(connection, _NAME, json.dumps(sorted(did.names for did in dids)).encode())
