"""Defines keys and statements as programs see them, and converts between these and `keys`.

The core's keys are their own wire form, and begin with a tag. These have none, and a DID is its
text. So a program finds the name that it has asked about in the answer. Only the library converts:
`core_key` on the way in, and `public_key` on the way out.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Union, final

from nsync.core.namespace import fields, keys, ops


def _by_scope_and_name(compare: Callable[[Any, Any], bool]) -> Any:
    return lambda one, other: compare(one._key, other._key) if isinstance(other, Did) else NotImplemented


@final
class Did(str):
    """Names a file, dataset or container. It is the string "scope:name", and also equals a dict
    with this "scope" and "name". As a key, its value is the `Identity`.

    Among each other, DIDs sort by scope and then by name, as `Namespace.dids` lists them.
    """

    __slots__ = ("_key",)
    _key: keys.Did

    def __new__(cls, scope: str, name: str) -> Did:
        did = str.__new__(cls, f"{scope}:{name}")
        did._key = tuple.__new__(keys.Did, (fields.DID, scope, name))  # without a call: each statement makes one
        return did

    @property
    def scope(self) -> str:
        """Returns the scope, such as `atlas.open`."""
        return self._key.scope

    @property
    def name(self) -> str:
        """Returns the name within the scope."""
        return self._key.name

    @property
    def names(self) -> tuple[str, str]:
        """Returns the scope and the name."""
        return self._key.names

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            return str.__eq__(self, other)
        return isinstance(other, Mapping) and self.names == (other.get("scope"), other.get("name"))

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__
    # As texts, atlas.open:a would come before atlas:b.
    __lt__, __le__, __gt__, __ge__ = map(_by_scope_and_name, (operator.lt, operator.le, operator.gt, operator.ge))

    def __reduce__(self) -> tuple[type[Did], tuple[str, str]]:
        return Did, self.names


class Scope(NamedTuple):
    """The key which says that a scope exists."""

    scope: str

    def __str__(self) -> str:
        return str(core_key(self))


class Attachment(NamedTuple):
    """The key which says that `child` is in `parent`."""

    parent: Did
    child: Did

    def __str__(self) -> str:
        return str(core_key(self))


class Constituent(NamedTuple):
    """The key which says that the file `child` is in the file `archive`."""

    archive: Did
    child: Did

    def __str__(self) -> str:
        return str(core_key(self))


class Rse(NamedTuple):
    """Names a storage element that an instance shares for reading."""

    instance: str
    """The name of the instance that owns the RSE."""
    rse: str
    """The name of the RSE at that instance."""

    def __str__(self) -> str:
        return str(core_key(self))


class Replica(NamedTuple):
    """The key which says that a file is available at an RSE. The value is its path below the prefix
    of the RSE's protocols."""

    did: Did
    rse: Rse

    def __str__(self) -> str:
        return str(core_key(self))


Fact = Union[Scope, Did, Attachment, Constituent, Rse, Replica]
"""Something that exists in the namespace, or does not."""


class Attribute(NamedTuple):
    """Names one field of a `Fact`, such as a DID or a replica."""

    fact: Fact
    field: str

    def __str__(self) -> str:
        return str(core_key(self))


Key = Union[Fact, Attribute]
"""What a statement is about: a `Fact`, such as a DID, or one of its fields."""


class Assert(NamedTuple):
    """A statement that `key` has `value`."""

    key: Key
    """What the statement is about: a `Fact`, such as a DID, or one of its fields."""
    value: Any
    """The value to set. Its type depends on the key."""


class Retract(NamedTuple):
    """A statement that removes what was published about `key`."""

    key: Key
    """The `Fact` to remove, or the field to unset."""


Statement = Union[Assert, Retract]
"""A statement about one key."""

_PUBLIC_KINDS: dict[type, Any] = {
    keys.Scope: Scope,
    keys.Attachment: Attachment,
    keys.Constituent: Constituent,
    keys.Rse: Rse,
    keys.Replica: Replica,
    keys.Attribute: Attribute,
}
"""The tuple for each class of the core, which has its fields as attributes."""

_TO_CORE: dict[type, Callable[[Any], keys.Key]] = {
    Did: operator.attrgetter("_key"),
    str: lambda text: keys.Did(*text.partition(":")[::2]),  # as a DID comes back from JSON
    Scope: lambda key: keys.Scope(key.scope),
    Attachment: lambda key: keys.Attachment(core_key(key.parent), core_key(key.child)),
    Constituent: lambda key: keys.Constituent(core_key(key.archive), core_key(key.child)),
    Rse: lambda key: keys.Rse(key.instance, key.rse),
    Replica: lambda key: keys.typed_key((fields.REPLICA, *core_key(key.did).names, key.rse.instance, key.rse.rse)),
    Attribute: lambda key: keys.Attribute(core_key(key.fact), key.field),
}


def public_did(key: keys.Did) -> Did:
    """Returns a DID of the core as programs see it."""
    return Did(key[1], key[2])


def public_key(key: Any) -> Any:
    """Returns a key of the core as programs see it. Any other value stays as it is."""
    if isinstance(key, keys.Did):
        return public_did(key)
    kind = _PUBLIC_KINDS.get(type(key))
    return key if kind is None else kind._make([public_key(getattr(key, part)) for part in kind._fields])


def core_key(key: Any) -> Any:
    """Returns the core's key for that of a program. Any other value stays as it is."""
    convert = _TO_CORE.get(type(key))
    return key if convert is None else convert(key)


def public_statement(statement: ops.Statement) -> Statement:
    """Returns a statement of the core as programs see it."""
    key = public_key(statement.key)
    return Assert(key, statement.value) if isinstance(statement, ops.Assert) else Retract(key)


def core_statement(statement: Union[Statement, ops.Statement]) -> ops.Statement:
    """Returns the core's statement for that of a program."""
    key = core_key(statement.key)
    return ops.Assert(key, statement.value) if isinstance(statement, (Assert, ops.Assert)) else ops.Retract(key)
