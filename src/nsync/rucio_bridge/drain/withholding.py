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
from nsync.core.namespace.keys import Attribute, Did, Fact, Key
from nsync.core.namespace.ops import OP_BYTES_MAX, Assert, Statement
from nsync.errors import RejectedSegment
from nsync.store import withheld
from nsync.store.withheld import Withheld

LOG = logging.getLogger(__name__)

WARNINGS_MAX = 10
"""How many withheld things one drain names in the log."""


def refusal(statement: Statement) -> Optional[Withheld]:
    """Says why no peer would accept a statement; None if they do, if need be as a large value."""
    key = statement.key
    try:
        keys.check_key(tuple(key))
    except RejectedSegment as error:
        if isinstance(key, Attribute) and len(key.field) > keys.FIELD_CHARS_MAX:
            most = keys.FIELD_CHARS_MAX - len(fields.JSON_PREFIX)
            return withheld_for(key, withheld.NAME, f"keys of up to {most} characters are shared")
        return withheld_for(key, withheld.NAME, str(error))
    if not isinstance(statement, Assert) or (reason := _why_not_small(statement)) is None:
        return None
    if isinstance(key, Did) and isinstance(one := statement.value, fields.Identity) and one.type == fields.FILE:
        size = "not known" if one.size is None else one.size
        return withheld_for(key, withheld.SIZE, f"its size is {size}, and files of 0 to 2^50 bytes are shared")
    if isinstance(key, Attribute) and large_values.can_be_large(key.field):
        as_large = large_values.value_problem(key.field, statement.value)
        if as_large is None:
            return None
        reason = reason if key.field in large_values.TEXT_COLUMNS else as_large
    return withheld_for(key, withheld.VALUE, reason)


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
    return Withheld(keys.fact_of(key), shown(key.field) if isinstance(key, Attribute) else "", code, reason)


def beyond_the_limit(was: Optional[DidEntry], changed: Mapping[str, Any]) -> set[str]:
    """Returns those of the `changed` metadata that the DID has no room for. What is shared already
    keeps its room, then come the columns, and then the shorter values."""
    sizes = {field: len(codec.pack((field, value))) for field, value in (was.meta if was is not None else ())}
    wanted = {
        field: 0 if value is None else len(codec.pack((field, value)))
        for field, value in changed.items()
        if field in fields.METADATA or field.startswith(fields.JSON_PREFIX)
    }

    def turn(field: str) -> tuple[Any, ...]:
        return wanted[field] > sizes.get(field, 0), field not in fields.METADATA, wanted[field], field

    count, total, refused = len(sizes), sum(sizes.values()), set()
    for field in sorted(wanted, key=turn):
        more, grows = (1 if wanted[field] else 0) - (1 if field in sizes else 0), wanted[field] - sizes.get(field, 0)
        if grows > 0 and (count + more > META_FIELDS_MAX or total + grows > META_BYTES_MAX):
            refused.add(field)
        else:
            count, total = count + more, total + grows
    return refused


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

    def replace(self, facts: Collection[Fact], found: Collection[Withheld] = ()) -> None:
        """Stores `found` as all that is withheld of `facts`. Warns of what is new."""
        before = withheld.of(self._connection, facts) if self.codes else []
        before = [row for row in before if row.code != withheld.TOO_MANY]
        if set(before) == set(found):
            return
        withheld.forget(self._connection, {withheld_value.fact for withheld_value in before})
        withheld.add(self._connection, dict.fromkeys(found))
        for withheld_value in sorted(set(found).difference(before), key=str)[: max(0, WARNINGS_MAX - self._warnings)]:
            self._warnings += 1
            LOG.warning(
                "withheld, so others do not get it: %s; %s. 'nsync did withheld' lists all",
                withheld_value,
                withheld_value.fix,
            )
