"""Caches the last answer for each record's page, for when many readers open it at once.

A copy is sent only to a reader who would be refused, or who is one of a crowd. Its header `Age`
counts against the time for which other caches may keep it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Optional

import flask

AGE_S_MAX = 20
"""How old a copy may be. It must be less than `access.CACHE_S`."""
RENEW_S = 5
"""After how long one reader of a crowd makes the page again."""
CROWD_S = 1
"""For how long a crowd lasts after its last reader."""
PAGES_MAX, PAGE_BYTES_MAX = 32, 1 << 20
"""How many pages a process caches, and how large each may be."""


class _Copy(NamedTuple):
    began_s: float
    """When its request began to read the database."""
    body: Optional[bytes] = None
    """None if that request has found no page."""
    headers: tuple[tuple[str, str], ...] = ()
    crowd_until_s: float = 0


class RecentPages:
    """The copies of one process, by their URLs. Threads can share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._copies: dict[str, _Copy] = {}
        self._in_work: list[str] = []

    def get(self, url: str, now_s: float) -> Optional[flask.Response]:
        """Returns the copy of a page, unless it is too old."""
        copy = self._copies.get(url)
        if copy is None or copy.body is None or now_s - copy.began_s > AGE_S_MAX:
            return None
        return flask.Response(copy.body, headers=[*copy.headers, ("Age", str(int(now_s - copy.began_s) + 1))])

    def put(self, url: str, began_s: float, page: Optional[flask.Response]) -> None:
        """Caches a page, or notes that there is none. Of two requests, the later one counts."""
        copy = _Copy(began_s)
        if page is not None and page.status_code == 200 and len(page.get_data()) <= PAGE_BYTES_MAX:
            copy = _Copy(began_s, page.get_data(), tuple(page.headers.items()))
        with self._lock:
            before = self._copies.pop(url, copy)
            self._copies[url] = (
                before if before.began_s > began_s else copy._replace(crowd_until_s=before.crowd_until_s)
            )
            if len(self._copies) > PAGES_MAX:
                del self._copies[next(iter(self._copies))]

    def joins_crowd(self, url: str, now_s: float) -> bool:
        """Tells whether a reader is to get the copy. A crowd begins when two ask at once."""
        with self._lock:
            copy = self._copies.get(url, _Copy(now_s))
            if url not in self._in_work and now_s >= min(copy.crowd_until_s, copy.began_s + RENEW_S):
                return False
            if url in self._copies:
                self._copies[url] = copy._replace(crowd_until_s=now_s + CROWD_S)
            return True

    @contextmanager
    def in_work(self, url: str) -> Iterator[None]:
        """Notes that this thread makes a page."""
        self._in_work.append(url)
        try:
            yield
        finally:
            self._in_work.remove(url)
