"""Implements the observed-remove set and the last-writer-wins map, in memory.

Both are a `SlotTable`, read by `standing` and `newest` as in the SQL store. A set is a map whose
values do not matter. A copy has no gaps: with a statement, it has merged all that its author had
merged. So one number for each author, the version, says what the copy knows.

Two copies that wrote as the same author would give one number to different statements, and merging
would lose one in silence. So no caller chooses an author: each copy makes up its own.
"""

from __future__ import annotations

import os
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, MutableSet, Sequence
from typing import Any, Callable, ClassVar, Generic, Optional, TypeVar, Union

from nsync.crdt.clock import STAMP_MAX, ZERO, Stamp, next_stamp
from nsync.crdt.delta import MAP, SET, Delta, KeyWrite, LogPart, pack_value, plain_key, unpack_value
from nsync.crdt.readings import Dot, Slot, SlotTable, newest, standing
from nsync.errors import NsyncError, ProtocolError

K = TypeVar("K")
V = TypeVar("V")
C = TypeVar("C", bound="Mergeable[Any]")

AUTHOR_RANDOM_BYTES = 12
"""Enough that no two of a billion copies are likely to have the same author."""

_LAST_STAMP = Stamp(STAMP_MAX, STAMP_MAX)
_PRESENT = pack_value(None)


class MissingChanges(NsyncError):
    """Reports a delta that follows changes which this copy has not merged yet."""


class WriteIndex:
    """The statements of a `SlotTable` by author, in ascending order. It is their `Past`."""

    def __init__(self) -> None:
        self._by_author: dict[bytes, dict[int, KeyWrite]] = {}

    def __getitem__(self, dot: Dot) -> KeyWrite:
        return self._by_author[dot.author][dot.seq]

    def __delitem__(self, dot: Dot) -> None:
        del self._by_author[dot.author][dot.seq]

    def append(self, write: KeyWrite) -> None:
        """Adds the next statement of an author."""
        dot = write.slot.dot
        self._by_author.setdefault(dot.author, {})[dot.seq] = write

    def reset(self, version: Mapping[bytes, int], deleted: Iterable[KeyWrite]) -> None:
        """Takes back the statements after `version`, and adds the `deleted` ones again."""
        writes = [*(write for of_author in self._by_author.values() for write in of_author.values()), *deleted]
        self._by_author = {}
        for write in sorted(writes, key=lambda write: write.slot.dot):
            if write.slot.dot.seq <= version.get(write.slot.dot.author, 0):
                self.append(write)

    def after(self, author: bytes, base: int) -> list[KeyWrite]:
        """Returns the statements of `author` after number `base`, without visiting earlier ones."""
        writes = []
        for seq, write in reversed(self._by_author.get(author, {}).items()):
            if seq <= base:
                break
            writes.append(write)
        writes.reverse()
        return writes

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells of two statements about one key whether `earlier` is in the past of `later`."""
        if later.author == earlier.author:
            return earlier.seq < later.seq
        return earlier.seq <= self[later].seen.get(earlier.author, 0)

    def replaces(self, later: Slot, earlier: Slot) -> bool:
        """Lets a statement replace all that it had seen. Unlike in a namespace, every author has
        the right to, and none can be revoked."""
        return self.saw(later.dot, earlier.dot)


class Mergeable(Generic[K]):
    """One copy of a set or map, which exchanges deltas with other copies."""

    _KIND: ClassVar[str]

    def __init__(self, name: str, clock: Optional[Callable[[], float]]) -> None:
        self._name = name
        self._clock = clock
        self._lock = threading.Lock()
        self._writes = WriteIndex()
        self._table: SlotTable[K] = SlotTable(self._writes.replaces)
        self._version: dict[bytes, int] = {}
        self._stamp = ZERO
        # With a plain dict, each `pop` would walk over the empty slots of all keys popped before.
        self._shown: OrderedDict[K, bytes] = OrderedDict()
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
                logs.append(LogPart(author, base, last, self._writes.after(author, base)))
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
            last_seqs = {log.author: self._version.get(log.author, 0) for log in delta._logs}
            writes = [
                write for log in delta._logs for write in log.writes if write.slot.dot.seq > last_seqs[log.author]
            ]
            return self._apply(writes, {log.author: max(last_seqs[log.author], log.last) for log in delta._logs})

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
        if log.author == self._current_author() and log.last > last_here:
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
            slot = self._table.slots_by_key[key][0]
            self._write(self._writes[slot.dot].key, None)
            return True

    def _write(self, key: K, value: Optional[bytes]) -> None:
        """Makes the next statement of this copy. None retracts."""
        author = self._current_author()
        dot = Dot(author, self._version.get(author, 0) + 1)
        slot = Slot(dot, self._next_stamp(), value is None, value)
        seen = self._seen_about(key)
        seen.pop(author, None)
        self._apply([KeyWrite(key, slot, seen)], {author: dot.seq})

    def _seen_about(self, key: K) -> dict[bytes, int]:
        """Returns the number of each author's last statement about `key`, replaced or not."""
        seen: dict[bytes, int] = {}
        for slot in self._table.slots_by_key.get(key, ()):
            for author, seq in [(slot.dot.author, slot.dot.seq), *self._writes[slot.dot].seen.items()]:
                seen[author] = max(seq, seen.get(author, 0))
        return seen

    def _next_stamp(self) -> Stamp:
        now_ms = 0 if self._clock is None else int(self._clock() * 1000)
        if now_ms > STAMP_MAX:
            raise ValueError(f"`clock` must return seconds since 1970, not {now_ms // 1000}")
        # After a peer has sent the last stamp, the deltas of this copy must still be valid.
        return min(next_stamp(now_ms, [self._stamp]), _LAST_STAMP)

    def _current_author(self) -> bytes:
        if self._pid != os.getpid():  # a fork has made two copies of this one
            self._become_new_author()
        return self._author

    def _become_new_author(self) -> None:
        self._pid = os.getpid()
        self._author = f"{self._name}#{os.urandom(AUTHOR_RANDOM_BYTES).hex()}".encode()

    # ---- the state

    def _apply(self, writes: Sequence[KeyWrite], version: Mapping[bytes, int]) -> set[K]:
        """Adds all of `writes` and advances to `version`, or changes nothing. Returns the keys that
        show differently. Ctrl-C or a time limit may end it at any line."""
        slots_before = {write.key: self._table.slots_by_key.get(write.key) for write in writes}
        version_before = {author: self._version.get(author) for author in version}
        stamp_before = self._stamp
        deleted: list[KeyWrite] = []
        try:
            for write in writes:
                self._store(write, deleted)
            self._version.update(version)
            return {key for key in slots_before if self._refresh(key)}
        except BaseException:
            self._stamp = stamp_before
            _restore(self._version, version_before)
            _restore(self._table.slots_by_key, slots_before)
            self._writes.reset(self._version, deleted)
            for key in slots_before:
                self._refresh(key)
            raise

    def _store(self, write: KeyWrite, deleted: list[KeyWrite]) -> None:
        self._writes.append(write)  # first, because the table asks for its past
        for replaced in self._table.add(write.key, write.slot):
            deleted.append(self._writes[replaced.dot])
            del self._writes[replaced.dot]
        self._stamp = max(self._stamp, write.slot.stamp)

    def _refresh(self, key: K) -> bool:
        """Reads the slots of a key again, and tells whether it shows differently."""
        before = self._shown.get(key)
        winner = newest(standing(self._table.slots_by_key.get(key, ()), self._writes), self._writes)
        if winner is None:
            self._shown.pop(key, None)
        else:
            self._shown[key] = winner.value
        return self._shown.get(key) != before


def _restore(target: dict[K, V], before: Mapping[K, Optional[V]]) -> None:
    for key, value in before.items():
        if value is None:
            target.pop(key, None)
        else:
            target[key] = value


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
        value: V = unpack_value(self._shown[key])
        return value

    def __setitem__(self, key: K, value: V) -> None:
        self._put(key, pack_value(value))

    def __delitem__(self, key: K) -> None:
        if not self._remove(key):
            raise KeyError(key)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({dict(self)!r})"
