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
    """Yields the items under `key` of a first page, and of the pages that `following` returns for
    each cursor. Raises ProtocolError if a server never comes to an end."""
    cursor_hashes: set[int] = set()
    empty_pages = 0
    previous_first: Optional[str] = None
    while True:
        first = did_of(page[key][0]) if page[key] else None
        empty_pages = 0 if first else empty_pages + 1
        repeats = (first and first == previous_first) or hash(page["next"]) in cursor_hashes
        if repeats or empty_pages > EMPTY_PAGES_MAX or len(cursor_hashes) > PAGES_MAX:
            raise ProtocolError(f"the server's list of {key} does not end; try another member")
        yield from page[key]
        if page["next"] is None:
            return
        previous_first = first
        cursor_hashes.add(hash(page["next"]))
        page = following(page["next"])
