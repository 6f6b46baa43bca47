"""Runs *audits*: scans of Rucio's tables for changes that no trigger has reported (R7.1).

An audit *names* rows: it puts their keys into the outbox, part by part, and the drain then
publishes what differs. For example, atlas begins to share a scope with a million old files. No
trigger fires for them, so an audit finds them.

A row of nsync_audit, called a mark, requests an audit: after an installation, for a newly shared
scope, after a trigger has failed, after another branch of the own log, when an operator wants it,
and from time to time. A full audit names

- every row in the shared scopes, all open data, and all RSEs,
- every row elsewhere that belongs to a DID which the catalogue shows and this instance may write
  about,
- the own replicas of such DIDs where it has had a grant of only `replica`,
- the replicas at RSEs that are no longer shared,
- everything in these scopes that the catalogue shows and that has no row here.

So it finds changes and deletions that were not reported. When other RSEs are shared than before, an
audit names the replicas of shared DIDs at these RSEs. When a grant of `replica` comes or goes, one
names the own replicas in its scope. When a shared RSE gets another name or other paths, a full
audit follows, which also finds the replicas under the former name.

An audit only names rows. What agrees with the catalogue is not published, so a needless audit only
costs reading. Each part passes at most ROWS_MAX rows of a table (or `--bulk`), and no private one
(R7.14). The mark's cursor (the column `place`) says where the next part begins, so an audit
survives a restart. The node applies the changesets of others between the parts. The marks of
`withdrawal_parts` are in the same table, and come before all audits.

On PostgreSQL, a transaction may have changed rows before its triggers knew the reason for the mark.
Others see these changes only after its commit. So an audit begins when all transactions of this
database have ended that were running when the mark was first seen.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Sequence
from enum import Enum
from functools import cache
from itertools import chain
from typing import Any, NamedTuple, Optional, Union

from more_itertools import chunked
from sqlalchemy import ColumnElement, Connection, Row, delete, insert, or_, select, text, true, update

from nsync.core.namespace.keys import Attribute, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.audit_parts import AuditPart, Unit
from nsync.rucio_bridge.capture.captured_tables import CLOSURE, OutboxRow, outbox_row, rse_ids
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.store import backlog, schema
from nsync.store.catalogue import sizes
from nsync.store.sql import named_values, query_cache, running_transactions
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import chunks

LOG = logging.getLogger(__name__)

ROWS_MAX = 8192
"""How many rows go into the outbox at once, and so into one changeset: two sheets of files.
The write lock is held for about a second."""

PAUSE_MS = 600_000
"""The shortest time between two full audits that triggers request. A trigger that always
fails must not keep the node busy."""

OWN_BRANCH_PAUSE_MS = 20_000
"""The shortest time between two audits that another branch of the own log requests. Two machines
with different rows would otherwise correct each other without a pause."""


class AuditKind(str, Enum):
    """Says why an audit is requested. The values are stored."""

    MISSED = "missed"
    """A user's change may have been missed. It is the default of the column, so triggers and
    administrators give only a text."""
    OWN_BRANCH = "own-branch"
    PERIODIC = "periodic"
    PUBLISHED = "published"
    OTHER_RSES = "other-rses"
    MOVED = "moved"
    GRANTED = "granted"
    PUBLISH_GRANTED = "publish-granted"
    UPGRADED = "upgraded"


class AuditReason(NamedTuple):
    """Holds the kind of an audit, and its reason as a text for operators."""

    kind: AuditKind
    text: str

    def columns(self) -> dict[str, str]:
        """Returns the values of a mark with this reason."""
        return {"kind": self.kind.value, "reason": self.text}


OWN_BRANCH = AuditReason(AuditKind.OWN_BRANCH, "another branch of the own log was applied")
PERIODIC = AuditReason(AuditKind.PERIODIC, "from time to time")
PUBLISHED = AuditReason(AuditKind.PUBLISHED, "data became public")
OTHER_RSES = AuditReason(AuditKind.OTHER_RSES, "other RSEs are shared")
MOVED = AuditReason(AuditKind.MOVED, "the name or the paths of a shared RSE have changed")
GRANTED = AuditReason(AuditKind.GRANTED, "the grants of replica have changed")
PUBLISH_GRANTED = AuditReason(AuditKind.PUBLISH_GRANTED, "publish was granted")
UPGRADED = AuditReason(AuditKind.UPGRADED, "nsync was upgraded")
ROUTINE_KINDS = [kind.value for kind in AuditKind if kind not in (AuditKind.MISSED, AuditKind.OWN_BRANCH)]
"""The stored kinds that do not mean that a user's change was missed."""

ROOTS_MAX = 1000
"""How many DIDs one mark may name."""
GATHERED_MAX = 100
"""How many such marks become one."""
MEASURED_AT_ONCE = 64
"""For how many DIDs of a mark one query reads the size of their documents."""

_AUDITED = "audited"
"""The name of the stored value that says when the last full audit ended (ms)."""
_BRANCH_AUDITED = "branch audited"
"""The same for the last one with the reason OWN_BRANCH."""

_AUDITS = select(schema.audit).where(schema.audit.c.kind.not_in(withdrawal_parts.STORED_KINDS))
_HAS_CAUSE = schema.audit.c.kind != AuditKind.PERIODIC.value
"""Leaves out the periodic audit. It expects no change, so no report waits for it."""


class _Progress(NamedTuple):
    """Says how far an audit has come: in which unit, and after which row. Before it has begun: for
    which transactions it waits."""

    unit: Optional[Unit] = None
    after: Sequence[str] = ()
    transaction: Optional[int] = None


# ---- marks


def request(connection: Connection, reason: Union[AuditReason, str], scope: Optional[str] = None) -> None:
    """Requests an audit of all that may be shared, or of all in `scope`. A reason that is only a
    text has the kind MISSED."""
    if isinstance(reason, str):
        reason = AuditReason(AuditKind.MISSED, reason)
    connection.execute(insert(schema.audit).values(**reason.columns(), scope=scope))
    if scope is None:
        connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _AUDITED))


def request_for_own_branch(connection: Connection) -> None:
    """Requests a full audit, unless one waits for this reason. What another database has said in
    the name of this instance may contradict the rows here (R4.5)."""
    marks = schema.audit.c
    waiting = select(marks.id).where(marks.kind == AuditKind.OWN_BRANCH.value, marks.place.is_(None))
    if connection.execute(waiting).first() is None:
        request(connection, OWN_BRANCH)


def request_sql(reason: str) -> list[str]:
    """Returns the statements by which an administrator requests a full audit."""
    return [
        f"INSERT INTO nsync_audit (reason) VALUES ('{reason}')",
        f"DELETE FROM nsync_kept WHERE name = '{_AUDITED}'",
    ]


def request_for_dids(connection: Connection, dids: Collection[Did], large: Collection[Did] = ()) -> None:
    """Requests an audit of `dids` and all that is in them, after the transactions that are running
    now. Of those that are too `large` for one drain, it covers only their own rows and links: their
    content enters later, with marks of its own. A mark of large DIDs also names their scope.

    Where a scope is not shared, triggers know of a DID only when the transaction that shows it has
    committed. That transaction does not see what others changed in the meantime.
    """
    by_scope: dict[Optional[str], list[Did]] = {}
    for did in sorted(dids):
        by_scope.setdefault(did.scope if did in large else None, []).append(did)
    for scope, roots in by_scope.items():
        for some in chunks(roots, ROOTS_MAX):
            names = json.dumps([(swapped(did.scope), did.name) for did in some])
            connection.execute(insert(schema.audit).values(**PUBLISHED.columns(), scope=scope, roots=names))


def request_for_rses(connection: Connection, rses: Sequence[str]) -> None:
    """Requests an audit of these RSEs and their replicas."""
    connection.execute(insert(schema.audit).values(**OTHER_RSES.columns(), rses=json.dumps(rses)))


def request_for_replicas(connection: Connection, scope: str) -> None:
    """Requests an audit of this instance's replicas in a scope of another organisation."""
    rses = connection.execute(select(schema.lent.c.rse_id).order_by(schema.lent.c.rse_id)).scalars().all()
    connection.execute(insert(schema.audit).values(**GRANTED.columns(), scope=scope, rses=json.dumps(rses)))


def reason_to_run(connection: Connection, now_ms: int) -> Optional[str]:
    """Returns the reason of the audit that is due now, or None."""
    mark = _next(connection, now_ms)
    return None if mark is None else str(mark.reason)


def is_next_full(connection: Connection, now_ms: int) -> bool:
    """Tells whether the audit that is due now is a full one."""
    mark = _next(connection, now_ms)
    return mark is not None and _is_full(mark)


def pending(connection: Connection) -> list[str]:
    """Describes the audits that have a cause, and how far they are."""
    lines = withdrawal_parts.describe(connection)
    for mark in connection.execute(_AUDITS.where(_HAS_CAUSE).order_by(schema.audit.c.id)):
        progress = _progress_of(mark)
        scope = "" if mark.scope is None else f" (scope {mark.scope})"
        begun = "" if progress.unit is None else ": begun"
        waits = "" if progress.transaction is None else _waits_for(connection, progress.transaction)
        if _can_pause(mark) and ended_ms(connection) is not None:
            waits = f": within {PAUSE_MS // 60_000} min after the last one; 'nsync bridge audit' begins it now"
        lines.append(f"{mark.reason}{scope}{begun}{waits}")
    return lines


def waiting_roots(connection: Connection) -> Optional[set[Did]]:
    """Returns the DIDs in which the audits with a cause can find changes; None for any."""
    marks = connection.execute(select(schema.audit.c.roots).where(_HAS_CAUSE)).scalars().all()
    return None if None in marks else {Did(swapped(scope), name) for mark in marks for scope, name in json.loads(mark)}


def describe_blocked(connection: Connection) -> Optional[str]:
    """Describes an audit that waits for open transactions; None if none does."""
    for mark in connection.execute(_AUDITS):
        if (transaction := _progress_of(mark).transaction) is not None:
            return f"{mark.reason}{_waits_for(connection, transaction)}"
    return None


def _waits_for(connection: Connection, transaction: int) -> str:
    if sessions := running_transactions.sessions_before(connection, transaction):
        return f": it waits for a transaction that is open in this database: {'; '.join(sessions)}"
    return ": when the transactions that were open at the time of the request have ended"


def ended_ms(connection: Connection) -> Optional[bytes]:
    """Returns when the last full audit ended, as it is stored; None if another one is requested."""
    return named_values.read(connection, _AUDITED)


def is_old(connection: Connection, now_ms: int, interval_ms: int) -> bool:
    """Tells whether the last full audit ended more than `interval_ms` ago. False if that is 0, or
    if there was none."""
    ended = named_values.read(connection, _AUDITED) if interval_ms else None
    if ended is None:
        return False
    return not 0 <= now_ms - int(ended) < interval_ms


def request_if_old(connection: Connection, now_ms: int, interval_ms: int) -> None:
    """Requests a full audit if the last one is old and no other audit is requested."""
    if is_old(connection, now_ms, interval_ms) and connection.execute(select(schema.audit.c.id)).first() is None:
        connection.execute(insert(schema.audit).values(**PERIODIC.columns()))


def end_pauses(connection: Connection) -> None:
    """Lets the requested audits begin at once."""
    if connection.execute(select(schema.audit.c.id).limit(1)).first() is not None:
        connection.execute(delete(schema.named_value).where(schema.named_value.c.name.in_((_AUDITED, _BRANCH_AUDITED))))


def _next(connection: Connection, now_ms: int) -> Optional[Row[Any]]:
    """Returns the mark to go on with. Marks for single DIDs or RSEs come last; within each kind,
    one that has begun comes first, and then the oldest. While a full audit pauses, only marks for
    single DIDs or RSEs are returned."""
    if query_cache.is_known_empty(connection, schema.audit):
        return None
    columns = schema.audit.c
    is_narrow = columns.roots.is_not(None) | columns.rses.is_not(None)
    query = select(schema.audit).where(_can_begin(connection))
    query = query.order_by(is_narrow, columns.place.is_(None), columns.id).limit(1)
    mark = connection.execute(query).first()
    if mark is not None and _pauses(connection, mark, now_ms):
        mark = connection.execute(query.where(is_narrow)).first()
    return mark


def _can_begin(connection: Connection) -> ColumnElement[bool]:
    """Returns the condition that leaves out the marks for what this very transaction has shared.
    Their audit is for the writes that its snapshot lacks."""
    if connection.dialect.name != "postgresql":
        return true()
    marks = schema.audit.c
    return or_(marks.kind != AuditKind.PUBLISHED.value, marks.place.is_not(None), text("age(xmin) > 0"))


def _is_full(mark: Row[Any]) -> bool:
    return mark.scope is None and mark.roots is None and mark.rses is None


def _pauses(connection: Connection, mark: Row[Any], now_ms: int) -> bool:
    """Tells whether this mark requests a full audit that should not begin yet."""
    if mark.kind == AuditKind.OWN_BRANCH and mark.place is None:
        if backlog.load(connection).lags:  # a restored database first gets back what is known to exist
            return True
        ended = named_values.read(connection, _BRANCH_AUDITED)
        return ended is not None and 0 <= now_ms - int(ended) < OWN_BRANCH_PAUSE_MS
    ended = ended_ms(connection) if _can_pause(mark) else None
    return ended is not None and 0 <= now_ms - int(ended) < PAUSE_MS


def _can_pause(mark: Row[Any]) -> bool:
    """Tells whether PAUSE_MS applies to a mark: it requests a full audit that has not begun."""
    never_pause = (AuditKind.PERIODIC, AuditKind.MOVED, AuditKind.OWN_BRANCH, AuditKind.UPGRADED)
    return mark.place is None and _is_full(mark) and mark.kind not in never_pause


# ---- the audit


def fill_outbox(tx: RucioTransaction, now_ms: int, rows_max: int, once_shared: Collection[str]) -> bool:
    """Puts the next part of an audit into the outbox, which covers about `rows_max` rows of Rucio.
    Returns False if there is none, or if it waits for other transactions. `once_shared` has the ids
    of the RSEs that are no longer shared.

    Call it only when no part of a withdrawal waits: those are marks in the same table, and would be
    taken for audits.
    """
    connection = tx.connection
    mark = _next(connection, now_ms)
    if mark is None:
        return False
    progress = _progress_of(mark)
    # This comes before `_begin`, which may store a wait in the mark. A mark that has waited gathers
    # the DIDs of no later marks.
    roots = None if mark.roots is None else _gather_roots(connection, mark)
    if progress.unit is None and not _begin(tx, mark, progress):
        return False

    if roots is not None:
        later: list[list[str]] = []
        if mark.scope is None:  # the drain itself reads all that is in them
            roots, later = _first_by_bytes(tx, roots)
            rows: list[OutboxRow] = [(CLOSURE, scope, name, None, None) for scope, name in roots]
        else:
            rows = _without_content(tx, {Did(mark.scope, name) for _, name in roots})
        bulk_insert(connection, schema.outbox.name, ("kind", *"abcd"), rows)
        is_this_mark = schema.audit.c.id == mark.id
        if later:
            connection.execute(update(schema.audit).where(is_this_mark).values(roots=json.dumps(later)))
        else:
            connection.execute(delete(schema.audit).where(is_this_mark))
        return True
    reads_absent = mark.kind != AuditKind.PERIODIC
    part = AuditPart(tx.catalogue, tx.me.name, cache(tx.may_write_in), mark, once_shared, reads_absent)
    stopped_at = part.fill(progress.unit, progress.after, rows_max)
    if stopped_at is None:
        _end(connection, mark, now_ms)
    else:
        _save_progress(connection, mark, _Progress(*stopped_at))
    return True


def _first_by_bytes(tx: RucioTransaction, roots: list[list[str]]) -> tuple[list[list[str]], list[list[str]]]:
    """Splits off the roots whose documents make one part, so that no suspension waits for all."""
    total = 0
    for end in range(MEASURED_AT_ONCE, len(roots), MEASURED_AT_ONCE):
        dids = {Did(swapped(scope), name) for scope, name in roots[end - MEASURED_AT_ONCE : end]}
        total += sum(tx.rows.sizes(dids).values())
        if total >= sizes.PART_BYTES:
            return roots[:end], roots[end:]
    return roots, []


def _without_content(tx: RucioTransaction, dids: set[Did]) -> list[OutboxRow]:
    """Names `dids`, their links to content that only Rucio has, and their links and replicas that
    only the catalogue has."""
    named = set[Fact](dids)
    for links in tx.rows.content_of(dids):
        named.update(set(links).difference(tx.catalogue.entries(links)))
    keys = (key for about in tx.catalogue.about(dids).values() for key in about.slots)
    stated = chain(tx.catalogue.links_to(dids), (key for key in keys if not isinstance(key, Attribute)))
    for part in map(set, chunked(stated, ROWS_MAX)):
        named.update(tx.catalogue.entries(part.difference(tx.rows.read(part))))
    rses = rse_ids(tx.connection)
    return [row for fact in named if (row := outbox_row(fact, tx.me.name, rses)) is not None]


def _gather_roots(connection: Connection, mark: Row[Any]) -> list[list[str]]:
    """Returns the DIDs of a mark. When the mark is first seen, it takes over the DIDs of later
    marks, as many as fit. Otherwise marks would pile up where users make data public all the
    time."""
    roots: list[list[str]] = json.loads(mark.roots)
    if mark.place is not None or len(roots) >= ROOTS_MAX:
        return roots
    marks, taken_ids = schema.audit.c, []
    later = select(marks.id, marks.roots).where(marks.id > mark.id, marks.roots.is_not(None), marks.place.is_(None))
    for later_mark in connection.execute(
        later.where(marks.scope == mark.scope, _can_begin(connection)).order_by(marks.id).limit(GATHERED_MAX)
    ).all():
        later_roots = json.loads(later_mark.roots)
        if len(roots) + len(later_roots) > ROOTS_MAX:
            break
        roots += later_roots
        taken_ids.append(later_mark.id)
    if taken_ids:
        connection.execute(delete(schema.audit).where(marks.id.in_(taken_ids)))
        connection.execute(update(schema.audit).where(marks.id == mark.id).values(roots=json.dumps(roots)))
    return roots


def _progress_of(mark: Row[Any]) -> _Progress:
    if mark.place is None:
        return _Progress()
    unit, after, transaction = json.loads(mark.place)
    return _Progress(None if unit is None else Unit(*unit), after, transaction)


def _begin(tx: RucioTransaction, mark: Row[Any], progress: _Progress) -> bool:
    """Begins the audit of `mark`, unless it must wait for other transactions. Tells whether it
    did."""
    connection = tx.connection
    may_wait = connection.dialect.name == "postgresql" and not tx.is_dry_run
    if may_wait and _waits_for_transactions(connection, mark, progress):
        return False
    if _is_full(mark):
        LOG.info("a full audit begins: %s", mark.reason)
        if mark.kind != AuditKind.PERIODIC:  # reports must go on waiting for the other marks
            _take_over_other_marks(connection, mark)
    return True


def _waits_for_transactions(connection: Connection, mark: Row[Any], progress: _Progress) -> bool:
    """Tells whether any transaction still runs that was running when the mark was first seen. If
    so, the mark remembers the number of the transaction that saw it.

    Those transactions have smaller numbers. A stored number that is greater than the present one
    comes from another cluster, with a dump.
    """
    present = running_transactions.own_number(connection)
    first_seen_in = min(present, progress.transaction or present)
    if running_transactions.sees_all_before(connection, first_seen_in):
        return False
    if first_seen_in != progress.transaction:
        _save_progress(connection, mark, _Progress(transaction=first_seen_in))
        LOG.info("an audit waits until the transactions that run now have ended: %s", mark.reason)
    return True


def _take_over_other_marks(connection: Connection, mark: Row[Any]) -> None:
    """Deletes the other marks that a full audit answers. If one of them says that a
    change was missed, the audit first takes over that reason, so that it is not forgotten."""
    marks = schema.audit.c
    missed = select(marks.kind, marks.reason).where(marks.kind.not_in(ROUTINE_KINDS))
    if mark.kind in ROUTINE_KINDS and (other := connection.execute(missed.limit(1)).first()):
        connection.execute(update(schema.audit).where(marks.id == mark.id).values(other._asdict()))
    # One for newly shared DIDs may have to wait for later transactions than this audit has.
    connection.execute(delete(schema.audit).where(marks.id != mark.id, marks.kind != AuditKind.PUBLISHED.value))


def _end(connection: Connection, mark: Row[Any], now_ms: int) -> None:
    connection.execute(delete(schema.audit).where(schema.audit.c.id == mark.id))
    if _is_full(mark):
        named_values.write(connection, _AUDITED, b"%d" % now_ms)
        LOG.info("the full audit has ended")
    if mark.kind == AuditKind.OWN_BRANCH:
        named_values.write(connection, _BRANCH_AUDITED, b"%d" % now_ms)


def _save_progress(connection: Connection, mark: Row[Any], progress: _Progress) -> None:
    connection.execute(update(schema.audit).where(schema.audit.c.id == mark.id).values(place=json.dumps(progress)))
