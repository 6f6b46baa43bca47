"""Makes and ends the rules of a mirror with Rucio's own functions, in short transactions."""

from __future__ import annotations

import logging
import random
import time
from collections import deque
from collections.abc import Collection, Sequence
from typing import NamedTuple, Optional

from rucio.common import exception
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import rule
from rucio.db.sqla.constants import DIDType
from sqlalchemy import Connection, delete, exists, select, update
from sqlalchemy.exc import OperationalError

from nsync.common.failpoints import failpoint
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.mirrors import refusals, tables, targets
from nsync.preservation.mirrors.tables import MIRRORED, RULED, RULES, WANTED, Mirror, MirroredDataset
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.differing_rows import with_extra_content
from nsync.rucio_access.tables.metadata import CONTENTS
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.visibility import RUCIO_ROWS
from nsync.rucio_bridge.node.bridge import HOLD_MS_MAX
from nsync.store import schema
from nsync.store.sql.bound_rows import among_dids
from nsync.store.sql.transactions import is_lock_timeout, retried
from nsync.store.usable import Usability

LOG = logging.getLogger(__name__)

RETRIED_MAX = 20
"""How many refused rules are tried again at one time. If one is made, all others follow."""
PAGE_ROWS = 200
"""How many rules are ended in one transaction at most."""


class EndedRules(NamedTuple):
    """Counts what has become of the rules of a mirror."""

    ended: int = 0
    locked: tuple[str, ...] = ()
    """The ids of those that stay, since somebody has locked them."""


# ---- making


class PendingRule(NamedTuple):
    """Names a dataset that waits for its rule."""

    did: Did
    refusal: str
    """Why it gets none; empty if Rucio is to be asked."""


def wanted(connection: Connection, mirror: Mirror, retry: Optional[random.Random] = None) -> list[Did]:
    """Returns the public datasets that wait for a rule, in the order of the mirror. With `retry`, a
    random sample of those that were refused follows."""
    public = schema.dataset.c
    is_same = (public.scope == MIRRORED.scope) & (public.name == MIRRORED.name)
    query = select(MIRRORED.scope, MIRRORED.name, MIRRORED.why != "").join(schema.dataset, is_same)
    query = query.where(MIRRORED.mirror == mirror.name, MIRRORED.state == WANTED)
    rarity = (public.copies == 0, public.copies) if mirror.is_rare_first else ()  # without any copy last
    rows = connection.execute(query.order_by(*rarity, MIRRORED.scope, MIRRORED.name)).all()
    dids = [Did(scope, name) for scope, name, is_refused in rows if not is_refused]
    if retry is not None:
        refused = [Did(scope, name) for scope, name, is_refused in rows if is_refused]
        dids.extend(retry.sample(refused, min(len(refused), RETRIED_MAX)))
    return dids


def examined(database: RucioDatabase, mirror: Mirror, dids: Sequence[Did]) -> deque[PendingRule]:
    """Returns these datasets for `make_some`, each with the reason if it must not get its rule. It
    leaves out those that only have to wait, as for a lagging log (R7.29). It only reads, since it
    is too slow to run under the write lock."""
    with database.reading() as tx:
        if tx.may_be_restored:
            return deque()
        usable = Usability(tx, RUCIO_ROWS).usable(dids)
        named = among_dids(tx.connection, schema.mirrored, dids)
        by_did = {row.did: row for some in named for row in tables.datasets(tx.connection, mirror.name, some)}
        rows = [by_did[did] for did in dids if did in by_did]
        try:
            refused = refusals.of_datasets(tx, mirror, rows)
        except ConfigError as error:  # the mirror has no usable RSE
            return deque(PendingRule(did, str(error)) for did in dids)
        extra = with_extra_content(tx.catalogue, set(dids) - usable - refused.keys())
    refused.update(dict.fromkeys(extra, refusals.EXTRA_CONTENT))
    reasons = {did: refusals.describe(problem) for did, problem in refused.items()}
    return deque(
        PendingRule(row.did, reasons.get(row.did, "")) for row in rows if row.did in usable or row.did in refused
    )


def make_some(database: RucioDatabase, mirror: Mirror, pending: deque[PendingRule]) -> int:
    """Makes or refuses the first of `pending` in one transaction, and takes these out. Returns how
    many rules it has made."""
    handled, made = _make_some(database, mirror, pending)
    for _ in range(handled):  # only after the commit, since the transaction may be repeated
        pending.popleft()
    return made


@retried
def _make_some(database: RucioDatabase, mirror: Mirror, pending: deque[PendingRule]) -> tuple[int, int]:
    """Handles pending rules until the write lock is due to be freed, but at least one. Returns how
    many it has handled, and how many rules it has made."""
    handled = made = 0
    with database.writing_known_rucio("no rule is made", snapshot=False) as tx:
        if not tables.is_at_work(tx.connection, mirror):
            return len(pending), 0
        deadline_s = time.monotonic() + HOLD_MS_MAX / 1000
        refusal_of_all = _refusal_of_rses(tx, mirror)  # the RSEs may have changed since `examined`
        for did, refusal in pending:
            if _make_or_refuse(tx, mirror, did, refusal_of_all or refusal):
                made += 1
            handled += 1
            if time.monotonic() >= deadline_s:
                break
        failpoint("mirror-rules")
    return handled, made


def _make_or_refuse(tx: RucioTransaction, mirror: Mirror, did: Did, refusal: str) -> bool:
    """Makes the rule of one dataset, or stores why it gets none. Tells whether it has made one."""
    rows = tables.datasets(tx.connection, mirror.name, tables.is_row(did), MIRRORED.state == WANTED)
    if not rows:  # another process has made the rule, or a new plan has dropped the dataset
        return False
    (before,) = rows
    after = before.refused(refusal) if refusal else _with_rule(tx, mirror, before)
    tables.replace(tx.connection, mirror.name, [before], [after])
    if before.why and not after.why:  # the cause is gone, so all that it has blocked are tried again
        has_same_cause = (MIRRORED.mirror == mirror.name) & (MIRRORED.why == before.why)
        tx.connection.execute(update(schema.mirrored).where(has_same_cause).values(why="", cause=""))
    return after.state == RULED


def _refusal_of_rses(tx: RucioTransaction, mirror: Mirror) -> str:
    try:
        targets.rses(tx, mirror.rse_expression)
    except ConfigError as error:
        return str(error)
    return ""


def _with_rule(tx: RucioTransaction, mirror: Mirror, row: MirroredDataset) -> MirroredDataset:
    """Returns the row with its new rule, or with the reason why Rucio makes none."""
    scope = InternalScope(swapped(row.did.scope))
    try:
        with tx.session.begin_nested():  # a refusal must not roll back the other rules
            (rule_id,) = rule.add_rule(
                dids=[{"scope": scope, "name": row.did.name}],
                account=InternalAccount(mirror.account),
                rse_expression=_unused_expression(tx, mirror, scope, row.did.name),
                **tables.rule_options(mirror, row),
                session=tx.session,
                logger=_debug,
            )
    except (exception.InsufficientAccountLimit, exception.RSEOverQuota):
        return row.refused("there is not enough quota or space", tables.NO_QUOTA)
    except exception.DataIdentifierNotFound:
        return row.refused("it is parked or hidden in this Rucio; see 'nsync conflict list'")
    except (exception.RucioException, OperationalError) as error:
        if is_lock_timeout(error):
            return row.refused("one of Rucio's daemons was working on its files")
        if isinstance(error, OperationalError):
            raise
        return row.refused(" ".join(str(error).split()))
    is_locked = tx.session.execute(select(RULES.c.locked).where(RULES.c.id == rule_id)).scalar_one()
    return row._replace(state=RULED, rule_id=rule_id, is_made_locked=bool(is_locked)).without_cause()


def _unused_expression(tx: RucioTransaction, mirror: Mirror, scope: InternalScope, name: str) -> str:
    """Returns the expression, in as many parentheses as make it differ from the rules that exist.

    Rucio refuses a second rule with the same expression. But the mirror must not rely on the first
    one, which somebody else may end.
    """
    on_dataset = select(RULES.c.rse_expression).where(RULES.c.scope == scope, RULES.c.name == name)
    used = set(tx.session.execute(on_dataset.where(RULES.c.account == InternalAccount(mirror.account))).scalars())
    expression = mirror.rse_expression
    while expression in used:
        expression = f"({expression})"
    return expression


def _debug(_level: int, text: str, *values: object, **_: object) -> None:
    LOG.debug(text, *values)


# ---- ending


def end(database: RucioDatabase, name: str) -> EndedRules:
    """Lets the rules of a mirror expire, as `rucio rule remove` does, and deletes the mirror. If
    this is interrupted, the mirror makes no more rules, and a second call ends the rest."""
    total = EndedRules()
    while (some := _end_some(database, name)) is not None:
        total = EndedRules(total.ended + some.ended, total.locked + some.locked)
        failpoint("mirror-ending")
        time.sleep(HOLD_MS_MAX / 1000)
    return total


@retried
def _end_some(database: RucioDatabase, name: str) -> Optional[EndedRules]:
    """Ends some rules of a mirror in one transaction. If none is left, it deletes the mirror and
    returns None."""
    with database.writing_known_rucio("no rule is ended", snapshot=False) as tx:
        mirror = tables.mirrors(tx.connection).get(name)
        rows = tables.datasets(tx.connection, name, MIRRORED.state == RULED, most=PAGE_ROWS)
        if mirror is None or not rows:
            tables.forget(tx.connection, name)
            return None
        tables.save(tx.connection, mirror._replace(is_ending=True))  # or the node would make the rules again
        deadline_s = time.monotonic() + HOLD_MS_MAX / 1000
        ended = 0
        locked_ids = []
        for row in rows:
            its_rule = tx.session.execute(select(RULES.c.id, RULES.c.locked).where(RULES.c.id == row.rule_id)).first()
            if its_rule is not None:
                if its_rule.locked and not row.is_made_locked:  # somebody has locked it on purpose
                    locked_ids.append(its_rule.id)
                else:
                    _expire(tx, its_rule.id)
                    ended += 1
            tables.replace(tx.connection, name, [row], [])
            if time.monotonic() > deadline_s:
                break
    return EndedRules(ended, tuple(locked_ids))


def end_emptied(tx: RucioTransaction, rule_ids: Collection[str]) -> None:
    """Ends those of these rules that are a mirror's, and on an empty dataset that has left the
    shared namespace. The mirror forgets them, so it copies the dataset again if that returns."""
    has_content = exists().where(CONTENTS.c.scope == RULES.c.scope, CONTENTS.c.name == RULES.c.name)
    query = select(MIRRORED.scope, MIRRORED.name, MIRRORED.rule_id).join(RULES, RULES.c.id == MIRRORED.rule_id)
    query = query.where(MIRRORED.rule_id.in_(rule_ids), RULES.c.did_type == DIDType.DATASET, ~has_content)
    for scope, name, rule_id in tx.session.execute(query.where(MIRRORED.is_made_locked | ~RULES.c.locked)).all():
        if not tx.catalogue.entries([Did(scope, name)]):
            _expire(tx, rule_id)
            tx.connection.execute(delete(schema.mirrored).where(MIRRORED.rule_id == rule_id))


def _expire(tx: RucioTransaction, rule_id: str) -> None:
    """Unlocks a rule and gives it the lifetime 0, so that Rucio's judge deletes it."""
    rule.update_rule(rule_id, {"locked": False}, session=tx.session)
    try:
        rule.update_rule(rule_id, {"lifetime": 0}, session=tx.session)
    except exception.InvalidRSEExpression:  # its RSEs are gone; this way takes an hour, and needs none
        rule.delete_rule(rule_id, soft=True, session=tx.session)
