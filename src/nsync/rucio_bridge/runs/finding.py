"""Finds runs in the outbox: compares the rows of many packed files with what is shown of them,
column by column (R7.1).

It states just what the drain would state fact by fact, and leaves it all that is not plain: other
states of replicas, other identities, flags, what is private or not allowed. A file that the drain
reads anyway, for example because it leaves the namespace, is left to it too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Optional

import zstandard
from rucio.db.sqla.constants import ReplicaState

from nsync.core.namespace import codec, fields, runs
from nsync.core.namespace.keys import Did, Rse, did_of, key_of
from nsync.core.namespace.ops import Assert, Statement, checked_op
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import hashed_paths
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.metadata import COLUMNS, agree, of_json, shared_values, supports_json
from nsync.rucio_access.tables.paths import PathRule
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.runs import files
from nsync.rucio_bridge.runs.outbox import JSON, CapturedFiles, OutboxGroup, OutboxReader
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused

JSON_KEYS_MAX = 64
"""How many JSON keys a file in a run may have. With short values, it is far from any limit."""
CHANGED_KEYS_MAX = 4
"""How many of them may change at once. Peers write the JSON of a file once for each run."""

_AVAILABLE = ReplicaState.AVAILABLE.value
_OTHER_STATES = {ReplicaState[state].value for state in fields.STATES} - {_AVAILABLE}


class RunFinder:
    """Finds the runs of one drain."""

    def __init__(self, tx: RucioTransaction, drained: DrainedNames) -> None:
        self._tx = tx
        self._drained = drained
        self._found: list[tuple[RunTopic, bytes]] = []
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

    def finish(self, shared: FactSet) -> None:
        """Makes the ops. Adds the facts to `shared` whose files are there already, and those that
        no peer would accept."""
        is_alone = not shared
        for topic, compressed in self._found:
            with collector_paused():
                values = dict(zip(*codec.load(zstandard.decompress(compressed))))
                read = () if is_alone else shared.among([Did(topic.scope, name) for name in values])
                left = [did.name for did in read]
                for name in left:
                    del values[name]
                shared.update(topic.facts([*left, *self._encode(topic, values)]))

    def ops(self) -> Iterator[bytes]:
        """Yields all ops, after `finish`."""
        return (op for part in self._ops for op in codec.load(zstandard.decompress(part)))

    def _encode(self, topic: RunTopic, values: Mapping[str, Any]) -> list[str]:
        """Keeps the ops of a run. Returns the files of those that are refused."""
        ops, refused = [], list[str]()
        for names, op in runs.ops_of_run(topic, values):
            try:
                checked_op(op)
            except RejectedSegment:
                refused += names
                continue
            ops.append(op)
            if topic.rse is not None and (name := next(filter(values.get, names), None)) is not None:
                self.samples[topic] = Assert(key_of(*topic.keys([name])), values[name])
        self._ops.append(zstandard.compress(codec.pack(ops), 1))
        return refused

    def _add(self, changed: Mapping[RunTopic, Mapping[str, Any]]) -> None:
        for topic, values in changed.items():
            if values:
                self._found.append((topic, zstandard.compress(codec.pack([list(values), list(values.values())]), 1)))

    def _not_plain(self, topic: RunTopic, names: Sequence[str], shown: PackedColumns) -> set[str]:
        """Returns the files of which more is stated about `topic` than is shown, and those that
        this Rucio treats specially."""
        found = self._tx.catalogue.statements.runs.stated_singly(topic, names) | files.special(self._tx, topic, names)
        return found.union(*(op.values for op in shown.waiting))

    # ---- columns

    def _take_dids(self, outbox: OutboxReader, group: OutboxGroup) -> None:
        scope = external(group.local_scope)
        if self._tx.charter.is_home(self._tx.me, scope) and swapped(scope) == scope:
            for part in outbox.files(group):
                outbox.done(group, self._compare_dids(scope, part))

    @collector_paused()
    def _compare_dids(self, scope: str, part: CapturedFiles) -> set[str]:
        """Adds the runs of one part. Returns their files. The drain reads those without a
        difference, with their links."""
        shown = self._tx.catalogue.packed.columns(scope, part.positions, RunTopic(scope))
        others, changed = _other_identities(shown, part), {}
        for field in COLUMNS:
            is_private, was = self._tx.private.has(field), shown.column(field)
            now = [None] * len(was) if is_private else part.columns[field]
            if was.count(None) == len(was) == now.count(None):
                continue
            different = _different(shown.names, was, shared_values(field, now))
            if is_private or field not in runs.COLUMNS:
                others.update(different)
            elif different:
                changed[RunTopic(scope, column=field)] = different
        if supports_json(self._tx.session):
            others |= self._compare_json(shown, part, changed)
        names = {name for values in changed.values() for name in values}
        others |= self._not_plain(RunTopic(scope), list(names), shown)
        self._add({topic: _without(values, others) for topic, values in changed.items()})
        return names - others

    def _compare_json(
        self, shown: PackedColumns, part: CapturedFiles, changed: dict[RunTopic, dict[str, Any]]
    ) -> set[str]:
        """Adds the JSON keys that differ to `changed`. Returns the files that are not plain."""
        stated, others = shown.json_keys(), set[str]()
        for name, document in zip(shown.names, part.columns[JSON]):
            if document is None and name not in stated:
                continue
            was, now = stated.get(name, {}), dict(of_json(self._tx.session, document))
            different = [field for field in sorted({*was, *now}) if not agree(field, was.get(field), now.get(field))]
            is_private = any(self._tx.private.has(field.removeprefix(fields.JSON_PREFIX)) for field in (*was, *now))
            is_small = len(now) <= JSON_KEYS_MAX and len(different) <= CHANGED_KEYS_MAX and runs.are_short(now.values())
            if is_private or not is_small:
                others.add(name)
                continue
            for field in different:
                changed.setdefault(RunTopic(shown.scope, column=field), {})[name] = now.get(field)
        return others

    # ---- replicas

    def _take_replicas(self, outbox: OutboxReader, group: OutboxGroup, rse: Rse) -> None:
        topic, rows = RunTopic(external(group.local_scope), rse=rse), self._tx.rows
        if rse.instance == self._tx.me.name:
            local = rows.rse_of(rse)
            local = local if local is not None and local.id in rows.shared_rse_ids() else None
            for part in outbox.files(group, local and local.id):
                outbox.done(group, self._compare_replicas(topic, part, local and rows.path_rule(local)))

    @collector_paused()
    def _compare_replicas(self, topic: RunTopic, part: CapturedFiles, rule: Optional[PathRule]) -> set[str]:
        """Adds the run of one part. Returns the files about whose replica all is said then."""
        shown = self._tx.catalogue.packed.columns(topic.scope, part.positions, topic)
        names, states = shown.names, part.columns["state"]
        paths = [None] * len(names) if rule is None else _paths(rule, topic.scope, names, part)
        different = _different(names, shown.shown(topic), paths)
        others = self._not_plain(topic, names, shown) | self._not_allowed(topic, different)
        if replica_marks.has_unconfirmed(self._tx.connection):
            unconfirmed = replica_marks.unconfirmed_among(self._tx.rows, topic.facts(list(different)))
            others.update(did_of(replica).name for replica in unconfirmed)
        others.update(name for name, state in zip(names, states) if state in _OTHER_STATES and name in different)
        if not self._tx.charter.is_home(self._tx.me, topic.scope):
            others.update(name for name in _other_identities(shown, part) if different.get(name))
        self._add({topic: _without(different, others)})
        return set(names) - others

    def _not_allowed(self, topic: RunTopic, paths: Mapping[str, Optional[str]]) -> set[str]:
        """Returns the files about whose replicas this instance may not state that. Rights differ
        only between Asserts and Retracts, and by the prefixes of grants."""
        rulings, me = self._tx.catalogue.rulings, self._tx.me
        prefixes = sorted({grant.grant.prefix for grant in rulings.grants_to(me, topic.scope)} - {""})
        kinds = {name: (path is None, *map(name.startswith, prefixes)) for name, path in paths.items()}
        samples = dict(zip(kinds.values(), kinds))
        keys = zip(samples.items(), map(key_of, topic.keys(list(samples.values()))))
        refused = {kind for (kind, name), key in keys if not rulings.may_say(me, key, kind[0], paths[name])}
        return {name for name, kind in kinds.items() if kind in refused} if refused else set()


def _paths(rule: PathRule, scope: str, names: Sequence[str], part: CapturedFiles) -> list[Optional[str]]:
    """Returns the path of each replica that is available, and has the size of its file."""
    rows = zip(names, part.columns["state"], part.columns["bytes"], part.columns["path"])
    there = {name: path for name, state, size, path in rows if state == _AVAILABLE and size is not None}
    hashed = [name for name, path in there.items() if not path] if rule.is_hashed else []
    found = dict(zip(hashed, hashed_paths(swapped(scope), hashed)))
    found.update((name, rule.path(scope, name, path)) for name, path in there.items() if name not in found)
    return [found.get(name) or None for name in names]


def _other_identities(shown: PackedColumns, part: CapturedFiles) -> set[str]:
    """Returns the files whose rows have not exactly the size and the checksums that are shown."""
    found = set[str]()
    for field in fields.FILE_IDENTITY:
        was, now = shown.column(field), part.columns[field]
        if not was.count(None) == len(was) == now.count(None):
            found.update(_different(shown.names, was, shared_values(field, now)))
    return found


def _different(names: Sequence[str], was: Sequence[Any], now: Sequence[Any]) -> dict[str, Any]:
    """Returns the new values that differ from the old ones."""
    return {} if list(now) == was else {name: new for name, old, new in zip(names, was, now) if old != new}


def _without(values: Mapping[str, Any], names: set[str]) -> Mapping[str, Any]:
    return {name: value for name, value in values.items() if name not in names} if names else values
