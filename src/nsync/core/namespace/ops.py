"""Encodes and decodes ops, the numbered entries of a log. An op contains statements, a grant or a
revocation (R3.1, R3.2, R5.2).

An op can carry several statements, so that a file comes with its identity, first parent and first
replica at the cost of one dot. Each statement is judged alone. On the wire, statements are `(1,
statement, …)` with `(key, value)` for an Assert and `(key,)` for a Retract. Grants and revocations
are ops of their own. An op of a kind that this version does not know is stored and forwarded, and
has no effect here (R4.2).

A sheet is written instead of many ops, one for each file in it (namespace.sheets).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain
from typing import Any, NamedTuple, Optional, Union

from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import check_text, require
from nsync.core.namespace.keys import NAME_CHARS_MAX, SCOPE_CHARS_MAX, Key, Wire, check_key, to_wire, typed_key
from nsync.core.namespace.sheets import SHEET_BYTES_MAX, SHEET_KIND, check_sheet, read_sheet
from nsync.crdt.clock import STAMP_MAX
from nsync.errors import RejectedSegment

OP_BYTES_MAX = 1 << 16
"""How many bytes an op may have. Most have a few hundred, and this limit lies well below that
of a segment."""
STATEMENTS_MAX = 64
HASH_BYTES = 16
SEQ_MAX = 1 << 62

STATEMENTS_KIND = 1
ACKNOWLEDGE_KIND = 2
"""The kind of an op without content. A home publishes it so that its log has the statements
of grantees in its past (R5.6)."""
GRANT_KIND = 3
REVOKE_KIND = 4

VERBS = ("attach", "close", "create", "download", "meta", "publish", "query", "remove", "replica", "suspend", "upload")
"""The verbs that a grant can allow (R5.2)."""


class Assert(NamedTuple):
    """States that `key` has `value`."""

    key: Key
    """The fact or field that the statement is about."""
    value: Any
    """The value to set. Its type depends on the key."""


class Retract(NamedTuple):
    """Retracts what was stated about `key`."""

    key: Key
    """The fact or field to retract."""


class Grant(NamedTuple):
    """Lets the instance `to` use `verbs` in `scope`, on names that begin with `prefix` (R5.2). Only
    the home of the scope can make it.

    No grant ends by itself at `not_after_ms`. That time tells the home when to revoke it, and
    servers when to refuse.
    """

    to: str
    """The name of the instance that receives the grant."""
    scope: str
    """The scope in which the grant applies."""
    prefix: str
    """The beginning of the names that it covers; empty for the whole scope."""
    verbs: tuple[str, ...]
    """The allowed verbs, sorted."""
    not_after_ms: Optional[int]
    """The expiry time in milliseconds since 1970; None if there is none."""


class Revoke(NamedTuple):
    """Takes back the grant that is entry `seq` of the home's log, in the segment with this hash.

    The number alone is not enough, since a log may have branches (R4.5).
    """

    segment: bytes
    seq: int


Statement = Union[Assert, Retract]
"""A statement about one key."""
OpContent = Union[Assert, Retract, Grant, Revoke]
"""Everything that an op can contain."""


def encode_op(statements: Iterable[Statement]) -> bytes:
    """Returns the canonical bytes of an op with `statements`. Raises RejectedSegment if no peer
    would accept it."""
    plain = ((to_wire(s.key), _plain(s.value)) if isinstance(s, Assert) else (to_wire(s.key),) for s in statements)
    return _checked((STATEMENTS_KIND, *plain))


def encode_grant(grant: Grant) -> bytes:
    """Returns the canonical bytes of the op that makes `grant`. Raises RejectedSegment if no peer
    would accept it."""
    return _checked((GRANT_KIND, *grant))


def encode_revoke(revoke: Revoke) -> bytes:
    """Returns the canonical bytes of the op that takes back a grant. Raises RejectedSegment if no
    peer would accept it."""
    return _checked((REVOKE_KIND, *revoke))


ACKNOWLEDGE = codec.encode((ACKNOWLEDGE_KIND,))


_SHEET_BEGINS = bytes([SHEET_KIND])
"""The second byte of a sheet."""


def is_sheet(raw: bytes) -> bool:
    """Tells whether these bytes stand for the ops of many files."""
    return raw[1:2] == _SHEET_BEGINS


def count_ops(raw: bytes) -> int:
    """Returns how many numbers of the log these bytes take: one for an op, and for a sheet one for
    each file."""
    if raw[1:2] != _SHEET_BEGINS:  # without a call, since it runs for every op
        return 1
    length = {b"\xcc": 1, b"\xcd": 2}.get(raw[2:3])  # the forms of larger numbers in msgpack
    return int.from_bytes(raw[2:3] if length is None else raw[3 : 3 + length], "big")


def numbered(ops: Sequence[bytes], first: int, count: int) -> Iterator[tuple[int, bytes]]:
    """Returns the ops of a segment that takes `count` numbers from `first` on, each with its
    number. A sheet comes with the number of its first file."""
    return enumerate(ops, first) if count == len(ops) else zip(accumulate(map(count_ops, ops), initial=first), ops)


def decode_ops(raw: bytes) -> Sequence[tuple[OpContent, ...]]:
    """Returns what each op contains that these bytes stand for: nothing if its kind is not known
    here. Raises RejectedSegment."""
    op = checked_op(raw)
    if op[0] != SHEET_KIND:
        return (_content(op),)
    sheet = read_sheet(op)
    return [_content((STATEMENTS_KIND, *sheet.statements(index).items())) for index in range(len(sheet.names))]


def decode_op(raw: bytes) -> tuple[OpContent, ...]:
    """Returns all that these bytes contain, for callers that do not ask for numbers. Raises
    RejectedSegment."""
    return tuple(chain.from_iterable(decode_ops(raw)))


def _content(op: Wire) -> tuple[OpContent, ...]:
    if op[0] == STATEMENTS_KIND:
        return tuple(
            Retract(typed_key(statement[0]))
            if len(statement) == 1
            else Assert(typed_key(statement[0]), fields.typed(statement[0], statement[1]))
            for statement in op[1:]
        )
    if op[0] == GRANT_KIND:
        return (Grant._make(op[1:]),)
    return (Revoke._make(op[1:]),) if op[0] == REVOKE_KIND else ()


def checked_op(raw: bytes) -> Wire:
    """Returns the op in `raw` as plain tuples, fully checked: its kind, then `(key, value)` or
    `(key,)` for each statement.

    This is for callers that need no objects. `typed_key` makes a key of a wire key, and
    `key_bytes`, `anchor_of` and `scope_of` accept a wire key. Raises RejectedSegment.
    """
    most = SHEET_BYTES_MAX if is_sheet(raw) else OP_BYTES_MAX
    if len(raw) > most:
        raise RejectedSegment(f"an op has {len(raw)} bytes; at most {most} are allowed")
    op: Wire = codec.unpack(raw, "op")
    if type(op) is not tuple or not op or type(op[0]) is not int or op[0] < 1:
        codec.check(op, "op")
        raise RejectedSegment("an op is an array that begins with its kind")
    check = _KINDS.get(op[0])
    if check is None:
        codec.check(op, "op")
    else:
        check(op)
    return op


def stored_op(raw: bytes) -> Wire:
    """Returns an op as plain tuples, without the checks: `checked_op` made them before it was
    stored."""
    op: Wire = codec.load(raw)
    return op


def _statements(op: Wire) -> None:
    if not 1 < len(op) <= STATEMENTS_MAX + 1:
        raise RejectedSegment(f"an op has {len(op) - 1} statements; 1 to {STATEMENTS_MAX} are allowed")
    for statement in op[1:]:
        if type(statement) is not tuple or len(statement) not in (1, 2):
            raise RejectedSegment("a statement is (key, value) or (key,)")
        check_key(statement[0])
        if len(statement) == 2:
            fields.check_value(statement[0], statement[1])
    if len(op) > 2 and len({statement[0] for statement in op[1:]}) != len(op) - 1:
        raise RejectedSegment("an op says two things about one key")


def _grant(op: Wire) -> None:
    require(len(op) == 6, op, "a grant (3, to, scope, prefix, verbs, not after)")
    _, to, scope, prefix, verbs, not_after_ms = op
    check_text(to, "instance", SCOPE_CHARS_MAX)
    check_text(scope, "scope", SCOPE_CHARS_MAX)
    if prefix != "":
        check_text(prefix, "prefix", NAME_CHARS_MAX)
    are_verbs = type(verbs) is tuple and all(type(verb) is str and verb in VERBS for verb in verbs)
    require(are_verbs and len(verbs) > 0 and list(verbs) == sorted(set(verbs)), verbs, "a sorted array of verbs")
    is_time = not_after_ms is None or (type(not_after_ms) is int and 0 <= not_after_ms <= STAMP_MAX)
    require(is_time, not_after_ms, f"an end of a grant: null or 0 to {STAMP_MAX} ms")


def _revoke(op: Wire) -> None:
    require(len(op) == 3, op, "a revocation (4, segment, seq)")
    require(type(op[1]) is bytes and len(op[1]) == HASH_BYTES, op[1], f"the hash of a segment, {HASH_BYTES} bytes")
    require(type(op[2]) is int and 1 <= op[2] <= SEQ_MAX, op[2], "a sequence number")


_KINDS = {STATEMENTS_KIND: _statements, GRANT_KIND: _grant, REVOKE_KIND: _revoke, SHEET_KIND: check_sheet}


def _checked(op: Wire) -> bytes:
    raw = codec.encode(op)
    checked_op(raw)
    return raw


def _plain(value: Any) -> Any:
    """Turns named tuples into plain ones, because the codec takes no subclass."""
    return tuple(_plain(item) for item in value) if isinstance(value, tuple) else value
