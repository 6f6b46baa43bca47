"""Follows the pages of a listing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Optional

from nsync.client.reader.shapes import Json, did_of
from nsync.errors import ProtocolError

PAGES_MAX = 100_000
"""Limits the pages of a listing. They hold 100 million files."""
EMPTY_PAGES_MAX = 100
"""Limits the pages in a row that bring nothing new."""


def items(page: Json, key: str, following: Callable[[str], Json]) -> Iterator[Json]:
    """Yields the items of a first page and of those that follow. Raises ProtocolError if a server
    never comes to an end."""
    cursors: set[int] = set()
    empty = 0
    first: Optional[str] = None
    while True:
        before, first = first, did_of(page[key][0]) if page[key] else None
        empty = 0 if first else empty + 1
        repeats = (first and first == before) or hash(page["next"]) in cursors
        if repeats or empty > EMPTY_PAGES_MAX or len(cursors) > PAGES_MAX:
            raise ProtocolError(f"the server's list of {key} does not end; try another member")
        yield from page[key]
        if page["next"] is None:
            return
        cursors.add(hash(page["next"]))
        page = following(page["next"])
