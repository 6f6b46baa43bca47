"""Compares the values of JSON keys in SQL, in the same way on PostgreSQL and SQLite.

As in Rucio, the value in the filter decides whether numbers, flags, dates or texts are compared.
Unlike there, a stored value of another kind is no error, and each element of a list counts.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Callable

from sqlalchemy import BigInteger, Boolean, ColumnElement, Numeric, Text, and_, case, cast, func, literal, or_
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import literal_column
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

from nsync.rucio_access.filters.parse import NUMBER, Condition, Period
from nsync.store.sql.name_patterns import matches

COMPARE: Mapping[str, Callable[[Any, Any], ColumnElement[bool]]] = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
NUMBER_CHARS_MAX = 400
"""How long a stored number may be. Each float fits; PostgreSQL fails at far longer ones."""

_FLAGS = {True: ("true", "t", "yes", "y", "on", "1"), False: ("false", "f", "no", "n", "off", "0")}
"""The texts that PostgreSQL, and so Rucio, reads as flags."""
_OFFSETS = {"[+-][01][0-9]:[0-5][0-9]": 6, "[+-][01][0-9][0-5][0-9]": 5, "[+-][01][0-9]": 3, "Z": 1}
"""The ways to write an offset from UTC after a time, each with its length."""
_ELEMENT = literal_column("element.text", Text)


def values_of(document: ColumnElement[Any], key: str) -> ColumnElement[Any]:
    """Returns the values of a key in a JSON object, as a JSON list; NULL without the key."""
    return _Values(document, literal(key))


def text_of(document: ColumnElement[Any], key: str) -> ColumnElement[str]:
    """Returns the value of a key that is a plain word, as a text; NULL without the key."""
    return _Text(document, literal(key))


def has_any(values: ColumnElement[Any]) -> ColumnElement[bool]:
    """Returns the condition that a list of `values_of` has a value."""
    return _Any(values, _ELEMENT.is_not(None))


def meets(values: ColumnElement[Any], condition: Condition) -> ColumnElement[bool]:
    """Returns the condition that one of `values` meets `condition`, whose operator is not `!=`.
    It is never NULL."""
    return _Any(values, _meets(_ELEMENT, condition))


def as_number(text: ColumnElement[str]) -> ColumnElement[Any]:
    """Returns a text as a number; NULL if it is none."""
    is_number = and_(func.length(text) <= NUMBER_CHARS_MAX, text.regexp_match(f"^ *{NUMBER} *$"))
    return case((is_number, cast(text, Numeric)))


def number(value: Decimal) -> ColumnElement[Any]:
    """Returns a number as a parameter. One of 64 bits stays exact on SQLite too."""
    if abs(value) < 1 << 63 and value == int(value):
        return literal(int(value), BigInteger)
    return literal(value, Numeric)


def _meets(text: ColumnElement[str], condition: Condition) -> ColumnElement[bool]:
    """Returns the SQL that compares one stored text with a condition. The first form that the
    condition's value has decides how: a pattern, a quoted text, a date, a number, or a flag."""
    compare = COMPARE[condition.operator]
    if condition.pattern is not None:
        return matches(text, condition.pattern)
    as_typed = compare(text, condition.text)
    if condition.is_quoted:
        return as_typed
    if condition.period is not None:
        return _in_time(text, condition.operator, condition.period)
    if condition.number is not None and not re.fullmatch("0+[1-9][0-9]*", condition.text):  # 007 is a text
        typed = compare(as_number(text), number(condition.number))
        return or_(as_typed, typed) if condition.operator == "=" else typed
    if condition.flag is not None and condition.operator == "=":
        return func.lower(text).in_(_FLAGS[condition.flag])
    return as_typed


def _in_time(text: ColumnElement[str], sign: str, period: Period) -> ColumnElement[bool]:
    """Compares dates that are written as 2026-12-25T14:30:00, or as a part of that. A day is
    compared with the beginning of any text, so that it can be compared with a year."""
    first, last = (bound.isoformat(" ", "seconds") for bound in period)
    if (first[11:], last[11:]) == ("00:00:00", "23:59:59"):
        return COMPARE[sign](func.substr(text, 1, 10), first[:10])
    local, offset = _without_offset(text)
    padded = func.replace(local, "T", " ", type_=Text) + func.substr(" 00:00:00", func.length(local) - 9, type_=Text)
    is_date = text.regexp_match("^[0-9]{4}-[0-9]{2}-[0-9]{2}")
    # The bounds are shifted and not the stored date, which may be invalid.
    return and_(is_date, within(func.substr(padded, 1, 19), sign, _Shifted(first, offset), _Shifted(last, offset)))


def _without_offset(text: ColumnElement[str]) -> tuple[ColumnElement[str], ColumnElement[str]]:
    """Returns a time without its offset from UTC, and that offset in the form +01:00."""
    forms = [(text.regexp_match(f":[0-9.]+ ?{form}$"), length) for form, length in _OFFSETS.items()]
    end = func.length(text) - case(*forms, else_=0)
    written = func.replace(func.replace(func.substr(text, end + 1), ":", ""), "Z", "", type_=Text)
    digits = case((written == "", "+0000"), else_=written + "00")
    local = func.rtrim(func.substr(text, 1, end))
    return local, func.substr(digits, 1, 3, type_=Text) + ":" + func.substr(digits, 4, 2)


def within(value: ColumnElement[Any], sign: str, first: Any, last: Any) -> ColumnElement[bool]:
    """Compares a value with the whole period from `first` to `last`."""
    if sign == "=":
        return value.between(first, last)
    return COMPARE[sign](value, first if sign in ("<", ">=") else last)


class _Values(FunctionElement[Any]):
    """Holds a JSON object and a key."""

    inherit_cache = True


class _Text(FunctionElement[str]):
    """Holds a JSON object and a key."""

    inherit_cache = True
    type = Text()


class _Shifted(FunctionElement[str]):
    """Holds a time in UTC, and the offset of the zone in which it is wanted."""

    inherit_cache = True
    type = Text()


class _Any(FunctionElement[bool]):
    """Holds a JSON list, and a condition on `_ELEMENT`."""

    inherit_cache = True
    type = Boolean()


_SQL: Mapping[tuple[type[Any], str], str] = {
    (_Values, "postgresql"): "(CAST('[]' AS jsonb) || ({0} -> CAST({1} AS text)))",
    (_Values, "sqlite"): "(SELECT CASE type WHEN 'array' THEN value WHEN 'true' THEN '[true]'"
    " WHEN 'false' THEN '[false]' ELSE json_array(value) END FROM json_each({0}) WHERE key = {1})",
    (_Text, "postgresql"): "({0} ->> CAST({1} AS text))",
    (_Text, "sqlite"): "CAST(json_extract({0}, '$.' || {1}) AS TEXT)",
    (_Shifted, "postgresql"): "to_char(CAST({0} AS timestamp) + CAST({1} AS interval), 'YYYY-MM-DD HH24:MI:SS')",
    (_Shifted, "sqlite"): "datetime({0}, {1})",
    (_Any, "postgresql"): "(EXISTS (SELECT FROM jsonb_array_elements_text({0}) AS element (text) WHERE {1}))",
    (_Any, "sqlite"): "(EXISTS (SELECT 1 FROM (SELECT CASE WHEN type IN ('true', 'false') THEN type"
    " ELSE CAST(value AS TEXT) END AS text FROM json_each({0})) AS element WHERE {1}))",
}


@compiles(_Values)
@compiles(_Text)
@compiles(_Shifted)
@compiles(_Any)
def _compile(element: FunctionElement[Any], compiler: SQLCompiler, **options: Any) -> str:
    parts = [compiler.process(part, **options) for part in element.clauses]
    return _SQL[type(element), compiler.dialect.name].format(*parts)
