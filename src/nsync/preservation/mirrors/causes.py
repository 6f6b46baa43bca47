"""Finds why a rule makes no progress, by examining one of its files that has not arrived yet."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, NamedTuple, Optional

from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, LockState, ReplicaState, RequestState, RuleState
from sqlalchemy import Row, Table, select

from nsync.common.wording import one_line
from nsync.preservation.mirrors import targets
from nsync.preservation.mirrors.routes import TransferRoutes
from nsync.preservation.mirrors.tables import LOCKS
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.rows import REPLICAS, RSES
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import readable

WAIT_S = 60
"""How long work may wait for a daemon before its heartbeat is looked for."""
ALIVE_S = 1200
"""How long a heartbeat counts. A submitter without work sleeps for half of that."""
SLOW_S = 86_400
"""After how long a transfer that has not changed is reported, although its daemon runs."""
MESSAGE_CHARS_MAX = 400
"""How much of the message of a failed transfer is shown."""

_DAEMONS_BY_STATE = {
    RequestState.PREPARING: ("conveyor-preparer",),
    RequestState.WAITING: ("conveyor-throttler",),
    RequestState.QUEUED: ("conveyor-submitter",),
    RequestState.SUBMITTING: ("conveyor-submitter",),
    RequestState.SUBMITTED: ("conveyor-poller", "conveyor-receiver"),
}
"""The daemons that handle a request in each state. The finisher takes all others."""
_REQUESTS, _HISTORY = models.Request.__table__, models.RequestHistory.__table__
_BEATS, _UPDATED = models.Heartbeat.__table__, models.UpdatedDID.__table__


class RuleCause(NamedTuple):
    """Says why a rule makes no progress. Rules with the same code are reported together."""

    code: str
    text: str
    fix: str


def cause(tx: RucioTransaction, rule: Row[Any], now: datetime) -> Optional[RuleCause]:
    """Returns what blocks an unfinished rule; None if it is only under way. `rule` is its row."""
    if rule.state == RuleState.INJECT:
        return _missing_daemon(tx, ("judge-injector",), rule.created_at, now)
    if rule.state == RuleState.OK:  # and yet unfinished: it lacks the locks of newly attached files
        since = select(_UPDATED.c.created_at).where(_UPDATED.c.scope == rule.scope, _UPDATED.c.name == rule.name)
        return _missing_daemon(tx, ("judge-evaluator",), tx.session.execute(since.limit(1)).scalar() or now, now)
    if rule.state == RuleState.REPLICATING:
        return _of_waiting(tx, rule, now)
    stuck = _of_stuck(tx, rule)
    option = "--stuck" if rule.state == RuleState.SUSPENDED else "--boost-rule"
    return stuck._replace(fix=f"{stuck.fix}; then 'rucio rule update {rule.id} {option}' tries again")


def waits_for_unreadable(tx: RucioTransaction, rule: Row[Any]) -> bool:
    """Tells whether a rule waits for a file that no member offers, so that its collection is
    incomplete too."""
    lock = _lock(tx, rule, LockState.STUCK) or _lock(tx, rule, LockState.REPLICATING)
    if lock is None or rule.did_type == DIDType.FILE:  # only collections are compared
        return False
    return readable.noted(tx.connection).keys().isdisjoint(rse.id for rse in _sources(tx, lock))


def _of_stuck(tx: RucioTransaction, rule: Row[Any]) -> RuleCause:
    """Returns why a rule is STUCK or SUSPENDED: by one of its stuck files, or else by its error."""
    if (lock := _lock(tx, rule, LockState.STUCK)) is not None:
        return _no_route(tx, lock) or _failure(tx, rule, lock)
    is_empty = not rule.locks_ok_cnt + rule.locks_replicating_cnt + rule.locks_stuck_cnt
    if "quota" in (rule.error or "") or (is_empty and rule.state == RuleState.SUSPENDED and not rule.error):
        account = rule.account.external
        text = f"the account {account} does not have enough quota at {rule.rse_expression}"
        return RuleCause("quota", text, f"run '{targets.more_quota(account)}'")
    text = f"its rule is {rule.state.name}: {_short(rule.error) or 'Rucio gives no reason'}"
    return RuleCause("stuck", text, f"see 'rucio rule show {rule.id}'")


def _of_waiting(tx: RucioTransaction, rule: Row[Any], now: datetime) -> Optional[RuleCause]:
    """Returns why one transfer of a REPLICATING rule has not changed for a while; None if it has
    changed, or if nothing is wrong yet."""
    lock = _lock(tx, rule, LockState.REPLICATING)
    if lock is None:
        return None
    request = _request(tx, _REQUESTS, lock)
    if request is None or now - request.updated_at < timedelta(seconds=WAIT_S):
        return None
    daemons = _DAEMONS_BY_STATE.get(request.state, ("conveyor-finisher",))
    if no_daemon := _missing_daemon(tx, daemons, request.updated_at, now):
        return no_daemon
    if request.state == RequestState.QUEUED and (no_route := _no_route(tx, lock)):
        return no_route
    if now - request.updated_at > timedelta(seconds=SLOW_S):
        text = f"the transfer of {_file(lock)} has been {request.state.name} for more than a day"
        return RuleCause("slow-transfer", text, f"look for request {request.id} in the logs of the conveyor and of FTS")
    return None


def _missing_daemon(
    tx: RucioTransaction, daemons: tuple[str, ...], since: datetime, now: datetime
) -> Optional[RuleCause]:
    """Reports work that has waited, if none of the daemons that could do it has a heartbeat."""
    if now - since < timedelta(seconds=WAIT_S):
        return None
    alive = select(_BEATS.c.readable).where(_BEATS.c.updated_at > now - timedelta(seconds=ALIVE_S)).distinct()
    if any(daemon in (name or "") for name in tx.session.execute(alive).scalars() for daemon in daemons):
        return None
    return RuleCause("no-daemon", f"no {' or '.join(daemons)} is running", f"start the daemon rucio-{daemons[0]}")


def _sources(tx: RucioTransaction, lock: Row[Any]) -> list[LocalRse]:
    """Returns the other RSEs that are open for reading and have the file of a lock, by name."""
    query = select(RSES.c.id).join(REPLICAS, REPLICAS.c.rse_id == RSES.c.id)
    query = query.where(REPLICAS.c.scope == lock.scope, REPLICAS.c.name == lock.name, RSES.c.id != lock.rse_id)
    query = query.where(REPLICAS.c.state == ReplicaState.AVAILABLE, RSES.c.availability_read, ~RSES.c.deleted)
    ids = tx.session.execute(query.order_by(RSES.c.rse)).scalars().all()
    rses = tx.rows.rses(ids)
    return [rses[rse_id] for rse_id in ids]


def _no_route(tx: RucioTransaction, lock: Row[Any]) -> Optional[RuleCause]:
    """Checks what the conveyor needs: a source, and a route from there."""
    target, sources = tx.rows.rses([lock.rse_id])[lock.rse_id], _sources(tx, lock)
    if not sources:
        text = f"no RSE that is open for reading has {_file(lock)}"
        return RuleCause("no-source", text, f"'nsync did status {_file(lock)}' says who can change that")
    problem = TransferRoutes(tx).problem(sources, target)
    return None if problem is None else RuleCause(problem.code, problem.text, problem.fix)


def _failure(tx: RucioTransaction, rule: Row[Any], lock: Row[Any]) -> RuleCause:
    """Returns why the last transfer for a lock has failed, by Rucio's history of requests."""
    last = _request(tx, _HISTORY, lock)
    if last is None or last.state == RequestState.NO_SOURCES:
        text = f"Rucio found no source for {_file(lock)} when it last tried, but there is one now"
        return RuleCause("no-source", text, "check the protocols with 'nsync doctor'")
    text = f"the transfer of {_file(lock)} failed: {_short(last.err_msg or rule.error) or last.state.name}"
    return RuleCause("transfer-failed", text, "remove the cause, or tell the operator of the source")


def _lock(tx: RucioTransaction, rule: Row[Any], state: LockState) -> Optional[Row[Any]]:
    query = select(LOCKS.c.scope, LOCKS.c.name, LOCKS.c.rse_id).where(LOCKS.c.rule_id == rule.id)
    return tx.session.execute(query.where(LOCKS.c.state == state).limit(1)).first()


def _request(tx: RucioTransaction, table: Table, lock: Row[Any]) -> Optional[Row[Any]]:
    query = select(table.c.id, table.c.state, table.c.err_msg, table.c.updated_at)
    query = query.where(table.c.scope == lock.scope, table.c.name == lock.name, table.c.dest_rse_id == lock.rse_id)
    return tx.session.execute(query.order_by(table.c.updated_at.desc()).limit(1)).first()


def _file(lock: Row[Any]) -> str:
    return f"{lock.scope.external}:{lock.name}"


def _short(message: Optional[str]) -> str:
    """Returns a message in one line. A foreign storage may have written it."""
    return one_line(message or "")[:MESSAGE_CHARS_MAX]
