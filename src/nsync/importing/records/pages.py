"""Finds out whether the saved answers of a portal's search are all its pages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Optional
from urllib.parse import parse_qsl

from nsync.records.file_lists import object_in, whole_number
from nsync.wording import counted

_PAGING = ("page", "size", "from", "offset", "limit", "cursor", "search_after")
"""The parameters in which the pages of one search differ."""


@dataclass
class _Search:
    """Sums up the pages of one search."""

    path: Path
    """The file with the first of them."""
    total: Optional[int] = None
    recids: set[str] = field(default_factory=set)
    has_last_page: bool = False


class Pages:
    """Counts the records of a run, search by search."""

    def __init__(self) -> None:
        self._searches: dict[object, _Search] = {}
        self._loose: set[str] = set()
        """The records that are on no page. They may be those of any search."""

    def note(self, path: Path, answer: Optional[Mapping[str, Any]], records: Sequence[Any]) -> None:
        """Notes the records in an answer, or with None those that stand alone."""
        recids = {str(record.get("recid")) for record in records if isinstance(record, dict)}
        if answer is None:
            self._loose |= recids
            return
        total, links = _total(answer), object_in(answer, "links")
        search = self._searches.setdefault(_query(links.get("self") or links.get("next")) or total, _Search(path))
        search.recids |= recids
        search.has_last_page = search.has_last_page or not links.get("next")
        if total is not None:
            search.total = max(total, search.total or 0)

    def warnings(self) -> Iterator[str]:
        """Yields a warning for each search of which records are missing."""
        for search in self._searches.values():
            found, start = len(search.recids | self._loose), f"{search.path} is a page of an answer"
            if search.total is not None and found < search.total:
                yield (
                    f"{start} with {counted(search.total, 'record')}, and this run has {found} of them at most; import"
                    " the other pages too"
                )
            elif search.total is None and not search.has_last_page:
                yield f"{start} whose last page this run lacks; follow its link 'next', and import the other pages too"


def _total(answer: Mapping[str, Any]) -> Optional[int]:
    stated = object_in(answer, "hits").get("total", answer.get("total"))
    return whole_number(stated.get("value") if isinstance(stated, Mapping) else stated)


def _query(link: Any) -> Optional[object]:
    """Returns what the links of all pages of a search have in common."""
    if not isinstance(link, str):
        return None
    address, _, query = link.partition("?")
    return address.rstrip("/"), frozenset(pair for pair in parse_qsl(query) if pair[0] not in _PAGING)
