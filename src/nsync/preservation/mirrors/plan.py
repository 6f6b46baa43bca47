"""Decides which datasets a mirror takes.

    chosen_datasets   finds the public datasets that the operator's choice means now
    plan              decides which of them fit into the budget; like the first, it only reads
    store             writes the plan, unless another one was stored in the meantime

A dataset is taken whole or not at all, and what is taken stays. A file counts once against the
budget, also if several datasets of the mirror hold it. Only the files of new or changed datasets
are read.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby
from typing import NamedTuple, Optional

from rucio.common.exception import DIDFilterSyntaxError, UnsupportedOperation
from rucio.db.sqla.constants import RuleState
from sqlalchemy import ColumnElement, String, case, func, select, text, type_coerce

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.copies import count as counting
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.tables import PublicDataset
from nsync.preservation.mirrors import moves, tables
from nsync.preservation.mirrors.tables import (
    DELETED,
    LEFT_OUT,
    LOCKS,
    MIRRORED,
    RULED,
    RULES,
    WANTED,
    WAS_NOT_PUBLIC,
    Mirror,
    MirrorChoice,
    MirroredDataset,
)
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.metadata import DIDS, supports_json
from nsync.store import schema
from nsync.store.sql.bound_rows import FETCHED_ROWS
from nsync.store.sql.queries import using_indexes

_Datasets = dict[Did, MirroredDataset]
_PUBLIC = schema.dataset.c


class MirrorPlan(NamedTuple):
    """Holds the datasets of a mirror as they are stored, and as they should be."""

    mirror: Mirror
    before: _Datasets
    after: _Datasets
    left_behind: Optional[Mirror] = None
    """If the mirror moves to other RSEs: the mirror that gets its present rules."""

    @property
    def has_new_rses(self) -> bool:
        """Tells whether the mirror is new, or moves."""
        return not self.mirror.revision or self.left_behind is not None

    @property
    def added(self) -> list[MirroredDataset]:
        """Returns the datasets that are taken now, and were not before at these RSEs."""
        before = {} if self.left_behind else self.before
        return [row for did, row in self.after.items() if row.is_taken and not _is_taken(before, did)]


def _is_taken(rows: _Datasets, did: Did) -> bool:
    return did in rows and rows[did].is_taken


# ---- choosing


def chosen_datasets(tx: RucioTransaction, choice: MirrorChoice) -> Iterator[PublicDataset]:
    """Yields the datasets, some perhaps twice. Those of this organisation are among them only if
    the choice names it, or one of its scopes or DIDs. Raises ConfigError for a wrong filter."""
    is_named = choice.dids or choice.organisation or choice.scope
    matching = None
    if choice.filter:
        matching = {dataset.did for dataset in _within(tx, _matching(tx, choice.filter))}
    if choice.dids:
        candidates = _within(tx, choice.dids)
    else:
        candidates = copies.each(tx.connection, home=choice.organisation, scope=choice.scope)
    for dataset in candidates:
        if choice.organisation not in (None, dataset.home) or choice.scope not in (None, dataset.did.scope):
            continue
        if dataset.home == tx.me.organisation and not is_named:
            continue
        if matching is None or dataset.did in matching:
            yield dataset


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
    from nsync.rucio_access.filters import sql  # it imports Flask, which only a node with a filter needs

    swaps = scope_names.stored_swaps(tx.connection)
    scope: ColumnElement[str] = case(swaps, value=_PUBLIC.scope, else_=_PUBLIC.scope) if swaps else _PUBLIC.scope
    name: ColumnElement[str] = _PUBLIC.name
    if tx.connection.dialect.name == "postgresql":  # with another collation, it does not use Rucio's index
        scope, name = scope.collate("default"), name.collate("default")
    query = select(_PUBLIC.scope, _PUBLIC.name).join(DIDS, (DIDS.c.scope == scope) & (DIDS.c.name == name))
    local = type_coerce(DIDS.c.scope, String)
    common = case(swaps, value=local, else_=local) if swaps else local
    try:
        wanted = sql.where(sql.parse(text), "all", common, supports_json(tx.session))
    except (DIDFilterSyntaxError, UnsupportedOperation) as error:
        raise ConfigError(f"the filter {text!r} is wrong: {' '.join(map(str, error.args))}") from error
    return [Did(*row) for row in tx.connection.execute(query.where(wanted))]


# ---- planning


def plan(tx: RucioTransaction, mirror: Mirror, anew: bool = False) -> MirrorPlan:
    """Plans a mirror for the datasets that it chooses now. `anew`: the operator asks again, so
    rules that were deleted or refused are wanted once more."""
    before = {row.did: row for row in tables.datasets(tx.connection, mirror.name)}
    known = tables.mirrors(tx.connection)
    rows, left_behind = before, None
    if mirror.name in known and known[mirror.name].rse_expression != mirror.rse_expression:
        left_behind = moves.left_behind(known[mirror.name], known)
        rows = {did: _wanted_again(row) for did, row in before.items()}
    chosen = () if mirror.is_left_behind else chosen_datasets(tx, mirror.choice)
    public = {dataset.did: dataset._replace(holdings=(), reports=()) for dataset in chosen}  # less memory
    with using_indexes(tx.connection):
        # What is taken stays, so it is the first to count against the budget.
        after = {row.did: row for row in _followed(tx, mirror, rows, public) if row.is_taken or not anew}
        is_freed = any(row.is_taken and not _is_taken(after, did) for did, row in before.items())
        taken = _taken(tx, after, is_freed)
        room = math.inf if mirror.budget is None else mirror.budget - sum(after[did].cost for did in taken)

        candidates = [dataset for did, dataset in public.items() if did not in after]
        for dataset in _in_order(tx, mirror, candidates):
            row = before.get(dataset.did)
            # The files of a dataset that was left out are read again only if it may fit now.
            if row is None or row.state == RULED or anew or is_freed or row.cost <= room or _has_changed(row, dataset):
                row = _measured(tx, dataset.did, taken)
            if row.cost <= max(room, 0):
                after[dataset.did] = row._replace(state=WANTED)
                taken.add(dataset.did)
                room -= row.cost
            else:
                after[dataset.did] = row._replace(state=LEFT_OUT)
    if anew:
        after = {did: row.without_cause() if row.state == WANTED else row for did, row in after.items()}
    return MirrorPlan(mirror, before, after, left_behind)


def _wanted_again(row: MirroredDataset) -> MirroredDataset:
    return row._replace(state=WANTED, rule_id=None, is_made_locked=False).without_cause() if row.state == RULED else row


def _followed(
    tx: RucioTransaction, mirror: Mirror, rows: _Datasets, public: dict[Did, PublicDataset]
) -> Iterator[MirroredDataset]:
    """Yields the rows that stay, with what has become of their rules and sizes. A rule that has
    ended while its dataset was not public leaves no row, so the mirror takes that anew."""
    counts = RULES.c.locks_ok_cnt + RULES.c.locks_replicating_cnt + RULES.c.locks_stuck_cnt
    is_ending = RULES.c.expires_at.is_not(None) & RULES.c.child_rule_id.is_(None) & ~RULES.c.locked
    query = select(MIRRORED.rule_id, counts, RULES.c.state, is_ending).join(RULES, RULES.c.id == MIRRORED.rule_id)
    found = tx.connection.execute(query.where(MIRRORED.mirror == mirror.name)).all()
    locks = {rule: None if state == RuleState.INJECT else count for rule, count, state, _ in found}
    ending = {rule for rule, _, _, ends in found if ends}
    unchosen = {did for did, row in rows.items() if row.state == RULED and did not in public}
    not_public = unchosen - copies.of(tx.connection, unchosen).keys()
    for did, row in rows.items():
        if row.state == RULED:
            has_rule = row.rule_id in locks
            if did in not_public:
                if has_rule:
                    yield _with_size(tx, row._replace(cause=WAS_NOT_PUBLIC), None, locks[row.rule_id])
            elif row.cause == WAS_NOT_PUBLIC and did in public and (not has_rule or row.rule_id in ending):
                continue  # it is planned like a new dataset
            elif has_rule:
                yield _with_size(tx, row.without_cause(), public.get(did), locks[row.rule_id])
            else:
                yield row._replace(state=DELETED).without_cause()
        elif row.state == DELETED or (row.state == WANTED and did in public and not _has_changed(row, public[did])):
            yield row


def _with_size(
    tx: RucioTransaction, row: MirroredDataset, now: Optional[PublicDataset], locks: Optional[int]
) -> MirroredDataset:
    has_grown = now is not None and now.bytes > row.bytes
    return _resized(tx, row) if has_grown or locks not in (None, row.files) else row


def _has_changed(row: MirroredDataset, now: PublicDataset) -> bool:
    return not now.is_due and (row.files, row.bytes) != (now.files, now.bytes)


def _resized(tx: RucioTransaction, row: MirroredDataset) -> MirroredDataset:
    """Returns a row with the size of its rule. That locks also the files that it keeps after the
    home has taken them out, and gets new ones only when the judge has seen them."""
    sums = select(func.count(), func.coalesce(func.sum(LOCKS.c.bytes), 0)).where(LOCKS.c.rule_id == row.rule_id)
    locked_files, locked_bytes = tx.connection.execute(sums).one()
    listed_files, listed_bytes = _size(tx, row.did)
    files = max(locked_files, listed_files)
    size = max(int(locked_bytes), listed_bytes)
    return row._replace(
        files=files, bytes=size, shared_files=min(row.shared_files, files), shared_bytes=min(row.shared_bytes, size)
    )


def _taken(tx: RucioTransaction, rows: _Datasets, is_freed: bool) -> set[Did]:
    """Returns the datasets that count against the budget. If one has gone, the others pay for the
    files that they shared with it."""
    taken = {did for did, row in rows.items() if row.is_taken and not (is_freed and row.shared_files)}
    for did in [did for did, row in rows.items() if row.is_taken and did not in taken]:
        files, size = _shared(tx, did, taken)
        rows[did] = rows[did]._replace(shared_files=files, shared_bytes=size)
        taken.add(did)
    return taken


def _in_order(tx: RucioTransaction, mirror: Mirror, new: list[PublicDataset]) -> list[PublicDataset]:
    """Sorts datasets by name, or the rarest first. What nobody holds whole comes last: it would
    take room, and may never arrive."""

    def holders(dataset: PublicDataset) -> float:
        counts = [dataset] if dataset.counted_ms else counting.count(tx, dataset.did)
        return sum(count.copies for count in counts) or math.inf

    return sorted(new, key=lambda dataset: (holders(dataset) if mirror.is_rare_first else 0, dataset.did))


# ---- planning: the size of a dataset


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
            for (_, _, length), holders in groupby(rows, lambda row: (row.scope, row.name, row.bytes)):
                if any(Did(external(row.holder_scope), row.holder_name) in taken for row in holders):
                    files += 1
                    size += length or 0
    return files, size


FILES = """
    (SELECT child_scope AS scope, child_name AS name, bytes FROM contents WHERE scope = :scope AND name = :name
     UNION ALL
     SELECT scope, name, bytes FROM dids WHERE scope = :scope AND name = :name AND CAST(did_type AS VARCHAR(1)) = 'F')
    """
"""The files of the dataset `:scope`:`:name`, or the file itself."""
_SIZE = text(f"SELECT count(*), coalesce(sum(bytes), 0) FROM {FILES} f")
_HOLDERS = text(
    f"""
    SELECT f.scope AS scope, f.name AS name, f.bytes AS bytes, o.scope AS holder_scope, o.name AS holder_name
    FROM {FILES} f
    JOIN contents o ON o.child_scope = f.scope AND o.child_name = f.name AND (o.scope <> :scope OR o.name <> :name)
    UNION ALL
    SELECT f.scope, f.name, f.bytes, o.scope, o.name FROM {FILES} f
    JOIN dids_opendata o ON o.scope = f.scope AND o.name = f.name
    ORDER BY 1, 2
    """
).execution_options(yield_per=FETCHED_ROWS)
"""Finds for each of these files the other datasets that hold it, and itself if it is open data."""


# ---- storing


def store(tx: RucioTransaction, planned: MirrorPlan) -> bool:
    """Stores a plan with its mirror. Returns False, and stores nothing, if another plan has been
    stored since this one was read."""
    mirror, before, after, left_behind = planned
    if not tables.save(tx.connection, mirror):
        return False
    if left_behind is not None:
        moves.hand_over(tx.connection, mirror.name, left_behind)
    old = [row for did, row in before.items() if after.get(did) != row]
    new = [row for did, row in after.items() if before.get(did) != row]
    tables.replace(tx.connection, mirror.name, old, new)
    return True
