"""Says how far a mirror is, and what is wrong with it. Only `amounts` reads the locks of files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from rucio.db.sqla.constants import LockState, RuleState
from sqlalchemy import ColumnElement, Select, exists, func, select
from sqlalchemy import text as sql

from nsync.common.wording import counted, size
from nsync.errors import some_of
from nsync.preservation.mirrors import causes, moves, tables, targets
from nsync.preservation.mirrors.causes import RuleCause
from nsync.preservation.mirrors.tables import (
    DELETED,
    LEFT_OUT,
    LOCKS,
    MIRRORED,
    NO_QUOTA,
    RULED,
    RULES,
    WANTED,
    Mirror,
    MirroredDataset,
    MirrorProblem,
)
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.visibility import is_parked
from nsync.store import comparisons, schema

EXAMINED_MAX = 20
"""The number of stuck rules, and of other unfinished ones, for which the cause is sought."""

_PUBLIC = schema.dataset.c
IS_PUBLIC = exists().where(_PUBLIC.scope == MIRRORED.scope, _PUBLIC.name == MIRRORED.name)
"""The condition for the datasets that are still public."""
_HAS_RULE = exists().where(RULES.c.id == MIRRORED.rule_id).correlate(schema.mirrored)
_IS_RULED = (MIRRORED.state == RULED) & _HAS_RULE
_IS_DELETED = MIRRORED.state.in_((RULED, DELETED)) & ~_HAS_RULE
IS_TAKEN = (MIRRORED.state == WANTED) | _IS_RULED
"""The condition for the datasets that have a rule, or are to get one."""
_IS_DONE = (RULES.c.state == RuleState.OK) & (RULES.c.locks_ok_cnt >= MIRRORED.files)
_IS_STUCK = RULES.c.state.in_((RuleState.STUCK, RuleState.SUSPENDED))


_BAD_FILES = sql(
    """
    SELECT count(*) OVER (), b.scope, b.name FROM nsync_bad_copy b
    WHERE b.standing <> 'declared' AND EXISTS (
        SELECT 1 FROM locks k JOIN nsync_mirrored m ON m.rule_id = k.rule_id AND m.mirror = :mirror
        WHERE k.scope = b.scope AND k.name = b.name AND replace(CAST(k.rse_id AS VARCHAR(36)), '-', '') = b.rse_id
    ) ORDER BY b.scope, b.name LIMIT 1
    """
)
_UNCONFIRMED = sql(
    f"""
    SELECT count(*) FROM nsync_replica_mark t WHERE t.run = '' AND EXISTS (
        SELECT 1 FROM locks k JOIN nsync_mirrored m ON m.rule_id = k.rule_id AND m.mirror = :mirror
        WHERE {replica_marks.is_about("t", "k")}
    )
    """
)


class MirrorAmount(NamedTuple):
    """Sums up datasets. A file that several of them contain counts once."""

    datasets: int = 0
    files: int = 0
    bytes: int = 0

    def __str__(self) -> str:
        return f"{counted(self.datasets, 'dataset')}, {counted(self.files, 'file')}, {size(self.bytes)}"


class MirrorAmounts(NamedTuple):
    """Says how much a mirror has taken, how much of that is here, and what has found no room."""

    taken: MirrorAmount
    copied: MirrorAmount
    left_out: MirrorAmount


def amount_of(rows: Sequence[MirroredDataset]) -> MirrorAmount:
    """Sums up rows."""
    return MirrorAmount(len(rows), sum(row.files - row.shared_files for row in rows), sum(row.cost for row in rows))


def amounts(tx: RucioTransaction, mirror: Mirror) -> MirrorAmounts:
    """Returns the progress of a mirror."""
    is_done = exists().where(RULES.c.id == MIRRORED.rule_id, _IS_DONE).correlate(schema.mirrored)
    done_datasets, copied_files, copied_bytes = _sum(tx, mirror, is_done)
    for row in tables.datasets(tx.connection, mirror.name, _IS_RULED, ~is_done):
        locks = select(func.count(), func.coalesce(func.sum(LOCKS.c.bytes), 0)).where(LOCKS.c.rule_id == row.rule_id)
        arrived_files, arrived_bytes = tx.connection.execute(locks.where(LOCKS.c.state == LockState.OK)).one()
        # A file that is in several datasets of the mirror counts with the first of them (`plan`).
        # In the others it is among the shared files, which are subtracted.
        copied_files += max(0, min(arrived_files, row.files) - row.shared_files)
        copied_bytes += max(0, min(int(arrived_bytes), row.bytes) - row.shared_bytes)
    return MirrorAmounts(
        taken=_sum(tx, mirror, IS_TAKEN),
        copied=MirrorAmount(done_datasets, copied_files, copied_bytes),
        left_out=_sum(tx, mirror, MIRRORED.state == LEFT_OUT),
    )


def problems(tx: RucioTransaction, mirror: Mirror, now: datetime, in_status: bool = False) -> list[MirrorProblem]:
    """Returns what blocks a mirror, and what it does not copy. `now` is in UTC. `in_status` leaves
    out the datasets that have their own line in `nsync status`: the unreadable and the kept
    ones."""
    if mirror.is_ending:
        return [MirrorProblem("ending", "its removal has not finished", f"run 'nsync mirror remove {mirror.name}'")]
    blocked = _blocked_rules(tx, mirror, now, in_status)
    if mirror.is_left_behind:
        return [*blocked, _of_move(tx, mirror)]
    return [*blocked, *_refused(tx, mirror), *_of_budget(tx, mirror), *_notes(tx, mirror, in_status)]


def given_up(tx: RucioTransaction, mirror: Mirror) -> int:
    """Counts the stuck rules of datasets that are not public, such as suspended lost ones."""
    return int(tx.connection.execute(_with_rules(mirror, func.count()).where(_IS_STUCK, ~IS_PUBLIC)).scalar_one())


def short_datasets(tx: RucioTransaction, rows: Iterable[MirroredDataset]) -> list[MirrorProblem]:
    """Reports the datasets that lack their data at their home, and so in each copy (R7.19)."""
    short = comparisons.short_records(tx.connection)
    sentences = [short[row.did] for row in rows if row.did in short]
    fix = (
        "the copy lacks the same files. When the owner of the dataset adds the files, the mirror's rule copies them, "
        "whatever the budget is"
    )
    return [MirrorProblem("incomplete", some_of(sentences, 1), fix)] if sentences else []


def bad_files(tx: RucioTransaction, mirror: Mirror) -> list[MirrorProblem]:
    """Reports the files that `nsync verify` has found bad, and that Rucio takes for copied."""
    row = tx.connection.execute(_BAD_FILES, {"mirror": mirror.name}).first()
    if row is None:
        return []
    count, scope, name = row
    text = f"{counted(count, 'copied file')} {'is' if count == 1 else 'are'} found bad, such as {scope}:{name}"
    return [MirrorProblem("bad-file", text, "'nsync verify' says why it is not repaired")]


def unconfirmed(tx: RucioTransaction, mirror: Mirror) -> list[MirrorProblem]:
    """Reports the files that Rucio takes for copied only because their rows came back (R7.17)."""
    if not replica_marks.has_unconfirmed(tx.connection):
        return []
    count = tx.connection.execute(_UNCONFIRMED, {"mirror": mirror.name}).scalar_one()
    text = f"the rows of {counted(count, 'file')} were restored from a backup or a log, and the bytes may be gone"
    return [MirrorProblem("unconfirmed", text, "'nsync verify' verifies and repairs them")] if count else []


def _blocked_rules(tx: RucioTransaction, mirror: Mirror, now: datetime, in_status: bool) -> Iterator[MirrorProblem]:
    """Yields one problem for each cause that blocks rules. Only the rules of public datasets are
    examined, since the mirror owes no copy of the others."""
    dataset_name = (MIRRORED.scope + ":" + MIRRORED.name).label("dataset")
    unfinished = _with_rules(mirror, RULES, dataset_name).where(~_IS_DONE, IS_PUBLIC)
    unfinished = unfinished.order_by(RULES.c.updated_at).limit(EXAMINED_MAX)
    datasets_by_code: dict[str, list[str]] = defaultdict(list)
    first_by_code: dict[str, RuleCause] = {}
    for kind in (_IS_STUCK, ~_IS_STUCK):  # each has its own limit, so that neither hides the other
        for rule in tx.connection.execute(unfinished.where(kind)).all():
            if in_status and causes.waits_for_unreadable(tx, rule):
                continue
            if (cause := causes.cause(tx, rule, now)) is not None:
                datasets_by_code[cause.code].append(rule.dataset)
                first_by_code.setdefault(cause.code, cause)
    for code, cause in first_by_code.items():
        yield MirrorProblem(code, f"{some_of(datasets_by_code[code], 1)}: {cause.text}", cause.fix)
    stuck = tx.connection.execute(_with_rules(mirror, func.count()).where(_IS_STUCK, IS_PUBLIC)).scalar_one()
    if stuck > EXAMINED_MAX:
        text = f"{stuck} rules are stuck in all, and {EXAMINED_MAX} of them were examined"
        yield MirrorProblem("stuck", text, f"'rucio rule list --account {mirror.account}' shows them")


def _refused(tx: RucioTransaction, mirror: Mirror) -> Iterator[MirrorProblem]:
    """Yields one problem for each reason for which datasets have got no rule."""
    whys = select(MIRRORED.why, MIRRORED.cause).where(
        MIRRORED.mirror == mirror.name, MIRRORED.state == WANTED, MIRRORED.why != ""
    )
    for why, cause in tx.connection.execute(whys.distinct().order_by(MIRRORED.why).limit(EXAMINED_MAX)).all():
        text = f"no rule for {_named(tx, mirror, MIRRORED.why == why)}: {why}"
        fix = "the node tries again each minute"
        if cause == NO_QUOTA:
            text += f" for {mirror.account} at {mirror.rse_expression}"
            yield MirrorProblem("quota", text, f"run '{targets.more_quota(mirror.account)}'; {fix}")
        else:
            yield MirrorProblem("refused", text, fix)


def _of_budget(tx: RucioTransaction, mirror: Mirror) -> Iterator[MirrorProblem]:
    """Reports that a mirror exceeds its budget, and which datasets the budget leaves out."""
    if mirror.budget is None:
        return
    fix = f"raise it with 'nsync mirror add --name {mirror.name} --budget SIZE'"
    if (over := _sum(tx, mirror, IS_TAKEN).bytes - mirror.budget) > 0:
        text = f"it uses {size(over)} more than its budget of {size(mirror.budget)}. Nothing is deleted or added"
        yield MirrorProblem("over-budget", text, fix)
    if (left := _sum(tx, mirror, MIRRORED.state == LEFT_OUT)).datasets:
        text = f"the budget leaves out {_named(tx, mirror, MIRRORED.state == LEFT_OUT)} ({size(left.bytes)})"
        yield MirrorProblem("left-out", text, fix, is_note=True)


def _of_move(tx: RucioTransaction, old: Mirror) -> MirrorProblem:
    """Says whether the rules from before a move are still needed."""
    removal = f"'nsync mirror remove {old.name}'"
    new = moves.moved_to(tx.connection, old)
    if new is None:
        return MirrorProblem("left-behind", "it copies no more data", f"{removal} ends its rules", is_note=True)
    of_new_mirror = schema.mirrored.alias().c
    is_same = (
        (of_new_mirror.mirror == new.name)
        & (of_new_mirror.scope == MIRRORED.scope)
        & (of_new_mirror.name == MIRRORED.name)
    )
    has_arrived = exists().where(is_same, RULES.c.id == of_new_mirror.rule_id, _IS_DONE).correlate(schema.mirrored)
    if named := _named(tx, old, _IS_RULED & ~has_arrived):
        text = f"mirror {new.name} moves to {new.rse_expression}, and does not have all files of {named} there"
        fix = (
            f"see 'nsync mirror list {new.name}'. Kept files (which their owner no longer shares) and data that are "
            "not public do not move"
        )
        return MirrorProblem("left-behind", text, fix, is_note=True, names_list=True)
    text = f"mirror {new.name} has all these datasets at {new.rse_expression} now"
    fix = f"verify them with 'nsync verify'; then {removal} ends the old rules"
    return MirrorProblem("left-behind", text, fix, is_note=True)


def _notes(tx: RucioTransaction, mirror: Mirror, in_status: bool) -> Iterator[MirrorProblem]:
    """Yields notes about rules that somebody has moved, deleted or given a lifetime, and about
    datasets that are not public any more."""
    again = f"'nsync mirror add --name {mirror.name}'"
    has_child = exists().where(RULES.c.id == MIRRORED.rule_id, RULES.c.child_rule_id.is_not(None))
    replaced = [row.rule_id for row in moves.moved_rules(tx, mirror)]
    is_moving = has_child.correlate(schema.mirrored) | MIRRORED.rule_id.in_(replaced)
    # A rule that is being moved also expires or is gone. It gets this note, and not the next two.
    if named := _named(tx, mirror, is_moving):
        fix = "the mirror adopts the new rule when that rule has all files"
        yield MirrorProblem("moved", f"somebody has moved the rule for {named}", fix, is_note=True)
    if named := _named(tx, mirror, _IS_DELETED & IS_PUBLIC & ~is_moving):
        text = f"somebody has deleted the rule for {named}, and the node does not make it again"
        yield MirrorProblem("deleted", text, f"to make it again, run {again}", is_note=True)
    has_end = RULES.c.expires_at.is_not(None) & ~RULES.c.locked
    ends = exists().where(RULES.c.id == MIRRORED.rule_id, has_end).correlate(schema.mirrored)
    if named := _named(tx, mirror, ends & IS_PUBLIC & ~is_moving):
        fix = f"when it has ended, {again} makes a new one"
        yield MirrorProblem("expires", f"the rule for {named} was given a lifetime", fix, is_note=True)
    is_private = _IS_RULED & ~IS_PUBLIC
    if in_status:  # kept datasets have their own line there
        is_private = is_private & ~is_parked(MIRRORED.scope, MIRRORED.name)
    if named := _named(tx, mirror, is_private):
        text = f"not public any more: {named}. Any copies stay, and count against the budget"
        fix = (
            "'nsync log DID' shows who changed it. 'nsync did release DID' unlocks the files that are kept although "
            f"their owner has taken them out, and 'nsync mirror remove {mirror.name}' unlocks all copies"
        )
        yield MirrorProblem("not-public", text, fix, is_note=True)


def _with_rules(mirror: Mirror, *columns: Any) -> Select[Any]:
    joined = schema.mirrored.join(RULES, RULES.c.id == MIRRORED.rule_id)
    return select(*columns).select_from(joined).where(MIRRORED.mirror == mirror.name)


def _sum(tx: RucioTransaction, mirror: Mirror, where: ColumnElement[bool]) -> MirrorAmount:
    """Sums up the datasets of a mirror that meet a condition, without their shared files."""
    own = (MIRRORED.files - MIRRORED.shared_files, MIRRORED.bytes - MIRRORED.shared_bytes)
    query = select(func.count(), *map(func.sum, own)).where(MIRRORED.mirror == mirror.name, where)
    return MirrorAmount._make(int(total or 0) for total in tx.connection.execute(query).one())


def _named(tx: RucioTransaction, mirror: Mirror, where: ColumnElement[bool]) -> str:
    """Names the first such dataset, and counts the others; empty if there is none."""
    first = tables.datasets(tx.connection, mirror.name, where, most=1)
    if not first:
        return ""
    name = str(first[0].did)
    more = _sum(tx, mirror, where).datasets - 1
    return f"{name} and {more} more" if more else name
