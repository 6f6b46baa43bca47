"""Holds what the commands that select data share."""

from __future__ import annotations

from collections import Counter

import click

FILTER_NAME_HELP = "Only files whose names match one of these patterns, such as '*.root,*.txt'."

parts_choice = click.option(
    "--with-parts/--without-parts",
    default=None,
    help="Include the records that a record lists as its parts, or leave them out. Without either option or a filter,"
    " the command fails for a record with parts.",
)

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
