"""Tells which verbs of a grant allow which statement (R5.2). One of these verbs is enough.

A Retract needs the verb of the Assert, or `remove`. Statements that only a home can make have no
verb.
"""

from __future__ import annotations

from typing import Any, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Key, Replica, fact_of
from nsync.core.namespace.large_values import DOCUMENT_FIELD

REMOVE = "remove"

VERB_SETS = {
    "read": ("download", "query"),
    "write": ("attach", "close", "create", "meta", "replica", "upload"),
    "publish": ("publish", "suspend"),
    "remove": (REMOVE,),
}
"""The sets of verbs that an operator can grant by one name."""
WRITING_VERBS = frozenset((*VERB_SETS["write"], *VERB_SETS["publish"], REMOVE)) - {"replica", "upload"}
"""The verbs that let an instance make statements about the DIDs of a scope."""

_OF_FACT: dict[type, str] = {Did: "create", Attachment: "attach", Constituent: "attach", Replica: "replica"}

_OF_FIELD = {
    fields.CLOSED: "close",
    fields.MONOTONIC: "close",
    fields.DOI: "publish",
    fields.RECORD: "publish",
    fields.OPENDATA_META: "publish",
    fields.STATE: "replica",
}


def verbs_for(key: Key, retract: bool, value: Any = None) -> tuple[str, ...]:
    """Returns the verbs of which one is enough to make the statement; none if only the home can
    make it."""
    verb = _verb(key, value)
    if verb is None:
        return ()
    return (verb, REMOVE) if retract else (verb,)


def _verb(key: Key, value: Any) -> Optional[str]:
    if not isinstance(key, Attribute):
        return _OF_FACT.get(type(key))
    if not isinstance(key.fact, (Did, Replica)):
        return None
    if key.field == fields.OPENDATA:
        return "suspend" if value == fields.SUSPENDED else "publish"
    if key.field in (fields.INVENTORY, fields.WITHDRAWN, fields.MIXED):
        return None
    return _OF_FIELD.get(fields.OPENDATA_META if key.field.startswith(DOCUMENT_FIELD) else key.field, "meta")


def needs_acknowledgement(key: Key, retract: bool, value: Any) -> bool:
    """Tells whether a grantee's statement waits until the home acknowledges it (R5.6): a retract, a
    close or a publication."""
    if retract:
        return True
    return closes(key, value) or (isinstance(key, Attribute) and (key.field, value) == (fields.OPENDATA, fields.PUBLIC))


def closes(key: Key, value: Any) -> bool:
    """Tells whether an Assert closes a collection."""
    return isinstance(key, Attribute) and key.field == fields.CLOSED and value is True


def name_for_prefix(key: Key) -> Optional[str]:
    """Returns the name that must begin with the prefix of a grant; None for a scope itself."""
    fact = fact_of(key)
    if isinstance(fact, Attachment):
        return fact.parent.name
    if isinstance(fact, Constituent):
        return fact.archive.name
    if isinstance(fact, Replica):
        return fact.did.name
    return fact.name if isinstance(fact, Did) else None
