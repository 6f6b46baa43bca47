"""Compares a program's sheets and runs with the packed files that they are about, as a node does.

A statement that only repeats what is shown of a packed file costs as much as a single one, at every
member, and so does each later change of this file (`update.run_check`). It serves one purpose: to
win against a concurrent statement (R3.4, R3.5). So it is left out if nobody else may make one.

One file that needs the rules takes all others in its op with it. So it gets another op.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, Optional, Union

from nsync.core.charter.charter import Instance
from nsync.core.charter.verbs import REMOVE
from nsync.core.namespace import fields, runs
from nsync.core.namespace.keys import Attribute, Did, Rse, Wire, anchor_of, scope_of, typed_key
from nsync.core.namespace.ops import Assert, is_sheet, stored_op
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import Sheet, read_sheet
from nsync.library import packing
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.transaction import Transaction
from nsync.store.update.run_check import PART_OPS


class _Run(NamedTuple):
    """Holds consecutive ops about one topic, which name no file twice."""

    topic: RunTopic
    values: dict[str, Any]
    ops: list[bytes]


def only_differences(tx: Transaction, me: Instance, ops: Sequence[bytes]) -> list[bytes]:
    """Returns ops that have the same effect as `ops`, and leave more files packed."""
    # A replica is told that it does not show if the call has removed its RSE, or given it a state.
    with_states: set[Wire] = set()
    for key, value in (pair for op in ops if not is_sheet(op) for pair in packing.stated_in(op)):
        if isinstance(key, Rse) and value is None:
            return list(ops)
        if isinstance(key, Attribute) and key.fact_tag == fields.REPLICA:
            with_states.add(key.fact)
    return list(_Comparison(tx, me, with_states).differences(ops))


class _Comparison:
    """Compares the ops of one call in their order. The catalogue shows none of them yet."""

    def __init__(self, tx: Transaction, me: Instance, kept: set[Wire]) -> None:
        self._tx, self._me = tx, me
        self._branch = tx.branches.own_branch(me.author)
        self._kept = kept
        """The keys whose statements are never left out. Those of each op join them, unless it is
        about new files."""
        self._has_rival = cache(partial(_has_rival, tx, me))

    def differences(self, ops: Sequence[bytes]) -> Iterator[bytes]:
        """Yields the ops that stand for `ops`."""
        for part in _with_runs_joined(ops):
            if isinstance(part, _Run):
                yield from self._of_run(part)
                self._kept.update(part.topic.keys(list(part.values)))
            elif is_sheet(part):
                yield from self._of_sheet(part)
            else:
                yield part
                self._note(key for key, _ in packing.stated_in(part))

    def _note(self, keys: Iterable[Wire]) -> None:
        """A large value replaces the value of another key, so it counts as being about its DID."""
        for key in keys:
            self._kept.add(key)
            if key[0] == fields.ATTRIBUTE and key[1].startswith(fields.LARGE_PREFIX):
                self._kept.add(key[2:])

    def _of_run(self, run: _Run) -> Iterable[bytes]:
        topic = run.topic
        columns, own = self._packed(topic, run.values)
        shown = dict(zip(columns.names, columns.shown(topic)))
        changes = {name: value for name, value in run.values.items() if shown.get(name, value) != value}
        if not shown or len(changes) == len(run.values):
            return run.ops
        # To remove what never was there is a mistake, which the program is told.
        was_changed = {name for op in columns.runs if op.topic == topic for name in op.values}
        same = [name for name in own.difference(changes) if run.values[name] is not None or name in was_changed]
        repeated = {name for name, key in zip(same, topic.keys(same)) if self._is_needless(key)}
        others = {name: value for name, value in run.values.items() if name not in changes and name not in repeated}
        return [*packing.run_ops(topic, changes), *packing.run_ops(topic, others)]

    def _of_sheet(self, op: bytes) -> Iterable[bytes]:
        sheet = read_sheet(stored_op(op))
        columns, own = self._packed(RunTopic(sheet.scope), sheet.names)
        if not columns.names:
            return [op]
        shown = {file: stated for packed in columns.sheets() for file, stated in _files_in(packed) if file.name in own}
        rest = []
        for file, stated in _files_in(sheet):
            before = shown.get(file, {})
            # With other content, or a rival for the file itself, all about it is signed again.
            if before.get(file) != stated[file] or not self._is_needless(file):
                before = {}
            rest += [
                Assert(typed_key(key), fields.typed(key, value))
                for key, value in stated.items()
                if before.get(key) != value or not self._is_needless(key)
            ]
        self._note(statement.key for statement in rest)
        return [op for op in packing.packed(rest) if isinstance(op, bytes)]

    def _packed(self, topic: RunTopic, names: Collection[str]) -> tuple[PackedColumns, set[str]]:
        """Returns those of the files that sheets and runs describe fully. Also returns the names of
        those about which only this database has stated these."""
        catalogue = self._tx.catalogue
        files = catalogue.statements.runs.packed(topic.scope, names)
        for name in catalogue.statements.runs.stated_singly(topic, files) if files else ():
            del files[name]
        columns = catalogue.packed.columns(topic.scope, files, topic if topic.rse or topic.column else None)
        own = {name for name, position in files.items() if position.branch == self._branch}
        # The replicas of others are no concern of these statements.
        concerned = [op for op in columns.runs if op.topic.rse in (None, topic.rse)]
        foreign = [op for op in concerned if op.position.branch != self._branch]
        return columns, own.difference(*(op.values for op in (*foreign, *columns.waiting)))

    def _is_needless(self, key: Wire) -> bool:
        """Tells whether a statement that repeats what is shown can be left out."""
        if self._kept and (key in self._kept or anchor_of(key) in self._kept):
            return False
        return not self._has_rival(key[0], scope_of(key))


def _has_rival(tx: Transaction, me: Instance, tag: int, scope: str) -> bool:
    """Tells whether another instance may undo this kind of statement in a scope."""
    if tag == fields.REPLICA:  # only its own instance speaks of it (R3.1)
        return False
    home = tx.charter.home(scope)
    if home is None or {instance.name for instance in home.instances if not instance.is_closed} != {me.name}:
        return True
    verbs = {REMOVE, "meta"} if tag == fields.ATTRIBUTE else {REMOVE}
    grants = tx.branches.grants_of(home, scope)
    return any(verbs.intersection(given.grant.verbs) for given in grants if not given.revocations)


def _files_in(sheet: Sheet) -> Iterator[tuple[Did, Mapping[Wire, Any]]]:
    """Yields each file with what a sheet states about it."""
    return ((Did(sheet.scope, name), sheet.statements(index)) for index, name in enumerate(sheet.names))


def _with_runs_joined(ops: Iterable[bytes]) -> Iterator[Union[bytes, _Run]]:
    """Yields `ops`, but those of a run together."""
    run: Optional[_Run] = None
    for op in ops:
        stated: dict[Wire, Any] = {} if is_sheet(op) else dict(packing.stated_in(op))
        topic = runs.common_topic(stated)
        values = {} if topic is None else topic.by_name(stated)
        if run and (topic != run.topic or len(run.ops) == PART_OPS or not run.values.keys().isdisjoint(values)):
            yield run
            run = None
        if topic is None:
            yield op
        else:
            run = run or _Run(topic, {}, [])
            run.values.update(values)
            run.ops.append(op)
    if run is not None:
        yield run
