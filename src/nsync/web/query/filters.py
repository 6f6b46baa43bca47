"""Turns the filters of `rucio did list` into SQL (R9.2).

Rucio's own filters can name each attribute of its model, and its server evaluates them as Python.
Here, only the columns in `FILTERS` can be used, and all values are bound parameters.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Callable

from rucio.common.exception import DIDFilterSyntaxError, UnsupportedOperation
from rucio.common.utils import parse_did_filter_from_string_fe
from rucio.db.sqla.constants import DIDType
from sqlalchemy import BigInteger, Column, ColumnElement, and_, or_, true

from nsync.rucio_bridge.tables.metadata import COLUMNS, DIDS
from nsync.rucio_bridge.tables.private_values import PrivateKeys
from nsync.store.sql.name_patterns import matches

FILTER_CHARS_MAX, CONDITIONS_MAX = 4000, 20

TYPES = {
    "all": (DIDType.CONTAINER, DIDType.DATASET, DIDType.FILE),
    "collection": (DIDType.CONTAINER, DIDType.DATASET),
    "container": (DIDType.CONTAINER,),
    "dataset": (DIDType.DATASET,),
    "file": (DIDType.FILE,),
}
FILTERS = frozenset(("name", "length", "bytes", "created_at", *COLUMNS)) - {"guid", "transient"}
"""Holds the columns by which one can filter."""

Groups = Sequence[Mapping[str, str]]
"""Groups of conditions. A DID is found if it meets all conditions of one group."""

_COMPARE: dict[str, Callable[[Column[Any], Any], ColumnElement[bool]]] = {
    "": lambda column, value: column == value,
    "ne": lambda column, value: column != value,
    "gt": lambda column, value: column > value,
    "gte": lambda column, value: column >= value,
    "lt": lambda column, value: column < value,
    "lte": lambda column, value: column <= value,
}
_OLD = {"created_after": "created_at.gte", "created_before": "created_at.lte"}
_DATES = ("%Y-%m-%dT%H:%M:%S.%fZ", "%Y-%m-%dT%H:%M:%S", "%a, %d %b %Y %H:%M:%S %Z", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d")

_TEXT = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_CONDITION = rf"({_TEXT}): ({_TEXT}|[\w.+-]+)"
_GROUP = re.compile(rf"\{{(?:{_CONDITION}(?:, {_CONDITION})*)?\}}")


def parse(text: str) -> Groups:
    """Reads a filter as users write it: `datatype=AOD,run_number>=3000;campaign=mc16`. Raises
    DIDFilterSyntaxError."""
    _check_length(text)
    try:
        groups: Groups = parse_did_filter_from_string_fe(text, omit_name=True)[0]
    except UnboundLocalError as error:  # Rucio's answer to `1=run_number<2`
        raise DIDFilterSyntaxError(f"the filter {text!r} has an operator in a wrong place") from error
    return groups


def parse_arguments(arguments: Mapping[str, str]) -> Groups:
    """Reads the filter in a request of Rucio's client, which sends groups in Python's notation.

    Older clients send one group, with each condition as an argument of the URL. Raises
    DIDFilterSyntaxError.
    """
    text = arguments.get("filters")
    if text is None:
        return [{key: value for key, value in arguments.items() if key not in ("type", "limit", "long", "recursive")}]
    _check_length(text)
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    groups, end = [], 0
    while found := _GROUP.match(inner, end):
        pairs = re.findall(_CONDITION, found[0])
        groups.append({_unquoted(key): _unquoted(value) for key, value in pairs})
        end = found.end() + 2 * inner.startswith(", ", found.end())
    if end != len(inner):
        raise DIDFilterSyntaxError("the filter is no list of conditions")
    return groups


def where(groups: Groups, type_: str) -> ColumnElement[bool]:
    """Returns the SQL condition on Rucio's table `dids`. `type_` applies to each group that names
    none. Raises DIDFilterSyntaxError or UnsupportedOperation."""
    if sum(map(len, groups)) > CONDITIONS_MAX:
        raise DIDFilterSyntaxError(f"the filter has more than {CONDITIONS_MAX} conditions")
    return or_(*(_all_of(group, type_) for group in groups or [{}]))


def refuse_private(groups: Groups, private: PrivateKeys) -> None:
    """Raises DIDFilterSyntaxError if a guest filters by a column that never leaves. The answers
    would reveal its values."""
    for name in {key.partition(".")[0] for group in groups for key in group} & set(COLUMNS):
        if private.has(name):
            raise DIDFilterSyntaxError(f"this instance does not share {name}, so its guests cannot filter by it")


def _check_length(text: str) -> None:
    if len(text) > FILTER_CHARS_MAX:
        raise DIDFilterSyntaxError(f"the filter has {len(text)} characters; at most {FILTER_CHARS_MAX} are allowed")


def _unquoted(literal: str) -> str:
    return re.sub(r"\\(.)", r"\1", literal[1:-1]) if literal[0] in "'\"" else literal


def _all_of(conditions: Mapping[str, str], type_: str) -> ColumnElement[bool]:
    given = dict(conditions)
    wanted = given.pop("type", type_).lower()
    if wanted not in TYPES:
        raise UnsupportedOperation(f"{wanted!r} is not a valid type; valid types are {', '.join(TYPES)}")
    is_wanted = true() if wanted == "all" else DIDS.c.did_type.in_(TYPES[wanted])
    return and_(is_wanted, *(_condition(key, value) for key, value in given.items()))


def _condition(key: str, text: str) -> ColumnElement[bool]:
    name, _, compare = _OLD.get(key, key).partition(".")
    if name not in FILTERS or compare not in _COMPARE:
        raise DIDFilterSyntaxError(f"{key!r} is no filter; use {', '.join(sorted(FILTERS))}")
    column = DIDS.c[name]
    if column.type.python_type is str and compare in ("", "ne"):
        found = matches(column, text.replace("%", "*"))
        return ~found if compare == "ne" else found
    return _COMPARE[compare](column, _value(column, text))


def _value(column: Column[Any], text: str) -> Any:
    """Returns `text` as a value of the column."""
    kind = column.type.python_type
    try:
        value: Any = _date(text) if kind is datetime else kind(text)
        if kind is int and value.bit_length() >= (64 if isinstance(column.type, BigInteger) else 32):
            raise ValueError("the column cannot have it")
        return value
    except ValueError as error:
        raise DIDFilterSyntaxError(f"{text!r} is no value for {column.name}") from error


def _date(text: str) -> datetime:
    for form in _DATES:
        try:
            return datetime.strptime(text, form)
        except ValueError:
            continue
    raise ValueError(text)
