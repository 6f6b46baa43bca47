"""Chooses files by their names, as --filter-name and --filter-regexp do."""

from __future__ import annotations

import re
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Optional

from nsync.client.reader.errors import WrongRequest
from nsync.client.reader.shapes import Json
from nsync.records.true_names import composed, paths_of

IsWanted = Callable[[str], bool]

_WILDCARD = re.compile(r"[*?\[]")


def every_name(name: str) -> bool:
    """Is the filter of a user who has given none."""
    return True


def is_chosen(file: Json, by_name: IsWanted, by_path: IsWanted) -> bool:
    """Tells whether a file is wanted by its name or by a true name. A filter sees them all."""
    verdicts = [by_name(file["name"]), *map(by_path, paths_of(file))]
    return any(verdicts)


def name_filter(patterns: Optional[str], regexp: Optional[str] = None) -> IsWanted:
    """Returns the filter for the options of a command."""
    return every_name if patterns is None and not regexp else NameFilter(patterns, regexp)


class NameFilter:
    """Tells whether a name fits one of the `patterns`, which have commas between them, and contains
    `regexp`. It remembers which patterns have matched. Raises WrongRequest."""

    def __init__(self, patterns: Optional[str], regexp: Optional[str] = None) -> None:
        try:
            self._expression = re.compile(composed(regexp or ""))
        except (re.error, OverflowError) as error:
            raise WrongRequest(f"{regexp!r} is not a regular expression: {error}") from None
        self._text = "*" if patterns is None else composed(patterns)
        self._listed = [pattern.strip() for pattern in self._text.split(",")]
        self._matched: set[str] = set()

    def __call__(self, name: str) -> bool:
        name = composed(name)
        # A name can have a comma, so the whole text is a pattern too.
        matching = {pattern for pattern in {self._text, *self._listed} if _fits(name, pattern)}
        self._matched |= matching
        return bool(matching) and self._expression.search(name) is not None

    def unmatched(self) -> list[str]:
        """Returns the plain names that no name has matched so far."""
        if self._text in self._matched:
            return []
        plain = [pattern for pattern in dict.fromkeys(self._listed) if pattern and not _WILDCARD.search(pattern)]
        return [name for name in plain if name not in self._matched]


def _fits(name: str, pattern: str) -> bool:
    """Tells whether a pattern fits the last part of a name, or with a slash the whole name.
    Brackets also stand for themselves."""
    compared = name if "/" in pattern else name.rpartition("/")[2]
    return fnmatchcase(compared, pattern) or ("[" in pattern and fnmatchcase(compared, pattern.replace("[", "[[]")))
