"""Closes and reopens collections, and computes the sizes of closed ones from their content (R6.7).

Rucio's own `set_status` handles one collection at a time. It does not correct length, bytes and
events when a file goes with its last replica, or when a dataset below a container changes. So after
the rows of a changeset are written, one statement computes the sizes of all closed collections that
changed, and of those above them. The owners of rules are notified of a close, as by Rucio.
"""

from __future__ import annotations

from collections.abc import Collection

from rucio.core.rule import generate_rule_notifications
from rucio.db.sqla import models
from sqlalchemy import DateTime, bindparam, func, insert, literal, select, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.materialise.staging import (
    NAMES,
    REEVALUATED,
    RESIZED,
    SIZES,
    Stage,
    as_column_value,
)
from nsync.rucio_bridge.tables.lookup import names_of, utc_now
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS
from nsync.store.sql.queries import using_indexes

LOCKS = models.DatasetLock.__table__
UPDATED = models.UpdatedDID.__table__


class CollectionWriter:
    """Writes the state and sizes of collections within one transaction."""

    def __init__(self, session: Session, stage: Stage) -> None:
        self.session = session
        self.stage = stage

    def changed(self, collections: Collection[Did]) -> None:
        """Notes that the content of `collections` may have changed."""
        if collections:
            self.stage.put(NAMES, list(map(names_of, collections)))
            self.stage.gather(RESIZED, select(*NAMES.columns))

    def set_open(self, collections: Collection[Did], is_open: bool) -> None:
        """Closes `collections`, or reopens them."""
        if not collections:
            return
        self.changed(collections)
        with using_indexes(self.session.connection()):
            self.session.execute(_OPEN if is_open else _CLOSE, {"now": utc_now()})
            ruled = [] if is_open else self.session.execute(_RULED).scalars().all()
        if ruled:
            self.session.expire_all()  # core reads through the identity map
            rules = select(models.ReplicationRule).where(models.ReplicationRule.id.in_(ruled))
            for rule in self.session.execute(rules).scalars():
                generate_rule_notifications(rule=rule, session=self.session)

    def recount(self) -> None:
        """Computes the sizes of closed collections again, and lets Rucio's judge evaluate the rules
        where content changed."""
        if self.stage.used.isdisjoint((RESIZED.name, REEVALUATED.name)):
            return
        for table in (RESIZED, REEVALUATED, SIZES):
            self.stage.gathered(table)
        now = {"now": utc_now()}
        with using_indexes(self.session.connection()):
            self.stage.count(RESIZED)
            self.session.execute(_COUNT)
            self.stage.count(SIZES)
            self.session.execute(_RESIZE, now)
            self.session.execute(_RESIZE_LOCKS, now)
        self._queue_rule_evaluation()

    def _queue_rule_evaluation(self) -> None:
        is_postgresql = self.session.connection().dialect.name == "postgresql"
        now = literal(utc_now(), DateTime())
        values = {
            "id": func.gen_random_uuid() if is_postgresql else func.lower(func.hex(func.randomblob(16))),
            "scope": REEVALUATED.c.scope,
            "name": REEVALUATED.c.name,
            "rule_evaluation_action": as_column_value(UPDATED.c.rule_evaluation_action, REEVALUATED.c.action),
            "created_at": now,
            "updated_at": now,
        }
        self.session.execute(insert(UPDATED).from_select(list(values), select(*values.values())))


_NOW = bindparam("now", type_=DateTime)
_IN_STAGE = f"(scope, name) IN (SELECT scope, name FROM {NAMES.name})"

_CLOSE = text(
    f"""
    UPDATE {DIDS.name}
    SET is_open = FALSE, closed_at = :now, updated_at = :now
    WHERE {_IN_STAGE} AND is_open = TRUE
    """
).bindparams(_NOW)
_OPEN = text(
    f"""
    UPDATE {DIDS.name}
    SET is_open = TRUE, updated_at = :now
    WHERE {_IN_STAGE} AND is_open = FALSE
    """
).bindparams(_NOW)
_RULED = text(
    f"""
    SELECT r.id
    FROM {NAMES.name} s
    JOIN {models.ReplicationRule.__table__.name} r ON r.scope = s.scope AND r.name = s.name
    """
)

_COUNT = text(
    f"""
    WITH RECURSIVE
    up (scope, name) AS (
        SELECT scope, name FROM {RESIZED.name}
        UNION
        SELECT c.scope, c.name
        FROM up
        JOIN {CONTENTS.name} c ON c.child_scope = up.scope AND c.child_name = up.name
    ),
    closed AS (
        SELECT up.scope, up.name, (
            SELECT d.did_type FROM {DIDS.name} d WHERE d.scope = up.scope AND d.name = up.name AND d.is_open = FALSE
        ) AS did_type
        FROM up
    ),
    below (at_scope, at_name, scope, name, is_dataset) AS (
        SELECT scope, name, scope, name, did_type = 'D' FROM closed WHERE did_type <> 'F'
        UNION
        SELECT b.at_scope, b.at_name, c.child_scope, c.child_name, c.child_type = 'D'
        FROM below b
        JOIN {CONTENTS.name} c ON c.scope = b.scope AND c.name = b.name
        WHERE NOT b.is_dataset
    )
    INSERT INTO {SIZES.name} (scope, name, length, bytes, events)
    SELECT b.at_scope, b.at_name, count(c.child_name), coalesce(sum(c.bytes), 0), coalesce(sum(c.events), 0)
    FROM below b
    LEFT JOIN {CONTENTS.name} c ON b.is_dataset AND c.scope = b.scope AND c.name = b.name
    GROUP BY b.at_scope, b.at_name
    """
)
"""Counts the content of closed collections. `up`: the collections that changed, and all above them.
`closed`: the types of the closed ones; for a join, PostgreSQL would search all DIDs. `below`: each
of these with the containers and datasets in it."""
_SIZES_DIFFER = "coalesce(t.length, -1) <> z.length OR coalesce(t.bytes, -1) <> z.bytes"
_RESIZE = text(
    f"""
    UPDATE {DIDS.name} AS t
    SET length = z.length, bytes = z.bytes, events = z.events, updated_at = :now
    FROM {SIZES.name} z
    WHERE t.scope = z.scope AND t.name = z.name
        AND ({_SIZES_DIFFER} OR coalesce(t.events, -1) <> z.events)
    """
).bindparams(_NOW)
_RESIZE_LOCKS = text(
    f"""
    UPDATE {LOCKS.name} AS t
    SET length = z.length, bytes = z.bytes, updated_at = :now
    FROM {SIZES.name} z
    WHERE t.scope = z.scope AND t.name = z.name AND ({_SIZES_DIFFER})
    """
).bindparams(_NOW)
