"""Offers the observed-remove set and the last-writer-wins map as Python containers.

They check their arguments and take the lock. `state` has the rule of merging.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, MutableSet
from itertools import chain
from typing import Any, Callable, ClassVar, Generic, Optional, TypeVar, Union
from weakref import WeakValueDictionary

from nsync.crdt.delta import MAP, SET, Delta, contents_of, decode
from nsync.crdt.state import State, Values
from nsync.crdt.values import plain_key, plain_keys, read_value, stored_value, stored_values

K = TypeVar("K")
V = TypeVar("V")
C = TypeVar("C", bound="Mergeable[Any]")

_PRESENT = stored_value(None)

_copies: WeakValueDictionary[int, Mergeable[Any]] = WeakValueDictionary()
_forking = threading.local()


def _before_fork() -> None:
    """Ends the pending changes. Otherwise both processes would make them their own, and a removal
    by one would not undo the addition by the other. The locks stay held, so that the child gets no
    copy in the middle of another thread's write."""
    _forking.locks = []
    for reference in _copies.valuerefs():
        if (copy := reference()) is not None:
            copy._lock.acquire()
            _forking.locks.append(copy._lock)
            copy._state.commit()


def _after_fork() -> None:
    while _forking.locks:
        _forking.locks.pop().release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)


class Mergeable(Generic[K]):
    """One copy of a set or map, which exchanges deltas with other copies."""

    _KIND: ClassVar[str]

    def __init__(self, name: str, clock: Optional[Callable[[], float]]) -> None:
        str(name).encode()  # an author must be valid Unicode
        self._clock = clock
        self._lock = threading.Lock()
        self._state = State(name, clock or time.time)
        self._shown = self._state.shown  # it is read without the lock
        _copies[id(self)] = self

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
            return self._state.version()

    def delta(self, since: Optional[Mapping[str, int]] = None) -> Delta:
        """Returns what a copy with the version `since` lacks; by default, everything."""
        if since is None:
            since = {}
        if not _is_version(since):
            raise TypeError("`since` must be the `version` of a copy: a dict from authors to counts")
        with self._lock:
            return Delta(self._KIND, self._state.logs_since(since))

    def merge(self, other: Union[ORSet[K], LWWMap[K, Any], Delta, bytes]) -> set[K]:
        """Merges another copy, a delta, or its bytes. Returns the keys that show differently now.

        Raises MissingChanges for a delta that comes too early, ProtocolError for malformed bytes,
        and TypeError if a set meets a map. Nothing has changed then, nor after an interruption.
        """
        if isinstance(other, Mergeable):
            other = other.delta(since=self.version)
        if isinstance(other, (bytes, bytearray, memoryview)):
            kind, logs = decode(bytes(other))
        elif isinstance(other, Delta):
            kind, logs = contents_of(other)
        else:
            raise TypeError(f"merge takes another copy, a Delta or its bytes, not {type(other).__name__}")
        if kind != self._KIND:
            raise TypeError(f"a {kind} cannot be merged into a {self._KIND}")
        with self._lock:
            return self._state.merge(logs)

    def copy(self: C) -> C:
        """Returns a copy that knows the same, and changes independently."""
        twin = object.__new__(type(self))
        twin.__setstate__(self.__getstate__())
        return twin

    def __getstate__(self) -> tuple[Any, ...]:
        """Gives `pickle` and `copy` everything but the author."""
        return (self._state.name, self._clock, self.delta().to_bytes())

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        name, clock, delta = state
        Mergeable.__init__(self, name, clock)
        self.merge(delta)

    def _repr(self, content: object) -> str:
        name = f", name={self._state.name!r}" if self._state.name else ""
        return f"{type(self).__name__}({content!r}{name})"

    # ---- local changes

    def _write(self, values: Values) -> None:
        with self._lock:
            self._state.write(values)

    def _remove(self, key: K) -> bool:
        """Removes a key, and tells whether it was shown."""
        with self._lock:
            if key not in self._shown:
                return False
            self._state.remove(key if type(key) is str else self._stored_key(key))
            return True

    def _stored_key(self, key: K) -> Any:
        try:
            return plain_key(key)
        except TypeError:  # it is equal to a stored key and yet not plain, as 1.0 is to 1
            return next(shown for shown in self._shown if shown == key)

    def _remove_last(self) -> tuple[K, Any]:
        """Removes the last key, and returns it with its value. Raises KeyError if there is none."""
        with self._lock:
            return self._state.remove_last()


def _is_version(version: object) -> bool:
    if isinstance(version, Mergeable) or not isinstance(version, (dict, Mapping)):
        return False
    for author, last in version.items():  # noqa: SIM110, since a generator costs more than the check
        if not (isinstance(author, str) and type(last) is int and last >= 0):
            return False
    return True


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
        self._write({plain_key(value): _PRESENT})

    def discard(self, value: K) -> None:
        """Undoes the additions of an element that this copy knows, if there are any."""
        self._remove(value)

    def update(self, *iterables: Iterable[K]) -> None:
        """Adds all elements, as changes of this copy."""
        self._write(dict.fromkeys(plain_keys(list(chain(*iterables))), _PRESENT))

    def pop(self) -> K:
        """Removes an element, and returns it. Raises KeyError if there is none."""
        element, _ = self._remove_last()
        return element

    @classmethod
    def _from_iterable(cls, elements: Iterable[V]) -> set[V]:
        """Lets `|`, `&`, `-` and `^` return plain sets: their results have no history to merge."""
        return set(elements)

    def __repr__(self) -> str:
        return self._repr(list(self))


class LWWMap(Mergeable[K], MutableMapping[K, V]):
    """Is a dict whose copies merge. A value replaces those that its copy knew, and outlasts a
    concurrent deletion. Of concurrent values, that with the later timestamp wins.

    Timestamps follow `clock`, which returns seconds; by default, `time.time`. Keys and `name` are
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
        value: V = read_value(self._shown[key])
        return value

    def __setitem__(self, key: K, value: V) -> None:
        stored = stored_value(value)
        self._write({plain_key(key): stored})

    def __delitem__(self, key: K) -> None:
        if not self._remove(key):
            raise KeyError(key)

    def update(self, items: Any = (), /, **more: V) -> None:
        """Sets all items, which are given as for a dict, as changes of this copy."""
        given = dict(items, **more)
        self._write(dict(zip(plain_keys(list(given)), stored_values(list(given.values())))))

    def popitem(self) -> tuple[K, V]:
        """Removes a key, and returns it with its value. Raises KeyError if there is none."""
        key, value = self._remove_last()
        return key, read_value(value)

    def __repr__(self) -> str:
        return self._repr(dict(self))
