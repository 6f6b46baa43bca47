"""Compares names with patterns in which `*` stands for any text. Case matters, on each
database.

Names are also compared with the first letters of the pattern. With this, the database can always
use an index whose order is that of the bytes.
"""

from __future__ import annotations

import re
from typing import Any

from sqlalchemy import Boolean, ColumnElement, and_, bindparam, literal
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

_LAST = chr(0x10FFFF)
"""The last character, which no name has."""


def matches(column: ColumnElement[Any], pattern: str) -> ColumnElement[bool]:
    """Returns the condition that `column` matches `pattern`."""
    return _Matches(column, literal(_like(pattern)), literal(_glob(pattern)))


def matches_later(column: ColumnElement[Any]) -> ColumnElement[bool]:
    """Returns the same condition for `column`, which is ordered by bytes. The pattern follows when
    the query is executed, as `parameters`."""
    like = _Matches(column, bindparam("like"), bindparam("glob"))
    return and_(column >= bindparam("first"), column < bindparam("end"), like)


def parameters(pattern: str) -> dict[str, str]:
    """Returns the parameters for `matches_later`."""
    first, end = prefix_range(pattern.partition("*")[0])
    return {"first": first, "end": end, "like": _like(pattern), "glob": _glob(pattern)}


def prefix_range(prefix: str) -> tuple[str, str]:
    """Returns the first text with this prefix, and the first one after all of them."""
    first = prefix.rstrip(_LAST)
    if not first:
        return "", _LAST
    after = chr(0xE000 if first[-1] == "\ud7ff" else ord(first[-1]) + 1)  # no character is between these
    return first, first[:-1] + after


def _like(pattern: str) -> str:
    return re.sub(r"([\\%_])", r"\\\1", pattern).replace("*", "%")


def _glob(pattern: str) -> str:
    return re.sub(r"([\[?])", r"[\1]", pattern)


class _Matches(FunctionElement[bool]):
    """A column, and the pattern for LIKE and for GLOB."""

    inherit_cache = True
    type = Boolean()


@compiles(_Matches)
def _compile_like(element: _Matches, compiler: SQLCompiler, **options: Any) -> str:
    column, like, _ = element.clauses
    return f"{compiler.process(column, **options)} LIKE {compiler.process(like, **options)}"


@compiles(_Matches, "sqlite")
def _compile_glob(element: _Matches, compiler: SQLCompiler, **options: Any) -> str:
    """Uses GLOB, because LIKE ignores capital letters on SQLite."""
    column, _, glob = element.clauses
    return f"{compiler.process(column, **options)} GLOB {compiler.process(glob, **options)}"
