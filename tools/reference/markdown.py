"""Writes Markdown that GitHub and MkDocs render alike."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

_CODE = re.compile(
    r"`([^`]+)`"
    r"|(?<!\w)'([^'\s][^']*)'(?!\w)"  # help texts quote commands and values
    r"|(?<![\w-])(--[a-z][a-z-]*|\w+://\S*[^\s.,;])"  # options and URLs
)

REPEATED_WORDS_MAX = 20
"""Several rows with more words than this are linked, and not repeated. Less is not worth a jump."""

Row = tuple[str, ...]


class Tables:
    """Writes the tables of one page, and links to the rows that an earlier table has."""

    def __init__(self, *headings: str) -> None:
        self._headings = headings
        self._first_place: dict[Row, str] = {}

    def write(self, rows: Sequence[Row], place: str) -> Iterator[str]:
        """Yields a table and the sentences after it. `place` is a link to their section."""
        by_place: dict[str, list[Row]] = {}
        for row in rows:
            by_place.setdefault(self._first_place.setdefault(row, place), []).append(row)
        linked = {
            earlier: repeated
            for earlier, repeated in by_place.items()
            if earlier != place
            and len(repeated) > 1
            and len(" ".join(map(_row, repeated)).split()) > REPEATED_WORDS_MAX
        }
        if shown := [row for row in rows if self._first_place[row] not in linked]:
            yield table(self._headings, shown)
        for earlier, repeated in linked.items():
            names = ", ".join(name for name, *_ in repeated)
            yield f"{self._headings[0].capitalize()}s as for {earlier}: {names}."


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [_row(headings), "|" + "---|" * len(headings), *map(_row, rows)]
    return "\n".join(lines)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def fenced(code: str, language: str = "text") -> str:
    return f"```{language}\n{code}\n```"


def inline(text: str) -> str:
    """Converts plain text to one line of Markdown."""
    marked = _CODE.sub(lambda code: f"`{code[1] or code[2] or code[3]}`", " ".join(text.split()))
    return re.sub(r"(`[^`]+`)|[*<]", lambda found: found[1] or {"*": r"\*", "<": "&lt;"}[found[0]], marked)


def wrapped(text: str) -> str:
    return textwrap.fill(text, 100, break_long_words=False, break_on_hyphens=False)


def paragraphs(docstring: str) -> list[str]:
    """Converts a docstring or a help text. Preformatted paragraphs become blocks of code."""
    converted = []
    for paragraph in inspect.cleandoc(docstring).split("\n\n"):
        if paragraph.startswith(("\b", "    ")):
            converted.append(fenced(textwrap.dedent(paragraph.removeprefix("\b\n"))))
        elif paragraph:
            converted.append(wrapped(inline(paragraph)))
    return converted
