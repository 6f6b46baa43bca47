"""Deletes the files of withdrawn data, as `deletion_plan` has planned it (R7.22).

nsync deletes no bytes itself. It ends the rules on the files and marks their replicas, so that the
reaper takes them. With the last file of a record it deletes the open-data rows, which the reaper
of Rucio 42 cannot. It works in *parts*, each a transaction of its own. A *bystander* is a DID that
must stay, and would lose content or bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import OBSOLETE
from sqlalchemy import select, tuple_, update

from nsync.core.namespace.keys import Attachment, Did
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host import late
from nsync.rucio_access.tables import erasing
from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.withdrawal import deletion_plan, stored_files, transfers
from nsync.rucio_bridge.withdrawal.deletion_plan import DeletionPlan
from nsync.rucio_bridge.withdrawal.transfers import Transfer
from nsync.store.inheritance import children_by_parent
from nsync.store.sql.queries import chunks, using_indexes
from nsync.store.sql.transactions import retried

PART_DIDS = 100
"""How many files one transaction takes. Rucio needs ten statements for each rule."""

_DID, _RULE = models.DataIdentifier, models.ReplicationRule
_LOCK, _REPLICA = models.ReplicaLock, models.RSEFileAssociation


class DeletedFiles(NamedTuple):
    """Says which files the reaper gets, and which it does not."""

    replicas: int
    marked: list[Did]
    """The files of these replicas."""
    remaining: list[Did]
    """The files with a replica that is not marked, and the content that came after the plan."""
    kept_by: list[str]
    """The rules that still protect a file."""
    expired: list[str]
    """The rules that Rucio's judge has yet to end."""
    transfers: list[Transfer]
    undeletable: dict[str, str]
    newly_spared: list[Did]
    """What the question has shown as going, and a new plan would spare."""
    stopped: str
    """Why the remaining parts were not done; empty if all were."""


class Deletion:
    """Carries out one plan. It ends only the rules, and marks only the replicas, that the plan
    names."""

    def __init__(self, database: RucioDatabase, plan: DeletionPlan) -> None:
        self._database, self._plan, self._going = database, plan, plan.choice.going
        # The withdrawal may move a rule to a container of kept copies, so only its id finds it.
        self._rule_ids: dict[Did, list[str]] = {}
        for rule in plan.rules:
            self._rule_ids.setdefault(rule.did, []).append(rule.id)
        self._files_by_rse: dict[str, set[Did]] = {}
        for replica in plan.replicas:
            self._files_by_rse.setdefault(replica.rse.id, set()).add(replica.did)
        self._expired: set[str] = set()
        self._children = children_by_parent(link for link in plan.choice.links if isinstance(link, Attachment))
        self._detached: set[Did] = set()
        """The DIDs that the reaper detaches because of the parts so far."""

    def run(self, tell: Callable[[str], None]) -> DeletedFiles:
        """Does the parts until one would harm a bystander. Then reads what is left."""
        with self._database.reading() as tx, using_indexes(tx.connection):
            now = deletion_plan.choose(tx, self._plan.choice.named)
        # Only now is a detachment a user's wish to save something. Later the reaper detaches too.
        newly_spared = sorted(self._going & now.spared.keys())
        stopped = some_of([f"{did} {now.spared[did]}" for did in newly_spared])
        parts = [] if stopped else self._parts()
        marked: set[tuple[Did, str]] = set()
        try:
            for number, part in enumerate(parts):
                if number and number % 10 == 0:
                    tell(f"{number} of {len(parts)} parts of the deletion are done")
                marked |= self._delete_part(part)
        except ConfigError as error:
            stopped = str(error)

        with self._database.reading() as tx, using_indexes(tx.connection):
            replicas = stored_files.replicas_of(tx, self._going)
            unmarked = {replica.did for replica in replicas if replica.is_own and not replica.is_obsolete}
            locking = {lock.rule_id for lock in stored_files.locks_of(tx, unmarked)}
            return DeletedFiles(
                len(marked),
                marked=sorted({did for did, _ in marked}),
                remaining=sorted(unmarked | (now.going - self._going - self._plan.choice.spared.keys())),
                kept_by=sorted(locking - self._expired),
                expired=sorted(locking & self._expired),
                transfers=deletion_plan.open_transfers(tx, self._plan.choice),
                undeletable=stored_files.undeletable(tx, replicas),
                newly_spared=newly_spared,
                stopped=stopped,
            )

    def _parts(self) -> list[Sequence[Did]]:
        """Divides the plan into parts. A collection is a part of its own, since Rucio ends a rule
        with all its locks at once."""
        collections = self._going & {link.parent for link in self._plan.choice.links if isinstance(link, Attachment)}
        return [*chunks(sorted(collections), 1), *chunks(sorted(self._going - collections), PART_DIDS)]

    @retried
    def _delete_part(self, part: Sequence[Did]) -> set[tuple[Did, str]]:
        """Returns the replicas that it has marked. Raises ConfigError, and then changes nothing."""
        with self._database.writing_known_rucio("nothing further is deleted") as tx, using_indexes(tx.connection):
            is_planned = _RULE.id.in_([rule_id for did in part for rule_id in self._rule_ids.get(did, ())])
            rules = {rule.id: rule for rule in tx.session.scalars(select(_RULE).where(is_planned, ~_RULE.locked))}
            query = select(_LOCK.scope, _LOCK.name, _LOCK.rse_id, _LOCK.rule_id).where(_LOCK.rule_id.in_(rules))
            locks = tx.session.execute(query).all()
            # The reaper may take a file as soon as its rule has ended, so it belongs to this part.
            dids = self._going.intersection(map(_did_in, locks)).union(part)
            if objections := deletion_plan.objections(tx, self._plan.choice, dids):
                raise ConfigError(some_of(objections))
            for lock in locks:
                if _did_in(lock) not in self._going:
                    _protect(tx, rules[lock.rule_id], lock)
            busy = {(transfer.did, transfer.rse_id) for transfer in transfers.submitted(tx, dids)}
            transferring = {lock.rule_id for lock in locks if (_did_in(lock), lock.rse_id) in busy}
            _end_rules(tx, rules, transferring)
            # A subscription would give a new DID a rule, which takes the tombstone away.
            tx.connection.execute(update(_DID).where(_among(_DID, part), _DID.is_new).values(is_new=None))
            marked = self._mark(tx, dids)
            left_to_judge = {_did_in(lock) for lock in locks if lock.rule_id in transferring}
            self._free_for_reaper(tx, {did for did, _ in marked} | (left_to_judge & dids))
        self._expired |= transferring
        return marked

    def _free_for_reaper(self, tx: RucioTransaction, files: set[Did]) -> None:
        """Deletes the open-data rows of what the reaper will erase with these files. A collection
        is examined only once the parts have reached all its children, since that reads them all."""
        tx.session.flush()  # the rules that have expired
        reached = erasing.at_stake_with(tx.rows, files)
        self._detached |= reached
        erasing.free_for_reaper(tx.rows, [did for did in reached if self._children.get(did, set()) <= self._detached])

    def _mark(self, tx: RucioTransaction, dids: set[Did]) -> set[tuple[Did, str]]:
        marked: set[tuple[Did, str]] = set()
        for rse_id, files in self._files_by_rse.items():
            free = update(_REPLICA).filter_by(rse_id=rse_id, lock_cnt=0).returning(_REPLICA.scope, _REPLICA.name)
            for some in chunks(sorted(dids & files), PART_DIDS):
                rows = tx.connection.execute(free.where(_among(_REPLICA, some)).values(tombstone=OBSOLETE))
                marked.update((_did_in(row), rse_id) for row in rows)
        return marked


def _end_rules(tx: RucioTransaction, rules: Mapping[str, Any], transferring: set[str]) -> None:
    """Leaves the rules with submitted transfers to the judge, since Rucio calls FTS when it deletes
    one. This process may have no certificate for FTS, and holds the write lock."""
    for rule_id in rules.keys() - transferring:
        late.rule.delete_rule(rule_id, delete_parent=True, session=tx.session)
    # These come last: the end of a rule takes the lifetime from the rule that was moved to it.
    for rule_id in transferring:
        rules[rule_id].expires_at = utc_now()
        late.rule.delete_rule(rule_id, purge_replicas=True, soft=True, delete_parent=True, session=tx.session)


def _protect(tx: RucioTransaction, rule: Any, lock: Any) -> None:
    """Gives a file that stays a rule of its own, in the place of its collection's."""
    did, rse = {"scope": lock.scope, "name": lock.name}, late.rse.get_rse_name(lock.rse_id, session=tx.session)
    same = {"account": rule.account, "rse_expression": rse, "copies": 1}
    expires_at = None if rule.child_rule_id else rule.expires_at  # a moved rule holds until its successor is complete
    if (own := tx.session.scalar(select(_RULE).filter_by(**did, **same))) is not None:
        if tx.session.scalar(select(_LOCK.name).filter_by(rule_id=own.id)) is None:
            raise ConfigError(f"{_did_in(lock)} must stay, and its rule {own.id} does not protect it yet")
        own.expires_at = max(own.expires_at, expires_at) if own.expires_at and expires_at else None
        return
    # Rucio would put the rule for a member on its archive, unless the member is on disk.
    row = update(_DID).filter_by(**did)
    is_member = tx.connection.execute(row.where(_DID.constituent).values(constituent=False)).rowcount
    # Without a lifetime, Rucio would lock the rule on tape, and refuse it in a staging area.
    plain = {"grouping": "NONE", "weight": None, "lifetime": 1, "locked": False, "subscription_id": None}
    (rule_id,) = late.rule.add_rule(
        [did], **same, **plain, ignore_account_limit=True, ignore_availability=True, session=tx.session
    )
    tx.session.execute(update(_RULE).filter_by(id=rule_id).values(expires_at=expires_at))
    if is_member:
        tx.connection.execute(row.values(constituent=True))


def _did_in(row: Any) -> Did:
    return Did(swapped(row.scope.external), row.name)


def _among(model: Any, dids: Collection[Did]) -> Any:
    return tuple_(model.scope, model.name).in_([(InternalScope(swapped(did.scope)), did.name) for did in dids])
