"""Chooses what the next drain takes of an outbox that names many large documents (R7.1).

A drain reads rows as they are now. So transactions of Rucio can be published apart only if they are
not *related*: none of them has changed a DID that another has changed, or that lies above one. The
next drain takes whole groups of related transactions:

1. all groups without large values, since they cost little;
2. the groups with a suspension;
3. the oldest of the others, until it has DRAIN_BYTES.

If the groups with a suspension have more than that, the suspensions go ahead alone. The drain of
a withdrawal takes its group in place of these, however large it is.

A transaction is known by PostgreSQL's `xmin` of its rows in the outbox. On SQLite, Rucio has
neither documents nor JSON metadata.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple, Optional

from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import DOCUMENTS
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT, CLOSURE, CONSTITUENT, DID, REPLICA
from nsync.rucio_bridge.outgoing import missed_suspensions
from nsync.rucio_bridge.outgoing.drain import outbox_ids
from nsync.store.catalogue.sizes import FEW_DIDS, SMALL_BYTES
from nsync.store.sql.queries import chunks, using_indexes

DRAIN_BYTES = 32 << 20
"""How many bytes of documents and JSON metadata one drain takes: the work of some seconds."""

_XMIN = "CAST(CAST(o.xmin AS text) AS bigint)"
_STORED_BYTES = " + ".join(
    f"coalesce((SELECT pg_column_size(v.meta) FROM {table} v WHERE v.scope = o.a AND v.name = o.b), 0)"
    for table in (DOCUMENTS.name, "did_meta")
)
_LARGE = text(
    f"SELECT {_XMIN}, o.a, o.b FROM nsync_outbox o"
    f" WHERE o.kind IN ('{DID}', '{CLOSURE}') AND {_STORED_BYTES} > {SMALL_BYTES} ORDER BY o.id"
)
"""Finds the DIDs that may have large values. It reads only their compressed sizes."""
_RELATED = text(
    f"""
    WITH RECURSIVE reached (xid, scope, name, is_changed) AS (
        SELECT {_XMIN}, CAST(CASE WHEN o.d IS NULL THEN o.a ELSE o.c END AS text),
            CAST(coalesce(o.d, o.b) AS text), TRUE
        FROM nsync_outbox o WHERE o.kind IN ('{DID}', '{CLOSURE}', '{REPLICA}', '{ATTACHMENT}', '{CONSTITUENT}')
        UNION SELECT {_XMIN}, o.a, o.b, FALSE FROM nsync_outbox o WHERE o.kind IN ('{ATTACHMENT}', '{CONSTITUENT}')
        UNION SELECT r.xid, CAST(c.scope AS text), CAST(c.name AS text), FALSE
        FROM reached r JOIN contents c ON c.child_scope = r.scope AND c.child_name = r.name
    ), pairs (xid, other) AS (
        SELECT xid, min(xid) FILTER (WHERE is_changed) OVER (PARTITION BY scope, name) FROM reached
        UNION ALL SELECT xid, CASE WHEN command > lag(command) OVER by_id THEN lag(xid) OVER by_id END
        FROM (SELECT id, {_XMIN} AS xid, CAST(CAST(o.cmin AS text) AS bigint) AS command FROM nsync_outbox o) o
        WINDOW by_id AS (ORDER BY id)
    ) SELECT DISTINCT xid, other FROM pairs WHERE xid <> other
    """
)
"""Finds pairs of related transactions. A savepoint has an `xmin` of its own, but continues the
numbers of the commands (`cmin`). So neighbours also count as related if that number grows."""
_NAMING = text(f"SELECT DISTINCT {_XMIN}, o.a, o.b FROM nsync_outbox o WHERE o.kind = '{DID}' AND o.b = ANY(:names)")
_TAKE = text(f"UPDATE nsync_outbox o SET id = -id WHERE {_XMIN} NOT IN (SELECT unnest(CAST(:waiting AS bigint[])))")


class BacklogPart(NamedTuple):
    """What is published next: either a drain, or only suspensions."""

    waiting: Collection[int] = ()
    """The transactions that the drain leaves in the outbox."""
    suspensions: Collection[Did] = ()


def next_part(tx: RucioTransaction, withdrawn: Collection[Did] = ()) -> Optional[BacklogPart]:
    """Returns None if the whole outbox can be drained at once. `withdrawn` has the DIDs that this
    transaction withdraws, and has named in the outbox."""
    if tx.connection.dialect.name != "postgresql" or len(outbox_ids(tx.session)) <= FEW_DIDS:
        return None
    with using_indexes(tx.connection):
        large = [(xid, Did(external(scope), name)) for xid, scope, name in tx.connection.execute(_LARGE)]
    if not _fill_a_drain(tx, {did for _, did in large}):
        return None

    group_of = _groups(tx.connection.execute(_RELATED).tuples())
    large_by_group: dict[int, set[Did]] = defaultdict(set)
    for xid, did in large:
        large_by_group[group_of.get(xid, xid)].add(did)
    taken_back = set(withdrawn or missed_suspensions.find(tx))
    naming = tx.connection.execute(_NAMING, {"names": [did.name for did in taken_back]})
    urgent = {group_of.get(xid, xid) for xid, scope, name in naming if Did(external(scope), name) in taken_back}
    if not withdrawn and _fill_a_drain(tx, {did for group in urgent for did in large_by_group.get(group, ())}):
        return BacklogPart(suspensions=taken_back)

    waiting = _beyond_a_drain(tx, large_by_group, urgent)
    if not waiting:
        return None
    return BacklogPart(waiting.union(xid for xid, group in group_of.items() if group in waiting))


def take(tx: RucioTransaction, part: BacklogPart) -> int:
    """Gives the rows of this part negative ids, and returns the id up to which the drain must read.
    The others must stay untouched, or they would lose their `xmin`."""
    tx.connection.execute(_TAKE, {"waiting": list(part.waiting)})
    return -1


def _fill_a_drain(tx: RucioTransaction, dids: Collection[Did]) -> bool:
    """Tells whether `dids` have more than DRAIN_BYTES. It measures no more of them than needed."""
    total = 0
    for some in chunks(dids, 64) if len(dids) > FEW_DIDS else ():
        total += sum(tx.rows.sizes(some).values())
        if total > DRAIN_BYTES:
            return True
    return False


def _beyond_a_drain(tx: RucioTransaction, large_by_group: Mapping[int, set[Did]], urgent: set[int]) -> set[int]:
    """Returns the groups that must wait. One that alone has more than DRAIN_BYTES gets a drain
    without a suspension."""
    groups, total = [group for group in large_by_group if group not in urgent], 0
    for index, group in enumerate(groups):
        total += sum(tx.rows.sizes(large_by_group[group]).values())
        if total > DRAIN_BYTES and (index or urgent):
            return set(groups[index:])
    return set()


def _groups(pairs: Iterable[tuple[int, int]]) -> dict[int, int]:
    """Returns for each related transaction the one that stands for its group."""
    groups: dict[int, list[int]] = {}
    for pair in pairs:
        smaller, larger = sorted((groups.setdefault(xid, [xid]) for xid in pair), key=len)
        if smaller is not larger:
            larger += smaller
            groups.update(dict.fromkeys(smaller, larger))
    return {xid: group[0] for xid, group in groups.items()}
