"""Reads the option `scopes`, by which a site chooses what it receives."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import NamedTuple

from nsync import ConfigError, foreign

OPTION, NOTHING = "[nsync-follow] scopes", "none"

_PATTERN = re.compile(r"[A-Za-z0-9_.*?-]+")


class Choice(NamedTuple):
    """The patterns of the foreign scopes that a site receives."""

    patterns: tuple[str, ...]

    def has(self, scope: str) -> bool:
        return any(fnmatchcase(scope, pattern) for pattern in self.patterns)


EVERYTHING = Choice(("*",))


def parse(text: str) -> Choice:
    """Reads patterns with commas, line breaks or spaces between them. Raises ConfigError."""
    patterns = sorted(foreign.list_items(text, at_blanks=True))
    if not patterns:
        raise ConfigError(
            f"{OPTION} is empty; write patterns such as 'scopes = atlas.*', or 'scopes = *' for everything, or"
            f" 'scopes = {NOTHING}' to remove all foreign data"
        )
    if patterns == [NOTHING]:
        return Choice(())
    for pattern in patterns:
        if pattern.lower() == NOTHING:
            raise ConfigError(f"{OPTION}: '{NOTHING}' removes all foreign data, and must stand alone, in small letters")
        if not _PATTERN.fullmatch(pattern):
            raise ConfigError(f"{OPTION}: {pattern} is no pattern; write scopes without quotes, with * and ? in them")
    return Choice(tuple(patterns))
