"""Finds the statements that no peer would accept or show, and lists them as withheld (R7.8).

Such a statement is not made. So what was shared before stays, and so does the row.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Optional

from sqlalchemy import Connection

from nsync.core.catalogue.dids import META_BYTES_MAX, META_FIELDS_MAX
from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import shown
from nsync.core.namespace import codec, fields, keys, large_values
from nsync.core.namespace.keys import Attribute, Constituent, Did, Fact, Key
from nsync.core.namespace.ops import OP_BYTES_MAX, Assert, Statement
from nsync.errors import RejectedSegment
from nsync.rucio_access.database import RucioTransaction
from nsync.store import withheld
from nsync.store.withheld import Withheld

LOG = logging.getLogger(__name__)

WARNINGS_MAX = 10
"""How many withheld things one drain names in the log."""


def refusal(statement: Statement) -> Optional[Withheld]:
    """Says why no peer would accept a statement; None if they do, if need be as a large value."""
    key = statement.key
    if (problem := _why_key_is_refused(key)) is not None:
        return withheld_for(key, withheld.NAME, problem)
    if not isinstance(statement, Assert) or (reason := _why_not_small(statement)) is None:
        return None

    value = statement.value
    if isinstance(key, Did) and isinstance(value, fields.Identity) and value.type == fields.FILE:
        size = "not known" if value.size is None else value.size
        return withheld_for(key, withheld.SIZE, f"its size is {size}, and files of 0 to 2^50 bytes are shared")
    if isinstance(key, Attribute) and large_values.can_be_large(key.field):
        why_not_large = large_values.value_problem(key.field, value)
        if why_not_large is None:
            return None
        if key.field not in large_values.TEXT_COLUMNS:
            reason = why_not_large
    return withheld_for(key, withheld.VALUE, reason)


def _why_key_is_refused(key: Key) -> Optional[str]:
    try:
        keys.check_key(tuple(key))
    except RejectedSegment as error:
        if isinstance(key, Attribute) and len(key.field) > keys.FIELD_CHARS_MAX:
            chars_max = keys.FIELD_CHARS_MAX - len(fields.JSON_PREFIX)  # users do not see the prefix
            return f"keys of up to {chars_max} characters are shared"
        return str(error)
    return None


def is_small(statement: Assert) -> bool:
    """Tells whether the value of a statement fits its own field."""
    return _why_not_small(statement) is None


def _why_not_small(statement: Assert) -> Optional[str]:
    value = statement.value
    if isinstance(value, tuple):
        raw = codec.pack(value)
        if len(raw) > OP_BYTES_MAX // 2:
            return f"it has {len(raw):,} bytes, and at most {OP_BYTES_MAX // 2:,} are shared"
        value = codec.load(raw)  # the checks take plain tuples
    try:
        fields.check_value(statement.key, value)
    except RejectedSegment as error:
        return str(error)
    return None


def withheld_for(key: Key, code: str, reason: str) -> Withheld:
    """Returns the row that lists `key` as withheld."""
    return Withheld(
        keys.fact_of(key), withheld.field_name(key.field) if isinstance(key, Attribute) else "", code, reason
    )


def as_forbidden(tx: RucioTransaction, did: Did, verb: str) -> Withheld:
    """Returns the row that lists a DID for which this instance lacks a permission."""
    code = withheld.NO_HOME if tx.charter.home(did.scope) is None else withheld.NO_GRANT
    return withheld_for(did, code, tx.catalogue.rulings.may(tx.me, did.scope, did.name, verb).reason)


def as_late(link: Fact) -> Withheld:
    """Returns the row that lists a link which waits for a close (R6.5)."""
    return withheld_for(link, withheld.REOPENED, "it was attached after the reopening of open data")


def as_withdrawn(fact: Fact) -> Withheld:
    """Returns the row that lists a fact which others lack because of a withdrawal."""
    rest = ", but the archive still offers its bytes" if isinstance(fact, Constituent) else ""
    return withheld_for(fact, withheld.WITHDRAWN, f"the operator has withdrawn it{rest}")


def beyond_the_limit(was: Optional[DidEntry], changed: Mapping[str, Any]) -> set[str]:
    """Returns those of the `changed` metadata that the DID has no room for. `was` is its entry so
    far, and the value None removes a field.

    What does not grow goes first, so it is always accepted and frees room. Then come the columns,
    and then the JSON keys, each with the shorter values first.
    """
    old_sizes = {} if was is None else {field: _size_of(field, value) for field, value in was.meta}
    new_sizes = {
        field: 0 if value is None else _size_of(field, value)
        for field, value in changed.items()
        if field in fields.METADATA or field.startswith(fields.JSON_PREFIX)
    }

    def priority(field: str) -> tuple[bool, bool, int, str]:
        grows, is_json = new_sizes[field] > old_sizes.get(field, 0), field not in fields.METADATA
        return grows, is_json, new_sizes[field], field

    field_count, total_bytes = len(old_sizes), sum(old_sizes.values())
    refused = set()
    for field in sorted(new_sizes, key=priority):
        growth = new_sizes[field] - old_sizes.get(field, 0)
        count_with_it = field_count
        if field in old_sizes:
            count_with_it -= 1
        if new_sizes[field]:
            count_with_it += 1
        if growth > 0 and (count_with_it > META_FIELDS_MAX or total_bytes + growth > META_BYTES_MAX):
            refused.add(field)
        else:
            field_count, total_bytes = count_with_it, total_bytes + growth
    return refused


def _size_of(field: str, value: Any) -> int:
    return len(codec.pack((field, value)))


RETYPED_REASON = "its name was first shared for a DID of another type, and keeps that type for ever"
LIMIT_REASON = f"a DID shares at most {META_FIELDS_MAX} metadata fields, with {META_BYTES_MAX:,} bytes in all"


def changed_content(did: Did, row: DidEntry, was: DidEntry) -> Iterable[Withheld]:
    """Lists the parts of an identity that a row has changed, added or lost (R3.6)."""
    for field, now, first in zip(("type", *fields.FILE_IDENTITY), row.identity, was.identity):
        if now != first:
            here, there = (shown(value) if value is not None else "none" for value in (now, first))
            reason = f"it is {here} here, and was {there} when it was first shared; a name keeps its content for ever"
            yield Withheld(did, field, withheld.CONTENT, reason)


class WithheldList:
    """Keeps the table of what is withheld up to date during one drain."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.codes = withheld.codes(connection)
        """The codes of what was withheld when the drain began."""
        self._warnings = 0

    def replace(self, facts: Collection[Fact], current: Collection[Withheld] = ()) -> None:
        """Stores `current` as all that is withheld of `facts`. Warns of what is new."""
        stored = withheld.of(self._connection, facts) if self.codes else []
        before = [row for row in stored if row.code != withheld.TOO_MANY]  # `publish_limit` maintains those
        if set(before) == set(current):
            return
        withheld.forget(self._connection, {row.fact for row in before})
        withheld.add(self._connection, dict.fromkeys(current))
        new_rows = sorted(set(current).difference(before), key=str)
        for row in new_rows[: max(0, WARNINGS_MAX - self._warnings)]:
            self._warnings += 1
            LOG.warning("withheld, so others do not get it: %s; %s. 'nsync did withheld' lists all", row, row.fix)
