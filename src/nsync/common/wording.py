"""Writes ages, sizes, foreign texts and suggested names for people, in the same way everywhere."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Collection, Iterable
from typing import Optional

LISTED_MAX = 12
"""Limits the names that a message lists."""
ALIKE, MISTYPED = 0.7, 0.9
"""Set from which likeness (difflib) a name is suggested, and from which a new one is taken for a
slip: one letter in ten."""


def age(seconds: int) -> str:
    """Returns a time in the greatest unit of which it has two."""
    for unit, length_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s} {unit}"
    return f"{max(0, seconds)} s"


def size(count: int) -> str:
    """Returns a number of bytes in the greatest binary unit of which it has one."""
    value, units = float(count), ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]
    while value >= 1024 and len(units) > 1:
        value, units = value / 1024, units[1:]
    return f"{value:.0f} {units[0]}" if units[0] == "B" else f"{value:.1f} {units[0]}"


def counted(count: int, noun: str) -> str:
    """Returns a number with its noun, as "1 file", "2 files" or "2 log entries"."""
    plural = f"{noun[:-1]}ies" if noun.endswith("ry") else f"{noun}s"
    return f"{count} {noun if count == 1 else plural}"


def copies_of(count: int) -> str:
    """Returns a number of whole copies."""
    return {0: "no copy", 1: "1 copy"}.get(count, f"{count} copies")


def printable(text: str) -> str:
    """Returns a text that others have written, so that it cannot control a terminal or begin a new
    line. Each unprintable character is replaced by its escape in Python, such as `\\x1b`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def one_line(text: str) -> str:
    """Returns the words of a storage's message, without the control characters between them."""
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())


def by_sentence(text: str) -> str:
    """Returns a long text with each further sentence on an indented line of its own. This is layout
    for a terminal, and changes no word. The texts cannot have the breaks themselves, since they are
    also stored, logged and given as JSON."""
    return re.sub(r"\. (?=[A-Z])", ".\n  ", text)


def quoted(text: str) -> str:
    """Returns a word that others have written, so that it cannot pass for a part of the message or
    control a terminal. Unless it is plain, it stands in quotes, with escapes."""
    return text if re.fullmatch(r"[\w./:@+=~\[\]-]+", text, re.ASCII) else json.dumps(text)


def meant(typed: str, known: Iterable[str], likeness: float = ALIKE) -> Optional[str]:
    """Returns the known name that is most like `typed`, whatever the case; None if none is."""
    folded = {word.casefold(): word for word in known}
    return next((folded[word] for word in difflib.get_close_matches(typed.casefold(), folded, 1, likeness)), None)


def slip_of(typed: str, known: Iterable[str]) -> Optional[str]:
    """Returns the known name of which `typed` is probably a slip. Names that differ only in their
    digits are a series, such as run1 and run2."""
    series = re.sub("[0-9]", "", typed)
    others = [word for word in known if re.sub("[0-9]", "", word) != series]
    swapped = {typed[:at] + typed[at + 1] + typed[at] + typed[at + 2 :] for at in range(len(typed) - 1)}
    return meant(typed, others, MISTYPED) or next((word for word in others if word in swapped), None)


def hint(typed: str, known: Iterable[str]) -> str:
    """Returns the end of a message that suggests a name; empty if none is alike."""
    return "" if (found := meant(typed, known)) is None else f". Did you mean {found!r}?"


def choices(typed: str, known: Collection[str]) -> str:
    """Lists the first names that exist, and suggests one."""
    more = f" and {len(known) - LISTED_MAX} more" if len(known) > LISTED_MAX else ""
    return f"{', '.join([*known][:LISTED_MAX]) or 'none'}{more}{hint(typed, known)}"
