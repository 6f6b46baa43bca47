"""Hands the files of withdrawn data to Rucio's reaper (docs/operator/taking_back.md)."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Callable, NamedTuple

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import OBSOLETE
from sqlalchemy import exists, select, tuple_, update

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host import late
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

PART_DIDS = 100
"""How many DIDs one transaction takes. Rucio needs ten statements for each rule."""

_RULE, _LOCK, _REPLICA = models.ReplicationRule, models.ReplicaLock, models.RSEFileAssociation
_ATTRIBUTE = models.RSEAttrAssociation


class DeletedFiles(NamedTuple):
    """Says what the reaper gets."""

    replicas: int
    kept_by: tuple[str, ...]
    """The rules that still protect a file: locked ones, and those of collections above."""


def delete_files(database: RucioDatabase, dids: Collection[Did], tell: Callable[[str], None]) -> DeletedFiles:
    """Ends the rules of these DIDs, and marks their replicas at own RSEs as obsolete."""
    parts = list(chunks(sorted(dids), PART_DIDS))
    for number, part in enumerate(parts):
        if number and number % 10 == 0:
            tell(f"the rules of {number * PART_DIDS} of {len(dids)} DIDs are ended")
        _end_rules(database, part, dids)
    marked = [_mark(database, part) for part in parts]
    return DeletedFiles(
        sum(part.replicas for part in marked), tuple(sorted({id_ for part in marked for id_ in part.kept_by}))
    )


@retried
def _end_rules(database: RucioDatabase, part: Collection[Did], deleted: Collection[Did]) -> None:
    with database.writing_known_rucio("no further rule is ended") as tx:
        query = select(_RULE).where(_among(_RULE, part), ~_RULE.locked, _RULE.child_rule_id.is_(None))
        for rule in tx.session.scalars(query).all():
            for lock in tx.session.scalars(select(_LOCK).filter_by(rule_id=rule.id)).all():
                if Did(swapped(lock.scope.external), lock.name) not in deleted:
                    _protect(tx, rule, lock)
            late.rule.delete_rule(rule.id, session=tx.session)


def _protect(tx: RucioTransaction, rule: Any, lock: Any) -> None:
    """Gives a file that stays a rule of its own, in the place of its collection's."""
    did, rse = {"scope": lock.scope, "name": lock.name}, late.rse.get_rse_name(lock.rse_id, session=tx.session)
    same = {"account": rule.account, "rse_expression": rse, "copies": 1}
    if (own := tx.session.scalar(select(_RULE).filter_by(**did, **same))) is not None:
        own.expires_at = max(own.expires_at, rule.expires_at) if own.expires_at and rule.expires_at else None
        return
    plain = {"grouping": "NONE", "weight": None, "lifetime": None, "locked": False, "subscription_id": None}
    (rule_id,) = late.rule.add_rule(
        [did], **same, **plain, ignore_account_limit=True, ignore_availability=True, session=tx.session
    )
    tx.session.execute(update(_RULE).filter_by(id=rule_id).values(expires_at=rule.expires_at))


@retried
def _mark(database: RucioDatabase, part: Collection[Did]) -> DeletedFiles:
    with database.writing_known_rucio("no further replica is marked") as tx:
        is_foreign = exists().where(_ATTRIBUTE.rse_id == _REPLICA.rse_id, _ATTRIBUTE.key == ORIGIN)
        free = update(_REPLICA).where(_among(_REPLICA, part), _REPLICA.lock_cnt == 0, ~is_foreign)
        marked = tx.connection.execute(free.values(tombstone=OBSOLETE)).rowcount
        return DeletedFiles(marked, tuple(tx.session.scalars(select(_LOCK.rule_id).where(_among(_LOCK, part)))))


def _among(model: Any, dids: Collection[Did]) -> Any:
    return tuple_(model.scope, model.name).in_([(InternalScope(did.scope), did.name) for did in dids])
