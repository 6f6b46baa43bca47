"""Lets Rucio's own download client fetch only wanted files, and from the nearest RSE first.

Rucio's client asks the server for files with their replicas, and fetches each file from the first
replica that works. `SelectingClient` changes the answer to this question. So checksums, protocols
and repeated tries stay Rucio's. `Downloader` gives each storage only the token that it may get.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from copy import copy
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Any, Callable, Optional

from rucio.client import Client
from rucio.client.downloadclient import DownloadClient, FileDownloadState
from rucio.common.exception import InvalidRSEExpression, RucioException
from rucio.common.utils import parse_replicas_from_string

from nsync.client.client import ORIGIN, NsyncClient
from nsync.client.credentials import allow_anonymous, token_hidden
from nsync.client.local_names import LocalNames, check_path
from nsync.client.patience import Patient

Listed = dict[str, Any]
"""Stands for a file as Rucio's download client knows it: `did`, `bytes`, checksums, and
`sources`."""


class SelectingClient(Patient, Client):  # type: ignore[misc]  # Rucio has no types
    """Shows only wanted files to Rucio's `DownloadClient`.

    Replicas at the user's own instance come first. The others follow in the order that Rucio gives
    them.
    """

    def __init__(self, is_wanted: Callable[[str], bool], only_check: bool = False) -> None:
        """`is_wanted` decides by the name of a file. With `only_check`, no file has a replica, so
        the download client compares what is there, and fetches nothing."""
        super().__init__()
        self._is_wanted, self._only_check = is_wanted, only_check
        self._far, self.names = _far_rses(self), LocalNames()

    def list_dids(self, scope: str, filters: dict[str, str], **options: Any) -> Iterator[dict[str, str]]:
        """Yields the DIDs that a name with `*` stands for, by their local names.

        For any other name it yields nothing, and the download client takes the name as it is:
        Rucio's search would read a `%` as `*`. Without a type, it does not ask for sizes either,
        which would put the name into a path.
        """
        name = self.names.real(scope, filters["name"])
        if "*" in name:
            for did in super().list_dids(scope, {**filters, "name": name}, **options):
                yield {"scope": scope, "name": _name(self.names.local(f"{scope}:{did['name']}"))}

    def list_replicas(self, dids: Sequence[dict[str, str]], *args: Any, **options: Any) -> Any:
        """Returns the wanted files of DIDs, all by their local names. Raises InputValidationError
        for a name that leads out of the directory where files are stored."""
        real = [{**did, "name": self.names.real(did["scope"], did["name"])} for did in dids]
        found = super().list_replicas(real, *args, **options)
        if not options.get("metalink"):
            return found
        asked, listed = {f"{did['scope']}:{did['name']}" for did in real}, parse_replicas_from_string(found)
        taken = Counter(target for file in listed for target in _targets(file, asked))
        files = self._wanted(listed)
        for file in files:
            keeps_path = file["did"] not in asked and any(taken[target] > 1 for target in _targets(file, asked))
            parents = sorted(map(self.names.local, asked.intersection(file["parent_dids"])))
            file.update(did=self.names.local(file["did"], keeps_path), parent_dids=parents)
        return json.dumps(files)

    def files(self, dids: Sequence[dict[str, str]]) -> list[Listed]:
        """Returns what would be fetched."""
        found = super().list_replicas(dids, ignore_availability=False, metalink=True)
        return self._wanted(parse_replicas_from_string(found))

    def _wanted(self, listed: Sequence[Listed]) -> list[Listed]:
        files = [file for file in listed if self._is_wanted(_name(file["did"]))]
        for file in files:
            check_path(_name(file["did"]))
            near_first = sorted(file["sources"], key=lambda source: source["rse"] in self._far)
            file["sources"] = [] if self._only_check else near_first
        return files


class Downloader(DownloadClient):  # type: ignore[misc]  # Rucio has no types
    """Downloads as Rucio's client does, but chooses the token for each source.

    Rucio's client has one token for all storages. This one has none, and lets a copy of itself with
    the right token try each source. So if a later Rucio opens a storage in another method, that
    storage gets no token.
    """

    def __init__(self, client: SelectingClient, logger: Callable[..., None]) -> None:
        super().__init__(client, logger=logger)
        self.auth_token: Optional[str] = None
        self._server = NsyncClient()
        self._token_for = cache(self._ask_for_token)

    def download_dids(self, items: Sequence[dict[str, Any]], *args: Any, **options: Any) -> Any:
        """Downloads while the libraries of the protocols cannot find the user's token."""
        names: LocalNames = self.client.names
        local = [{**item, "did": names.local(item["did"])} for item in items]
        with token_hidden(self.client):
            done = super().download_dids(local, *args, **options)
        return [{**one, "name": names.real(one["scope"], one["name"])} for one in done]

    def preferred_impl(self, sources: Sequence[Listed]) -> Optional[str]:
        """Returns the preferred implementation that works. Rucio connects to each storage for
        this."""
        found = [DownloadClient.preferred_impl(worker, part) for worker, part in self._by_token(sources)]
        return next(filter(None, reversed(found)), None)

    def _download_item(self, item: Listed, trace: dict[str, Any], *args: Any, **options: Any) -> Any:
        """Tries the sources of a file or an archive in their order, until one works."""
        for path in item["dest_file_paths"] if item.get("sources") else ():
            Path(path).parent.mkdir(parents=True, exist_ok=True)  # the name of a file can have slashes
        for worker, part in list(self._by_token(item.get("sources") or ())) or [(self, [])]:
            done = DownloadClient._download_item(worker, {**item, "sources": part}, dict(trace), *args, **options)
            if done["clientState"] != FileDownloadState.FAILED:
                break
        return done

    def _by_token(self, sources: Sequence[Listed]) -> Iterator[tuple[Downloader, list[Listed]]]:
        """Yields each run of sources that get the same token, with a client that has it."""
        for token, part in groupby(sources, key=lambda source: self._token_for(source["rse"])):
            worker, its = copy(self), list(part)
            worker.auth_token = token
            if token is None:
                allow_anonymous({source["rse"] for source in its}, self.client.vo)
            yield worker, its

    def _ask_for_token(self, rse: str) -> Optional[str]:
        try:
            return self._server._storage_token(rse)
        except RucioException as error:
            self.logger(logging.WARNING, f"{rse} gets no token, since it is not known whose it is: {error}")
            return None


def _far_rses(client: Client) -> Collection[str]:
    """Returns the RSEs of other instances."""
    others = [one["name"] for one in NsyncClient().list_instances() if not one["me"]]
    try:
        return {rse["rse"] for rse in client.list_rses("|".join(f"{ORIGIN}={name}" for name in others))}
    except InvalidRSEExpression:  # there are none
        return ()


def _name(did: str) -> str:
    return did.partition(":")[2]


def _targets(file: Listed, asked: set[str]) -> list[tuple[str, str]]:
    """Returns the collections in whose directories Rucio stores a file, with its name there."""
    name = _name(file["did"])
    short = name.rpartition("/")[2] if name.startswith("/") else name
    return [(parent, short) for parent in asked.intersection(file["parent_dids"])]
