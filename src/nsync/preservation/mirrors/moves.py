"""Moves a mirror to other RSEs, and finds the rules that somebody has moved.

A mirror that moves makes new rules, and hands its old ones to a mirror `NAME@old1`, which takes no
more data. So a move ends no rule. The old copies are checked and counted like all others, until
`nsync mirror remove` ends them with all its guards.

Rucio's `move_rule` is not used for that. It ends the old rule as soon as the new one is OK. That is
a state of rows, and says nothing of a file that the home has meanwhile taken out of the dataset.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from sqlalchemy import Connection, Row, Select, exists, select, update

from nsync.preservation.mirrors import tables
from nsync.preservation.mirrors.tables import DELETED, MIRRORED, OLD, RULED, RULES, Mirror, MirroredDataset
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store import schema
from nsync.store.sql.transactions import retried

STEM_CHARS_MAX = 56
"""How much of a name remains before `@old`. A name has at most 64 characters."""

_HISTORY = models.ReplicationRuleHistoryRecent.__table__.c


# ---- a whole mirror


def left_behind(mirror: Mirror, mirrors: Mapping[str, Mirror]) -> Mirror:
    """Returns the mirror that gets the rules of `mirror`, when that moves."""
    number = 1
    while f"{_stem(mirror)}{number}" in mirrors:
        number += 1
    return mirror._replace(name=f"{_stem(mirror)}{number}", budget=None, revision=0)


def hand_over(connection: Connection, name: str, old: Mirror) -> None:
    """Gives the rules of the mirror `name` to `old`. That is stored only if there are any."""
    has_rule = (MIRRORED.mirror == name) & (MIRRORED.state == RULED)
    if connection.execute(update(schema.mirrored).where(has_rule).values(mirror=old.name)).rowcount:
        tables.save(connection, old)


def moved_to(connection: Connection, old: Mirror) -> Optional[Mirror]:
    """Returns the mirror that has left `old` behind; None if that was removed."""
    for mirror in tables.mirrors(connection).values():
        if old.name.startswith(_stem(mirror)) and mirror.choice == old.choice and not mirror.is_left_behind:
            return mirror
    return None


def _stem(mirror: Mirror) -> str:
    return mirror.name[:STEM_CHARS_MAX] + OLD


# ---- single rules, by `rucio rule move` or by the rebalancer


@retried
def follow(database: RucioDatabase, name: str) -> None:
    """Makes the rules that have replaced those of a mirror its own, also where it had taken them
    for deleted."""
    while True:
        with database.reading() as tx:
            mirror = tables.mirrors(tx.connection).get(name)
            if mirror is None or not (moved := moved_rules(tx, mirror, (RULED, DELETED))):
                return
        with database.writing_rucio() as tx:
            if tables.save(tx.connection, mirror):  # it fails if a plan was stored in between
                tables.replace(tx.connection, name, moved.keys(), moved.values())
                return


def moved_rules(
    tx: RucioTransaction, mirror: Mirror, states: Collection[str] = (RULED,)
) -> dict[MirroredDataset, MirroredDataset]:
    """Returns the rows in these states whose rule was replaced, each with the row that names the
    new rule.

    While the old rule waits for its child, it stays the rule of the mirror: it has the bytes.
    """
    lasts = RULES.c.expires_at.is_(None) | (RULES.c.expires_at > utc_now()) | RULES.c.child_rule_id.is_not(None)
    has_rule = exists().where(RULES.c.id == MIRRORED.rule_id, lasts)
    without_rule = tables.datasets(tx.connection, mirror.name, MIRRORED.state.in_(states), ~has_rule)
    if not without_rule:
        return {}
    mirror_names = list(tables.mirrors(tx.connection))
    moved = {}
    for row in without_rule:
        belongs_to_a_mirror = exists().where(
            MIRRORED.mirror.in_(mirror_names), tables.is_row(row.did), MIRRORED.rule_id == RULES.c.id
        )
        free_rules = select(RULES.c.id, RULES.c.locked).where(lasts, ~belongs_to_a_mirror).order_by(RULES.c.created_at)
        if (successor := _successor(tx, mirror, row, free_rules)) is not None:
            moved[row] = _with_rule(row, successor)
    return moved


def _successor(
    tx: RucioTransaction, mirror: Mirror, row: MirroredDataset, free_rules: Select[Any]
) -> Optional[Row[Any]]:
    """Finds among `free_rules` the one that has replaced the rule of a row."""
    children = select(_HISTORY.child_rule_id).where(_HISTORY.id == row.rule_id)
    if (child := tx.session.execute(free_rules.where(RULES.c.id.in_(children))).first()) is not None:
        return child
    # Rucio links a new rule to the old one only if it is not OK at once. But it copies the comment.
    is_of_dataset = (RULES.c.scope == InternalScope(swapped(row.did.scope))) & (RULES.c.name == row.did.name)
    return tx.session.execute(free_rules.where(is_of_dataset, RULES.c.comments == mirror.comment)).first()


def _with_rule(row: MirroredDataset, rule: Row[Any]) -> MirroredDataset:
    return row._replace(state=RULED, rule_id=rule.id, is_made_locked=row.is_made_locked and rule.locked)
