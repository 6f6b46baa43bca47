"""Writes and checks canonical JSON. Each value has exactly one text, so that equal metadata are
equal bytes.

The text has no white space. Members are sorted by code point, and no name occurs twice. Only
characters that need it are escaped. Integers have at most 64 bits. Other numbers are written as
Python's repr writes them: with the fewest digits that give the same double.

To check a text, this module reads it and writes it again. It also refuses what a database cannot
store: U+0000, half surrogates, and numbers beyond a double.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal
from typing import Any, Optional

from nsync.errors import RejectedSegment

JSON_BYTES_MAX = 60_000
"""How many bytes of UTF-8 one value may have. It must fit into an op of 64 KiB."""
JSON_DEPTH_MAX = 32
"""How deep arrays and objects may be nested."""
LARGE_DEPTH_MAX = 200
"""The same in a large value (`large_values`). Python reads and writes some 900 levels."""
LARGE_DIGITS_MAX = 4000
"""How many digits a whole number may have in a large value. Python reads 4300."""

_INTEGER_MIN, _INTEGER_MAX = -(1 << 63), (1 << 63) - 1
_NUL = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
_STRING, _EXPONENT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"'), re.compile(r"e[+-](\d+)")
_CANONICAL = json.JSONEncoder(ensure_ascii=False, allow_nan=False, sort_keys=True, separators=(",", ":"))


def written(value: Any) -> str:
    """Returns the canonical text of `value`, whatever its size is."""
    return _CANONICAL.encode(value)


def json_problem(text: str, bytes_max: int) -> Optional[str]:
    """Says why `text` is not the canonical JSON of a large value; None if it is."""
    if (size := len(text.encode())) > bytes_max:
        return f"it has {size:,} bytes, and at most {bytes_max:,} are shared"
    try:
        if _NUL.search(text):
            return "it has the character U+0000, which PostgreSQL cannot store"
        value = json.loads(text, parse_int=_long_integer)
        if _fits(value, LARGE_DEPTH_MAX):
            return None if written(value) == text else "it is not canonical JSON"
    except ValueError as error:
        return str(error)[:80]
    except RecursionError:
        pass
    return f"it is nested more than {LARGE_DEPTH_MAX} levels deep"


def check_json(text: Any) -> None:
    """Raises RejectedSegment unless `text` is canonical JSON within the limits."""
    _parsed(text)


def check_json_object(text: Any) -> None:
    """Raises RejectedSegment unless `text` is a canonical JSON object within the limits."""
    if type(_parsed(text)) is not dict:
        raise RejectedSegment(f"{text[:80]!r} is not a JSON object")


def _parsed(text: Any) -> Any:
    if type(text) is not str:
        raise RejectedSegment(f"{type(text).__name__} is no JSON text")
    try:
        if len(text.encode()) > JSON_BYTES_MAX:
            raise ValueError(f"more than {JSON_BYTES_MAX} bytes")
        value = json.loads(text, parse_int=_integer)
        again = written(value)
        fits = _fits(value, JSON_DEPTH_MAX)
    except (ValueError, RecursionError) as error:
        raise RejectedSegment(f"{text[:80]!r} is no JSON that can be shared: {str(error)[:80]}") from error
    if again != text or not fits or _NUL.search(text):
        raise RejectedSegment(f"{text[:80]!r} is JSON, but not canonical, too deep, or with a character U+0000")
    return value


def _integer(digits: str) -> int:
    if len(digits) > 20 or not _INTEGER_MIN <= int(digits) <= _INTEGER_MAX:
        raise ValueError("a whole number has more than 64 bits")
    return int(digits)


def _long_integer(digits: str) -> int:
    if len(digits) > LARGE_DIGITS_MAX:
        raise ValueError(f"it has a number of more than {LARGE_DIGITS_MAX} digits")
    return int(digits)


def _fits(value: Any, depth: int) -> bool:
    if type(value) not in (dict, list):
        return True
    return depth > 0 and all(_fits(item, depth - 1) for item in (value.values() if type(value) is dict else value))


# ---- as Rucio has it


def normal_json(document: str) -> str:
    """Returns the canonical JSON of the value that Rucio returns after PostgreSQL has stored
    `document`. Returns `document` itself if Python cannot read it."""
    try:
        return written(read_as_stored(document))
    except (ValueError, RecursionError):
        return document


def added_digits(text: str) -> int:
    """Returns about how many digits PostgreSQL adds to a canonical text. It writes each number
    without an exponent, so 1e+300 gets 300."""
    if not _EXPONENT.search(text):
        return 0
    return sum(map(int, _EXPONENT.findall(_STRING.sub("", text))))


def read_as_stored(document: str) -> Any:
    """Returns the value that Rucio returns after PostgreSQL has stored `document`."""
    return _AS_STORED.decode(document)


def _whole(digits: Any) -> Any:
    """Reads a whole number. PostgreSQL writes 1e+20 with all its digits; beyond 64 bits, the short
    form is taken if it is exactly the same number."""
    number = int(digits)
    if _INTEGER_MAX < abs(number) < 10**308 and Decimal(repr(float(number))) == number:
        return float(number)
    return number


def _fraction(digits: str) -> Any:
    """Reads a number as PostgreSQL returns it: 1e+16 is whole there, and zero has no sign."""
    return _whole(Decimal(digits)) if "e+" in digits else float(digits) + 0.0


_AS_STORED = json.JSONDecoder(parse_int=_whole, parse_float=_fraction)
