"""Makes and removes the local containers that keep copies, and moves rules to them and back."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Any, NamedTuple

from rucio.common.types import InternalAccount, InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, DIDType
from sqlalchemy import ColumnElement, Connection, delete, insert, select, text, update
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_access.host import late, references
from nsync.rucio_access.host.references import Reference
from nsync.rucio_access.tables import erasing
from nsync.rucio_access.tables.metadata import CONTENTS, DIDS
from nsync.rucio_access.tables.scope_names import KEPT_SCOPE as KEPT_SCOPE
from nsync.store import schema
from nsync.store.sql import query_cache

LOG = logging.getLogger(__name__)

NAME_CHARS_MAX = 200
"""How long the name of a container may be. Rucio allows 250, and an ending is added."""

_Rule = models.ReplicationRule
_OF_COLLECTIONS = (Reference("dataset_locks", "scope", "name"), Reference("contents", "scope", "name"))
"""The rows that go with a collection of KEPT_SCOPE: those of Rucio's judge, and its content."""


class Keeping(NamedTuple):
    """Names a container, and by Rucio's names the collection that its rule was made for."""

    container: str
    scope: str
    name: str

    @property
    def dataset(self) -> str:
        """Returns the name of the dataset with the kept files."""
        return f"{self.container}.files"

    @property
    def inner(self) -> str:
        """Returns the name of the container around that dataset, if the rule was made for a
        container: Rucio does not mix datasets and containers."""
        return f"{self.container}.more"

    @property
    def names(self) -> tuple[str, str, str]:
        """Returns the names of all its collections."""
        return self.container, self.inner, self.dataset


def keepings(connection: Connection) -> list[Keeping]:
    """Returns all containers."""
    if query_cache.is_known_empty(connection, schema.keeping):
        return []
    return [Keeping(*row) for row in connection.execute(select(schema.keeping).order_by(schema.keeping.c.container))]


def rules_of(session: Session, scope: str, name: str) -> list[models.ReplicationRule]:
    """Returns the rules on a DID. Rucio's judge cannot work on them until the transaction ends."""
    query = select(_Rule).where(_Rule.scope == InternalScope(scope), _Rule.name == name).order_by(_Rule.id)
    return list(session.execute(query.with_for_update().execution_options(populate_existing=True)).scalars())


def keeping_for(session: Session, rule: models.ReplicationRule) -> Keeping:
    """Returns the container of a rule. If it has none, it makes one and moves the rule there."""
    scope, name = str(rule.scope.external), rule.name
    if scope == KEPT_SCOPE:
        return next(keeping for keeping in keepings(session.connection()) if keeping.container == name)
    stem = re.sub(r"[^A-Za-z0-9._-]", "_", f"{rule.id}.{scope}.{name}")[:NAME_CHARS_MAX]
    candidates = (Keeping(stem if number == 1 else f"{stem}.{number}", scope, name) for number in count(1))
    # Users may have taken over collections of an earlier container, so those names are not reused.
    keeping = next(keeping for keeping in candidates if not any(_exists(session, did) for did in keeping.names))
    if not late.scope.check_scope(InternalScope(KEPT_SCOPE), session=session):
        late.scope.add_scope(InternalScope(KEPT_SCOPE), InternalAccount("root"), session=session)
    session.execute(insert(schema.keeping).values(keeping._asdict()))
    _add(session, keeping.container, DIDType.CONTAINER, rule.account)
    _link(session, keeping.container, scope, name, rule.did_type)
    if rule.locked:
        _move_lifetime(session, (scope, name), (KEPT_SCOPE, keeping.container))
    _move(session, rule, KEPT_SCOPE, keeping.container, DIDType.CONTAINER)
    return keeping


def forgotten(connection: Connection) -> list[Keeping]:
    """Returns the containers that nsync made before its tables were dropped. Such a one is named
    after a rule, has a rule, and contains one collection of another scope."""
    return [Keeping(*row) for row in connection.execute(_FORGOTTEN)]


def recover(connection: Connection) -> None:
    """Registers the forgotten containers again."""
    for keeping in forgotten(connection):
        connection.execute(insert(schema.keeping).values(keeping._asdict()))


def add_dataset(session: Session, keeping: Keeping, account: InternalAccount) -> None:
    """Puts the dataset for the kept files into a container, unless it is there."""
    parent = keeping.container
    if _children(session, parent).get((keeping.scope, keeping.name)) == DIDType.CONTAINER:
        _add(session, keeping.inner, DIDType.CONTAINER, account)
        _link(session, parent, KEPT_SCOPE, keeping.inner, DIDType.CONTAINER)
        parent = keeping.inner
    _add(session, keeping.dataset, DIDType.DATASET, account)
    _link(session, parent, KEPT_SCOPE, keeping.dataset, DIDType.DATASET)


def is_taken_over(session: Session, keeping: Keeping) -> bool:
    """Tells whether users have given the kept files a rule or a parent of their own. Then no file
    is taken out of their dataset, since that would end this protection too."""
    below_container = [keeping.inner, keeping.dataset]
    is_child = (CONTENTS.c.child_scope == InternalScope(KEPT_SCOPE)) & CONTENTS.c.child_name.in_(below_container)
    parents = session.execute(select(CONTENTS.c.scope, CONTENTS.c.name).where(is_child))
    ruled = select(_Rule.id).where(_Rule.scope == InternalScope(KEPT_SCOPE), _Rule.name.in_(below_container)).limit(1)
    has_parent = any(scope.external != KEPT_SCOPE or name not in keeping.names for scope, name in parents.all())
    return has_parent or session.execute(ruled).first() is not None


def tidy(session: Session) -> None:
    """Ends the containers whose rules are gone, and those that keep nothing any more. It also
    protects the collections of locked rules from the undertaker."""
    for keeping in keepings(session.connection()):
        _cancel_lifetime(session, keeping)
        end_if_unused(session, keeping)


def _cancel_lifetime(session: Session, keeping: Keeping) -> None:
    """Removes a lifetime that the collection of a locked rule has got since the rule was moved. The
    undertaker spares only the DID that a locked rule is on.

    Unlike an earlier lifetime, it does not move to the container: `rucio did remove --undo` would
    not find it there.
    """
    is_locked = select(_Rule.id).where(_at(_Rule, KEPT_SCOPE, keeping.container), _Rule.locked).exists()
    is_expiring = _at(DIDS.c, keeping.scope, keeping.name) & DIDS.c.expired_at.is_not(None)
    if session.execute(select(DIDS.c.name).where(is_expiring, is_locked)).first() is not None:
        session.execute(update(DIDS).where(is_expiring).values(expired_at=None))
        LOG.warning(
            "the lifetime of %s:%s is removed, since a locked rule on %s:%s protects it; unlock that rule first",
            *(keeping.scope, keeping.name, KEPT_SCOPE, keeping.container),
        )


def end_if_unused(session: Session, keeping: Keeping) -> None:
    """Ends a container that has no rule, or no kept file."""
    has_rules = session.execute(select(_Rule.id).where(_at(_Rule, KEPT_SCOPE, keeping.container))).first()
    if not has_rules or not _has_files(session, keeping):
        end(session, keeping)


def end(session: Session, keeping: Keeping) -> None:
    """Takes the kept files away from the rules of a container, moves these back, and deletes it.

    The dataset stays with its files if users have given it a rule or a parent of their own. A rule
    stays on the container if it cannot go back.
    """
    container, origin = (KEPT_SCOPE, keeping.container), (keeping.scope, keeping.name)
    rules = rules_of(session, *container)
    origin_type = _children(session, keeping.container).get(origin)
    rules_at_origin = rules_of(session, *origin)

    # This link goes first, since a collection that has a parent is not deleted.
    to_kept_files = (CONTENTS.c.child_scope == InternalScope(KEPT_SCOPE)) & _at(CONTENTS.c, *container)
    had_dataset = session.execute(delete(CONTENTS).where(to_kept_files)).rowcount  # type: ignore[attr-defined]

    all_moved = True
    for rule in rules:
        if origin_type is None or _has_twin(rule, rules_at_origin):  # None: the origin is gone
            all_moved = False
        else:
            _move(session, rule, *origin, origin_type)
            LOG.info("rule %s keeps no other files any more, and is on %s:%s again", rule.id, *origin)

    _delete_unused(session, keeping.inner)  # before the dataset, whose parent it is
    _delete_unused(session, keeping.dataset)
    if all_moved:
        _move_lifetime(session, container, origin)
        _delete_unused(session, keeping.container)
        session.execute(delete(schema.keeping).where(schema.keeping.c.container == keeping.container))
    if had_dataset:
        _unlock_kept_files(session, keeping, rules)


def _has_twin(rule: models.ReplicationRule, rules: Iterable[models.ReplicationRule]) -> bool:
    """Tells whether Rucio would take `rule` for a duplicate of one of `rules`, on the same DID."""
    return any(
        (other.account, other.rse_expression, other.copies) == (rule.account, rule.rse_expression, rule.copies)
        for other in rules
    )


def _unlock_kept_files(session: Session, keeping: Keeping, rules: Sequence[models.ReplicationRule]) -> None:
    """Lets the judge remove the locks of `rules` on the files that they kept. Call it after the
    rules were moved, since the judge finds them by their DIDs."""
    session.execute(_FORGET_FILES)
    locks = models.DatasetLock.__table__
    of_these_rules = _at(locks.c, KEPT_SCOPE, keeping.dataset) & locks.c.rule_id.in_([rule.id for rule in rules])
    session.execute(delete(locks).where(of_these_rules))
    for scope, name in {(str(rule.scope.external), rule.name) for rule in rules}:
        evaluate(session, scope, name)


def evaluate(session: Session, scope: str, name: str, action: DIDReEvaluation = DIDReEvaluation.DETACH) -> None:
    """Lets Rucio's judge remove the locks of the files that are not below this DID any more, or
    lock those that were attached."""
    queued = models.UpdatedDID(scope=InternalScope(scope), name=name, rule_evaluation_action=action)
    queued.save(session=session)


# ---- leaves


def _at(columns: Any, scope: str, name: str) -> ColumnElement[bool]:
    condition: ColumnElement[bool] = (columns.scope == InternalScope(scope)) & (columns.name == name)
    return condition


def _children(session: Session, container: str) -> dict[tuple[str, str], DIDType]:
    c = CONTENTS.c
    rows = session.execute(select(c.child_scope, c.child_name, c.child_type).where(_at(c, KEPT_SCOPE, container)))
    return {(str(scope.external), name): kind for scope, name, kind in rows}


def _exists(session: Session, name: str) -> bool:
    return session.execute(select(DIDS.c.name).where(_at(DIDS.c, KEPT_SCOPE, name))).first() is not None


def _has_files(session: Session, keeping: Keeping) -> bool:
    first = select(CONTENTS.c.child_name).where(_at(CONTENTS.c, KEPT_SCOPE, keeping.dataset)).limit(1)
    return session.execute(first).first() is not None


def _add(session: Session, name: str, did_type: DIDType, account: InternalAccount) -> None:
    """Adds an open collection. No subscription sees it, and no policy gives it a lifetime."""
    if not _exists(session, name):
        named = {"scope": InternalScope(KEPT_SCOPE), "name": name, "account": account, "did_type": did_type}
        session.execute(insert(DIDS).values(**named, is_open=True, monotonic=False, is_new=None))


def _link(session: Session, container: str, scope: str, name: str, did_type: DIDType) -> None:
    """Attaches a collection. The judge has nothing to do, since the rule has all its locks."""
    if (scope, name) not in _children(session, container):
        parent = {"scope": InternalScope(KEPT_SCOPE), "name": container, "did_type": DIDType.CONTAINER}
        child = {"child_scope": InternalScope(scope), "child_name": name, "child_type": did_type}
        session.execute(insert(CONTENTS).values(**parent, **child))


def _move(session: Session, rule: models.ReplicationRule, scope: str, name: str, did_type: DIDType) -> None:
    rule.scope, rule.name, rule.did_type = InternalScope(scope), name, did_type
    late.rule.insert_rule_history(rule=rule, recent=True, longterm=True, session=session)
    session.flush()


def _move_lifetime(session: Session, source: tuple[str, str], target: tuple[str, str]) -> None:
    """Moves the lifetime of a DID with its locked rule. Only that rule keeps the undertaker from
    erasing a DID that has expired."""
    expiry = session.execute(select(DIDS.c.expired_at).where(_at(DIDS.c, *source))).scalar()
    if expiry is not None:
        session.execute(update(DIDS).where(_at(DIDS.c, *source)).values(expired_at=None))
        session.execute(update(DIDS).where(_at(DIDS.c, *target), DIDS.c.expired_at.is_(None)).values(expired_at=expiry))


def _delete_unused(session: Session, name: str) -> None:
    """Deletes a collection of KEPT_SCOPE with its attachments, unless users have a use for it."""
    uses = (
        f"SELECT 1 FROM {use.table} WHERE {use.scope} = :scope AND {use.name} = :name LIMIT 1"
        for use in references.USES
        if use not in _OF_COLLECTIONS
    )
    named = {"scope": KEPT_SCOPE, "name": name}
    if not any(session.execute(text(use), named).first() for use in uses):
        for own in _OF_COLLECTIONS:
            session.execute(text(f"DELETE FROM {own.table} WHERE scope = :scope AND name = :name"), named)
        erasing.delete_dids(session, [Did(KEPT_SCOPE, name)])


_FORGET_FILES = text(
    f"""
    DELETE FROM nsync_kept_file WHERE NOT EXISTS (
        SELECT 1 FROM contents c
        WHERE c.child_scope = nsync_kept_file.scope AND c.child_name = nsync_kept_file.name AND c.scope = '{KEPT_SCOPE}'
    )
    """
)
_FORGOTTEN = text(
    f"""
    SELECT c.name, min(c.child_scope), min(c.child_name) FROM contents c
    WHERE c.scope = '{KEPT_SCOPE}' AND c.child_scope <> '{KEPT_SCOPE}' AND c.name IN (
        SELECT r.name FROM rules r
        WHERE r.scope = '{KEPT_SCOPE}' AND CAST(r.did_type AS VARCHAR(1)) = 'C' AND substr(r.name, 33, 1) = '.'
        AND r.name NOT IN (SELECT container FROM nsync_keeping)
    )
    GROUP BY c.name HAVING count(*) = 1
    """
)
"""A name begins with the 32 digits of a rule's id. That rule may have been replaced since."""
