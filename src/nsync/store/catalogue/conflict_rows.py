"""Turns conflicts into rows of `nsync_conflict`, and back. A row names its merge rule by a code.

The other texts of a row are for people, and no program reads them.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Row

from nsync.core.catalogue import collections, derive, dids, identity, large_fields, opendata, readings
from nsync.core.catalogue.entries import Conflict
from nsync.core.namespace import fields

CODES = {
    identity.RULE: "identity",
    readings.NEWEST_RULE: "newest",
    large_fields.RULE: "large-value",
    dids.META_RULE: "metadata-limit",
    collections.TYPES_RULE: "types",
    collections.MIXED_RULE: "mixed",
    collections.CYCLE_RULE: "cycle",
    collections.ATTACHABLE_RULE: "attachable",
    collections.CLOSED_RULE: "closed",
    derive.MARK_RULE: "mark",
    opendata.CLOSE_RULE: "close",
    opendata.REOPEN_RULE: "reopen",
    opendata.STATE_RULE: "state",
    opendata.UNIQUE_RULES[fields.DOI]: "doi",
    opendata.UNIQUE_RULES[fields.RECORD]: "record-id",
}
"""The stored code of each merge rule. Codes never change."""

_RULES = {code: rule for rule, code in CODES.items()}


def as_row(conflict: Conflict) -> Conflict:
    """Returns the values of the columns that are named like the fields of a conflict."""
    return conflict._replace(rule=CODES[conflict.rule])


def conflict_in(row: Row[Any]) -> Conflict:
    """Returns the conflict of a row."""
    stored = Conflict(*(getattr(row, name) for name in Conflict._fields))
    return stored._replace(rule=_RULES.get(stored.rule, stored.rule))
