"""Reads open data from the public routes, without an account and without Rucio's client."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlencode

from nsync.client.reader import pages
from nsync.client.reader.errors import DataNotFound, InvalidName
from nsync.client.reader.members import Members
from nsync.client.reader.shapes import Json, did_of
from nsync.client.reader.wanted import WantedData, WantedKind

QUERY_BYTES_MAX = 3500
"""Limits a request. gunicorn takes 4094 bytes, with the path and the place in a listing."""


def query_of(asked: Mapping[str, Any]) -> str:
    """Returns the query of a URL, without the parameters that are None."""
    query = urlencode({key: value for key, value in asked.items() if value is not None})
    if len(query) > QUERY_BYTES_MAX:
        raise InvalidName(f"the request has {len(query)} bytes, and can have {QUERY_BYTES_MAX}; make it shorter")
    return query


def search_for(wanted: WantedData) -> Json:
    """Returns the parameters of the search for a pattern, a DOI or a record id."""
    if wanted.kind is WantedKind.PATTERN:
        return named(wanted.text)
    return {"doi" if wanted.kind is WantedKind.DOI else "record_id": wanted.text}


def named(did: str) -> Json:
    """Returns the scope and the name of a DID."""
    return dict(zip(("scope", "name"), did.split(":", 1)))


class PublicSource:
    """Answers a `Reader` that has the address of a member."""

    def __init__(self, members: Members) -> None:
        self._members = members

    def search(self, asked: Json) -> Iterator[Json]:
        """Yields the records that match."""
        names_one = asked.get("doi") or asked.get("record_id") is not None
        return self._listed("records", query_of(asked), must_be_whole=not names_one)

    def find(self, wanted: WantedData) -> list[str]:
        """Returns the records that a pattern, a DOI or a record id names."""
        asked = {**search_for(wanted), "limit": 1000}
        found = list(self.search(asked))
        if not found and self._members.ask_home("records", query_of(asked), lambda page: page["records"]):
            found = list(self.search(asked))
        return list(map(did_of, found))

    def record(self, did: str) -> Json:
        """Returns the record of a DID."""
        query = query_of(named(did))
        try:
            return self._members.ask("record", query)
        except DataNotFound:
            if found := self._members.ask_home("record", query, lambda record: [record]):
                return found
        raise DataNotFound(f"{did} is not among the public data: it does not exist, is private, or was withdrawn")

    def files(self, did: str) -> Iterator[Json]:
        """Yields the files of a DID that exists."""
        return self._listed("files", query_of(named(did)), is_known=True)

    def content(self, did: str) -> Iterator[Json]:
        """Yields what is directly in a collection that exists."""
        return self._listed("content", query_of(named(did)), is_known=True, must_be_whole=True)

    def close(self) -> None:
        """Closes the connections."""
        self._members.close()

    def _listed(self, route: str, query: str, is_known: bool = False, must_be_whole: bool = False) -> Iterator[Json]:
        def following(after: str) -> Json:
            return self._members.ask(route, f"{query}&{urlencode({'after': after})}", is_known, must_be_whole)

        return pages.items(self._members.ask(route, query, is_known, must_be_whole), route, following)
