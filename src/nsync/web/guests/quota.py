"""Counts what a guest stores with Rucio's own client against her quota (R9.2).

Rucio counts the locks of rules, and `rucio upload` into an existing dataset makes none. So the
server makes a rule for each replica that she has completed without one. That rule ends when one of
her own locks the replica, so that her lifetime holds and nothing is counted twice. It stays for a
published file, which `write` must not let expire.
"""

from __future__ import annotations

from typing import Any

from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import AccessDenied, InsufficientAccountLimit
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import rule as rules
from rucio.core.rse import get_rse_id
from rucio.core.rse_expression_parser import parse_expression
from rucio.core.rse_selector import RSESelector
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, DIDType, ReplicaState
from sqlalchemy import ColumnElement, exists, func, select
from sqlalchemy.orm import aliased

from nsync.rucio_access.host import release
from nsync.web.auth.rights import Call, DidName, any_is_published, conditions_for, dids_in, objects_in, with_ancestors
from nsync.web.uploads.rows import RULE

COMMENT = "nsync: counts the upload of a guest against her quota"

_DID, _REPLICA = models.DataIdentifier, models.RSEFileAssociation
_RULE, _LOCK, _UNCOUNTED = models.ReplicationRule, models.ReplicaLock, models.UpdatedAccountCounter


def check(call: Call) -> None:
    """Raises AccessDenied unless the files of the request fit, also beside those that Rucio's
    abacus has not counted yet."""
    session, me, rse = call.rights.session, call.rights.guest.account, call.body["rse"]
    rse_id, files = get_rse_id(rse, vo=DEFAULT_VO, session=session), objects_in(call.body["files"])
    sizes = {did: max(0, int(file.get("bytes") or 0)) for did, file in zip(dids_in(files), files)}
    for did, row in call.rights.rows(sizes, _DID.bytes, _is_locked(me, rse_id).label("is_locked")).items():
        sizes[did] = 0 if row.is_locked else row.bytes or 0
    if not (needed := sum(sizes.values())):
        return
    uncounted = session.scalar(select(func.sum(_UNCOUNTED.bytes)).filter_by(account=me, rse_id=rse_id)) or 0
    try:
        selector = RSESelector(me, parse_expression(rse, session=session), None, 1, session=session)
        selector.select_rse(needed + int(uncounted), [])
    except InsufficientAccountLimit as error:
        command = f"{release.set_command('account limit')} {call.me} --rse {rse} --bytes N"
        raise AccessDenied(f"{needed} more bytes exceed the quota of {call.me} at {rse}; ask for: {command}") from error


def after_storing(call: Call) -> None:
    """Makes the rules for the available replicas of the request that the guest has not locked."""
    session, me, rse = call.rights.session, call.rights.guest.account, call.body["rse"]
    rse_id = get_rse_id(rse, vo=DEFAULT_VO, session=session)
    is_stored = exists().where(*_is_at(_REPLICA, rse_id), _REPLICA.state == ReplicaState.AVAILABLE)
    rows = call.rights.rows(dids_in(call.body["files"]), (is_stored & ~_is_locked(me, rse_id)).label("is_free"))
    if dids := [{"scope": InternalScope(did.scope), "name": did.name} for did, row in rows.items() if row.is_free]:
        # Without the brackets, Rucio would refuse her own rule as a duplicate.
        options = {"rse_expression": f"({rse})", "comment": COMMENT, "ignore_account_limit": True}
        rules.add_rule(dids=dids, account=me, **RULE, **options, session=session)


def after_adding(call: Call) -> None:
    """Ends the server's rules for the files that the request has put under a rule of the guest."""
    session, me = call.rights.session, call.rights.guest.account
    parts = call.body if isinstance(call.body, list) else call.body.get("attachments", [call.body])
    files = {did for part in parts if part.get("dids") for did in dids_in(part["dids"])}
    of_server = select(_RULE.id, _RULE.scope, _RULE.name).where(
        _RULE.account == me, _RULE.comments == COMMENT, ~_RULE.locked
    )
    other = aliased(_LOCK)
    is_replaced = exists().where(
        *(_LOCK.rule_id == _RULE.id, other.rule_id != _RULE.id, other.account == me),
        *(other.scope == _LOCK.scope, other.name == _LOCK.name, other.rse_id == _LOCK.rse_id),
    )
    queries = [of_server.where(part) for _, part in conditions_for(files, _RULE.scope, _RULE.name)]
    if not any(session.scalar(query.limit(1)) for query in queries):
        return
    _evaluate_her_rules(call, with_ancestors(session, files) - files)
    for query in queries:
        for rule_id, scope, name in session.execute(
            query.where(is_replaced, _RULE.rse_expression.startswith("("))
        ).all():
            if not any_is_published(session, with_ancestors(session, {DidName(scope.external, name)})):
                rules.delete_rule(rule_id, session=session)


def _evaluate_her_rules(call: Call, collections: set[DidName]) -> None:
    """Makes the locks that Rucio's judge would make later, if she has a rule on the collections."""
    session, me = call.rights.session, call.rights.guest.account
    has_rule = exists().where(_RULE.scope == _DID.scope, _RULE.name == _DID.name, _RULE.account == me)
    rows = call.rights.rows(collections, has_rule.label("has_rule"), _DID.did_type)
    if any(row.has_rule for row in rows.values()):
        for did in sorted(did for did, row in rows.items() if row.did_type == DIDType.DATASET):
            rules.re_evaluate_did(InternalScope(did.scope), did.name, DIDReEvaluation.ATTACH, session=session)


def _is_at(model: Any, rse_id: str) -> tuple[ColumnElement[bool], ...]:
    return model.scope == _DID.scope, model.name == _DID.name, model.rse_id == rse_id


def _is_locked(account: InternalAccount, rse_id: str) -> ColumnElement[bool]:
    return exists().where(*_is_at(_LOCK, rse_id), _LOCK.account == account)
