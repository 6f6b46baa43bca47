"""Decides which datasets a mirror takes.

    chosen_datasets   finds the public datasets that the operator's choice means now
    plan              decides which of them fit into the budget; like the first, it only reads
    store             writes the plan, unless another one was stored in the meantime

A dataset is taken whole or not at all, and what is taken stays. A file counts once against the
budget, also if several datasets of the mirror contain it: the first dataset pays for it, and in the
others it is *shared*. Only the files of new or changed datasets are read.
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
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.metadata import DIDS, supports_json
from nsync.rucio_bridge.copies import count as counting
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import PublicDataset
from nsync.store import schema
from nsync.store.sql.bound_rows import FETCHED_ROWS
from nsync.store.sql.queries import using_indexes

_Datasets = dict[Did, MirroredDataset]
_PUBLIC = schema.dataset.c


class MirrorPlan(NamedTuple):
    """The datasets of a mirror as they are stored, and as they should be."""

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
    """Yields the public datasets that meet all criteria of a choice, some perhaps twice. Raises
    ConfigError for a wrong filter."""
    matching_filter = None
    if choice.filter:
        matching_filter = {dataset.did for dataset in _within(tx, _matching(tx, choice.filter))}
    if choice.dids:
        candidates = _within(tx, choice.dids)
    else:
        candidates = copies.each(tx.connection, home=choice.organisation, scope=choice.scope)
    for dataset in candidates:
        if not _has_chosen_home(dataset, choice, tx.me.organisation):
            continue
        if matching_filter is None or dataset.did in matching_filter:
            yield dataset


def _has_chosen_home(dataset: PublicDataset, choice: MirrorChoice, me: str) -> bool:
    """Tells whether a dataset has the organisation and scope of a choice. One of the organisation
    `me` is chosen only by name: by its DID, its scope or its organisation."""
    if choice.organisation not in (None, dataset.home) or choice.scope not in (None, dataset.did.scope):
        return False
    return dataset.home != me or bool(choice.dids or choice.organisation or choice.scope)


def is_unlisted(tx: RucioTransaction) -> bool:
    """Tells whether the node has still to find the datasets of some PUBLIC container."""
    query = select(_PUBLIC.name).where(_PUBLIC.due > 0, _PUBLIC.type == fields.CONTAINER)
    return tx.connection.execute(query.limit(1)).first() is not None


def _within(tx: RucioTransaction, roots: Iterable[Did]) -> Iterator[PublicDataset]:
    """Yields the public datasets among and below `roots`."""
    roots = set(roots)
    datasets = copies.of(tx.connection, roots)
    yield from datasets.values()
    for container in roots - datasets.keys():
        if stored_members := list(copies.within(tx.connection, container)):
            yield from stored_members
        else:
            # Only a container that is PUBLIC itself has a stored list of its datasets.
            below = tx.rows.collections_below([container], lambda collections: collections)
            yield from copies.of(tx.connection, below).values()


def _matching(tx: RucioTransaction, filter_text: str) -> list[Did]:
    """Returns the PUBLIC records and the public datasets that `nsync query --filter` finds."""
    from nsync.rucio_access.filters import sql  # it imports Flask, which only a node with a filter needs

    swaps = scope_names.stored_swaps(tx.connection)
    scope: ColumnElement[str] = case(swaps, value=_PUBLIC.scope, else_=_PUBLIC.scope) if swaps else _PUBLIC.scope
    name: ColumnElement[str] = _PUBLIC.name
    if tx.connection.dialect.name == "postgresql":  # with another collation, it does not use Rucio's index
        scope, name = scope.collate("default"), name.collate("default")
    query = select(_PUBLIC.scope, _PUBLIC.name).join(DIDS, (DIDS.c.scope == scope) & (DIDS.c.name == name))
    local_scope = type_coerce(DIDS.c.scope, String)
    common_scope = case(swaps, value=local_scope, else_=local_scope) if swaps else local_scope
    try:
        condition = sql.where(sql.parse(filter_text), "all", common_scope, supports_json(tx.session))
    except (DIDFilterSyntaxError, UnsupportedOperation) as error:
        raise ConfigError(f"the filter {filter_text!r} is wrong: {' '.join(map(str, error.args))}") from error
    return [Did(*row) for row in tx.connection.execute(query.where(condition))]


# ---- planning


def plan(tx: RucioTransaction, mirror: Mirror, anew: bool = False) -> MirrorPlan:
    """Plans a mirror for the datasets that it chooses now. With `anew`, the operator has asked
    again, so rules that were deleted or refused are wanted once more."""
    stored = {row.did: row for row in tables.datasets(tx.connection, mirror.name)}
    left_behind = _left_behind_by_move(tx, mirror)
    # A move hands the rules to the mirror that is left behind, so each dataset needs a new one.
    starting_rows = stored if left_behind is None else {did: _wanted_again(row) for did, row in stored.items()}
    chosen = _chosen_by_did(tx, mirror)
    with using_indexes(tx.connection):
        # What is taken stays, so it counts against the budget before any new dataset does.
        planned = {}
        for row in _rows_that_stay(tx, mirror, starting_rows, chosen):
            if row.is_taken or not anew:  # without its DELETED row, a dataset is planned like a new one
                planned[row.did] = row
        has_dropped = any(row.is_taken and not _is_taken(planned, did) for did, row in stored.items())
        if has_dropped:
            _measure_shared_files_again(tx, planned)
        # Stored sizes are too old if the operator asks, or if a dataset has gone that paid for
        # files.
        earlier_sizes = {} if anew or has_dropped else stored
        _fill_budget(tx, mirror, planned, chosen, earlier_sizes)
    if anew:
        _forget_refusals(planned)
    return MirrorPlan(mirror, stored, planned, left_behind)


def _left_behind_by_move(tx: RucioTransaction, mirror: Mirror) -> Optional[Mirror]:
    """Returns the mirror that gets the present rules, if `mirror` is stored with other RSEs."""
    existing = tables.mirrors(tx.connection)
    as_stored = existing.get(mirror.name)
    if as_stored is None or as_stored.rse_expression == mirror.rse_expression:
        return None
    return moves.left_behind(as_stored, existing)


def _wanted_again(row: MirroredDataset) -> MirroredDataset:
    return row._replace(state=WANTED, rule_id=None, is_made_locked=False).without_cause() if row.state == RULED else row


def _chosen_by_did(tx: RucioTransaction, mirror: Mirror) -> dict[Did, PublicDataset]:
    """Returns the datasets that a mirror chooses now, without their holders, to save memory."""
    if mirror.is_left_behind:
        return {}
    return {dataset.did: dataset._replace(holdings=(), reports=()) for dataset in chosen_datasets(tx, mirror.choice)}


def _forget_refusals(planned: _Datasets) -> None:
    """Clears why rules were refused, so that each is tried again at once."""
    for did, row in planned.items():
        if row.state == WANTED:
            planned[did] = row.without_cause()


# ---- planning: the datasets that the mirror has already


class _Rule(NamedTuple):
    """What the plan needs to know of an existing rule."""

    locks: Optional[int]
    """The number of its locks; None while Rucio's judge has yet to make them."""
    is_ending: bool
    """Whether it will expire, and no other rule replaces it."""


def _rules_of(tx: RucioTransaction, mirror: Mirror) -> dict[Optional[str], _Rule]:
    """Returns those rules of a mirror that still exist in Rucio, by their ids."""
    lock_count = RULES.c.locks_ok_cnt + RULES.c.locks_replicating_cnt + RULES.c.locks_stuck_cnt
    will_expire = RULES.c.expires_at.is_not(None) & RULES.c.child_rule_id.is_(None) & ~RULES.c.locked
    query = select(MIRRORED.rule_id, lock_count, RULES.c.state, will_expire).join(RULES, RULES.c.id == MIRRORED.rule_id)
    rules = {}
    for rule_id, locks, state, is_ending in tx.connection.execute(query.where(MIRRORED.mirror == mirror.name)).all():
        rules[rule_id] = _Rule(None if state == RuleState.INJECT else locks, bool(is_ending))
    return rules


def _rows_that_stay(
    tx: RucioTransaction, mirror: Mirror, rows: _Datasets, chosen: dict[Did, PublicDataset]
) -> Iterator[MirroredDataset]:
    """Yields the stored rows that stay, brought up to date with their rules and sizes. A chosen
    dataset whose row is not yielded, such as one that was LEFT_OUT, is planned like a new one."""
    rules = _rules_of(tx, mirror)
    no_longer_chosen = {did for did, row in rows.items() if row.state == RULED and did not in chosen}
    not_public = no_longer_chosen - copies.of(tx.connection, no_longer_chosen).keys()
    for did, row in rows.items():
        if row.state == RULED:
            updated = _follow_rule(tx, row, rules.get(row.rule_id), chosen.get(did), is_public=did not in not_public)
            if updated is not None:
                yield updated
        elif row.state == DELETED or _is_still_wanted(row, chosen.get(did)):
            yield row


def _is_still_wanted(row: MirroredDataset, chosen: Optional[PublicDataset]) -> bool:
    """Tells whether a row waits for its rule, and its dataset is still chosen with that size."""
    return row.state == WANTED and chosen is not None and not _has_changed(row, chosen)


def _follow_rule(
    tx: RucioTransaction, row: MirroredDataset, rule: Optional[_Rule], chosen: Optional[PublicDataset], is_public: bool
) -> Optional[MirroredDataset]:
    """Returns a RULED row as it is to be now, or None to forget it. `rule` is None if the rule is
    gone, and `chosen` if the mirror does not choose the dataset any more.

    A rule that ends while its dataset is not public ends because of the home. That is no decision
    against the dataset, so the row is forgotten. Any other rule that is gone was DELETED by
    somebody here, and the node does not make it again.
    """
    if not is_public:
        if rule is None:
            return None
        return _with_size(tx, row._replace(cause=WAS_NOT_PUBLIC), None, rule.locks)
    is_public_again = row.cause == WAS_NOT_PUBLIC and chosen is not None
    if is_public_again and (rule is None or rule.is_ending):
        return None
    if rule is None:
        return row._replace(state=DELETED).without_cause()
    return _with_size(tx, row.without_cause(), chosen, rule.locks)


def _with_size(
    tx: RucioTransaction, row: MirroredDataset, counted: Optional[PublicDataset], locks: Optional[int]
) -> MirroredDataset:
    """Measures a row again if its dataset has grown, or its rule has another number of locks."""
    has_grown = counted is not None and counted.bytes > row.bytes
    has_other_locks = locks is not None and locks != row.files
    return _resized(tx, row) if has_grown or has_other_locks else row


def _has_changed(row: MirroredDataset, counted: PublicDataset) -> bool:
    """Tells whether a dataset has another size than its row. A count that is due cannot tell."""
    return not counted.is_due and (row.files, row.bytes) != (counted.files, counted.bytes)


def _resized(tx: RucioTransaction, row: MirroredDataset) -> MirroredDataset:
    """Returns a row with the larger of two sizes: that of its rule's locks, and that of its
    dataset.

    The rule also locks the files that are kept after the home has detached them. But it gets locks
    for new files only when Rucio's judge has seen them.
    """
    sums = select(func.count(), func.coalesce(func.sum(LOCKS.c.bytes), 0)).where(LOCKS.c.rule_id == row.rule_id)
    locked_files, locked_bytes = tx.connection.execute(sums).one()
    attached_files, attached_bytes = _size(tx, row.did)
    files = max(locked_files, attached_files)
    size = max(int(locked_bytes), attached_bytes)
    return row._replace(
        files=files, bytes=size, shared_files=min(row.shared_files, files), shared_bytes=min(row.shared_bytes, size)
    )


def _measure_shared_files_again(tx: RucioTransaction, planned: _Datasets) -> None:
    """Lets the remaining datasets pay for the files that they shared with a dataset that has gone.
    They are measured one after another, so that exactly one of them pays for each file."""
    paying = {did for did, row in planned.items() if row.is_taken and not row.shared_files}
    for did, row in planned.items():
        if row.is_taken and row.shared_files:
            files, size = _shared(tx, did, paying)
            planned[did] = row._replace(shared_files=files, shared_bytes=size)
            paying.add(did)


# ---- planning: new datasets


def _fill_budget(
    tx: RucioTransaction, mirror: Mirror, planned: _Datasets, chosen: dict[Did, PublicDataset], earlier_sizes: _Datasets
) -> None:
    """Adds a row to `planned` for each chosen dataset that has none: WANTED if it fits into the
    rest of the budget, and otherwise LEFT_OUT. A smaller dataset may still fit after a larger one
    has not."""
    taken = {did for did, row in planned.items() if row.is_taken}
    room = math.inf if mirror.budget is None else mirror.budget - sum(planned[did].cost for did in taken)
    candidates = [dataset for did, dataset in chosen.items() if did not in planned]
    for dataset in _in_order(tx, mirror, candidates):
        row = earlier_sizes.get(dataset.did)
        if row is None or _must_be_measured(row, dataset, room):
            row = _measured(tx, dataset.did, taken)
        if row.cost <= max(room, 0):  # what costs nothing fits even if the budget is exceeded
            planned[dataset.did] = row._replace(state=WANTED)
            taken.add(dataset.did)
            room -= row.cost
        else:
            planned[dataset.did] = row._replace(state=LEFT_OUT)


def _must_be_measured(earlier: MirroredDataset, counted: PublicDataset, room: float) -> bool:
    """Tells whether the files of a dataset must be read again. Those of one that was left out are
    read only if it may fit now. A row that was RULED has the size and the id of its old rule."""
    return earlier.state == RULED or earlier.cost <= room or _has_changed(earlier, counted)


def _in_order(tx: RucioTransaction, mirror: Mirror, datasets: list[PublicDataset]) -> list[PublicDataset]:
    """Sorts datasets by name, or the rarest first. What nobody holds whole then comes last: it
    would take room, and may never arrive."""

    def copies_and_name(dataset: PublicDataset) -> tuple[float, Did]:
        counts = [dataset] if dataset.counted_ms else counting.count(tx, dataset.did)
        return sum(count.copies for count in counts) or math.inf, dataset.did

    if mirror.is_rare_first:
        return sorted(datasets, key=copies_and_name)
    return sorted(datasets, key=lambda dataset: dataset.did)


# ---- planning: the size of a dataset


def _measured(tx: RucioTransaction, did: Did, taken: Collection[Did]) -> MirroredDataset:
    """Returns a new row for a dataset, with its size and what it shares with the datasets
    `taken`."""
    files, size = _size(tx, did)
    shared_files, shared_bytes = _shared(tx, did, taken)
    return MirroredDataset(did, WANTED, files, size, shared_files, shared_bytes)


def _size(tx: RucioTransaction, did: Did) -> tuple[int, int]:
    files, size = tx.connection.execute(_SIZE, {"scope": internal(did.scope), "name": did.name}).one()
    return files, int(size)


def _shared(tx: RucioTransaction, did: Did, taken: Collection[Did]) -> tuple[int, int]:
    """Returns how many files and bytes of a dataset are in one of `taken` too."""
    files = size = 0
    if taken:
        with tx.connection.execute(_PARENTS, {"scope": internal(did.scope), "name": did.name}) as rows:
            for (_, _, length), parents in groupby(rows, lambda row: (row.scope, row.name, row.bytes)):
                if any(Did(external(row.parent_scope), row.parent_name) in taken for row in parents):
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
_PARENTS = text(
    f"""
    SELECT f.scope AS scope, f.name AS name, f.bytes AS bytes, o.scope AS parent_scope, o.name AS parent_name
    FROM {FILES} f
    JOIN contents o ON o.child_scope = f.scope AND o.child_name = f.name AND (o.scope <> :scope OR o.name <> :name)
    UNION ALL
    SELECT f.scope, f.name, f.bytes, o.scope, o.name FROM {FILES} f
    JOIN {OPEN.name} o ON o.scope = f.scope AND o.name = f.name
    ORDER BY 1, 2
    """
).execution_options(yield_per=FETCHED_ROWS)
"""Finds for each of these files the other datasets that contain it, and itself if it is open
data. The rows of one file follow each other."""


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
