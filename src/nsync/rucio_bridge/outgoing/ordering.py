"""Puts the statements of one changeset into ops, in the order that the rules need.

A close or a reopening accepts the attachments that it has seen (R6.2). So the order decides what a
closed collection shows.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Iterator
from enum import IntEnum
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import Any, NamedTuple

import zstandard

from nsync.core.catalogue.opendata import UNIQUE_FIELDS
from nsync.core.namespace import codec, fields, keys, large_values
from nsync.core.namespace.keys import Attribute, Did, Key, did_of
from nsync.core.namespace.ops import STATEMENTS_MAX, Assert, Retract, Statement, encode_op
from nsync.errors import RejectedSegment
from nsync.rucio_bridge.outgoing.withholding import is_small
from nsync.store.catalogue.changes import MEMORY_BYTES
from nsync.store.catalogue.sizes import SMALL_BYTES
from nsync.store.sql.queries import chunks


class Phase(IntEnum):
    """Orders the statements of a changeset."""

    SCOPES_AND_RSES = 0
    PROTOCOLS = 1
    DIDS = 2
    """DIDs with their metadata, attachments and replicas."""
    CLOSES = 3
    OPEN_DATA = 4


_OF_FIELD = {
    fields.CLOSED: Phase.CLOSES,
    **dict.fromkeys((fields.OPENDATA, *UNIQUE_FIELDS, fields.OPENDATA_META), Phase.OPEN_DATA),
}


class _Spooled(NamedTuple):
    """Stands for a value in a `Spool`."""

    spool: Spool
    start: int
    length: int

    def read(self) -> Any:
        self.spool.file.seek(self.start)
        return codec.load(zstandard.decompress(self.spool.file.read(self.length)))


class Spool:
    """Keeps ops and long values until it is their turn: compressed, and beyond MEMORY_BYTES in a
    temporary file."""

    def __init__(self) -> None:
        self.file = SpooledTemporaryFile(MEMORY_BYTES)  # noqa: SIM115 - it lives as long as the spool
        weakref.finalize(self, self.file.close)

    def store_ops(self, ops: Iterable[bytes]) -> Iterator[bytes]:
        """Returns the same ops, which are read when the first is needed."""
        return chain.from_iterable(map(_Spooled.read, [self._store(tuple(ops))]))

    def store(self, statement: Statement) -> Statement:
        """Returns a statement that `ops_of` encodes like this one."""
        if isinstance(statement, Assert) and isinstance(statement.value, str) and len(statement.value) > SMALL_BYTES:
            return Assert(statement.key, self._store(statement.value))
        return statement

    def _store(self, value: Any) -> _Spooled:
        packed = zstandard.compress(codec.pack(value), 1)
        return _Spooled(self, self.file.seek(0, os.SEEK_END), self.file.write(packed))


def ops_of(statements: Iterable[Statement], of_files: Iterable[bytes] = ()) -> Iterator[bytes]:
    """Yields an op for each group of statements, and the ops `of_files` before the closes. Peers
    must accept each statement (`withholding`)."""
    groups: dict[tuple[Phase, Key], list[Statement]] = {}
    for statement in statements:
        groups.setdefault(group_of(statement.key), []).append(statement)

    file_ops = iter(of_files)  # an iterator, so they are yielded only once
    for phase, fact in sorted(groups, key=_order):
        if phase >= Phase.CLOSES:
            yield from file_ops  # a close accepts only the attachments that come before it
        yield from _encoded(list(map(_with_its_value, groups[phase, fact])))
    yield from file_ops


def _with_its_value(statement: Statement) -> Statement:
    if isinstance(statement, Assert) and isinstance(statement.value, _Spooled):
        return Assert(statement.key, statement.value.read())
    return statement


def _encoded(group: list[Statement]) -> Iterator[bytes]:
    """Yields the ops for one group. Statements that do not fit into one op get an op each."""
    for statements in chunks(group, STATEMENTS_MAX):
        try:
            yield encode_op(statements)
        except RejectedSegment:  # too large together, or one of them is a large value
            for statement in statements:
                yield from (encode_op([part]) for part in _in_parts(statement))


def _order(group: tuple[Phase, Key]) -> tuple[Phase, bytes, Phase]:
    """Puts the open data of a DID right after its close. A large changeset is derived in parts, and
    so both are in the same one."""
    phase, fact = group
    return Phase.CLOSES if phase == Phase.OPEN_DATA else phase, keys.key_bytes(fact), phase


def _in_parts(statement: Statement) -> list[Statement]:
    """Returns the statements that carry a large value (R3.8), or else just `statement`."""
    key = statement.key
    if isinstance(statement, Retract) or not isinstance(key, Attribute) or is_small(statement):
        return [statement]
    return large_values.statements(did_of(key.fact), key.field, statement.value)


def group_of(key: Key) -> tuple[Phase, Key]:
    """Returns the phase in which a key is stated, and the fact with which it is grouped.
    Attachments and replicas are grouped with their child."""
    anchor = keys.anchor_of(key)
    if isinstance(anchor, Did):
        return _OF_FIELD.get(key.field, Phase.DIDS) if isinstance(key, Attribute) else Phase.DIDS, anchor
    return Phase.PROTOCOLS if isinstance(key, Attribute) else Phase.SCOPES_AND_RSES, anchor
