"""Defines keys: the facts and attributes that statements are about (R3.1).

A key is its own wire form: a tuple of a tag and the names after it. So keys of different kinds are
never equal (the DID cms:DISK is not the RSE DISK of cms), and keys are compared, hashed and encoded
as fast as any tuple. A plain tuple with the same parts is equal to the key. The bytes begin with
the tag, so that keys of one kind lie together.

Names are checked here only for what could harm any reader: length and control characters. Whether a
name fits a given Rucio is decided by the bridge there, which parks what does not fit. `fields` has
the values that a key can have.
"""

from __future__ import annotations

from importlib import import_module
from operator import itemgetter
from typing import Any, Optional, Union

from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import ADLER32_BYTES as ADLER32_BYTES
from nsync.core.namespace.fields import ATTRIBUTES as ATTRIBUTES
from nsync.core.namespace.fields import BYTES_MAX as BYTES_MAX
from nsync.core.namespace.fields import CLOSED as CLOSED
from nsync.core.namespace.fields import CONTAINER as CONTAINER
from nsync.core.namespace.fields import DATASET as DATASET
from nsync.core.namespace.fields import DOI as DOI
from nsync.core.namespace.fields import FILE as FILE
from nsync.core.namespace.fields import MD5_BYTES as MD5_BYTES
from nsync.core.namespace.fields import NAME_CHARS_MAX as NAME_CHARS_MAX
from nsync.core.namespace.fields import OPENDATA as OPENDATA
from nsync.core.namespace.fields import PROTOCOLS as PROTOCOLS
from nsync.core.namespace.fields import PUBLIC as PUBLIC
from nsync.core.namespace.fields import SUSPENDED as SUSPENDED
from nsync.core.namespace.fields import Identity as Identity
from nsync.core.namespace.fields import Protocol as Protocol
from nsync.core.namespace.fields import check_text, show
from nsync.errors import RejectedSegment

SCOPE_CHARS_MAX = 255
FIELD_CHARS_MAX = 260
"""How long the name of a field may be: the prefix of JSON metadata, and a key of 255
characters."""

Wire = tuple[Any, ...]
"""Stands for a key or a statement as plain tuples, as the codec returns it."""


_new = tuple.__new__
"""Makes a key from its wire form, in half the time that the call of its class takes."""


def _part(index: Union[int, slice]) -> Any:
    return property(itemgetter(index))


class _Key(Wire):
    __slots__ = ()
    tag: int = _part(0)
    """The kind of the key, such as `fields.DID`."""
    names: tuple[Any, ...] = _part(slice(1, None))
    """All that follows the tag, as a plain tuple. For a DID, this is its scope and its name."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}{self.names}"

    def __reduce__(self) -> Any:
        return typed_key, (tuple(self),)


class Scope(_Key):
    """States that a scope exists."""

    __slots__ = ()
    scope: str = _part(1)

    def __new__(cls, scope: str) -> Scope:
        return _new(cls, (fields.SCOPE, scope))

    def __str__(self) -> str:
        return f"scope {self.scope}"


class Did(_Key):
    """States that a file, dataset or container exists. The value is its Identity."""

    __slots__ = ()
    scope: str = _part(1)
    """The scope, such as `atlas.open`."""
    name: str = _part(2)
    """The name within the scope."""

    def __new__(cls, scope: str, name: str) -> Did:
        return _new(cls, (fields.DID, scope, name))

    def __str__(self) -> str:
        return f"{self.scope}:{self.name}"


class Attachment(_Key):
    """States that `child` is in `parent`."""

    __slots__ = ()
    parent_names: tuple[Any, ...] = _part(slice(1, 3))
    """The same as `parent.names`, but faster."""
    child_scope: str = _part(3)
    """The same as `child.scope`, but faster."""

    def __new__(cls, parent: Did, child: Did) -> Attachment:
        return _new(cls, (fields.ATTACHMENT, *parent[1:], *child[1:]))

    @property
    def parent(self) -> Did:
        return _new(Did, (fields.DID, self[1], self[2]))

    @property
    def child(self) -> Did:
        return _new(Did, (fields.DID, self[3], self[4]))

    def __str__(self) -> str:
        return f"{self.child} in {self.parent}"


class Constituent(_Key):
    """States that the file `child` is in the file `archive`. Its size and checksums are those of
    `child`."""

    __slots__ = ()
    parent_names: tuple[Any, ...] = _part(slice(1, 3))
    """The same as `archive.names`, but faster."""

    def __new__(cls, archive: Did, child: Did) -> Constituent:
        return _new(cls, (fields.CONSTITUENT, *archive[1:], *child[1:]))

    @property
    def archive(self) -> Did:
        return _new(Did, (fields.DID, self[1], self[2]))

    @property
    def child(self) -> Did:
        return _new(Did, (fields.DID, self[3], self[4]))

    def __str__(self) -> str:
        return f"{self.child} in archive {self.archive}"


class Rse(_Key):
    """States that `instance` shares its storage element `rse` for reading."""

    __slots__ = ()
    instance: str = _part(1)
    """The name of the instance that owns the RSE."""
    rse: str = _part(2)
    """The name of the RSE at that instance."""

    def __new__(cls, instance: str, rse: str) -> Rse:
        return _new(cls, (fields.RSE, instance, rse))

    def __str__(self) -> str:
        return f"RSE {self.rse} of {self.instance}"


class Replica(_Key):
    """States that a file is available at an RSE. The value is its path below the prefix of the
    RSE's protocols."""

    __slots__ = ()

    def __new__(cls, did: Did, rse: Rse) -> Replica:
        return _new(cls, (fields.REPLICA, *did[1:], *rse[1:]))

    @property
    def did(self) -> Did:
        return _new(Did, (fields.DID, self[1], self[2]))

    @property
    def rse(self) -> Rse:
        return _new(Rse, (fields.RSE, self[3], self[4]))

    def __str__(self) -> str:
        return f"replica of {self.did} at {self.rse}"


Fact = Union[Scope, Did, Attachment, Constituent, Rse, Replica]
"""Something that exists in the namespace, or does not."""


class Attribute(_Key):
    """Names one field of a fact."""

    __slots__ = ()
    field: str = _part(1)
    fact_tag: int = _part(2)

    def __new__(cls, fact: Fact, field: str) -> Attribute:
        return _new(cls, (fields.ATTRIBUTE, field, *fact))

    @property
    def fact(self) -> Fact:
        return typed_key(self[2:])  # type: ignore[return-value]  # an attribute of an attribute is no key

    def __str__(self) -> str:
        return f"{self.field} of {self.fact}"


Key = Union[Fact, Attribute]
"""What a statement is about: a fact, or one of its fields."""

_KINDS: dict[int, type] = {
    fields.SCOPE: Scope,
    fields.DID: Did,
    fields.ATTACHMENT: Attachment,
    fields.CONSTITUENT: Constituent,
    fields.RSE: Rse,
    fields.REPLICA: Replica,
    fields.ATTRIBUTE: Attribute,
}

_LIMITS: dict[int, tuple[int, ...]] = {
    fields.SCOPE: (SCOPE_CHARS_MAX,),
    fields.DID: (SCOPE_CHARS_MAX, NAME_CHARS_MAX),
    fields.ATTACHMENT: (SCOPE_CHARS_MAX, NAME_CHARS_MAX) * 2,
    fields.CONSTITUENT: (SCOPE_CHARS_MAX, NAME_CHARS_MAX) * 2,
    fields.RSE: (NAME_CHARS_MAX,) * 2,
    fields.REPLICA: (SCOPE_CHARS_MAX, NAME_CHARS_MAX) + (NAME_CHARS_MAX,) * 2,
}
"""How long each name of a fact may be, by kind of fact."""


def fact_of(key: Key) -> Fact:
    """Returns the fact that `key` is, or that it is an attribute of."""
    return key.fact if isinstance(key, Attribute) else key


def scope_of(key: Wire) -> Optional[str]:
    """Returns the scope whose home decides about `key`; None for RSEs, about which only their own
    instance decides (R3.1)."""
    tag, scope = key[2:4] if key[0] == fields.ATTRIBUTE else key[:2]
    return None if tag == fields.RSE else scope


def ends_of(key: Key) -> tuple[Union[Did, Rse], ...]:
    """Returns the DIDs and RSEs that an attachment, constituent or replica links, in Rucio by
    foreign keys; nothing for other keys."""
    if isinstance(key, Attachment):
        return (key.parent, key.child)
    if isinstance(key, Constituent):
        return (key.archive, key.child)
    return (key.did, key.rse) if isinstance(key, Replica) else ()


def did_of(fact: Wire) -> Did:
    """Returns the DID with which a fact begins: the DID itself, the parent of an attachment, the
    archive of a constituent, or the file of a replica. Scopes and RSEs have none."""
    return _new(Did, (fields.DID, fact[1], fact[2]))


def child_of(link: Wire) -> Did:
    """Returns the child of an attachment or a constituent."""
    return _new(Did, (fields.DID, link[3], link[4]))


def scopes_in(fact: Wire) -> tuple[str, ...]:
    """Returns all scopes that a fact names."""
    tag = fact[0]
    if tag == fields.ATTACHMENT or tag == fields.CONSTITUENT:
        return (fact[1], fact[3])
    return () if tag == fields.RSE else (fact[1],)


def anchor_of(key: Wire) -> Union[Did, Rse, Scope]:
    """Returns the DID, RSE or scope under which statements about `key` are indexed: for attachments
    and constituents the child, for replicas the file."""
    tag = key[0]
    if tag == fields.ATTACHMENT or tag == fields.CONSTITUENT:
        return _new(Did, (fields.DID, key[3], key[4]))
    if tag == fields.REPLICA:
        return _new(Did, (fields.DID, key[1], key[2]))
    return anchor_of(key[2:]) if tag == fields.ATTRIBUTE else _new(_KINDS[tag], key)


def to_wire(key: Key) -> Wire:
    """Returns the plain tuple that stands for `key` in canonical msgpack: the tag, then the
    names."""
    return tuple(key)


def from_wire(wire: Any) -> Key:
    """Returns the key that `to_wire` made `wire` from. Raises RejectedSegment."""
    check_key(wire)
    return typed_key(wire)


def typed_key(wire: Wire) -> Key:
    """Returns the key of a wire form that is already checked."""
    return _new(_KINDS[wire[0]], wire)


def key_of(wire: Wire) -> object:
    """Reads a key that a program has pickled with a release up to 0.9.0. Such pickles name this
    function, and their DIDs must equal those that the library returns now."""
    return import_module("nsync.core.namespace.names").public_key(typed_key(wire))  # `names` imports this module


def key_bytes(key: Wire) -> bytes:
    """Returns the canonical bytes of a key or its wire form. Keys are stored and compared by
    these."""
    return codec.pack(key)


def from_key_bytes(raw: bytes) -> Key:
    """Returns the key whose canonical bytes are `raw`. Raises RejectedSegment."""
    return from_wire(codec.unpack(raw, "key"))


def check_key(wire: Any) -> None:
    """Raises RejectedSegment unless `wire` is the wire form of a key. Checks the type of every
    part."""
    if type(wire) is tuple and len(wire) > 2 and type(wire[0]) is int and wire[0] == fields.ATTRIBUTE:
        check_text(wire[1], "field", FIELD_CHARS_MAX)
        wire = wire[2:]
    if type(wire) is not tuple or not wire or type(wire[0]) is not int or wire[0] not in _LIMITS:
        raise RejectedSegment(f"{show(wire)} is no key")
    limits = _LIMITS[wire[0]]
    if len(wire) != len(limits) + 1:
        raise RejectedSegment(f"{show(wire)} is no key: it needs {len(limits)} names")
    for name, limit in zip(wire[1:], limits):
        if type(name) is not str or not 0 < len(name) <= limit or not name.isprintable():  # saves a call for most names
            check_text(name, "name", limit)
