"""Closes and reopens collections, and computes the sizes of closed ones from their content (R6.7).

Rucio's own `set_status` handles one collection at a time. It does not correct length, bytes and
events when a file goes with its last replica, or when a dataset below a container changes. So after
the rows of a changeset are written, the sizes are computed of all closed collections that
changed, and of those above them. The owners of rules are notified of a close, as by Rucio.
"""

from __future__ import annotations

from collections.abc import Collection

from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace.fields import CONTAINER, DATASET
from nsync.core.namespace.keys import Did
from nsync.rucio_access.host import late
from nsync.rucio_access.tables.lookup import Names, look_up, names_of
from nsync.rucio_access.tables.rows import CONTENTS, DIDS
from nsync.rucio_access.tables.staging import Stage
from nsync.store.sql.bound_rows import BoundQuery, as_letter, has_row, same
from nsync.store.sql.queries import chunks

LOCKS = models.DatasetLock.__table__
UPDATED = models.UpdatedDID.__table__


class CollectionWriter:
    """Writes the state and sizes of collections within one transaction."""

    def __init__(self, session: Session, stage: Stage) -> None:
        self.session = session
        self.stage = stage

    def changed(self, collections: Collection[Did]) -> None:
        """Notes that the content of `collections` may have changed."""
        self.stage.resized.update(map(names_of, collections))

    def filled(self, datasets: Collection[Did]) -> None:
        """Notes that files were attached to `datasets`."""
        self.changed(datasets)
        self.stage.reevaluated.update((*names_of(did), DIDReEvaluation.ATTACH.value) for did in datasets)

    def set_open(self, collections: Collection[Did], is_open: bool) -> None:
        """Closes `collections`, or reopens them."""
        self.changed(collections)
        connection, names = self.session.connection(), set(map(names_of, collections))
        if is_open:
            _OPEN.run(connection, names)
            return
        closed_with_rules = [(scope, name) for scope, name, has_rule in _CLOSE.rows(connection, names) if has_rule]
        if closed_with_rules:
            self._notify_rule_owners(closed_with_rules)

    def _notify_rule_owners(self, collections: Collection[Names]) -> None:
        self.session.expire_all()  # Rucio's functions read through the identity map, which has not seen the close
        rows = look_up(self.session, "r.id", f"{_RULES} r", ("r.scope", "r.name"), collections)
        for rule_ids in chunks([str(row.id) for row in rows]):
            rules = select(models.ReplicationRule).where(models.ReplicationRule.id.in_(rule_ids))
            for rule in self.session.execute(rules).scalars():
                late.rule.generate_rule_notifications(rule=rule, session=self.session)

    def recount(self) -> None:
        """Computes the sizes of closed collections again, and lets Rucio's judge evaluate the rules
        where content changed."""
        connection = self.session.connection()
        closed = CLOSED_ABOVE.rows(connection, self.stage.resized)
        datasets = [(scope, name) for scope, name, did_type in closed if did_type == DATASET]
        containers = [(scope, name) for scope, name, did_type in closed if did_type == CONTAINER]
        counted = [*_COUNT_DATASETS.rows(connection, datasets), *_COUNT_CONTAINERS.rows(connection, containers)]

        all_sizes, sizes_with_locks = [], []
        for scope, name, length, size, events, has_dataset_locks in counted:
            sizes = (scope, name, int(length), int(size), int(events))
            all_sizes.append(sizes)
            if has_dataset_locks:  # each has a copy of the sizes
                sizes_with_locks.append(sizes)
        _RESIZE.run(connection, all_sizes)
        _RESIZE_LOCKS.run(connection, sizes_with_locks)

        self._queue_rule_evaluation()
        self.stage.resized, self.stage.reevaluated = set(), set()

    def _queue_rule_evaluation(self) -> None:
        """Gives the judge the changed collections, except new ones, which can have no rule yet."""
        new = self.stage.new_collections
        queued = [(scope, name, action) for scope, name, action in self.stage.reevaluated if (scope, name) not in new]
        _EVALUATE.run(self.session.connection(), sorted(queued))


def evaluate_attached(session: Session, collections: Collection[Did]) -> None:
    """Lets Rucio's judge apply the rules to what was attached to `collections`."""
    _EVALUATE.run(session.connection(), sorted((*names_of(did), DIDReEvaluation.ATTACH.value) for did in collections))


_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_RULES = models.ReplicationRule.__tablename__

_CLOSE = BoundQuery(
    _DID,
    lambda sql: (
        sql.update(DIDS.name, "is_open = FALSE, closed_at = :now, updated_at = :now", f"{_AT_DID} AND t.is_open")
        + f" RETURNING {DIDS.name}.scope, {DIDS.name}.name, {has_row(_RULES, 'r', same('r', *_DID, of=DIDS.name))}"
    ),
)
_OPEN = BoundQuery(
    _DID, lambda sql: sql.update(DIDS.name, "is_open = TRUE, updated_at = :now", f"{_AT_DID} AND NOT t.is_open")
)

CLOSED_ABOVE = BoundQuery(
    _DID,
    lambda sql: (
        f"""
    WITH RECURSIVE up (scope, name) AS (
        SELECT s.scope, s.name FROM {sql.rows}
        UNION
        SELECT CAST(c.scope AS text), CAST(c.name AS text)
        FROM up {sql.join(CONTENTS.name, "c", "c.child_scope = up.scope AND c.child_name = up.name")}
    )
    SELECT up.scope, up.name, CAST(d.did_type AS text)
    FROM up {sql.join(DIDS.name, "d", same("d", *_DID, of="up"))} WHERE NOT d.is_open
    """
    ),
)
"""Finds the closed ones among some collections and all above them.

Their content is counted by other statements. PostgreSQL makes room in advance for as many rows as
it expects of a recursion. For one that goes up and then down, that took 0.1 s.
"""
_SUMS = "count(c.child_name), coalesce(sum(c.bytes), 0), coalesce(sum(c.events), 0)"
_COUNT_DATASETS = BoundQuery(
    _DID,
    lambda sql: (
        f"""
    SELECT s.scope, s.name, {_SUMS}, {has_row(LOCKS.name, "t", _AT_DID)}
    FROM {sql.rows} {sql.join(CONTENTS.name, "c", same("c", *_DID), is_outer=True)}
    GROUP BY s.scope, s.name
    """
    ),
)
"""Counts the content of datasets, and tells whether they have dataset locks."""
_IN_BELOW = same("c", *_DID, of="b")
_COUNT_CONTAINERS = BoundQuery(
    _DID,
    lambda sql: (
        f"""
    WITH RECURSIVE below (at_scope, at_name, scope, name, is_dataset) AS (
        SELECT s.scope, s.name, s.scope, s.name, FALSE FROM {sql.rows}
        UNION
        SELECT b.at_scope, b.at_name, CAST(c.child_scope AS text), CAST(c.child_name AS text), c.child_type = 'D'
        FROM below b {sql.join(CONTENTS.name, "c", f"NOT b.is_dataset AND {_IN_BELOW}")}
    )
    SELECT b.at_scope, b.at_name, {_SUMS}, FALSE
    FROM below b {sql.join(CONTENTS.name, "c", f"b.is_dataset AND {_IN_BELOW}", is_outer=True)}
    GROUP BY b.at_scope, b.at_name
    """
    ),
)
"""Counts the same of containers. A dataset that lies in one twice counts once."""
_SIZES = (*_DID, "length bigint", "bytes bigint", "events bigint")
_SIZES_DIFFER = "coalesce(t.length, -1) <> s.length OR coalesce(t.bytes, -1) <> s.bytes"
_RESIZE = BoundQuery(
    _SIZES,
    lambda sql: sql.update(
        DIDS.name,
        "length = s.length, bytes = s.bytes, events = s.events, updated_at = :now",
        f"{_AT_DID} AND ({_SIZES_DIFFER} OR coalesce(t.events, -1) <> s.events)",
    ),
)
_RESIZE_LOCKS = BoundQuery(
    _SIZES,
    lambda sql: sql.update(
        LOCKS.name, "length = s.length, bytes = s.bytes, updated_at = :now", f"{_AT_DID} AND ({_SIZES_DIFFER})"
    ),
)
_EVALUATE = BoundQuery(
    (*_DID, "action"),
    lambda sql: (
        f"""
    INSERT INTO {UPDATED.name} (id, scope, name, rule_evaluation_action, created_at, updated_at)
    SELECT {"gen_random_uuid()" if sql.is_postgresql else "lower(hex(randomblob(16)))"}, s.scope, s.name,
        {as_letter(UPDATED.c.rule_evaluation_action, "s.action")}, :now, :now
    FROM {sql.rows}
    """
    ),
)
