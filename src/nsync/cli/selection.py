"""Holds what the commands of readers share to select data."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Optional

import click

from nsync.cli.output import fail
from nsync.records.true_names import composed

FILTER_NAME_HELP = "Only files whose names match one of these patterns, such as '*.root,*.txt'."

_COMBINED = {
    "--filter": "write one filter, with commas between its conditions",
    "--filter-name": "write the patterns with commas between them",
    "--filter-regexp": "write one expression, with | between the choices",
    "--text": "write all words in one pair of quotes",
    **dict.fromkeys(("--doi", "--record-id", "--scope", "--type"), "give it once"),
    "--organisation": "give it once",
    "--rse": "write one expression, with | between the RSEs",
}
"""How to write what a repeated option may have meant."""


class SelectingCommand(click.Command):
    """Refuses a repeated option that selects data. click would drop all but the last one."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        _, _, given = self.make_parser(ctx).parse_args(list(args))
        for name, count in Counter(parameter.opts[0] for parameter in given).items():
            if count > 1 and name in _COMBINED and not ctx.resilient_parsing:
                ctx.fail(f"{name} is given {count} times; {_COMBINED[name]}")
        return super().parse_args(ctx, args)


def name_filter(patterns: Optional[str], regexp: Optional[str] = None) -> Callable[[str], bool]:
    """Returns which names are wanted. A pattern fits the last part of a name, or with a slash the
    whole name. A name can have a comma or brackets too."""
    try:
        expression = re.compile(composed(regexp or ""))
    except (re.error, OverflowError) as error:
        fail(f"{regexp!r} is not a regular expression: {error}")
    # The whole text is a pattern too, and brackets also stand for themselves.
    alternatives = {"*"} if patterns is None else {patterns, *map(str.strip, patterns.split(","))}
    alternatives = set(map(composed, alternatives))
    alternatives |= {pattern.replace("[", "[[]") for pattern in alternatives}

    def is_wanted(name: str) -> bool:
        name = composed(name)
        if expression.search(name) is None:
            return False
        last_part = name.rpartition("/")[2]
        return any(
            fnmatchcase(last_part, pattern) or ("/" in pattern and fnmatchcase(name, pattern))
            for pattern in alternatives
        )

    return is_wanted
