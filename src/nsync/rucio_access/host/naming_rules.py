"""Checks names by this Rucio's schema: the expressions and widths of its policy package, compiled
once."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from itertools import filterfalse
from typing import Any, Optional

from jsonschema.validators import validator_for
from rucio.common.schema import get_schema_value


def is_valid(what: str, value: str, vo: str = "def") -> bool:
    """Tells whether the schema of a VO accepts `value` as an account, RSE, scope or name."""
    return bool(_validator(what, vo).is_valid(value))


def name_problem(what: str, value: str, vo: str = "def") -> Optional[str]:
    """Says what is wrong with a scope or name by the schema of a VO; None if it is accepted.

    It accepts what users may create here. It also accepts what they may only read, if no character
    can do harm. What they may create is often narrow: ATLAS allows no slash in a name, and Belle II
    demands one.
    """
    if len(value) > _width(what, vo):
        return f"{what} {value[:60]!r}… has {len(value)} characters; this Rucio's schema holds {_width(what, vo)}"
    if _LEADS_OUT.search(value):
        return f"{what} {value!r} names a path outside of its directory"
    if not (_allows(what, value, vo) or (_HARMLESS[what].search(value) and _allows(f"r_{what}", value, vo))):
        return f"{what} {value!r} is not allowed by this Rucio's schema (R_{what.upper()} of its policy package)"
    return None


def accepts_names(names: Sequence[str]) -> bool:
    """Tells whether `name_problem` finds none in all these names of DIDs. It is asked only about
    those that a quick test of all together does not accept."""
    pattern = _pattern("name")
    if pattern is not None and max(map(len, names)) <= _width("name") and "/." not in "/".join(("", *names)):
        names = list(filterfalse(pattern.search, names))
    return not any(name_problem("name", name) for name in names)


def _allows(what: str, value: str, vo: str) -> bool:
    pattern = _pattern(what, vo)
    return pattern.search(value) is not None if pattern is not None else is_valid(what, value, vo)


@cache
def _validator(what: str, vo: str = "def") -> Any:
    """Returns the validator of one kind of name. It is cached, since `validate_schema` takes a
    millisecond for each name."""
    schema = get_schema_value(what.upper(), vo)
    return validator_for(schema)(schema)


@cache
def _width(what: str, vo: str = "def") -> int:
    key = f"{what.removeprefix('r_').upper()}_LENGTH"
    return int(min(get_schema_value(key, vo), get_schema_value(key)))  # all VOs have the columns of `def`


@cache
def _pattern(what: str, vo: str = "def") -> Optional[re.Pattern[str]]:
    """Returns the expression of the schema if it has no other rule but the width. An expression is
    ten times faster than a validator."""
    rules, width = get_schema_value(what.upper(), vo), _width(what, vo)
    is_plain = (
        isinstance(rules, dict)
        and rules.get("type") == "string"
        and rules.keys() <= _PLAIN
        and rules.get("maxLength", width) == width
    )
    return re.compile(rules["pattern"]) if is_plain and "pattern" in rules else None


_PLAIN = {"description", "type", "pattern", "maxLength"}
_LEADS_OUT = re.compile(r"(?:^|/)\.{1,2}(?:/|\Z)")
_HARMLESS = {
    "name": re.compile(r"^[/A-Za-z0-9][/A-Za-z0-9._+=:#-]*\Z"),
    "scope": re.compile(r"^[A-Za-z0-9_][A-Za-z0-9._-]*\Z"),
}
"""Match the names that experiments use: the characters of all known policy packages."""
