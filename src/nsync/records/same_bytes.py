"""Finds the files that may have the same bytes, without comparing them in pairs (R9.9).

Two files fit if their sizes are equal, and so is each checksum that both have. For example, a file
with an Adler-32 is listed under that and under "any". It is sought under that and under None, and
one without an Adler-32 is sought under "any".
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import Any, Generic, TypeVar

_ANY = "any"

Content = tuple[Any, ...]
"""The size of a file, and then its checksums. A missing one is None."""
T = TypeVar("T")


def content_of(file: Mapping[str, Any]) -> Content:
    """Returns the content of a file as requests and answers describe it."""
    return file["bytes"], file["adler32"], file["md5"]


def listed_under(size: Any, *checksums: Any) -> Iterator[Content]:
    """Yields the keys under which an index lists a file."""
    return product([size], *((checksum, _ANY) for checksum in checksums))


def sought_under(size: Any, *checksums: Any) -> Iterator[Content]:
    """Yields the keys under which the files are listed that fit this one."""
    return product([size], *((_ANY,) if checksum is None else (checksum, None) for checksum in checksums))


class SameBytes(Generic[T]):
    """Holds values by the contents of their files."""

    def __init__(self, entries: Iterable[tuple[Content, T]]) -> None:
        self._by_key: dict[Content, list[T]] = {}
        for content, value in entries:
            for key in listed_under(*content):
                self._by_key.setdefault(key, []).append(value)

    def fitting(self, content: Content) -> Iterator[T]:
        """Yields the values of the files that fit."""
        for key in sought_under(*content):
            yield from self._by_key.get(key, ())

    def has(self, content: Content) -> bool:
        """Tells whether any file fits."""
        return any(key in self._by_key for key in sought_under(*content))
