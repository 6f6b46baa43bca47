"""Defines the statements that `publish` works out from what the namespace holds."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Optional

from nsync.core.charter.charter import Instance
from nsync.core.namespace.keys import (
    Key,
    Replica,
)
from nsync.core.namespace.names import core_key
from nsync.core.namespace.ops import OpContent
from nsync.store.transaction import Transaction


class NothingToState(Exception):
    """Says why a `Deferred` has no statements, although the caller expects some."""


class Deferred:
    """Stands for statements that `publish` works out, from what the namespace holds after the
    statements before them. Get it from functions such as `remove`."""

    def __setstate__(self, pickled: dict[str, Any]) -> None:
        vars(self).update({name: _with_core_keys(value) for name, value in pickled.items()})


def _with_core_keys(value: Any) -> Any:
    """Takes back what `keys.key_of` does to the keys in an old pickle. Other texts are no DIDs."""
    if type(value) is tuple:
        return tuple(map(_with_core_keys, value))
    return value if type(value) is str else core_key(value)


@dataclass(frozen=True)
class Recipe(Deferred):
    """Says how the statements of a `Deferred` are worked out."""

    make: Callable[..., Iterable[OpContent]]
    arguments: tuple[Any, ...]
    reads: Optional[tuple[Key, ...]] = ()
    """The keys on which the result depends, or None for any. A DID stands for all that names it."""

    def statements(self, tx: Transaction, me: Instance) -> Iterable[OpContent]:
        """Returns the statements. Raises NothingToState and ValueError."""
        return self.make(tx, me, *self.arguments)

    def __repr__(self) -> str:
        # This is part of `repeats.fingerprint`, which is stored.
        return f"Deferred({self.make.__name__.lstrip('_')}{self.arguments!r})"


@dataclass(frozen=True)
class ReplicaChange(Deferred):
    """Gives a replica a state. Without one, it removes the replica and its state."""

    replica: Replica
    state: Optional[str] = None


class Revocation(Recipe):
    """Revokes the grants to an instance in a scope, which are its `arguments`."""


class Closing(Recipe):
    """Closes the collection in its `arguments`, unless that is closed."""


class Republication(Recipe):
    """Makes the DID in its `arguments` PUBLIC, even if it is SUSPENDED."""
