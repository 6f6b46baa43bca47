"""Gets one file to its paths: from the disk if it is there, else from one replica after another."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Callable, Optional

from nsync.client.download import disk, results
from nsync.client.download.disk import OnBytes, PartFile
from nsync.client.download.plan import PlannedFile
from nsync.client.download.results import FileResult, NotFetched
from nsync.client.download.sources import ReplicaSources, ReplicaWay
from nsync.client.local_names import PART
from nsync.client.reader import did_of, printable, why_unreadable
from nsync.client.reader.shapes import Json
from nsync.client.storage import ReplicaFailed, StorageDown
from nsync.errors import NsyncError

log = logging.getLogger("nsync.client")


class _Damaged(ReplicaFailed):
    """Reports a replica with other bytes than those of its file."""


_PROBLEMS = {StorageDown: "storage-down", ReplicaFailed: "refused", _Damaged: "damaged"}
"""Gives the problem of a file for the failure of a replica. Of several, the first one here counts,
since it leaves the most hope."""


class FileTransfer:
    """Holds one file on its way. `warned` has the RSEs whose failures the user was told."""

    def __init__(
        self, file: PlannedFile, folder: Path, sources: ReplicaSources, on_bytes: OnBytes, warned: set[str]
    ) -> None:
        self._file, self._listed, self._folder = file, file.listed, folder
        self._sources, self._on_bytes, self._warned = sources, on_bytes, warned
        self._paths = tuple(folder / path for path in file.paths)
        self._replicas: Sequence[Json] = file.listed["replicas"]
        self._used: Optional[Json] = None
        self._notes: list[str] = []

    def fetch(self) -> FileResult:
        """Makes sure that the file is here. Raises NsyncError if the disk is full."""
        began_s = time.time()
        result = self._result(self._fetch)
        self._sources.report(result, self._file.collection, self._used, began_s)
        return result

    def verify(self) -> FileResult:
        """Compares the file with its checksum."""
        return self._result(self._verify)

    def preview(self) -> FileResult:
        """Tells whether the file could be fetched. Storage is not asked."""
        return self._result(self._preview)

    def _result(self, work: Callable[[], str]) -> FileResult:
        problem = None
        try:
            state = work()
            if not disk.has_checksum(self._listed):
                self._notes.append("it has no checksum, so only its size is compared")
        except NotFetched as error:
            state, problem, self._notes = error.state, error.problem, [str(error)]
        except OSError as error:
            if error.errno in disk.FULL:
                raise NsyncError(
                    f"{self._folder} has no more room ({error.strerror}); make some, and the same command goes on"
                ) from error
            state, problem, self._notes = results.FAILED, "local", [f"{self._paths[0]}: {error.strerror or error}"]
        rses, reason = tuple(replica["rse"] for replica in self._replicas), printable("; ".join(self._notes)) or None
        listed = self._listed
        return FileResult(
            did_of(listed), state, listed["bytes"], rses, self._paths, self._file.suspended, problem, reason
        )

    def _verify(self) -> str:
        for path in self._paths:
            if not path.is_file():
                why = "" if self._replicas else f", and {why_unreadable(self._listed)}"
                raise NotFetched("absent", f"{path} is not here{why}", results.FILE_NOT_FOUND)
            if found := disk.difference(path, self._listed, self._on_bytes):
                raise NotFetched("local-damaged", f"{path} is damaged: {found}", results.FAIL_VALIDATE)
        return results.ALREADY_DONE

    def _preview(self) -> str:
        try:
            self._readable()
        except NotFetched:
            if not any(map(self._is_right, self._paths)):
                raise
            return results.ALREADY_DONE
        return results.AVAILABLE

    def _fetch(self) -> str:
        right = [path for path in self._paths if self._is_right(path)]
        source = right[0] if right else self._paths[0]
        if not right:
            replicas = self._readable()
            disk.make_room(self._folder, source)
            with PartFile(self._folder / f"{self._file.paths[0]}{PART}", self._listed, self._on_bytes) as part:
                self._install(self._from_replicas(replicas, part), source)
                if part.path.exists():  # another protocol has fetched the whole file
                    part.clear()
        for path in self._paths:
            if path != source and path not in right:
                self._copy(source, path)
        return results.ALREADY_DONE if right else results.DONE

    def _is_right(self, path: Path) -> bool:
        return path.is_file() and disk.difference(path, self._listed, self._on_bytes) is None

    def _readable(self) -> list[Json]:
        """Returns the replicas that this machine has a way to. Raises NotFetched for none."""
        self._replicas = self._sources.replicas(self._listed)
        whys = [self._sources.why_unreadable(replica) for replica in self._replicas]
        if readable := [replica for replica, why in zip(self._replicas, whys) if why is None]:
            return readable
        if not self._replicas:
            problem = self._listed["problem"] or "no-replica"
            raise NotFetched(problem, why_unreadable({"problem": problem}), results.FILE_NOT_FOUND)
        raise NotFetched(
            "no-protocol", "; ".join(f"{replica['rse']}: {why}" for replica, why in zip(self._replicas, whys))
        )

    def _from_replicas(self, replicas: Sequence[Json], part: PartFile) -> Path:
        """Returns a temporary file with the right bytes."""
        if part.checksum.size and part.checksum.difference() is None:
            return part.path
        failures: list[tuple[str, ReplicaFailed]] = []
        for replica in replicas:
            self._used = replica
            try:
                fetched = self._from_replica(replica, part)
            except ReplicaFailed as error:
                failures.append((replica["rse"], error))
                continue
            for rse, failure in failures:
                if rse not in self._warned:
                    self._warned.add(rse)
                    log.warning(printable(f"{failure}; {did_of(self._listed)} comes from another replica"))
            return fetched
        kinds = {type(error) for _, error in failures}
        problem = next((code for kind, code in _PROBLEMS.items() if kind in kinds), "refused")
        raise NotFetched(problem, "; ".join(dict.fromkeys(str(error) for _, error in failures)))

    def _from_replica(self, replica: Json, part: PartFile) -> Path:
        refusals: list[ReplicaFailed] = []
        for way in self._sources.ways(replica):
            try:
                return self._checked(way, replica["rse"], part)
            except (StorageDown, _Damaged):
                raise
            except ReplicaFailed as error:
                refusals.append(error)
        raise ReplicaFailed("; ".join(dict.fromkeys(map(str, refusals))))

    def _checked(self, way: ReplicaWay, rse: str, part: PartFile) -> Path:
        fetched = way(start := part.checksum.size)
        if isinstance(fetched, Path):
            if (found := disk.difference(fetched, self._listed, self._on_bytes)) is None:
                return fetched
            fetched.unlink()
        else:
            with closing(fetched):
                part.extend(fetched)
            if (found := part.checksum.difference()) is None:
                part.flush()
                return part.path
            part.clear()
            if start:  # the wrong bytes may be the earlier ones
                return self._checked(way, rse, part)
        raise _Damaged(f"Checksum validation failed, so the replica at {rse} is damaged: {found}")

    def _copy(self, source: Path, path: Path) -> None:
        disk.make_room(self._folder, path)
        with PartFile(path.with_name(f"{path.name}{PART}"), self._listed, self._on_bytes) as part:
            part.clear()
            for chunk in disk.chunks_of(source):
                part.append(chunk)
            part.flush()
            self._install(part.path, path)

    def _install(self, source: Path, path: Path) -> None:
        if kept := disk.install(source, path):
            self._notes.append(f"{path} was damaged or another file, and is now {kept.name}")
