"""Finds which DIDs of a source are selected now, and which of the imported ones are gone.

A listing only names candidates. All that was imported before is a candidate too, and it stays
until the source says about this very DID that it is gone, or is not marked any more.

| state at the source | selected by itself                         | in a selected container    |
|---------------------|--------------------------------------------|----------------------------|
| PUBLIC              | yes                                        | PUBLIC                     |
| SUSPENDED           | only if it was imported before             | SUSPENDED                  |
| DRAFT               | no, and neither is what only it holds      | only if that is open data  |
| none                | by its scope or its rule, if that is asked | yes                        |
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from hashlib import sha256
from typing import NamedTuple, Optional, TypeVar

from nsync.core.namespace.fields import CONTAINER, DATASET, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.importing.remote.calls import RucioCalls, SourceRow
from nsync.importing.remote.choice import BY_RSE, BY_SCOPE, OPEN_DATA, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError, SourceRefusal, UnsureAnswer
from nsync.importing.remote.tables import SourceDid
from nsync.importing.writer.items import DRAFT
from nsync.rucio_access.host import release

ASKED_MAX = 250
"""Limits the DIDs that one request of a plan names, so that several requests share the work."""
FAILURES_MAX = 10
"""Limits the DIDs in a row about which the source gives no answer. Then the round ends."""
MISCOUNTED = "its content does not agree with the source's count: it is changing, or a list was truncated"

T = TypeVar("T")


class PlannedDid(NamedTuple):
    """Describes a selected DID, by its name at the source."""

    did: Did
    row: SourceRow
    state: Optional[str]
    stamp: str
    children: tuple[Did, ...]
    is_known: bool
    may_have_state: bool
    is_marked: bool
    """Tells whether its scope or a rule selects it, although it has no state."""
    is_content: bool
    is_finished: bool
    """Tells whether it holds no open dataset, and is none."""


class Planner:
    """Plans one round. `known` has what was imported, by the names at the source. What was read
    before `pass_ms` is due."""

    def __init__(
        self, calls: RucioCalls, pool: Executor, choice: SourceChoice, known: Mapping[Did, SourceDid], pass_ms: int
    ) -> None:
        self._calls, self._pool, self._choice, self._known, self._pass_ms = calls, pool, choice, known, pass_ms
        self.failed: dict[Did, str] = {}
        """Which DIDs are in doubt. They stay as they are, with all that is in them."""
        self.skipped: dict[Did, str] = {}
        """Which marked DIDs are not selected, and why."""
        self.is_unproven = False
        """Tells whether something counts as gone only because a list is empty."""
        self._has_states = not choice.ignores_states and release.has_open_data(calls.release)
        self._listed: dict[Did, list[str]] = {}
        self._rows: dict[Did, SourceRow] = {}
        self._denied: set[Did] = set()
        self._states: dict[Did, Optional[str]] = {}
        self._children: dict[Did, tuple[Did, ...]] = {}
        self._unproven: set[Did] = set()
        self._failures = 0

    def suspended(self) -> list[Did]:
        """Reads the list of open data, and returns the imported DIDs that are newly SUSPENDED."""
        self._listed = self._open_data()
        newly = [did for did, was in self._known.items() if was.state != SUSPENDED]
        entries = self._each([did for did in newly if SUSPENDED in self._listed.get(did, ())], self._calls.entry)
        return [did for did, entry in entries.items() if entry is not None and entry.state == SUSPENDED]

    def selected(self, rses: Collection[str]) -> dict[Did, PlannedDid]:
        """Returns what is selected, each container after its content. Call `suspended` before."""
        choice = self._choice
        candidates = marked = self._marked(rses)
        if choice.select == OPEN_DATA:
            wanted = {did for did, states in self._listed.items() if PUBLIC in states} | self._known.keys()
            self._describe(wanted := set(filter(self._has_scope, wanted)))
            self._walk(wanted := set(filter(self._is_open_data, wanted)))
            marked = set()
        else:
            self._walk(marked.union(self._unpublished))
            marked = self._with_all_locked(marked) if choice.select == BY_RSE else marked
            wanted = set(filter(self._is_open_data, marked))
            wanted |= (marked := self._without_drafts(marked))
        self._prove()
        order = self._below((did for did in wanted if did in self._rows), self.failed)
        for did in candidates - order.keys() - self.failed.keys() - self.skipped.keys() - self._denied:
            self.skipped[did] = "it is SUSPENDED at the source, or is part of open data that are not selected"
        content = {child for did in order for child in self._children.get(did, ())}
        return {did: self._planned(did, did in marked, did in content) for did in order}

    def gone(self, selected: Collection[Did]) -> set[Did]:
        """Returns the imported DIDs that are neither selected nor in doubt."""
        kept, waiting = set(selected), list(self.failed)
        doubted: set[Did] = set()
        while waiting:
            if (did := waiting.pop()) not in doubted:
                doubted.add(did)
                waiting += self._known[did].children if did in self._known else ()
        return self._known.keys() - kept - doubted

    # ---- what marks data

    def _open_data(self) -> dict[Did, list[str]]:
        choice, calls = self._choice, self._calls
        if not self._has_states:
            if choice.select == OPEN_DATA:
                raise ConfigError(
                    f"the source (Rucio {calls.release}) has no open-data states; say what is open with --select scope"
                    " or --select rse, and add --publish"
                )
            return {}
        try:
            return calls.open_data()
        except SourceRefusal as error:
            raise ConfigError(
                f"the source does not list its open data ({error}); if it has none, give --no-states, with --select"
                " scope or --select rse"
            ) from error

    def _marked(self, rses: Collection[str]) -> set[Did]:
        known = {did: was.did_type for did, was in self._known.items() if self._has_scope(did)}
        if self._choice.select == BY_SCOPE:
            return set(known).union(*self._pool.map(self._calls.in_scope, self._choice.scopes))
        if self._choice.select != BY_RSE:
            return set()
        locks = {lock for locked in self._pool.map(self._calls.locked_at, rses) for lock in locked}
        locked = {did for did, _ in locks}
        lacking = [did for did, did_type in known.items() if did_type == DATASET and did not in locked]
        self.is_unproven = bool(lacking) and not locked
        for some in _parts(lacking if locked else []):
            locked |= self._calls.still_locked(some, rses, min(locks)[0])
        ruled = self._pool.map(self._calls.ruled, {rule for did, rule in locks if self._has_scope(did)})
        containers = {did for did, did_type in known.items() if did_type == CONTAINER}.union(*ruled)
        self._describe(containers)
        containers = {did for did in containers if did in self.failed or self._type(did) == CONTAINER}
        return set(filter(self._has_scope, locked | containers))

    def _with_all_locked(self, marked: set[Did]) -> set[Did]:
        """Leaves out each container that has a dataset which no rule keeps at the chosen RSEs."""
        for did in sorted(marked):
            datasets = [child for child in self._below([did]) if self._type(child) == DATASET]
            if other := next((did for did in datasets if did not in marked), None):
                self.skipped[did] = f"it holds {other}, which has no rule at the chosen RSEs"
        return marked - self.skipped.keys()

    def _without_drafts(self, marked: set[Did]) -> set[Did]:
        """Returns those of `marked` that have no state, lie in nothing that has one, and hold no
        draft."""
        self._prove()
        stated = [did for did in self._listed if self._states.get(did) is not None]
        if unsure := next(
            (did for did in self._unpublished if did in self.failed and self._type(did) != DATASET), None
        ):
            raise SourceError(f"{unsure} may hold drafts, and cannot be read: {self.failed[unsure]}")
        drafts = {did for did in stated if self._states[did] == DRAFT}
        decided = {*stated, *self._below(set(stated) - drafts)}
        for did in marked & self._below(drafts).keys():
            if did in drafts or (did not in self._known and did not in decided):
                self.skipped[did] = "it is a draft at the source, or is part of one"
        hidden = drafts | {did for did in stated if self._states[did] == SUSPENDED and did not in self._known}
        for did in marked - decided:
            if other := next((child for child in self._below([did]) if child in hidden), None):
                self.skipped[did] = f"it holds {other}, which is {self._states[other]} at the source"
        return marked - decided - self.skipped.keys()

    @property
    def _unpublished(self) -> list[Did]:
        return [did for did, states in self._listed.items() if set(states) != {PUBLIC}]

    def _has_scope(self, did: Did) -> bool:
        return self._choice.has_scope(did.scope)

    def _is_open_data(self, did: Did) -> bool:
        return self._states.get(did) == PUBLIC or (self._states.get(did) == SUSPENDED and did in self._known)

    # ---- the hierarchy

    def _walk(self, start: Iterable[Did]) -> None:
        """Reads these DIDs, and all collections in them."""
        level = set(start)
        while level:
            self._describe(level)
            new = [did for did in level - self._children.keys() - self.failed.keys() if self._type(did) == CONTAINER]
            found = {did: self._known[did].children for did in new if self._is_fresh(did)}
            self._unproven.update(due := [did for did in new if did not in found])
            self._children |= (found := found | self._each(due, self._content))
            level = {child for children in found.values() for child in children}

    def _describe(self, dids: set[Did]) -> None:
        """Reads the rows and the states of those DIDs that were not read yet."""
        new = sorted(dids - self._rows.keys() - self._denied - self.failed.keys())
        for some, rows in zip(_parts(new), self._pool.map(self._rows_of, _parts(new))):
            self._rows |= rows
            self._denied.update(did for did in some if did not in rows and did not in self.failed)
        self._states |= self._each([did for did in new if did in self._rows], self._state)

    def _rows_of(self, dids: list[Did]) -> dict[Did, SourceRow]:
        """Returns the rows that can be read. One name that Rucio refuses spoils a whole request."""
        try:
            return self._calls.rows(dids)
        except SourceRefusal as error:
            if len(dids) == 1:
                if not all(self._each(dids, self._calls.is_gone).values()):
                    self._fail(dids[0], error)
                return {}
        return self._rows_of(dids[::2]) | self._rows_of(dids[1::2])

    def _state(self, did: Did) -> Optional[str]:
        listed, was = self._listed.get(did), self._known.get(did)
        if not self._has_states or (listed is None and (was is None or was.state is None)):
            return None
        if was is not None and was.stamp == self._stamp(did) and not was.problem:
            return was.state
        if was is None and listed == [PUBLIC] and self._type(did) != CONTAINER and self._choice.select == OPEN_DATA:
            return PUBLIC  # it may be that of another VO: the entry decides when the dataset is read
        entry = self._calls.entry(did)
        return None if entry is None else entry.state

    def _content(self, did: Did) -> tuple[Did, ...]:
        def ask() -> tuple[Did, ...]:
            found = self._calls.children(did)
            if found != self._calls.children(did):  # the sums of `_prove` do not show a child without files
                raise UnsureAnswer("two lists of its content differ: it is changing, or a list was truncated")
            lacking = set(self._known[did].children if did in self._known else ()) - found
            if lacking and (lacking := lacking - self._calls.children(did, ever=True)):
                for some in _parts(sorted(lacking)):
                    if rows := self._calls.rows(some):
                        raise UnsureAnswer(f"its content lacks {min(rows)}, which is neither detached nor erased")
            return tuple(sorted(found))

        return self._calls.connection.patiently(ask)

    def _prove(self) -> None:
        """Compares what was listed in each container with the sums of the source."""
        listed = sorted(self._unproven - self.failed.keys())  # one that has failed keeps its cause
        doubted = [did for did, agrees in self._each(listed, self._agrees).items() if not agrees]
        self._unproven.clear()
        for did in doubted:
            self.failed[did] = MISCOUNTED

    def _agrees(self, did: Did) -> bool:
        below = self._below([did])
        if other := next((did for did in below if did in self.failed), None):
            raise UnfitData(f"it holds {other}, which cannot be read")
        if not self._denied.isdisjoint(below):
            return False
        datasets = {did: self._rows[did] for did in below if self._type(did) == DATASET}
        if any(row.is_open or row.length is None for row in datasets.values()):
            sums, depth = [self._calls.count(did) for did in datasets], "FILE"
        else:
            sums, depth = [(row.length or 0, row.bytes or 0) for row in datasets.values()], "DATASET"
        return self._calls.count(did, depth) == (sum(total[0] for total in sums), sum(total[1] for total in sums))

    def _below(self, start: Iterable[Did], without: Collection[Did] = ()) -> dict[Did, None]:
        """Returns these DIDs and all collections in them, each container after its content."""
        found: dict[Did, None] = {}
        entered: set[Did] = set()
        waiting = sorted(start, reverse=True)
        while waiting:
            if waiting[-1] in without:
                waiting.pop()
            elif waiting[-1] in entered:
                found[waiting.pop()] = None
            else:
                entered.add(waiting[-1])
                waiting += [did for did in reversed(self._children.get(waiting[-1], ())) if did not in entered]
        return found

    def _planned(self, did: Did, is_marked: bool, is_content: bool) -> PlannedDid:
        rows = (self._rows.get(child) for child in self._below([did]))
        is_finished = all(row is not None and not (row.is_open and row.did_type == DATASET) for row in rows)
        read = (self._rows[did], self._states[did], self._stamp(did), self._children.get(did, ()))
        may_have_state = self._has_states and (did in self._listed or is_marked or self._states[did] is not None)
        return PlannedDid(did, *read, did in self._known, may_have_state, is_marked, is_content, is_finished)

    def _type(self, did: Did) -> Optional[str]:
        return self._rows[did].did_type if did in self._rows else None

    def _stamp(self, did: Did) -> str:
        said = json.dumps([self._rows[did], sorted(self._listed.get(did, ()))], sort_keys=True)
        return sha256(said.encode()).hexdigest()[:32]

    def _is_fresh(self, did: Did) -> bool:
        was = self._known.get(did)
        return was is not None and was.stamp == self._stamp(did) and was.read_ms >= self._pass_ms and not was.problem

    def _each(self, dids: list[Did], ask: Callable[[Did], T]) -> dict[Did, T]:
        """Asks about several DIDs at once. Those without an answer have failed."""

        def tried(did: Did) -> list[T]:
            try:
                found = [ask(did)]
                self._failures = 0
            except (SourceError, UnfitData) as error:
                self._fail(did, error)
                found = []
            return found

        return {did: result for did, found in zip(dids, self._pool.map(tried, dids)) for result in found}

    def _fail(self, did: Did, error: Exception) -> None:
        self.failed[did] = str(error)
        self._failures += type(error) is SourceError
        if self._failures > FAILURES_MAX:
            raise error


def _parts(dids: list[Did]) -> Iterator[list[Did]]:
    return (dids[start : start + ASKED_MAX] for start in range(0, len(dids), ASKED_MAX))
