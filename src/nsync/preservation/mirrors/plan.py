"""Decides which datasets a mirror takes. It only reads.

A dataset is taken whole or not at all, and what is taken stays. A file counts once against the
budget, also if several datasets of the mirror hold it. Only the files of new or changed datasets
are read.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

from rucio.common.exception import DIDFilterSyntaxError, UnsupportedOperation
from rucio.db.sqla.constants import RuleState
from sqlalchemy import ColumnElement, String, case, func, select, text, type_coerce

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.copies import count as counting
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.tables import PublicDataset
from nsync.preservation.mirrors import tables
from nsync.preservation.mirrors.tables import (
    DELETED,
    LEFT_OUT,
    LOCKS,
    MIRRORED,
    RULED,
    RULES,
    WANTED,
    Mirror,
    MirrorChoice,
    MirroredDataset,
)
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables import scope_names
from nsync.rucio_bridge.tables.lookup import ROWS, external, internal
from nsync.rucio_bridge.tables.metadata import DIDS, holds_json
from nsync.store import schema
from nsync.store.sql.queries import using_indexes

_Datasets = dict[Did, MirroredDataset]


class MirrorPlan(NamedTuple):
    """Holds the datasets of a mirror as they are stored, and as they should be."""

    mirror: Mirror
    before: _Datasets
    after: _Datasets

    @property
    def added(self) -> list[MirroredDataset]:
        """Returns the datasets that are taken now, and were not before."""
        return [one for did, one in self.after.items() if one.is_taken and not self.before.get(did, _NONE).is_taken]


_NONE = MirroredDataset(Did("", ""), LEFT_OUT, 0, 0)


def plan(tx: RucioTransaction, mirror: Mirror, chosen: Iterable[PublicDataset], anew: bool = False) -> MirrorPlan:
    """Plans a mirror for the datasets that it chooses now. `anew`: the operator asks again, so
    rules that were deleted or refused are wanted once more."""
    before = {one.did: one for one in tables.datasets(tx.connection, mirror.name)}
    public = {one.did: one._replace(holdings=(), reports=()) for one in chosen}
    with using_indexes(tx.connection):
        after = {one.did: one for one in _followed(tx, mirror, before, public) if one.is_taken or not anew}
        is_freed = any(one.is_taken and not after.get(did, _NONE).is_taken for did, one in before.items())
        taken = _taken(tx, after, is_freed)
        room = math.inf if mirror.budget is None else mirror.budget - sum(after[did].cost for did in taken)
        for one in _in_order(tx, mirror, [one for did, one in public.items() if did not in after]):
            row = before.get(one.did, _NONE)
            if anew or is_freed or row.cost <= room or row is _NONE or _has_changed(row, one):
                row = _measured(tx, one.did, taken)
            after[one.did] = row._replace(state=WANTED if row.cost <= max(room, 0) else LEFT_OUT)
            if after[one.did].is_taken:
                taken.add(one.did)
                room -= row.cost
    return MirrorPlan(mirror, before, {did: one._replace(why="") for did, one in after.items()} if anew else after)


def store(tx: RucioTransaction, planned: MirrorPlan) -> bool:
    """Stores a plan with its mirror. Returns False, and stores nothing, if another plan has been
    stored since this one was read."""
    mirror, before, after = planned
    if not tables.save(tx.connection, mirror):
        return False
    old = [one for did, one in before.items() if after.get(did) != one]
    tables.replace(tx.connection, mirror.name, old, (one for did, one in after.items() if before.get(did) != one))
    return True


def _followed(
    tx: RucioTransaction, mirror: Mirror, rows: _Datasets, public: dict[Did, PublicDataset]
) -> Iterator[MirroredDataset]:
    """Yields the rows that stay, with what has become of their rules and sizes."""
    counts = RULES.c.locks_ok_cnt + RULES.c.locks_replicating_cnt + RULES.c.locks_stuck_cnt
    query = select(MIRRORED.rule_id, counts, RULES.c.state).join(RULES, RULES.c.id == MIRRORED.rule_id)
    found = tx.connection.execute(query.where(MIRRORED.mirror == mirror.name))
    locks = {rule: None if state == RuleState.INJECT else count for rule, count, state in found}
    for did, row in rows.items():
        if row.state == RULED and row.rule_id in locks:
            has_grown = did in public and public[did].bytes > row.bytes
            yield _resized(tx, row) if has_grown or locks[row.rule_id] not in (None, row.files) else row
        elif row.state in (RULED, DELETED):
            yield row._replace(state=DELETED)
        elif row.state == WANTED and did in public and not _has_changed(row, public[did]):
            yield row


def _has_changed(row: MirroredDataset, now: PublicDataset) -> bool:
    return not now.is_due and (row.files, row.bytes) != (now.files, now.bytes)


def _resized(tx: RucioTransaction, row: MirroredDataset) -> MirroredDataset:
    """Returns a row with the size of its rule. That locks also the files that it keeps after the
    home has taken them out, and gets new ones only when the judge has seen them."""
    sums = select(func.count(), func.coalesce(func.sum(LOCKS.c.bytes), 0)).where(LOCKS.c.rule_id == row.rule_id)
    files, size = (int(max(pair)) for pair in zip(tx.connection.execute(sums).one(), _size(tx, row.did)))
    return row._replace(
        files=files, bytes=size, shared_files=min(row.shared_files, files), shared_bytes=min(row.shared_bytes, size)
    )


def _taken(tx: RucioTransaction, rows: _Datasets, is_freed: bool) -> set[Did]:
    """Returns the datasets that count against the budget. If one has gone, the others pay for the
    files that they shared with it."""
    taken = {did for did, one in rows.items() if one.is_taken and not (is_freed and one.shared_files)}
    for did in [did for did, one in rows.items() if one.is_taken and did not in taken]:
        files, size = _shared(tx, did, taken)
        rows[did] = rows[did]._replace(shared_files=files, shared_bytes=size)
        taken.add(did)
    return taken


def _in_order(tx: RucioTransaction, mirror: Mirror, new: list[PublicDataset]) -> list[PublicDataset]:
    """Sorts datasets by name, or the rarest first. What nobody holds whole comes last: it would
    take room, and may never arrive."""

    def holders(one: PublicDataset) -> float:
        counts = [one] if one.counted_ms else counting.count(tx.session, tx.catalogue, tx.me, one.did)
        return sum(its.copies for its in counts) or math.inf

    return sorted(new, key=lambda one: (holders(one) if mirror.is_rare_first else 0, one.did))


def _measured(tx: RucioTransaction, did: Did, taken: Collection[Did]) -> MirroredDataset:
    return MirroredDataset(did, WANTED, *_size(tx, did), *_shared(tx, did, taken))


def _size(tx: RucioTransaction, did: Did) -> tuple[int, int]:
    files, size = tx.connection.execute(_SIZE, {"scope": internal(did.scope), "name": did.name}).one()
    return files, int(size)


def _shared(tx: RucioTransaction, did: Did, taken: Collection[Did]) -> tuple[int, int]:
    """Returns how many files and bytes of a dataset are in one of `taken` too."""
    files = size = 0
    if taken:
        with tx.connection.execute(_HOLDERS, {"scope": internal(did.scope), "name": did.name}) as rows:
            for (*_, length), holders in groupby(rows, lambda row: row[:3]):
                if any(Did(external(row[3]), row[4]) in taken for row in holders):
                    files, size = files + 1, size + (length or 0)
    return files, size


FILES = """
    (SELECT child_scope AS scope, child_name AS name, bytes FROM contents WHERE scope = :scope AND name = :name
     UNION ALL
     SELECT scope, name, bytes FROM dids WHERE scope = :scope AND name = :name AND CAST(did_type AS VARCHAR(1)) = 'F')
    """
"""Holds the files of the dataset `:scope`:`:name`, or the file itself."""
_SIZE = text(f"SELECT count(*), coalesce(sum(bytes), 0) FROM {FILES} f")
_HOLDERS = text(
    f"""
    SELECT f.scope, f.name, f.bytes, o.scope, o.name FROM {FILES} f
    JOIN contents o ON o.child_scope = f.scope AND o.child_name = f.name AND (o.scope <> :scope OR o.name <> :name)
    UNION ALL
    SELECT f.scope, f.name, f.bytes, o.scope, o.name FROM {FILES} f
    JOIN dids_opendata o ON o.scope = f.scope AND o.name = f.name
    ORDER BY 1, 2
    """
).execution_options(yield_per=ROWS)
"""Finds for each of these files the other datasets that hold it, and itself if it is open data."""


# ---- Finds the public datasets that a mirror chooses now.


_PUBLIC = schema.dataset.c


def chosen_datasets(tx: RucioTransaction, choice: MirrorChoice) -> Iterator[PublicDataset]:
    """Yields the datasets, some perhaps twice. Those of this organisation are among them only if
    the choice names it, or one of its scopes or DIDs. Raises ConfigError for a wrong filter."""
    is_named = choice.dids or choice.organisation or choice.scope
    found = {one.did for one in _within(tx, _matching(tx, choice.filter))} if choice.filter else None
    every = copies.each(tx.connection, home=choice.organisation, scope=choice.scope)
    for one in _within(tx, choice.dids) if choice.dids else every:
        is_inside = choice.organisation in (None, one.home) and choice.scope in (None, one.did.scope)
        if is_inside and (is_named or one.home != tx.me.organisation) and (found is None or one.did in found):
            yield one


def is_unlisted(tx: RucioTransaction) -> bool:
    """Tells whether the node has still to find the datasets of some PUBLIC container."""
    query = select(_PUBLIC.name).where(_PUBLIC.due > 0, _PUBLIC.type == fields.CONTAINER)
    return tx.connection.execute(query.limit(1)).first() is not None


def _within(tx: RucioTransaction, roots: Iterable[Did]) -> Iterator[PublicDataset]:
    """Yields the public datasets among and below `roots`. A container that is only within a PUBLIC
    one has no list of its datasets, so its rows are read."""
    roots = set(roots)
    direct = copies.of(tx.connection, roots)
    yield from direct.values()
    for root in roots - direct.keys():
        listed = list(copies.within(tx.connection, root))
        yield from listed or copies.of(tx.connection, tx.rows.collections_below([root], lambda all_: all_)).values()


def _matching(tx: RucioTransaction, text: str) -> list[Did]:
    """Returns the PUBLIC records and the public datasets that `nsync query --filter` finds."""
    from nsync.rucio_bridge.filters import sql  # it imports Flask, which only a node with a filter needs

    swaps = scope_names.stored_swaps(tx.connection)
    scope: ColumnElement[str] = case(swaps, value=_PUBLIC.scope, else_=_PUBLIC.scope) if swaps else _PUBLIC.scope
    name: ColumnElement[str] = _PUBLIC.name
    if tx.connection.dialect.name == "postgresql":  # with another collation, it does not use Rucio's index
        scope, name = scope.collate("default"), name.collate("default")
    query = select(_PUBLIC.scope, _PUBLIC.name).join(DIDS, (DIDS.c.scope == scope) & (DIDS.c.name == name))
    local = type_coerce(DIDS.c.scope, String)
    common = case(swaps, value=local, else_=local) if swaps else local
    try:
        wanted = sql.where(sql.parse(text), "all", common, holds_json(tx.session))
    except (DIDFilterSyntaxError, UnsupportedOperation) as error:
        raise ConfigError(f"the filter {text!r} is wrong: {' '.join(map(str, error.args))}") from error
    return [Did(*row) for row in tx.connection.execute(query.where(wanted))]
