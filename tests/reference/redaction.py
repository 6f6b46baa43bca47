"""Says which values a redaction may remove, and what a federation shows afterwards (R5.10).

It reads the segments as they were signed, so it is a federation that has redacted nothing. Each
value of a test has a mark of its own, by which it is also found in tables.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, fact_of
from tests.reference.catalogue import Catalogue
from tests.reference.world import History, statements_in


def marks_in(value: object) -> set[str]:
    """Returns the marks in a value, or in rows. A search index has them in lower case."""
    return set(re.findall(r"MARK\d+X", repr(value).upper()))


def old_marks(history: History, dids: Collection[Did]) -> set[str]:
    """Returns the marks of all statements about `dids`, whoever has made them, except those that
    are in effect for a DID that is shown."""
    catalogue, stated, in_effect = Catalogue(history), set(), set()
    for node in history.nodes.values():
        stated |= marks_in([said.slot.value for said in statements_in(node) if fact_of(said.key) in dids])
    for did in catalogue.shown.keys() & dids:
        for field in catalogue._stated_fields(did):
            if not field.startswith(fields.LARGE_PREFIX):
                in_effect |= marks_in([slot.value for slot in catalogue._current(Attribute(did, field))])
    return stated - in_effect


def shown_after(history: History, redacted: set[str]) -> dict[Fact, dict[str, Any]]:
    """Returns what is shown without a redaction, with the empty object for each redacted value."""

    def without(value: Any) -> Any:
        return "{}" if marks_in(value) & redacted else value

    shown = Catalogue(history).shown
    for fact, entry in shown.items():
        if isinstance(fact, Did):
            entry[fields.OPENDATA_META] = without(entry[fields.OPENDATA_META])
            entry["meta"] = tuple((field, without(value)) for field, value in entry["meta"])
    return shown
