"""Finds runs in the outbox: compares the rows of many packed files with what is shown of them,
column by column (R7.1).

It states just what the drain would state fact by fact, and leaves it all that is not plain: other
states of replicas, other identities, flags, unfit values (`bulk_values`), what is not allowed. A
file that the drain reads anyway, for example because it leaves the namespace, is left to it too.

A *run* is an op that makes one kind of change to many files. A file is *packed* if it came in bulk,
and only runs have changed it since. The *drain* turns the rest of the outbox into statements.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Optional

import zstandard
from rucio.db.sqla.constants import ReplicaState

from nsync.core.namespace import codec, fields, runs
from nsync.core.namespace.keys import Did, Rse, did_of, typed_key
from nsync.core.namespace.ops import Assert, Statement, checked_op
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import hashed_paths
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.metadata import COLUMNS, shared_values, supports_json
from nsync.rucio_access.tables.paths import PathRule
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.outgoing import bulk_values
from nsync.rucio_bridge.outgoing.runs.outbox import JSON, CapturedFiles, OutboxGroup, OutboxReader
from nsync.rucio_bridge.status import run_files
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused

_AVAILABLE = ReplicaState.AVAILABLE.value
_FLAGS = set(COLUMNS) - runs.COLUMNS
_OTHER_STATES = {ReplicaState[state].value for state in fields.STATES} - {_AVAILABLE}


class RunFinder:
    """Finds the runs of one drain."""

    def __init__(self, tx: RucioTransaction, drained: DrainedNames) -> None:
        self._tx = tx
        self._drained = drained
        self._changes: list[tuple[RunTopic, bytes]] = []
        """The names and new values of some files, compressed."""
        self._ops: list[bytes] = []
        """The ops for each of these, compressed."""
        self.samples: dict[RunTopic, Statement] = {}
        """One new replica of each run, for what must be stated with it."""

    def take_captured(self, until: int, with_columns: bool) -> None:
        """Takes the rows up to `until` out of the outbox for which a run says all."""
        outbox = OutboxReader(self._tx.connection, until, self._drained)
        for group in outbox.groups():
            if group.rse_id is None:
                if with_columns:
                    self._take_dids(outbox, group)
            elif (rse := self._tx.rows.rses([group.rse_id]).get(group.rse_id)) is not None:
                self._take_replicas(outbox, group, rse.fact)

    def changed_files(self) -> Iterator[Did]:
        """Yields the files for which a run would state a new value."""
        for topic, compressed in self._changes:
            names, new_values = codec.load(zstandard.decompress(compressed))
            yield from (Did(topic.scope, name) for name, value in zip(names, new_values) if value is not None)

    def finish(self, shared: FactSet) -> None:
        """Makes the ops of all runs. `shared` has what the drain compares fact by fact. A file that
        is there already is taken out of its runs, and its fact is added there instead. So is a fact
        whose op no peer would accept."""
        has_single_facts = bool(shared)  # asked first, since the loop adds to it
        for topic, compressed in self._changes:
            with collector_paused():
                names, new_values = codec.load(zstandard.decompress(compressed))
                values = dict(zip(names, new_values))
                compared_singly = []
                if has_single_facts:
                    compared_singly = [did.name for did in shared.among([Did(topic.scope, name) for name in values])]
                for name in compared_singly:
                    del values[name]
                refused = self._encode(topic, values)
                shared.update(topic.facts([*compared_singly, *refused]))

    def ops(self) -> Iterator[bytes]:
        """Yields all ops, after `finish`."""
        return (op for part in self._ops for op in codec.load(zstandard.decompress(part)))

    def _encode(self, topic: RunTopic, values: Mapping[str, Any]) -> list[str]:
        """Stores the ops of a run, and a sample if it adds a replica. Returns the files of the ops
        that peers would refuse."""
        ops, refused = [], list[str]()
        for names, op in runs.ops_of_run(topic, values):
            try:
                checked_op(op)
            except RejectedSegment:
                refused += names
                continue
            ops.append(op)
            if topic.rse is not None and (name := next(filter(values.get, names), None)) is not None:
                self.samples[topic] = Assert(typed_key(*topic.keys([name])), values[name])
        self._ops.append(zstandard.compress(codec.pack(ops), 1))
        return refused

    def _add(self, changed: Mapping[RunTopic, Mapping[str, Any]]) -> None:
        """Stores the new values by file of each topic, until `finish` makes ops of them."""
        for topic, values in changed.items():
            if values:
                self._changes.append((topic, zstandard.compress(codec.pack([list(values), list(values.values())]), 1)))

    def _left_to_the_drain(self, topic: RunTopic, names: Sequence[str], shown: PackedColumns) -> set[str]:
        """Returns the files of which more is stated about `topic` than is shown, and those that
        this Rucio treats specially."""
        stated_singly = self._tx.catalogue.statements.runs.stated_singly(topic, names)
        special = run_files.special(self._tx, topic, names)
        return (stated_singly | special).union(*(op.values for op in shown.waiting))

    # ---- columns

    def _take_dids(self, outbox: OutboxReader, group: OutboxGroup) -> None:
        scope = external(group.local_scope)
        if self._tx.charter.is_home(self._tx.me, scope) and swapped(scope) == scope:
            for part in outbox.files(group):
                outbox.done(group, self._compare_dids(scope, part))

    @collector_paused()
    def _compare_dids(self, scope: str, part: CapturedFiles) -> set[str]:
        """Adds the runs of one part, and returns their files. The drain reads all other files fact
        by fact: those that do not fit a run, and those without a difference, with their links."""
        shown = self._tx.catalogue.packed.columns(scope, part.positions, RunTopic(scope))
        has_json = supports_json(self._tx.session)
        columns = {field: shared_values(field, part.columns[field]) for field in COLUMNS}
        documents = {name: text for name, text in zip(shown.names, part.columns[JSON]) if text and has_json}
        rows = bulk_values.judge(self._tx, scope, shown.names, columns, documents)
        changed: dict[str, dict[str, Any]] = {}
        for field in COLUMNS:
            public_values = rows.columns.get(field) or [None] * len(shown.names)
            changed[field] = _different(shown.names, shown.column(field), public_values)
        if has_json:
            changed.update(rows.changed_keys(shown))

        unfit = rows.unfit | _other_identities(shown, part)
        for field, values in changed.items():
            # A private value that was shared before is a difference, but it may be one of others.
            if self._tx.private.has_field(field) or field in _FLAGS:
                unfit.update(values)
        changed_files = {name for values in changed.values() for name in values}
        unfit |= self._left_to_the_drain(RunTopic(scope), list(changed_files), shown)
        # Last, since a file that is unfit for one field must be in no run at all.
        self._add({RunTopic(scope, column=field): _without(values, unfit) for field, values in changed.items()})
        return changed_files - unfit

    # ---- replicas

    def _take_replicas(self, outbox: OutboxReader, group: OutboxGroup, rse: Rse) -> None:
        """Finds the runs of replicas at one of this instance's RSEs. If the RSE is not shared, its
        rows are not read, and so each replica that is shown there counts as gone."""
        if rse.instance != self._tx.me.name:
            return
        topic, rows = RunTopic(external(group.local_scope), rse=rse), self._tx.rows
        local = rows.rse_of(rse)
        if local is not None and local.id not in rows.shared_rse_ids():
            local = None
        for part in outbox.files(group, None if local is None else local.id):
            rule = None if local is None else rows.path_rule(local)
            outbox.done(group, self._compare_replicas(topic, part, rule))

    @collector_paused()
    def _compare_replicas(self, topic: RunTopic, part: CapturedFiles, rule: Optional[PathRule]) -> set[str]:
        """Adds the run of one part. Returns the files about whose replica all is said then. `rule`
        gives the paths at the RSE, and is None if that is not shared."""
        shown = self._tx.catalogue.packed.columns(topic.scope, part.positions, topic)
        names, states = shown.names, part.columns["state"]
        paths = [None] * len(names) if rule is None else _paths(rule, topic.scope, names, part)
        different = _different(names, shown.shown(topic), paths)

        unfit = self._left_to_the_drain(topic, names, shown) | self._not_allowed(topic, different)
        if replica_marks.has_unconfirmed(self._tx.connection):
            unconfirmed = replica_marks.unconfirmed_among(self._tx.rows, topic.facts(list(different)))
            unfit.update(did_of(replica).name for replica in unconfirmed)
        # A run says only that a replica is available or gone.
        unfit.update(name for name, state in zip(names, states) if state in _OTHER_STATES and name in different)
        if not self._tx.charter.is_home(self._tx.me, topic.scope):
            # The file here may only have the name of the shared one, and then it is no copy of it.
            unfit.update(name for name in _other_identities(shown, part) if different.get(name))

        self._add({topic: _without(different, unfit)})
        return set(names) - unfit

    def _not_allowed(self, topic: RunTopic, paths: Mapping[str, Optional[str]]) -> set[str]:
        """Returns the files for whose replicas this instance may not state `paths`. None stands for
        a Retract.

        Rights differ only between Asserts and Retracts, and by the prefixes of grants. So the files
        are sorted into kinds by these, and the rules are asked for one file of each kind.

        cms has a grant for the replicas of `atlas:run1*`, and has copied 10,000 files of run1 and
        of run2. That makes two kinds, so the rules are asked twice, and the files of run2 are
        returned.
        """
        rulings, me = self._tx.catalogue.rulings, self._tx.me
        prefixes = sorted({grant.grant.prefix for grant in rulings.grants_to(me, topic.scope)} - {""})
        kind_of = {name: (path is None, *map(name.startswith, prefixes)) for name, path in paths.items()}
        sample_of = dict(zip(kind_of.values(), kind_of))
        sample_names = list(sample_of.values())
        forbidden_kinds = set()
        for name, key in zip(sample_names, map(typed_key, topic.keys(sample_names))):
            if not rulings.may_say(me, key, paths[name] is None, paths[name]):
                forbidden_kinds.add(kind_of[name])
        if not forbidden_kinds:
            return set()
        return {name for name, kind in kind_of.items() if kind in forbidden_kinds}


def _paths(rule: PathRule, scope: str, names: Sequence[str], part: CapturedFiles) -> list[Optional[str]]:
    """Returns the path of each file's replica; None unless that is available and has the size of
    its file."""
    rows = zip(names, part.columns["state"], part.columns["bytes"], part.columns["path"])
    stored_paths = {name: path for name, state, size, path in rows if state == _AVAILABLE and size is not None}
    # Hashed paths are computed together, which is faster than by the rule.
    hashed = [name for name, path in stored_paths.items() if not path] if rule.is_hashed else []
    paths = dict(zip(hashed, hashed_paths(swapped(scope), hashed)))
    paths.update((name, rule.path(scope, name, path)) for name, path in stored_paths.items() if name not in paths)
    return [paths.get(name) or None for name in names]


def _other_identities(shown: PackedColumns, part: CapturedFiles) -> set[str]:
    """Returns the files whose rows have not exactly the size and the checksums that are shown."""
    differing = set[str]()
    for field in fields.FILE_IDENTITY:
        differing.update(_different(shown.names, shown.column(field), shared_values(field, part.columns[field])))
    return differing


def _different(names: Sequence[str], was: Sequence[Any], now: Sequence[Any]) -> dict[str, Any]:
    """Returns the new values that differ from the old ones."""
    return {} if list(now) == was else {name: new for name, old, new in zip(names, was, now) if old != new}


def _without(values: Mapping[str, Any], names: set[str]) -> Mapping[str, Any]:
    return {name: value for name, value in values.items() if name not in names} if names else values
