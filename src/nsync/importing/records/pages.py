"""Finds out whether the saved answers of a portal's search are all its pages.

A stated total decides. Without one, the links do: they name pages, and the first one always exists.
Records that stand alone fill no gap, since nothing tells that they belong to the search.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Optional
from urllib.parse import parse_qsl

from nsync.common.wording import counted
from nsync.records.file_lists import object_in, whole_number

_LINKS = ("self", "next", "prev", "previous", "first", "last")
_POSITIONS = ("page", "from", "offset", "cursor", "search_after")
_SIZES = ("size", "limit")
"""With _POSITIONS, the parameters in which the pages of one search differ."""
_START = {("page", "0"), ("page", "1"), ("from", "0"), ("offset", "0")}

_Parameters = frozenset[tuple[str, str]]


class _Link(NamedTuple):
    """Leads to one page of a search."""

    query: tuple[str, _Parameters]
    """What the links of all its pages have in common."""
    position: _Parameters
    """Empty for the first page."""


@dataclass
class _Search:
    """Sums up the pages of one search."""

    path: Path
    """The file with the first of them."""
    total: Optional[int] = None
    is_total_exact: bool = True
    pages: set[frozenset[str]] = field(default_factory=set)
    """The recids on each page, so that a page which was saved twice counts once."""
    positions: set[_Parameters] = field(default_factory=lambda: {frozenset()})
    """The pages that are known to exist."""
    has_last_page: bool = False

    def gap(self) -> Optional[str]:
        """Says what is missing; None if nothing is."""
        found = len(set().union(*self.pages))
        if self.total is not None and found < self.total:
            return f"with {counted(self.total, 'record')}, and this import has {found} of them"
        if self.total is not None and self.is_total_exact:
            return None
        if not self.has_last_page:
            return "whose last page this import lacks"
        numbers = [whole_number(dict(position).get("page")) or 1 for position in self.positions]
        announced = max(len(self.positions), *numbers)
        if len(self.pages) < announced:
            return f"with at least {announced} pages, and this import has {len(self.pages)} of them"
        return None


class Pages:
    """Counts the records of a run, search by search."""

    def __init__(self) -> None:
        self._searches: dict[object, _Search] = {}

    def note(self, path: Path, answer: Mapping[str, Any], records: Sequence[Any]) -> None:
        """Notes the records in an answer."""
        stated = object_in(answer, "hits").get("total", answer.get("total"))
        total = whole_number(stated.get("value") if isinstance(stated, Mapping) else stated)
        links = _links(answer)
        query = next((link.query for link in links.values()), None)
        search = self._searches.setdefault(query or total, _Search(path))
        search.pages.add(frozenset(str(record.get("recid")) for record in records if isinstance(record, dict)))
        search.positions.update(link.position for link in links.values())
        search.has_last_page = search.has_last_page or "next" not in links or not records
        if total is not None:
            search.total = max(total, search.total or 0)
        if isinstance(stated, Mapping) and stated.get("relation") == "gte":  # where Elasticsearch stops counting
            search.is_total_exact = False

    def gaps(self) -> Iterator[str]:
        """Yields a sentence for each search of which records are missing."""
        for search in self._joined():
            if gap := search.gap():
                yield (
                    f"{search.path} is one page of a search result {gap}; follow the links 'next' from its first "
                    "page, and import all pages with one command"
                )

    def _joined(self) -> list[_Search]:
        """Returns the searches. A last page may have no link at all, so it joins the search with
        the same total, if there is only one."""
        searches = dict(self._searches)
        for total in [key for key in searches if not isinstance(key, tuple)]:
            linked = [search for key, search in searches.items() if isinstance(key, tuple) and search.total == total]
            if len(linked) == 1 and not linked[0].has_last_page:
                linked[0].pages |= searches.pop(total).pages
                linked[0].has_last_page = True
        return list(searches.values())


def is_later_page(answer: Mapping[str, Any]) -> bool:
    """Tells whether an answer says that another page comes before it."""
    links = _links(answer)
    return "prev" in links or "previous" in links or ("self" in links and bool(links["self"].position))


def _links(answer: Mapping[str, Any]) -> dict[str, _Link]:
    """Returns the links to pages, which stand in `links` or beside the hits."""
    stated = {**answer, **object_in(answer, "links")}
    links = {}
    for name in _LINKS:
        url = object_in(stated, name).get("href", stated.get(name))
        if url and isinstance(url, str):
            address, _, query = url.partition("?")
            pairs = frozenset(parse_qsl(query))
            position = frozenset(pair for pair in pairs if pair[0] in _POSITIONS)
            common = frozenset(pair for pair in pairs - position if pair[0] not in _SIZES)
            links[name] = _Link((address.rstrip("/"), common), position - _START)
    return links
