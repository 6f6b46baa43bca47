"""Holds what one copy of a set or map knows, and has the rule of merging: `_compare`.

A set is a map whose values do not matter. A key shows the `newest` of its `standing` statements, as
in the namespace. But here every author may replace every statement, and no author can be revoked.
So a copy forgets each statement that another one has seen, and shows the greatest value that is
left. tests/property/test_crdt.py compares this with the readings of the whole history.

A copy has no gaps: with a change, it has merged all that its author had merged. So one number for
each author, the version, says what the copy knows.

Writes of one millisecond are one change, unless the copy is asked for its version or merges between
them. They share a number, a stamp and a past. So the rule runs once for all keys that had the same
changes before, and a key costs only its entries in three dicts.

Ctrl-C or a time limit may end a method at any line. The caller holds the lock.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Callable, Optional

from nsync.crdt.clock import STAMP_MAX, ZERO, stamp_after
from nsync.crdt.delta import Log
from nsync.crdt.values import Stored
from nsync.errors import NsyncError, ProtocolError

AUTHOR_RANDOM_BYTES = 12
"""Enough that no two of a billion copies are likely to have the same author."""

_LAST_STAMP = (STAMP_MAX, STAMP_MAX)

Values = dict[Any, Stored]


class MissingChanges(NsyncError):
    """Reports a delta that follows changes which this copy has not merged yet."""


class Change:
    """The statements that an author made together. A key leaves `values` when it is replaced.

    `seen` has a number for each other author who had written one of the keys: this change had seen
    the changes of that author up to there.
    """

    __slots__ = ("author", "seen", "seq", "size", "stamp", "values")

    def __init__(self, author: str, seq: int, stamp: tuple[int, int], seen: Mapping[str, int], values: Values) -> None:
        self.author, self.seq, self.stamp, self.seen, self.values = author, seq, stamp, seen, values
        self.size = len(values)  # the keys for which `values` has room

    def saw(self, other: Change) -> bool:
        """Tells of two changes of one key whether `other` is in the past of this one."""
        if other.author == self.author:
            return other.seq < self.seq
        return other.seq <= self.seen.get(other.author, 0)


Changes = tuple[Change, ...]
"""Changes of one key of which none has seen another, in ascending `_ORDER`."""
Forgotten = list[tuple[Change, Any, Stored]]
"""The change, key and value of each statement that was forgotten, for `State._undo`."""


# ---- the rule

_ORDER = attrgetter("stamp", "author", "seq")  # as `Slot.order`


def _compare(concurrent: Changes, new: Change) -> tuple[Changes, Changes]:
    """Compares a new change of a key with its others. Returns those that remain, and those that are
    replaced."""
    remaining, replaced = [new], []
    for other in concurrent:
        if new.saw(other):
            replaced.append(other)
        elif other.saw(new):
            return concurrent, (new,)
        else:
            remaining.append(other)
    if len(remaining) > 1:
        remaining.sort(key=_ORDER)
    return tuple(remaining), tuple(replaced)


def _shown_value(concurrent: Changes, key: object) -> Stored:
    """Returns the value with the greatest stamp; None if all changes remove the key."""
    for change in reversed(concurrent):
        if (value := change.values[key]) is not None:
            return value
    return None


def _seen_with(replaced: Iterable[Optional[Changes]], own_author: str) -> dict[str, int]:
    """Returns the `seen` of a new change: those that it replaces, and all that they had seen."""
    seen: dict[str, int] = {}
    for concurrent in replaced:
        for change in concurrent or ():
            for author, seq in [(change.author, change.seq), *change.seen.items()]:
                if author != own_author and seq > seen.get(author, 0):
                    seen[author] = seq
    return seen


# ---- one copy


def _indexed(seen: Mapping[str, int], authors: Sequence[str]) -> tuple[tuple[int, int], ...]:
    """Returns the `seen` of a change as it is sent: with indexes into the sorted `authors`."""
    return tuple(sorted((bisect_left(authors, author), seq) for author, seq in seen.items()))


class State:
    """The changes that one copy keeps, and the values that follow from them."""

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self.name = name
        self._clock = clock
        self.shown: Values = {}
        self._version: dict[str, int] = {}
        self._stamp: tuple[int, int] = ZERO
        self._logs: defaultdict[str, dict[int, Change]] = defaultdict(dict)  # by author and ascending seq
        self._by_key: dict[Any, Changes] = {}
        self._pending: Values = {}  # writes that are shown, and become the next change of this copy
        self._pending_ms = 0
        self._become_new_author()

    def version(self) -> dict[str, int]:
        """Returns the number of each author's last change."""
        self.commit()
        return self._version.copy()

    def logs_since(self, since: Mapping[str, int]) -> tuple[Log, ...]:
        """Returns the logs of a delta for a copy with the version `since`."""
        self.commit()
        authors = sorted(self._version)
        logs: list[Log] = []
        for author in authors:
            last, base = self._version[author], since.get(author, 0)
            if base >= last:
                logs.append((author, last, last, ()))
                continue
            sent = []
            for change in reversed(self._logs[author].values()):  # earlier ones cost nothing
                if change.seq <= base:
                    break
                (ms, logical), values = change.stamp, change.values
                seen = _indexed(change.seen, authors) if change.seen else ()
                sent.append((change.seq, ms, logical, tuple(values), tuple(values.values()), seen))
            sent.reverse()
            logs.append((author, base, last, tuple(sent)))
        return tuple(logs)

    # ---- local changes

    def write(self, values: Values) -> None:
        """Sets keys."""
        if not values:
            return
        now_ms = self._now_ms()
        if now_ms != self._pending_ms:
            self.commit()
            self._pending_ms = now_ms
        try:
            self._pending.update(values)
            self.shown.update(values)
        except BaseException:
            self._show(self._pending)
            raise

    def remove(self, key: object) -> None:
        """Removes a key. Its stamp decides nothing, so a removal joins any pending change."""
        if not self._pending:
            self._pending_ms = self._now_ms()
        try:
            self._pending[key] = None
            self.shown.pop(key, None)
        except BaseException:
            self._show(self._pending)
            raise

    def remove_last(self) -> tuple[Any, Stored]:
        """Removes the last key, and returns it with its value. Raises KeyError if there is none."""
        if not self.shown:
            raise KeyError("nothing is left to remove")
        try:
            # Any other way to find a key would walk over the slots of all keys removed before.
            key, value = self.shown.popitem()
            self.remove(key)
        except BaseException:
            self._undo([], {}, self._stamp)
            raise
        return key, value

    def commit(self) -> None:
        """Makes the pending writes the next change of this copy, which has seen all others."""
        if not self._pending:
            return
        author = self._current_author()
        last, stamp_before = self._version.get(author, 0), self._stamp
        # After a peer has sent the last stamp, the deltas of this copy must still be valid.
        stamp = _LAST_STAMP if stamp_before == _LAST_STAMP else stamp_after(self._pending_ms, stamp_before)
        seen = _seen_with(set(map(self._by_key.get, self._pending)), author)
        forgotten: Forgotten = []
        try:
            self._add(Change(author, last + 1, stamp, seen, self._pending.copy()), forgotten)
            self._version[author] = last + 1
            self._pending = {}
        except BaseException:
            if self._pending:
                self._undo(forgotten, {author: last}, stamp_before)
            raise

    def _now_ms(self) -> int:
        now_ms = int(self._clock() * 1000)
        if now_ms > STAMP_MAX:
            raise ValueError(f"`clock` must return seconds since 1970, not {now_ms // 1000}")
        return now_ms

    def _current_author(self) -> str:
        if self._pid != os.getpid():  # a fork has made two copies of this one
            self._become_new_author()
        return self._author

    def _become_new_author(self) -> None:
        # Two copies that wrote as the same author would give one number to different changes, and
        # merging would lose one in silence. So no caller chooses an author.
        self._author = f"{self.name}#{os.urandom(AUTHOR_RANDOM_BYTES).hex()}"
        self._pid = os.getpid()

    # ---- the changes of others

    def merge(self, logs: Sequence[Log]) -> set[Any]:
        """Adds the changes that this copy lacks. Returns the keys that show differently."""
        self.commit()
        version_before, stamp_before = self._version_of_lacking(logs), self._stamp
        forgotten: Forgotten = []
        values: Values = {}
        try:
            for author, _, last, sent in logs:
                if author not in version_before:
                    continue
                for seq, ms, logical, keys, its_values, pairs in sent:
                    if seq > version_before[author]:
                        seen = {logs[index][0]: seen_seq for index, seen_seq in pairs}
                        change = Change(author, seq, (ms, logical), seen, dict(zip(keys, its_values)))
                        values.update(self._add(change, forgotten))
                self._version[author] = last
            # Values show last, so that no other thread sees a removal that a value outlasts.
            return self._show(values)
        except BaseException:
            self._undo(forgotten, version_before, stamp_before)
            raise

    def _version_of_lacking(self, logs: Sequence[Log]) -> dict[str, int]:
        """Returns this copy's version of the logs that go beyond it. Refuses those that do not
        continue it."""
        version = {}
        for author, base, last, _ in logs:
            last_here = self._version.get(author, 0)
            if last <= last_here:
                continue
            if author == self._author and author == self._current_author():
                raise ProtocolError(f"the delta names change {last} of this copy, which has made only {last_here}")
            if base > last_here:
                raise MissingChanges(
                    f"the delta follows change {base} of {author!r}, but this copy has only {last_here};"
                    " merge the earlier deltas first, or ask the sender for delta(since=the version of this copy)"
                )
            version[author] = last_here
        return version

    # ---- for both

    def _add(self, change: Change, forgotten: Forgotten) -> Values:
        """Adds a change, and forgets what is replaced. Returns the new values of its keys."""
        self._logs[change.author][change.seq] = change
        if change.stamp > self._stamp:
            self._stamp = change.stamp
        by_key, values = self._by_key, change.values.copy()
        alone = (change,)
        outcomes: dict[Changes, tuple[Changes, Changes]] = {}
        for key in values:
            others = by_key.get(key)
            if others is None:
                by_key[key] = alone
                continue
            outcome = outcomes.get(others)
            if outcome is None:
                outcome = outcomes[others] = _compare(others, change)
            remaining, replaced = outcome
            by_key[key] = remaining
            for other in replaced:
                forgotten.append((other, key, other.values[key]))
                del other.values[key]
            if remaining != alone:
                values[key] = _shown_value(remaining, key)
        for _, replaced in outcomes.values():
            for other in replaced:
                self._free_memory(other)
        return values

    def _free_memory(self, change: Change) -> None:
        if not change.values:
            self._logs[change.author].pop(change.seq, None)
        elif len(change.values) < change.size // 2:  # a dict keeps the room of its deleted keys
            change.values, change.size = dict(change.values.items()), len(change.values)

    def _show(self, values: Values) -> set[Any]:
        """Shows these values. Returns the keys that show differently."""
        shown, changed = self.shown, set()
        for key, value in values.items():
            if shown.get(key) != value:
                changed.add(key)
                if value is None:
                    del shown[key]
                else:
                    shown[key] = value
        return changed

    def _undo(self, forgotten: Forgotten, version: Mapping[str, int], stamp: tuple[int, int]) -> None:
        """Puts back these parts of the state, and derives the rest again."""
        self._stamp = stamp
        self._version = {author: last for author, last in {**self._version, **version}.items() if last}
        changes = {change for log in self._logs.values() for change in log.values()}
        for change, key, value in forgotten:
            change.values[key] = value
            changes.add(change)
        self._logs.clear()
        self._by_key.clear()
        for change in sorted(changes, key=attrgetter("seq")):
            if change.seq <= self._version.get(change.author, 0):
                self._add(change, [])
        values = {key: _shown_value(concurrent, key) for key, concurrent in self._by_key.items()}
        self._show({**dict.fromkeys(self.shown), **values, **self._pending})
