"""Reads the filters of `rucio did list`: their conditions, and the value in each one.

Rucio's server evaluates a filter as Python. Here it is only read. Unlike in Rucio, quotes also
protect commas and operators, a key can have dots, and one key can stand in several conditions.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from typing import NamedTuple, Optional

from rucio.common.exception import DIDFilterSyntaxError

FILTER_CHARS_MAX = 4000
"""How long a filter may be. Web servers take addresses of about 8000 bytes."""
CONDITIONS_MAX = 20
"""How many conditions a filter may have. Each one can cost a look at every DID."""

NUMBER = r"[+-]?([0-9]+[.]?[0-9]*|[.][0-9]+)([eE][+-]?[0-9]{1,3})?"
"""Matches a number, in Python and in the databases."""
DATE_FORMS = "2026-12-25, 2026-12-25 14:30, 2026-12-25T14:30:00Z or 2026-12-25T14:30:00+01:00"

_SUFFIXES = {"ne": "!=", "gt": ">", "gte": ">=", "lt": "<", "lte": "<="}
_MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
_OLD = {"created_after": "created_at.gte", "created_before": "created_at.lte"}

_QUOTED = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""", re.DOTALL)
_SIGN = r"<=|>=|==|!=|[<>=,;]|\Z"
_TOKEN = re.compile(rf"(\s*(?:{_QUOTED.pattern})\s*|.*?)({_SIGN})", re.DOTALL)
"""Matches a key or a value, and the sign that follows it."""
_PAIR = rf"({_QUOTED.pattern}): ({_QUOTED.pattern}|[\w.+-]+)"
_GROUP = re.compile(rf"\{{(?:{_PAIR}(?:, {_PAIR})*)?\}}")
_DATE = re.compile(
    r"(\d{4})-(\d\d?)-(\d\d?)"
    r"(?:[T ](\d\d?):(\d\d?)(?::(\d\d?)(?:\.(\d{1,9}))?)?)? ?(?:Z|UTC|([+-])([01]\d|2[0-3])(?::?([0-5]\d))?)?",
    re.ASCII | re.IGNORECASE,
)


class Period(NamedTuple):
    """Holds the day, minute or instant that a date names, in UTC."""

    first: datetime
    last: datetime


class Condition(NamedTuple):
    """Compares the value of a key with a text."""

    key: str
    operator: str
    """One of = != < <= > >=."""
    text: str
    """The value without its quotes."""
    is_quoted: bool = False

    @property
    def pattern(self) -> Optional[str]:
        """Returns the text with `*` for each wildcard; None if it has none."""
        pattern = self.text.replace("%", "*")
        return pattern if "*" in pattern else None

    @property
    def is_none(self) -> bool:
        """Tells whether it asks if there is a value at all."""
        return self.text == "None" and not self.is_quoted and self.operator in ("=", "!=")

    @property
    def flag(self) -> Optional[bool]:
        return {"true": True, "false": False}.get(self.text.lower())

    @property
    def number(self) -> Optional[Decimal]:
        """Returns the text as a number, which can be written as in Python: 1e9, 1_000, 0x10."""
        if re.fullmatch(NUMBER, self.text):
            return Decimal(self.text)
        with suppress(ValueError):
            return Decimal(int(self.text, 0))
        return None

    @property
    def period(self) -> Optional[Period]:
        """Returns the text as a date. Without an offset, it is in UTC."""
        with suppress(ValueError, OverflowError):
            if match := _DATE.fullmatch(self.text):
                return _period(*match.groups(""))
            instant = datetime.strptime(self.text, "%a, %d %b %Y %H:%M:%S %Z")
            return Period(instant, instant)
        return None


Groups = tuple[tuple[Condition, ...], ...]
"""Holds groups of conditions. A DID is found if it meets all conditions of one group."""


def parse(text: str) -> Groups:
    """Reads a filter as users write it: `datatype=AOD,3000<=run_number<4000;campaign=mc16`.

    Raises DIDFilterSyntaxError.
    """
    _check_length(text)
    groups: list[list[Condition]] = [[]]
    parts: list[str] = []
    for token, sign in _TOKEN.findall(text):
        parts.append(token.strip())
        if sign in (",", ";", ""):
            groups[-1].extend(_conditions(parts))
            if sign == ";":
                groups.append([])
            parts = []
        else:
            parts.append(sign)
    return _checked(filter(None, groups))


def parse_arguments(arguments: Mapping[str, str]) -> Groups:
    """Reads the filter in a request of Rucio's client, which sends groups in Python's notation.

    Old Rucio clients send one group, with each condition as an argument of the URL. Raises
    DIDFilterSyntaxError.
    """
    text = arguments.get("filters")
    if text is None:
        keys = [key for key in arguments if key not in ("type", "limit", "long", "recursive")]
        _check_length("".join(key + arguments[key] for key in keys))
        return _checked([[_condition(key, "=", arguments[key]) for key in keys]])
    _check_length(text)
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    groups, end = [], 0
    while match := _GROUP.match(inner, end):
        pairs = re.findall(_PAIR, match[0])
        groups.append([_condition(_unquoted(key), "=", _unquoted(value)) for key, value in pairs])
        end = match.end()
        if inner.startswith(", ", end):
            end += len(", ")
    if end != len(inner):
        raise DIDFilterSyntaxError("the filter is not a list of conditions")
    return _checked(groups)


def _conditions(parts: list[str]) -> Iterator[Condition]:
    """Reads what stands between two commas: keys and values, with an operator between each two."""
    if parts == [""]:
        return
    if len(parts) == 3 and all(parts):
        key, operator, value = parts
        yield _condition(key, operator, value)
        return
    if len(parts) == 5 and all(parts):
        low, first_operator, key, second_operator, high = parts
        if first_operator in _MIRRORED:
            yield _condition(key, _MIRRORED[first_operator], low)
            yield _condition(key, second_operator, high)
            return
    raise DIDFilterSyntaxError(
        f"{''.join(parts)[:80]!r} is not a valid condition; write KEY=VALUE, or use != < <= > >=, or LOW<KEY<HIGH,"
        " and put a value in quotes if it has one of , ; = < >"
    )


def _condition(key: str, operator: str, value: str) -> Condition:
    """Makes a condition. `KEY.gt=1` means `KEY>1`, as in Rucio, unless the key is in quotes."""
    name, _, suffix = _OLD.get(key, key).rpartition(".")
    if operator in ("=", "=="):
        key, operator = (name, _SUFFIXES[suffix]) if name and suffix in _SUFFIXES else (key, "=")
    condition = Condition(_unquoted(key), operator, _unquoted(value), _QUOTED.fullmatch(value) is not None)
    if re.search("[\0\ud800-\udfff]", key + value):
        raise DIDFilterSyntaxError("the filter has a character that is not allowed in a key or value")
    if condition.pattern is not None and operator in _MIRRORED:
        raise DIDFilterSyntaxError(f"{value[:80]!r} has a wildcard, so it works only with = or !=")
    return condition


def _checked(groups: Iterable[Iterable[Condition]]) -> Groups:
    made = tuple(map(tuple, groups))
    if sum(len(group) or 1 for group in made) > CONDITIONS_MAX:
        raise DIDFilterSyntaxError(f"the filter has more than {CONDITIONS_MAX} conditions")
    return made


def _check_length(text: str) -> None:
    if len(text) > FILTER_CHARS_MAX:
        raise DIDFilterSyntaxError(f"the filter has {len(text)} characters; at most {FILTER_CHARS_MAX} are allowed")


def _unquoted(text: str) -> str:
    return re.sub(r"""\\([\\'"])""", r"\1", text[1:-1]) if _QUOTED.fullmatch(text) else text


def _period(*parts: str) -> Period:
    """Returns the period for the groups of _DATE: an instant if they have seconds, a minute if they
    have minutes, and else a day."""
    year, month, day, hour, minute, second, fraction, sign, offset_hours, offset_minutes = parts
    microsecond = int(fraction[:6].ljust(6, "0"))
    local = datetime(int(year), int(month), int(day), int(hour or 0), int(minute or 0), int(second or 0), microsecond)
    offset = timedelta(hours=int(offset_hours or 0), minutes=int(offset_minutes or 0))
    first = local + offset if sign == "-" else local - offset
    if second:
        return Period(first, first)
    length = timedelta(minutes=1) if minute else timedelta(days=1)
    return Period(first, first + (length - timedelta.resolution))
