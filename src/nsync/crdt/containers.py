"""Implements the observed-remove set and the last-writer-wins map, in memory.

A set is a map whose values do not matter. A key shows the `newest` of its `standing` statements, as
in the namespace. But here every author may replace every statement, and no author can be revoked.
So a copy forgets each statement that another one has seen, and shows the greatest value that is
left. tests/property/test_crdt.py compares this with the readings of the whole history.

A copy has no gaps: with a statement, it has merged all that its author had merged. So one number
for each author, the version, says what the copy knows.

Two copies that wrote as the same author would give one number to different statements, and merging
would lose one in silence. So no caller chooses an author: each copy makes up its own.
"""

from __future__ import annotations

import os
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, MutableSet, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, Callable, ClassVar, Generic, Optional, TypeVar, Union

from nsync.crdt.clock import STAMP_MAX, ZERO, stamp_after
from nsync.crdt.delta import AUTHOR, MAP, SEQ, SET, VALUE, Delta, LogPart, Write, pack_value, plain_key, unpack_value
from nsync.errors import NsyncError, ProtocolError

K = TypeVar("K")
V = TypeVar("V")
C = TypeVar("C", bound="Mergeable[Any]")

AUTHOR_RANDOM_BYTES = 12
"""Enough that no two of a billion copies are likely to have the same author."""

_LAST_STAMP = (STAMP_MAX, STAMP_MAX)
_PRESENT = pack_value(None)
_ABSENT: Write = (0, 0, b"", 0, None, None, None)  # less than every statement


class MissingChanges(NsyncError):
    """Reports a delta that follows changes which this copy has not merged yet."""


class Mergeable(Generic[K]):
    """One copy of a set or map, which exchanges deltas with other copies."""

    _KIND: ClassVar[str]

    def __init__(self, name: str, clock: Optional[Callable[[], float]]) -> None:
        self._name = name
        self._clock = clock
        self._lock = threading.Lock()
        self._version: dict[bytes, int] = {}
        self._stamp: tuple[int, int] = ZERO
        # With a plain dict, each `pop` would walk over the empty slots of all keys popped before.
        self._shown: OrderedDict[K, Write] = OrderedDict()
        self._hidden: dict[K, tuple[Write, ...]] = {}  # removals, and values that lose to the shown one
        self._by_author: defaultdict[bytes, dict[int, Write]] = defaultdict(dict)  # all, by ascending seq
        self._become_new_author()

    def __contains__(self, key: object) -> bool:
        return key in self._shown

    def __iter__(self) -> Iterator[K]:
        return iter(self._shown)

    def __len__(self) -> int:
        return len(self._shown)

    # ---- between copies

    @property
    def version(self) -> dict[str, int]:
        """Returns how many changes of each author this copy knows. It can be sent as JSON."""
        with self._lock:
            return {author.decode(): last for author, last in self._version.items()}

    def delta(self, since: Optional[Mapping[str, int]] = None) -> Delta:
        """Returns what a copy with the version `since` lacks; by default, everything."""
        if since is None:
            since = {}
        if not _is_version(since):
            raise TypeError("`since` must be the `version` of a copy: a dict from authors to counts")
        logs = []
        with self._lock:
            for author, last in sorted(self._version.items()):
                base = min(since.get(author.decode(), 0), last)
                writes = []
                for seq, write in reversed(self._by_author[author].items()):  # earlier ones cost nothing
                    if seq <= base:
                        break
                    writes.append(write)
                logs.append(LogPart(author, base, last, writes[::-1]))
        return Delta(self._KIND, logs)

    def merge(self, other: Union[ORSet[K], LWWMap[K, Any], Delta, bytes]) -> set[K]:
        """Merges another copy, a delta, or its bytes. Returns the keys that show differently now.

        Raises MissingChanges for a delta that comes too early, ProtocolError for malformed bytes,
        and TypeError if a set meets a map. Nothing has changed then, nor after an interruption.
        """
        delta = self._as_delta(other)
        with self._lock:
            for log in delta._logs:
                self._check_continues(log)
            return self._merge_logs([log for log in delta._logs if log.last > self._version.get(log.author, 0)])

    def _as_delta(self, other: object) -> Delta:
        if isinstance(other, Mergeable):
            other = other.delta(since=self.version)
        elif isinstance(other, (bytes, bytearray, memoryview)):
            other = Delta.from_bytes(bytes(other))
        if not isinstance(other, Delta):
            raise TypeError(f"merge takes another copy, a Delta or its bytes, not {type(other).__name__}")
        if other._kind != self._KIND:
            raise TypeError(f"a {other._kind} cannot be merged into a {self._KIND}")
        return other

    def _check_continues(self, log: LogPart) -> None:
        last_here = self._version.get(log.author, 0)
        if log.last > last_here and log.author == self._current_author():
            raise ProtocolError(f"the delta names change {log.last} of this copy, which has made only {last_here}")
        if log.base > last_here:
            raise MissingChanges(
                f"the delta follows change {log.base} of {log.author.decode()!r}, but this copy has only {last_here};"
                " merge the earlier deltas first, or ask the sender for delta(since=the version of this copy)"
            )

    def copy(self: C) -> C:
        """Returns a copy that knows the same, and changes independently."""
        twin = object.__new__(type(self))
        twin.__setstate__(self.__getstate__())
        return twin

    def __getstate__(self) -> tuple[Any, ...]:
        """Gives `pickle` and `copy` everything but the author."""
        return (self._name, self._clock, self.delta().to_bytes())

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        name, clock, delta = state
        Mergeable.__init__(self, name, clock)
        self.merge(delta)

    # ---- local changes

    def _put(self, key: K, value: bytes) -> None:
        with self._lock:
            self._write(plain_key(key), value)

    def _remove(self, key: K) -> bool:
        """Removes a key, and tells whether it was shown."""
        with self._lock:
            if key not in self._shown:
                return False
            # The caller's key may be equal to the stored key and yet not plain, as 1.0 is to 1.
            _, _, _, _, stored_key, _, _ = self._shown[key]
            self._write(stored_key, None)
            return True

    def _next_stamp(self) -> tuple[int, int]:
        now_ms = 0 if self._clock is None else int(self._clock() * 1000)
        if now_ms > STAMP_MAX:
            raise ValueError(f"`clock` must return seconds since 1970, not {now_ms // 1000}")
        # After a peer has sent the last stamp, the deltas of this copy must still be valid.
        return _LAST_STAMP if self._stamp == _LAST_STAMP else stamp_after(now_ms, self._stamp)

    def _current_author(self) -> bytes:
        if self._pid != os.getpid():  # a fork has made two copies of this one
            self._become_new_author()
        return self._author

    def _become_new_author(self) -> None:
        self._pid = os.getpid()
        self._author = f"{self._name}#{os.urandom(AUTHOR_RANDOM_BYTES).hex()}".encode()

    # ---- the state; Ctrl-C or a time limit may end a change at any line

    def _write(self, key: K, value: Optional[bytes]) -> None:
        """Makes the next statement of this copy, which has seen all others. None retracts."""
        author = self._current_author()
        last, replaced, stamp_before = self._version.get(author, 0), self._about(key), self._stamp
        seq = last + 1
        ms, logical = stamp = self._next_stamp()
        write = (ms, logical, author, seq, key, value, _seen_with(replaced, author) if replaced else None)
        try:
            for other in replaced:
                del self._by_author[other[AUTHOR]][other[SEQ]]
            self._by_author[author][seq] = write
            self._store(key, (write,))
            self._version[author], self._stamp = seq, stamp
        except BaseException:
            self._undo({key: replaced}, {author: last}, stamp_before)
            raise

    def _merge_logs(self, logs: Sequence[LogPart]) -> set[K]:
        """Adds the statements that this copy lacks. Returns the keys that show differently."""
        before: dict[K, tuple[Write, ...]] = {}
        merged: dict[K, tuple[Write, ...]] = {}
        version_before, stamp_before = {log.author: self._version.get(log.author, 0) for log in logs}, self._stamp
        try:
            for write in chain.from_iterable(log.writes for log in logs):
                ms, logical, author, seq, key, _, _ = write
                if seq <= version_before[author]:
                    continue
                others = merged.get(key) or self._about(key)
                before.setdefault(key, others)
                self._by_author[author][seq] = write
                if others:
                    merged[key] = self._forget_replaced(others, write)
                else:
                    self._store(key, (write,))
                if (ms, logical) > self._stamp:
                    self._stamp = (ms, logical)
            # Known keys change last, so that no other thread sees a removal that a value outlasts.
            for key, writes in merged.items():
                self._store(key, writes)
            self._version.update((log.author, log.last) for log in logs)
            return {key for key, old in before.items() if self._shown.get(key, _ABSENT)[VALUE] != _winner(old)[VALUE]}
        except BaseException:
            self._undo(before, version_before, stamp_before)
            raise

    def _forget_replaced(self, others: tuple[Write, ...], write: Write) -> tuple[Write, ...]:
        """Compares a new statement with the others about its key. Returns those that remain."""
        if any(_saw(other, write) for other in others):
            del self._by_author[write[AUTHOR]][write[SEQ]]
            return others
        remaining = []
        for other in others:
            if _saw(write, other):
                del self._by_author[other[AUTHOR]][other[SEQ]]
            else:
                remaining.append(other)
        return (*remaining, write)

    def _about(self, key: K) -> tuple[Write, ...]:
        hidden = self._hidden.get(key, ())
        return (self._shown[key], *hidden) if key in self._shown else hidden

    def _store(self, key: K, writes: tuple[Write, ...]) -> None:
        """Makes `writes` the statements about a key."""
        winner = _winner(writes)
        if winner is _ABSENT:
            self._shown.pop(key, None)
        else:
            self._shown[key] = winner
        if writes in ((winner,), ()):
            self._hidden.pop(key, None)
        else:
            self._hidden[key] = tuple(write for write in writes if write is not winner)

    def _undo(self, about: Mapping[K, tuple[Write, ...]], version: Mapping[bytes, int], stamp: tuple[int, int]) -> None:
        """Puts back these parts of the state, and derives the rest again."""
        self._stamp = stamp
        self._version = {author: last for author, last in {**self._version, **version}.items() if last}
        for key, writes in about.items():
            self._store(key, writes)
        self._by_author.clear()
        for write in sorted(chain(self._shown.values(), *self._hidden.values()), key=itemgetter(SEQ)):
            self._by_author[write[AUTHOR]][write[SEQ]] = write


def _saw(later: Write, earlier: Write) -> bool:
    """Tells of two statements about one key whether `earlier` is in the past of `later`."""
    _, _, author, seq, _, _, seen = later
    if author == earlier[AUTHOR]:
        return earlier[SEQ] < seq
    return seen is not None and earlier[SEQ] <= seen.get(earlier[AUTHOR], 0)


def _seen_with(replaced: Iterable[Write], own_author: bytes) -> Optional[dict[bytes, int]]:
    """Returns the `seen` of a new statement: those that it replaces, and all that they had seen."""
    last_seqs: dict[bytes, int] = {}
    for _, _, author, seq, _, _, seen in replaced:
        for other, last in [(author, seq), *(seen or {}).items()]:
            last_seqs[other] = max(last, last_seqs.get(other, 0))
    last_seqs.pop(own_author, None)
    return last_seqs or None


def _winner(concurrent: Iterable[Write]) -> Write:
    """Returns the statement whose value a key shows; `_ABSENT` if all retract."""
    winner = _ABSENT
    for write in concurrent:
        if write[VALUE] is not None and write > winner:
            winner = write
    return winner


def _is_version(version: object) -> bool:
    if isinstance(version, Mergeable) or not isinstance(version, Mapping):
        return False
    return all(isinstance(author, str) and type(last) is int and last >= 0 for author, last in version.items())


class ORSet(Mergeable[K], MutableSet[K]):
    """Is a set whose copies merge. What one copy adds while another removes it stays.

    An element is a str, bytes, an int, None, or a tuple of these. `name` labels this copy in
    versions and errors, and need not be unique.
    """

    _KIND = SET

    def __init__(self, elements: Iterable[K] = (), *, name: str = "") -> None:
        super().__init__(name, clock=None)
        self.update(elements)

    def add(self, value: K) -> None:
        """Adds an element. Even if it is present, this outlasts concurrent removals."""
        self._put(value, _PRESENT)

    def discard(self, value: K) -> None:
        """Undoes the additions of an element that this copy knows, if there are any."""
        self._remove(value)

    def update(self, *iterables: Iterable[K]) -> None:
        """Adds all elements, as changes of this copy."""
        for elements in iterables:
            for element in elements:
                self.add(element)

    @classmethod
    def _from_iterable(cls, elements: Iterable[V]) -> set[V]:
        """Lets `|`, `&`, `-` and `^` return plain sets: their results have no history to merge."""
        return set(elements)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({list(self)!r})"


class LWWMap(Mergeable[K], MutableMapping[K, V]):
    """Is a dict whose copies merge. A value replaces those that its copy knew, and outlasts a
    concurrent deletion. Of concurrent values, that with the greater stamp shows.

    Stamps follow `clock`, such as `time.time`; without it they count changes. Keys and `name` are
    as in `ORSet`. Values are what msgpack can hold, and are copied when they are set and read.
    """

    _KIND = MAP

    def __init__(
        self,
        items: Union[Mapping[K, V], Iterable[tuple[K, V]]] = (),
        *,
        name: str = "",
        clock: Optional[Callable[[], float]] = None,
    ) -> None:
        super().__init__(name, clock)
        self.update(items)

    def __getitem__(self, key: K) -> V:
        value: V = unpack_value(self._shown[key][VALUE])
        return value

    def __setitem__(self, key: K, value: V) -> None:
        self._put(key, pack_value(value))

    def __delitem__(self, key: K) -> None:
        if not self._remove(key):
            raise KeyError(key)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({dict(self)!r})"
