"""Turns the filters of `rucio did list` into SQL (R9.2). All values are bound parameters.

A key is a column of Rucio's `dids`, else a key of the JSON metadata, else one of the open-data
document. docs/reference/records.md says where the answers differ from those of Rucio's own filter.

A column that Rucio gains in a later release is shared as a JSON key. `later_columns.HERE` names
those that this Rucio has. A value that fits such a column is stored in it, and any other in the
JSON metadata, so a filter must look at both.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any, Callable, NamedTuple, Union

from rucio.common.exception import DIDFilterSyntaxError, UnsupportedOperation
from rucio.db.sqla.constants import DIDType
from sqlalchemy import ColumnElement, Text, and_, cast, false, func, null, or_, select, true

from nsync.rucio_access.filters import json_keys
from nsync.rucio_access.filters.json_keys import COMPARE, values_of
from nsync.rucio_access.filters.parse import DATE_FORMS, Condition, Groups, parse, parse_arguments
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.tables.metadata import DID_META, DIDS, SHARED_COLUMNS
from nsync.rucio_access.tables.private_values import PRIVATE_COLUMNS, PrivateKeys
from nsync.store import schema
from nsync.store.records.rows import index_key
from nsync.store.sql.name_patterns import matches

__all__ = ["TYPES", "Groups", "parse", "parse_arguments", "refuse_private", "stored_column", "where", "where_record"]

TYPES = {
    "all": (DIDType.CONTAINER, DIDType.DATASET, DIDType.FILE),
    "collection": (DIDType.CONTAINER, DIDType.DATASET),
    "container": (DIDType.CONTAINER,),
    "dataset": (DIDType.DATASET,),
    "file": (DIDType.FILE,),
}

_REFUSED = {
    "account": "each instance has its own accounts",
    "scope": "name the scope in the pattern, as SCOPE:NAME",
    "did_type": "write type=dataset",
    "updated_at": "use created_at",
}
"""The columns that Rucio cannot filter by either, with what to do."""
_COLUMNS = {column.name for column in DIDS.c} - {"availability", "complete", "suppressed"}
"""The keys that mean a column. Rucio takes the other three as JSON keys."""
_OF_RECORDS = ("name", "length", "bytes", "created_at")
"""The columns of `dids` that readers can filter by."""
_RECORD = schema.record.c

_Test = ColumnElement[bool]
Column = Callable[[str], ColumnElement[Any]]
"""Returns a column of `dids` as the user may filter by it."""


class _KeySources(NamedTuple):
    """Says where the values of keys are."""

    column: Column
    json: Callable[[str], ColumnElement[Any]]
    """Returns the list of values in the JSON metadata, or else in the document."""


def stored_column(key: str) -> ColumnElement[Any]:
    """Returns a column of `dids` as Rucio has it."""
    column: ColumnElement[Any] = DIDS.c[key]
    return column


def where(
    groups: Groups, type_: str, scope: Union[str, ColumnElement[str]], has_json: bool, column: Column = stored_column
) -> _Test:
    """Returns the SQL condition on the rows of one scope in Rucio's table `dids`.

    `type_` applies to each group that names none. `scope` is the name that all instances use.
    `has_json` tells whether Rucio keeps JSON in this database. Raises DIDFilterSyntaxError or
    UnsupportedOperation.
    """

    def json(key: str) -> ColumnElement[Any]:
        of_record = select(_in_record(key)).where(_RECORD.scope == scope, _RECORD.name == DIDS.c.name)
        own = select(values_of(DID_META.c.meta, key))
        own = own.where(DID_META.c.scope == DIDS.c.scope, DID_META.c.name == DIDS.c.name)
        shared = of_record.correlate(DIDS).scalar_subquery()
        return func.coalesce(own.correlate(DIDS).scalar_subquery(), shared) if has_json else shared

    return _any_of(groups, type_, _KeySources(column, json))


def where_record(groups: Groups, type_: str, column: Column = stored_column) -> _Test:
    """Returns the SQL condition on `schema.record`, joined with Rucio's table `dids`.

    It reads only what the federation shares, so no answer tells of a private or a local value.
    Raises DIDFilterSyntaxError or UnsupportedOperation.
    """
    return _any_of(groups, type_, _KeySources(partial(_record_column, column), _in_record))


def refuse_private(groups: Groups, private: PrivateKeys) -> None:
    """Raises DIDFilterSyntaxError if a guest filters by a key that never leaves. The answers would
    reveal its values."""
    for key in {condition.key for group in groups for condition in group} - {"type", *_OF_RECORDS}:
        if key in PRIVATE_COLUMNS & _COLUMNS or private.has(key) or private.has(key.partition(".")[0]):
            raise DIDFilterSyntaxError(f"this instance does not share {key}, so its guests cannot filter by it")


def _in_record(key: str) -> ColumnElement[Any]:
    """Returns the values of a key in a record's shared metadata, or else in its document.
    `document_keys` has the latter by their paths. `index_key` replaces a long path by a hash."""
    return func.coalesce(values_of(_RECORD.metadata, key), values_of(_RECORD.document_keys, index_key(key)))


def _record_column(column: Column, key: str) -> ColumnElement[Any]:
    """Returns what a column of `dids` has at the home of a record."""
    if key in _OF_RECORDS:
        return column(key)
    if key in later_columns.HERE:
        # A record has it only as a JSON key, of any type. For a NULL column, `_meets` looks there.
        return cast(null(), DIDS.c[key].type)
    if key not in SHARED_COLUMNS:
        others = ", ".join(_OF_RECORDS)
        raise DIDFilterSyntaxError(f"records cannot be filtered by {key}; use {others}, or a key of their metadata")
    text = json_keys.text_of(_RECORD.metadata, key)
    if _kind(key) is bool:  # a flag is shared only if it is true
        return text.is_not(None)
    return json_keys.as_number(text) if _kind(key) is int else text


def _any_of(groups: Groups, type_: str, keys: _KeySources) -> _Test:
    return or_(*(_all_of(group, type_, keys) for group in groups or [()]))


def _all_of(group: tuple[Condition, ...], type_: str, keys: _KeySources) -> _Test:
    types = [condition for condition in group if condition.key == "type"] or [Condition("type", "=", type_)]
    return and_(*map(_is_of_type, types), *(_meets(condition, keys) for condition in group if condition.key != "type"))


def _is_of_type(condition: Condition) -> _Test:
    type_name = condition.text.lower()
    if type_name not in TYPES or condition.operator != "=":
        raise UnsupportedOperation(f"{type_name[:80]!r} is not a valid type; write type= and one of {', '.join(TYPES)}")
    return true() if type_name == "all" else DIDS.c.did_type.in_(TYPES[type_name])


def _meets(condition: Condition, keys: _KeySources) -> _Test:
    """Returns the SQL for one condition. As in Rucio, `!=` finds a DID whose column is empty, but
    none that lacks a JSON key, and `*` alone finds every DID."""
    key, is_denied = condition.key, condition.operator == "!="
    if key in _REFUSED:
        raise DIDFilterSyntaxError(f"{key} is not a valid filter; {_REFUSED[key]}")
    if condition.pattern == "*":
        return true()
    asked = condition._replace(operator="=") if is_denied else condition
    values = keys.json(key)
    if key not in _COLUMNS:
        is_met = ~json_keys.has_any(values) if asked.is_none else json_keys.meets(values, asked)
        return and_(json_keys.has_any(values), ~is_met) if is_denied else is_met
    column = keys.column(key)
    is_met = column.is_(None) if asked.is_none else and_(column.is_not(None), _column_meets(column, asked))
    if key in SHARED_COLUMNS and not asked.is_none:  # a document can have a key of the same name, such as version
        is_met = or_(is_met, and_(column.is_(None), json_keys.meets(values, asked)))
    elif key in later_columns.HERE:  # the filter asks for no value, so the JSON must have none either
        is_met = and_(is_met, ~json_keys.has_any(values))
    return ~is_met if is_denied else is_met


def _column_meets(column: ColumnElement[Any], condition: Condition) -> _Test:
    """Returns the SQL that compares a column by its type. Raises DIDFilterSyntaxError for a value
    of another type."""
    kind, compare = _kind(condition.key), COMPARE[condition.operator]
    if condition.key == "guid":
        return compare(column, _guid(condition))
    if condition.pattern is not None and kind in (str, int):
        return matches(column if kind is str else cast(column, Text), condition.pattern)
    if kind is str:
        return compare(column, condition.text)
    if kind is int and condition.number is not None:
        return compare(column, json_keys.number(condition.number))
    if kind is datetime and condition.period is not None:
        return json_keys.within(column, condition.operator, *condition.period)
    flag = {"1": True, "0": False}.get(condition.text, condition.flag)
    if kind is bool and flag is not None and condition.operator == "=":
        return column == (true() if flag else false())
    raise DIDFilterSyntaxError(
        f"{condition.text[:80]!r} is not a valid value for {condition.key}; write {_FORMS[kind]}"
    )


def _guid(condition: Condition) -> str:
    digits = condition.text.replace("-", "").lower()
    if not re.fullmatch("[0-9a-f]{32}", digits):
        raise DIDFilterSyntaxError(
            f"{condition.text[:80]!r} is not a valid value for guid; write its 32 hexadecimal digits"
        )
    return digits


def _kind(key: str) -> type[Any]:
    return str if key == "guid" else DIDS.c[key].type.python_type


_FORMS: Mapping[type[Any], str] = {
    int: "a number, such as 3000 or 1e9",
    bool: "=true or =false",
    datetime: f"a date, such as {DATE_FORMS}",
}
