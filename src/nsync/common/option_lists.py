"""Splits the options of rucio.cfg that are lists."""

from __future__ import annotations

import re


def list_items(value: str, at_blanks: bool = False) -> tuple[str, ...]:
    """Returns the items of a list in rucio.cfg, each once. Commas and line breaks separate them.

    Blanks do so only with `at_blanks`. Elsewhere they stay in the item, which the caller then
    refuses: `atlas open` may be a typo of `atlas.open`, and must not share the scope `atlas`.
    """
    items = re.split(r"[,\s]" if at_blanks else r"[,\n]", value)
    return tuple(dict.fromkeys(filter(None, map(str.strip, items))))
