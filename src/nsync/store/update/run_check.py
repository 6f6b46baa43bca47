"""Decides which ops of runs need no rules: the catalogue shows exactly what they state, and their
files stay packed (R3.3-R3.6).

That is so if all of this holds for each statement of an op:

    it is valid, and does not wait for the home
    its file is packed, and nothing outside of sheets and runs is stated about the file itself, or
        about this replica
    it has seen all that was stated about its key, and its own instance has stated that
    it changes what is shown
    the RSE of a new replica is shown

Any other op is indexed and derived like all single statements.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby

from nsync.core.charter.charter import organisation_of
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import key_of
from nsync.core.namespace.runs import RunTopic
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.changed_runs import ChangedRun
from nsync.store.catalogue.packed_columns import PackedColumns
from nsync.store.catalogue.run_index import BLOCK_OPS_MAX, Block, RunOp, blocks_of
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

PART_OPS = 256
"""Says how many ops are decided together: those about 16 384 files."""


class RunCheck:
    """Decides within one transaction, after all other statements were derived."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue, self._branches = catalogue, catalogue.branches
        self._index = catalogue.statements.runs

    def show(self, ops: Sequence[RunOp]) -> Iterator[list[LogPosition]]:
        """Lists the ops that need no rules, and adds them to the catalogue's `changes`. Yields the
        others in parts, each of one branch. The caller must index a part before it asks for the
        next."""
        for _, alike in groupby(ops, lambda op: (op.position.branch, op.topic)):
            for part in chunks(list(alike), PART_OPS):
                if others := self._show(part):
                    yield others

    @collector_paused()
    def _show(self, ops: Sequence[RunOp]) -> list[LogPosition]:
        """Does that for ops of one branch about one topic."""
        topic, catalogue = ops[0].topic, self._catalogue
        files = self._index.packed(topic.scope, {name: None for op in ops for name in op.values})
        columns = catalogue.packed.columns(topic.scope, files, topic)
        shown = dict(zip(columns.names, columns.shown(topic)))
        for name in (*self._index.stated_singly(topic, files), *self._of_others(ops[0], files, columns)):
            shown.pop(name, None)
        sizes = {block: len(listed) for block, listed in self._index.blocks(files.values()).items()}
        plain: list[tuple[RunOp, Collection[Block]]] = []
        others, has_rse = [], self.has_rse(topic)
        for op in ops:
            is_plain = has_rse and all([shown.pop(name, value) != value for name, value in op.values.items()])
            blocks = blocks_of(map(files.__getitem__, op.values)) if is_plain else set()
            if is_plain and all(sizes[block] < BLOCK_OPS_MAX for block in blocks) and self.is_valid(op):
                plain.append((op, blocks))
                sizes.update({block: sizes[block] + 1 for block in blocks})
            else:
                others.append(op.position)
        if plain:
            self._index.add(plain)
            catalogue.changes.runs.append(self._changed([op for op, _ in plain], columns))
        return others

    def has_rse(self, topic: RunTopic) -> bool:
        """Tells whether the RSE of a topic is shown, if it has one."""
        return topic.rse is None or bool(self._catalogue.entries([topic.rse]))

    def is_valid(self, op: RunOp) -> bool:
        """Tells whether all statements of an op are valid. Rulings differ only between Asserts and
        Retracts, and by the prefixes of grants."""
        if not self._branches.counts(op.position):
            return False
        statements, home = self._catalogue.statements, self._catalogue.charter.home(op.topic.scope)
        is_home = home is not None and home.name == organisation_of(self._catalogue.packed.origin(op.position))
        grants = () if is_home or home is None else self._branches.grants_of(home)
        prefixes = sorted({one.grant.prefix for one in grants if one.grant.scope == op.topic.scope} - {""})
        kinds = {(value is None, *map(name.startswith, prefixes)): name for name, value in op.values.items()}
        decoded = statements.reader.op(op.position)
        return all(
            self._catalogue.rulings.ruling(key_of(key), statements.slot_of(key, op.position, decoded)).effective
            for key in op.topic.keys(list(kinds.values()))
        )

    def _of_others(self, op: RunOp, files: Mapping[str, LogPosition], columns: PackedColumns) -> Iterator[str]:
        """Yields the files about which something was stated that `op` does not replace."""
        for earlier in columns.runs:
            if earlier.topic == op.topic and not self._replaces(op.position, earlier.position):
                yield from earlier.values
        newest = {position.branch: position for position in map(files.__getitem__, columns.names)}
        others = {branch for branch, position in newest.items() if not self._replaces(op.position, position)}
        if others:
            stated = zip(columns.names, columns.stated(op.topic))
            yield from (name for name, value in stated if value is not None and files[name].branch in others)

    def _replaces(self, later: LogPosition, earlier: LogPosition) -> bool:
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
