"""Finds records and lists their files, for `Reader`, the commands, downloads and `nsync://`.

A `Finder` returns what exists, and does not judge whether that is all that the user has asked for.
Whoever gives a user a list of files takes the records from a `Selection` first.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, cached_property
from itertools import groupby
from typing import TYPE_CHECKING, Any, Optional, Union

from nsync.client.reader import wanted
from nsync.client.reader.errors import DataNotFound, WrongRequest
from nsync.client.reader.members import Members
from nsync.client.reader.public import PublicSource
from nsync.client.reader.shapes import Json, did_of
from nsync.client.reader.wanted import WantedData, WantedKind
from nsync.common.wording import printable
from nsync.errors import ConfigError, TransportError, some_of
from nsync.records.citation import draft_sentence
from nsync.records.file_lists import index_files, shortfall
from nsync.records.relations import IMPORTED
from nsync.records.true_names import TrueNames, as_keys, may_have_true_name, paths_of

if TYPE_CHECKING:
    from nsync.client.reader.account import AccountSource

log = logging.getLogger("nsync.client")


class Finder:
    """Asks the members at `url`, or without one the user's own server. It connects at the first
    question, unless it is given a source that is `opened` already."""

    def __init__(self, url: Optional[str], opened: Optional[AccountSource] = None) -> None:
        self._url, self.is_anonymous = url, url is not None
        self._opened: Union[PublicSource, AccountSource, None] = opened
        self._pid = os.getpid()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_opened": None}

    def close(self) -> None:
        """Closes the connections. They are opened again when they are needed."""
        if self._opened is not None:
            self._opened.close()

    @property
    def source(self) -> Union[PublicSource, AccountSource]:
        """Returns what sends the requests."""
        if self._opened is None or self._pid != os.getpid():  # a child must not use its parent's connections
            self._opened = _with_account() if self._url is None else PublicSource(Members(self._url.split(",")))
            self._pid = os.getpid()
        return self._opened

    def to_list(self, what: Iterable[Any]) -> Iterator[Json]:
        """Yields the records whose files are listed next. Without an account, the small ones of a
        pattern or a search come in pages, and bring their `files`."""
        for are_hits, group in groupby(what, lambda named: isinstance(named, dict) and "incomplete" not in named):
            if are_hits:
                yield from self._in_pages([did_of(hit) for hit in group if isinstance(hit, dict)])
                continue
            for named in group:
                yield from [named] if isinstance(named, dict) else self._in_pages(self.dids(named))

    def look_up(self, what: str, files_max: int) -> tuple[Json, Optional[list[Json]]]:
        """Returns a record for `nsync://`, and all its files if the same request has brought
        them."""
        if record := self.source.look_up(wanted.parse(what), files_max):
            files = record.pop("files", None)
        else:
            record = self.one_record(what)
            files = [record["file"]] if "file" in record else None
        return record, files and list(self._with_homes(record, files))

    def one_record(self, what: Any) -> Json:
        """Returns the record of the one DID that a text, a hit or a record names."""
        if isinstance(what, dict):
            return what if "incomplete" in what else self.record(did_of(what))
        if len(dids := self.dids(what)) > 1:
            raise WrongRequest(printable(f"{what} matches {some_of(dids)}; name one of them"))
        return self.record(dids[0])

    def record(self, did: str) -> Json:
        """Returns the record of a DID. No server has compared a private one with its document."""
        record = self.source.record(did)
        if "related" in record or record["incomplete"] or record["did_type"] == "FILE":
            return record
        lacking = shortfall(record["document"], record["length"] or 0, record["bytes"] or 0)
        return {**record, "incomplete": lacking and f"it has {lacking}"}

    def dids(self, what: Union[str, int]) -> list[str]:
        """Returns the DIDs that a text names. Nobody is asked whether a plain DID exists."""
        asked = wanted.parse(str(what))
        return [asked.text] if asked.kind is WantedKind.DID else self.find(asked)

    def find(self, asked: WantedData) -> list[str]:
        """Returns the DIDs that a pattern, a DOI or a record id names. Raises DataNotFound for
        none, and WrongRequest for several with one DOI or record id."""
        dids, kind = self.source.find(asked), asked.kind.value
        if not dids and asked.kind is WantedKind.PATTERN:
            raise DataNotFound(f"no {'public record' if self.is_anonymous else 'DID'} matches {asked.text}")
        if not dids:
            withdrawn = "; they may have been suspended or withdrawn" if self.is_anonymous else ""
            raise DataNotFound(f"no open data here have the {kind} {asked.text}{withdrawn}")
        if len(dids) > 1 and asked.kind is not WantedKind.PATTERN:
            raise WrongRequest(printable(f"{some_of(dids)} have the {kind} {asked.text}; name one as SCOPE:NAME"))
        return dids

    def content(self, collection: Json) -> Iterator[Json]:
        """Yields what is directly in a collection."""
        return iter(()) if collection["did_type"] == "FILE" else self.source.content(did_of(collection))

    def collections_in(self, container: Json) -> dict[str, Json]:
        """Returns by their DIDs a collection, and all that its containers hold, at any depth."""
        by_did, unread = {did_of(container): container}, [container]
        while unread:
            collection = unread.pop()
            if collection["did_type"] != "CONTAINER":
                continue
            for child in self.content(collection):
                if did_of(child) not in by_did:  # it may be in several containers
                    by_did[did_of(child)] = child
                    unread.append(child)
        return by_did

    def shared_records(self, dids: Iterable[str]) -> Iterator[Json]:
        """Yields the records of those DIDs that are shared, with one request for each."""
        return filter(None, map(self.source.shared_record, sorted(dids)))

    def files_of(self, records: Sequence[Json]) -> Iterator[Json]:
        """Yields once each file of the records that a `Selection` has given."""
        return self._counted(records[0]) if len(records) == 1 else self._each_once(records)

    def with_true_names(self, did: str, files: Iterable[Json]) -> Iterator[Json]:
        """Adds its true name to each file of `did` that Rucio has listed. It asks for the record
        only if a name needs that, and adds none if this instance lacks the record."""

        @cache
        def path_finder() -> Optional[_PathFinder]:
            try:
                record = self.record(did)
            except DataNotFound:
                return None
            warn_of_draft(record)
            return _PathFinder(self, record)

        for file in files:
            names = path_finder() if may_have_true_name(file["name"]) else None
            yield file if names is None else {**file, **as_keys(names.find(file))}

    def datasets_in(self, record: Json, prefix: str = "") -> Iterator[Json]:
        """Yields the record of each dataset in a container, at any depth, whose name begins with
        `prefix`. They are sorted by DID. A DID that is no container stands for itself."""
        for _, child in sorted(self.collections_in(record).items()):
            if child["did_type"] != "CONTAINER" and child["name"].startswith(prefix):
                yield self.one_record(child)

    def index_files_in(self, record: Json) -> set[str]:
        """Returns the files of a collection that are lists of its data files."""
        index_dids: set[str] = set()
        for dataset in self.datasets_in(record, IMPORTED):
            if index_files(dataset["document"]):
                names = TrueNames(dataset["document"])
                index_dids.update(did_of(file) for file in self.content(dataset) if names.is_index(file["name"]))
        return index_dids

    def _in_pages(self, dids: Sequence[str]) -> Iterator[Json]:
        source = self.source
        for found in source.small_records(dids) if isinstance(source, PublicSource) else dids:
            yield self.record(found) if isinstance(found, str) else found

    def _with_homes(self, record: Json, files: Iterable[Json]) -> Iterator[Json]:
        """Adds `home` to each file of a record that has no replicas. The home follows from the
        scope, so this costs one request for each other scope with such a file."""
        homes = {record["scope"]: record["home"]}
        for file in files:
            if not file["replicas"] and file["scope"] not in homes:
                try:
                    homes[file["scope"]] = self.source.record(did_of(file))["home"]
                except (DataNotFound, TransportError):  # the listing must not fail for its advice
                    homes[file["scope"]] = None
            yield file if file["replicas"] else {**file, "home": homes[file["scope"]]}

    def _counted(self, record: Json) -> Iterator[Json]:
        """Yields the files of a record, with their true names. Raises TransportError if there are
        fewer than the record counts, or more without an account, which may see private ones."""
        count, length, path_finder = 0, record["length"], _PathFinder(self, record)
        files = record["files"] if "files" in record else self.source.files(did_of(record))
        for count, file in enumerate(self._with_homes(record, files), 1):
            if self.is_anonymous and length is not None and count > length:
                raise _miscounted(record, "more")
            yield {**file, **as_keys(path_finder.find(file))}
        if length is not None and count < length:
            raise _miscounted(record, str(count))

    def _each_once(self, records: Sequence[Json]) -> Iterator[Json]:
        seen: set[str] = set()
        for record in records:
            for file in self._counted(record):
                if did_of(file) not in seen:
                    seen.add(did_of(file))
                    yield file


class _PathFinder:
    """Finds the true names that a listing lacks: those of Rucio itself."""

    def __init__(self, finder: Finder, record: Json) -> None:
        self._finder, self._record = finder, record

    def find(self, file: Json) -> list[str]:
        """Returns the paths of a file below its record, or else its name."""
        name: str = file["name"]
        if paths := paths_of(file):
            return paths
        if not may_have_true_name(name):
            return [name]
        if self._record["did_type"] == "CONTAINER":
            return self._in_datasets.get(did_of(file), [name])
        return [self._names.of(name)]

    @cached_property
    def _names(self) -> TrueNames:
        record = self._record
        if record["did_type"] == "FILE" and record["within"]:
            record = self._finder.one_record(record["within"][0])
        elif record["document"] is None:  # the caller has dropped it
            record = self._finder.one_record({"scope": record["scope"], "name": record["name"]})
        return TrueNames(record["document"])

    @cached_property
    def _in_datasets(self) -> dict[str, list[str]]:
        """The paths of each file of a container that has a true name, as DATASET/TRUE_NAME."""
        paths: dict[str, list[str]] = {}
        for dataset in self._finder.datasets_in(self._record):
            names = TrueNames(dataset["document"])
            if names.folder is None:  # it has no true names, so its files need not be listed
                continue
            for file in self._finder.content(dataset):
                if (path := names.of(file["name"])) != file["name"]:
                    paths.setdefault(did_of(file), []).append(f"{dataset['name']}/{path}")
        return paths


def warn_of_draft(record: Json) -> None:
    """Logs a warning if the files of a draft are listed."""
    if record.get("is_draft"):
        log.warning(printable(draft_sentence(did_of(record))))


def _miscounted(record: Json, number: str) -> TransportError:
    return TransportError(
        printable(
            f"{did_of(record)} has {record['length']} files, but {number} were listed: it has just changed, a member"
            " is behind, or the list was truncated; try again"
        )
    )


def _with_account() -> AccountSource:
    from nsync.client.reader.account import AccountSource  # these import Rucio's client
    from nsync.client.retry import RetryingClient

    try:
        return AccountSource(RetryingClient())
    except Exception as error:
        if type(error).__name__ != "ConfigNotFound":
            raise
        raise ConfigError(
            "no rucio.cfg was found; to read without an account, name a member with --from URL or NSYNC_FROM; otherwise"
            " set RUCIO_CONFIG to its path"
        ) from error
