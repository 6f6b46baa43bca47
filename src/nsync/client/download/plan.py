"""Lists the files of a download before the first is fetched.

The path of a file depends on the names of all others. Only the names stay in memory; the replicas
wait in a temporary file.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple, Optional

from nsync.client.local_names import PART, WantedFile, local_paths
from nsync.client.reader import DataIncomplete, DataNotFound, check_suspension, did_of
from nsync.client.reader.finder import Finder
from nsync.client.reader.selection import Selection
from nsync.client.reader.shapes import Json
from nsync.common.wording import printable
from nsync.errors import NsyncError, some_of
from nsync.records.true_names import is_named_after, paths_of

log = logging.getLogger("nsync.client")

EXAMPLES_MAX = 3
"""Limits the names that are shown when a filter leaves nothing."""


class PlannedFile(NamedTuple):
    """Holds a file as `Reader.files` gives it, with paths below the folder of the download."""

    listed: Json
    paths: Sequence[str]
    suspended: bool
    is_draft: bool
    collection: Optional[str]
    """The first collection for which it is wanted."""


class DownloadPlan:
    """Holds the wanted files, each once. Raises an NsyncError with the cause if there is none."""

    def __init__(
        self,
        finder: Finder,
        selection: Selection,
        what: Sequence[str],
        is_wanted: Callable[[Json], bool],
        allow_suspended: bool,
        limit: Optional[int],
        true_names: Optional[bool],
        folder: Path,
    ) -> None:
        self._limit, self._true_names = limit, true_names
        self.beyond_limit: set[str] = set()
        """The wanted files that come after the first `limit` ones."""
        self.bytes = 0
        self.empty: list[str] = []
        """A sentence for each record that gives no file."""
        self._files: list[WantedFile] = []
        self._suspended: set[str] = set()
        self._in_drafts: set[str] = set()
        self._paths: dict[str, tuple[str, ...]] = {}
        self._spool = TemporaryFile("w+", encoding="ascii")  # noqa: SIM115 - `close` closes it
        try:
            records: list[Json] = []
            for record in selection.records(finder.to_list(what)):
                check_suspension(record, allow_suspended)
                # All are found before the first is listed, so their large values are dropped.
                records.append({**record, "document": None, "metadata": {}, "copies": []})
            for record in records:
                self._add(record, finder.files_of([record]), is_wanted)
                for inner in record["suspended"]:
                    self._suspended.update(map(did_of, finder.files_of([finder.one_record(inner)])))
            if len(self._paths) == limit:
                selection.is_narrowed = True
            if not self._paths:
                raise _no_files(some_of(self.empty), selection)
            for remark in selection.remarks():
                log.warning(remark)
            if true_names is None:
                self._keep_did_names(folder)
            self._assign_paths(selection.named_for)
        except BaseException:
            self.close()
            raise

    def __len__(self) -> int:
        return len(self._paths)

    def __iter__(self) -> Iterator[PlannedFile]:
        self._spool.seek(0)
        for listed, collection in map(json.loads, self._spool):
            did = did_of(listed)
            yield PlannedFile(listed, self._paths[did], did in self._suspended, did in self._in_drafts, collection)

    def close(self) -> None:
        """Removes the temporary file."""
        self._spool.close()

    def _add(self, record: Json, files: Iterator[Json], is_wanted: Callable[[Json], bool]) -> None:
        """Adds the wanted files of a record, up to the limit. The names of all its files are noted,
        since the path of a file depends on them."""
        collection = None if record["did_type"] == "FILE" else did_of(record)
        has_wanted, is_suspended = False, record["state"] == "SUSPENDED"
        unwanted: list[str] = []
        lacks_names = False
        # Single files share the folder of their scope, where two files README would clash.
        true_names = collection is not None if self._true_names is None else self._true_names
        for file in files:
            lacks_names |= file["path"] == file["name"] and is_named_after(file["name"], record["name"])
            did, names = did_of(file), paths_of(file) if true_names else [""]
            if self._true_names is None and names == [file["name"]]:  # it has no other name, and lies as Rucio puts it
                names = [""]
            self._files += [WantedFile(did, collection, name) for name in names]
            if not is_wanted(file):
                if len(unwanted) < EXAMPLES_MAX:
                    unwanted.append(file["path"])
                continue
            has_wanted = True
            if is_suspended:
                self._suspended.add(did)
            if record.get("is_draft"):
                self._in_drafts.add(did)
            if did in self._paths:
                continue
            if len(self._paths) == self._limit:
                self.beyond_limit.add(did)
            else:
                self._paths[did] = ()
                self.bytes += file["bytes"]
                self._spool.write(f"{json.dumps([file, collection])}\n")
        if true_names and lacks_names:
            why = "so its files get the names of their DIDs. If it is a draft, only its reviewers see the true names"
            log.warning(printable(f"the true names in {did_of(record)} are not known here, {why}"))
        if not has_wanted:
            self.empty.append(printable(_why_empty(record, unwanted)))

    def _keep_did_names(self, folder: Path) -> None:
        """Goes on with the names of DIDs in each collection whose files have only these names on
        the disk, as after `rucio download`. Otherwise all of them would be fetched again."""
        if not any(file.true_name for file in self._files):
            return
        by_did = [file._replace(true_name="") for file in self._files]
        with_true_names, with_did_names = set(), set()
        for file, true_path, did_path in zip(self._files, local_paths(self._files), local_paths(by_did)):
            if true_path != did_path and _is_begun(folder / true_path):
                with_true_names.add(file.collection)
            elif true_path != did_path and _is_begun(folder / did_path):
                with_did_names.add(file.collection)
        kept = with_did_names - with_true_names
        self._files = [other if file.collection in kept else file for file, other in zip(self._files, by_did)]
        if kept:
            found = f"{folder} has files of {some_of(sorted(map(str, kept)))} under the names of their DIDs"
            log.warning(printable(f"{found}, so these names stay. For the true names, download into another folder"))

    def _assign_paths(self, named_for: Mapping[str, str]) -> None:
        """Gives the wanted files their paths. These do not depend on which others are wanted. A
        record that was named and its parts have one copy of a file, in the first that lists it."""
        holders: dict[tuple[str, str], str] = {}
        for file, path in zip(self._files, local_paths(self._files)):
            if file.collection is not None:
                holder = holders.setdefault((named_for[file.collection], file.did), file.collection)
                if holder != file.collection:
                    continue
            if file.did in self._paths and path not in self._paths[file.did]:
                self._paths[file.did] += (path,)


def _is_begun(path: Path) -> bool:
    return os.path.lexists(path) or os.path.lexists(f"{path}{PART}")


def _no_files(why_empty: str, selection: Selection) -> NsyncError:
    gaps = selection.gaps()
    text = "; ".join(filter(None, [why_empty, *gaps, *selection.remarks()])) or "name what to download"
    return DataIncomplete(text, gaps) if gaps else DataNotFound(text)


def _why_empty(record: Json, unwanted: Sequence[str]) -> str:
    if unwanted:
        return f"no file of {did_of(record)} passes the filter; it has names like {', '.join(map(repr, unwanted))}"
    return f"{did_of(record)} has no files{'' if record['incomplete'] is None else ' that can be listed here'}"
