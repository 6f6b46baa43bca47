"""Decides which ops of runs need no rules: the catalogue shows exactly what they state, and their
files stay packed (R3.3-R3.6).

That is so if all of this is true of each statement of an op:

    it is valid, and does not wait for the home
    its file is packed, and nothing outside of sheets and runs is stated about the file itself, or
        about this replica
    it has seen all that was stated about its key, and its own instance has stated that
    it changes what is shown
    the RSE of a new replica is shown

An op whose statements all wait for the home changes nothing. It is listed without effect, and
decided again when the home has seen it. Any other op is indexed and derived like all single
statements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, groupby
from typing import Any, Optional

from nsync.core.charter.charter import organisation_of
from nsync.core.charter.permissions import EFFECTIVE, VOID, WAITING
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import typed_key
from nsync.core.namespace.runs import RunTopic
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.changes import ChangedRun
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.catalogue.run_index import BLOCK_OPS_MAX, Block, RunOp, blocks_of
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

PART_OPS = 256
"""How many ops are decided together: those about 16 384 files."""


class RunCheck:
    """Decides within one transaction, after all other statements were derived."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue, self._branches = catalogue, catalogue.branches
        self._index = catalogue.statements.runs

    def show(self, ops: Sequence[RunOp]) -> Iterator[list[LogPosition]]:
        """Lists those of the new `ops` that need no rules, and adds them to the catalogue's
        `changes`. Yields the others in parts, each of one branch. The caller must index a part
        before it asks for the next."""
        return filter(None, (self._decide(part, are_new=True) for part in _parts(ops)))

    def show_seen(self, ops: Sequence[RunOp]) -> list[LogPosition]:
        """Lets listed ops take effect that have waited for the home, which has seen `ops` now.
        Returns the others: their keys must be derived."""
        return [position for part in _parts(ops) for position in self._decide(part, are_new=False)]

    @collector_paused()
    def _decide(self, ops: Sequence[RunOp], are_new: bool) -> list[LogPosition]:
        """Decides about ops of one branch and one topic, and lists those that need no rules.
        Returns the others. `are_new` is false for ops that the home has just seen."""
        topic = ops[0].topic
        files = self._index.packed(topic.scope, dict.fromkeys(chain.from_iterable(op.values for op in ops)))
        columns = self._catalogue.packed.columns(topic.scope, files, topic)
        replaceable = self._replaceable(ops, files, columns)
        waiting = {op.position for op in columns.waiting}
        block_sizes = Counter({block: len(in_block) for block, in_block in self._index.blocks(files.values()).items()})

        to_list: list[tuple[RunOp, Collection[Block]]] = []
        need_rules = []
        for op in ops:
            changes_each_file = _take_files(op, replaceable)
            blocks = _blocks_if_packed(op, files)
            # A new op needs room in the index. One that the home has seen must be there already.
            can_be_listed = _has_room(blocks, block_sizes) if are_new else op.position in waiting
            validity = self.validity(op) if blocks and can_be_listed else None
            takes_effect = validity == EFFECTIVE and changes_each_file
            begins_to_wait = validity == WAITING and are_new
            if takes_effect or begins_to_wait:
                to_list.append((op._replace(waits=begins_to_wait), blocks))
                block_sizes.update(blocks)
            else:
                need_rules.append(op.position)
        self._add_to_index(to_list, are_new, columns)
        return need_rules

    def _add_to_index(
        self, ops: Sequence[tuple[RunOp, Collection[Block]]], are_new: bool, columns: PackedColumns
    ) -> None:
        """Writes ops into the index, and adds those that take effect to the catalogue's
        `changes`."""
        if are_new:
            self._index.add(ops)
        else:
            self._index.end_waiting(ops)
        if in_effect := [op for op, _ in ops if not op.waits]:
            self._catalogue.changes.runs.append(self._changed(in_effect, columns))

    def _replaceable(
        self, ops: Sequence[RunOp], files: Mapping[str, LogPosition], columns: PackedColumns
    ) -> dict[str, Any]:
        """Returns the value that is shown for each file, if a valid statement in `ops` would
        replace it."""
        topic, own = ops[0].topic, {op.position for op in ops}
        shown = dict(zip(columns.names, columns.shown(topic))) if self.has_rse(topic) else {}
        waiting = (name for op in columns.waiting if op.position not in own for name in op.values)
        stated_singly = self._index.stated_singly(topic, files, ops[0].position.branch)
        for name in (*stated_singly, *self._not_replaced(ops[0], files, columns), *waiting):
            shown.pop(name, None)
        return shown

    def has_rse(self, topic: RunTopic) -> bool:
        """Tells whether the RSE of a topic is shown, if it has one."""
        return topic.rse is None or bool(self._catalogue.entries([topic.rse]))

    def validity(self, op: RunOp) -> Optional[str]:
        """Returns the validity of all statements of an op; None if they differ. Rulings differ only
        between Asserts and Retracts, and by the prefixes of grants."""
        if not self._branches.counts(op.position):
            return VOID
        statements, home = self._catalogue.statements, self._catalogue.charter.home(op.topic.scope)
        is_home = home is not None and home.name == organisation_of(self._catalogue.packed.origin(op.position))
        grants = () if is_home or home is None else self._branches.grants_of(home, op.topic.scope)
        prefixes = sorted({grant.grant.prefix for grant in grants} - {""})
        one_of_each_kind = {(value is None, *map(name.startswith, prefixes)): name for name, value in op.values.items()}
        decoded = statements.reader.op(op.position)
        validities = {
            self._catalogue.rulings.ruling(typed_key(key), statements.slot_of(key, op.position, decoded)).validity
            for key in op.topic.keys(list(one_of_each_kind.values()))
        }
        return validities.pop() if len(validities) == 1 else None

    def _not_replaced(self, op: RunOp, files: Mapping[str, LogPosition], columns: PackedColumns) -> Iterator[str]:
        """Yields the files about which something was stated that `op` does not replace."""
        for earlier in columns.runs:
            if earlier.topic == op.topic and not self._replaces(op.position, earlier.position):
                yield from earlier.values
        # The same for the sheets. The names are in the order of their positions, so the last one on
        # each branch stays here, and an op that has seen it has seen the others.
        newest = {position.branch: position for position in map(files.__getitem__, columns.names)}
        unreplaced_branches = {
            branch for branch, position in newest.items() if not self._replaces(op.position, position)
        }
        if unreplaced_branches:
            stated = zip(columns.names, columns.stated(op.topic))
            yield from (
                name for name, value in stated if value is not None and files[name].branch in unreplaced_branches
            )

    def _replaces(self, later: LogPosition, earlier: LogPosition) -> bool:
        """Tells whether one instance has stated both ops, and had seen the earlier one."""
        origin, dot = self._catalogue.packed.origin, self._branches.dot
        return origin(later) == origin(earlier) and self._branches.saw(dot(later), dot(earlier))

    def _changed(self, ops: Sequence[RunOp], columns: PackedColumns) -> ChangedRun:
        values = {name: value for op in ops for name, value in op.values.items()}
        data = [list(values), list(values.values())]
        if ops[0].topic.column is not None:
            index = dict(zip(columns.names, range(len(columns.names))))
            data += [[column[index[name]] for name in values] for column in map(columns.column, fields.FILE_IDENTITY)]
        origin = self._catalogue.packed.origin(ops[0].position)
        return ChangedRun.of(ops[0].topic, origin, [op.position for op in ops], data)


def _parts(ops: Sequence[RunOp]) -> Iterator[Sequence[RunOp]]:
    for _, alike in groupby(ops, lambda op: (op.position.branch, op.topic)):
        yield from chunks(list(alike), PART_OPS)


def _take_files(op: RunOp, replaceable: dict[str, Any]) -> bool:
    """Tells whether `op` gives each of its files another value than the one in `replaceable`.

    It takes all its files out of `replaceable`, whatever the answer is. Their values there are
    outdated now, so a later op about one of them must go through the rules.
    """
    changes_each_file = True
    for name, value in op.values.items():
        if name not in replaceable or replaceable.pop(name) == value:
            changes_each_file = False
    return changes_each_file


def _blocks_if_packed(op: RunOp, files: Mapping[str, LogPosition]) -> set[Block]:
    """Returns the blocks of the files of `op`; none unless all of them are among the packed
    `files`."""
    if files.keys() >= op.values.keys():
        return blocks_of(map(files.__getitem__, op.values))
    return set()


def _has_room(blocks: Collection[Block], block_sizes: Counter[Block]) -> bool:
    return all(block_sizes[block] < BLOCK_OPS_MAX for block in blocks)
