"""Gets one file to its paths: from the disk if it is there, else from one replica after another."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path
from typing import Callable, NamedTuple, Optional

from nsync.client.download import disk, results
from nsync.client.download.disk import OnBytes, PartFile
from nsync.client.download.plan import PlannedFile
from nsync.client.download.results import FileResult, NotFetched
from nsync.client.download.sources import ReplicaSources, ReplicaWay, why_refused
from nsync.client.download.speeds import FILE_BYTES_MIN, ReplicaSlow, RseSpeeds
from nsync.client.local_names import PART
from nsync.client.reader import did_of, why_unreadable
from nsync.client.reader.shapes import Json
from nsync.client.storage import ReplicaFailed, StorageDown
from nsync.client.storage.failures import ServerError
from nsync.client.storage.retries import Retries, RsePfn
from nsync.common.wording import printable
from nsync.errors import NsyncError, some_of
from nsync.records.pfn import scheme_of

log = logging.getLogger("nsync.client")


class _Damaged(ReplicaFailed):
    """Reports a replica with other bytes than those of its file."""


class FilePostponed(Exception):
    """Reports a file whose storage fails for now. Come back to it after the other files."""


class TransferContext(NamedTuple):
    """Holds what all files of a download share."""

    folder: Path
    sources: ReplicaSources
    rses: Collection[str]
    """The only RSEs to read from; empty for all."""
    retries: Retries
    speeds: RseSpeeds
    warned: set[str]
    """The RSEs whose failures the user was told."""


class FileTransfer:
    """Holds one file on its way. With `may_postpone` it does not wait for a failing storage."""

    def __init__(self, file: PlannedFile, context: TransferContext, on_bytes: OnBytes, may_postpone: bool) -> None:
        self._file, self._listed, self._context = file, file.listed, context
        self._folder, self._sources = context.folder, context.sources
        self._on_bytes, self._may_postpone = on_bytes, may_postpone
        self._paths = tuple(context.folder / path for path in file.paths)
        self._replicas: Sequence[Json] = file.listed["replicas"]
        self._used: Optional[Json] = None
        self._notes: list[str] = []
        self._may_be_lost = False
        self._furthest = 0

    def fetch(self) -> FileResult:
        """Makes sure that the file is here. Raises FilePostponed, or NsyncError if the disk is
        full."""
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

    def _result(self, work: Callable[[], results.FileState]) -> FileResult:
        """Does `work`, which returns the state of the file, and turns a failure of this one file
        into a result. A full disk raises NsyncError, since it ends the whole download."""
        problem, is_verified = None, False
        try:
            state = work()
            if disk.has_checksum(self._listed):
                is_verified = state != results.AVAILABLE
            else:
                self._notes.append("it has no checksum, so only its size is compared, and each download fetches it")
        except NotFetched as error:
            state, problem, self._notes = error.state, error.problem, [str(error)]
        except OSError as error:
            if error.errno in disk.FULL:
                raise NsyncError(
                    f"{self._folder} has no space left ({error.strerror}); free some space, and run the same command"
                    " to resume"
                ) from error
            state, problem, self._notes = results.FAILED, "local", [f"{self._paths[0]}: {error.strerror or error}"]
        rses = tuple(dict.fromkeys(replica["rse"] for replica in self._replicas))  # an RSE can have several addresses
        reason = printable("; ".join(self._notes)) or None
        did, size = did_of(self._listed), self._listed["bytes"]
        result = FileResult(did, state, size, rses, self._paths, self._file.suspended, problem, reason)
        return result._replace(may_be_lost=self._may_be_lost, is_verified=is_verified, is_draft=self._file.is_draft)

    def _verify(self) -> results.FileState:
        for path in self._paths:
            if not path.is_file():
                why = "" if self._replicas else f", and {why_unreadable(self._listed)}"
                raise NotFetched("absent", f"{path} is not here{why}", results.FILE_NOT_FOUND)
            if difference := disk.difference(path, self._listed, self._on_bytes):
                raise NotFetched("local-damaged", f"{path} is damaged: {difference}", results.FAIL_VALIDATE)
        if not disk.has_checksum(self._listed):
            why = "it has no checksum, and its size is right; to be sure of its bytes, download it again"
            raise NotFetched(results.NO_CHECKSUM, why)
        return results.ALREADY_DONE

    def _preview(self) -> results.FileState:
        try:
            replicas = self._readable()
        except NotFetched:
            if not any(map(self._is_right, self._paths)):
                raise
            return results.ALREADY_DONE
        allowed = [replica for replica in replicas if not why_refused(replica)]
        if not allowed:
            raise NotFetched("refused", "; ".join(filter(None, map(why_refused, replicas))))
        if all(replica["needs_tls"] and scheme_of(replica["pfn"]) in ("root", "xroot") for replica in allowed):
            self._notes.append("it is fetched only if its XRootD server has TLS, which a dry run does not check")
        if all(replica.get("not_counted") in ("left", "silent") for replica in replicas):
            self._may_be_lost = True
            self._notes.append(results.ABSENT_HOLDERS)
        return results.AVAILABLE

    def _fetch(self) -> results.FileState:
        """Fetches the file unless one of its paths has it intact, and copies it to its other paths.
        Returns its state."""
        intact = [path for path in self._paths if self._is_right(path)]
        source = intact[0] if intact else self._paths[0]
        if not intact:
            replicas = self._readable()
            disk.make_room(self._folder, source)
            with PartFile(self._folder / f"{self._file.paths[0]}{PART}", self._listed, self._reached) as part:
                fetched = self._from_replicas(replicas, part)
                if fetched == part.path:
                    self._note_backup(source, part.install(source))
                else:  # another protocol has fetched the whole file
                    self._note_backup(source, disk.install(fetched, source))
                    part.clear()
        for path in self._paths:
            if path != source and path not in intact:
                self._copy(source, path)
        return results.ALREADY_DONE if intact else results.DONE

    def _is_right(self, path: Path) -> bool:
        if not disk.has_checksum(self._listed):  # after a crash, a file of zeros has the right size too
            return False
        return path.is_file() and disk.difference(path, self._listed, self._on_bytes) is None

    def _readable(self) -> list[Json]:
        """Returns the replicas that this machine has a way to. Raises NotFetched for none."""
        self._replicas = self._sources.replicas(self._listed)
        if self._replicas and self._context.rses:
            self._replicas = self._at_chosen_rses()
        whys = [self._sources.why_unreadable(replica) for replica in self._replicas]
        if readable := [replica for replica, why in zip(self._replicas, whys) if why is None]:
            return readable
        if not self._replicas:
            problem = self._listed["problem"] or "no-replica"
            raise NotFetched(problem, why_unreadable(self._listed), results.FILE_NOT_FOUND)
        raise NotFetched(
            "no-protocol", "; ".join(f"{replica['rse']}: {why}" for replica, why in zip(self._replicas, whys))
        )

    def _at_chosen_rses(self) -> list[Json]:
        if chosen := [replica for replica in self._replicas if replica["rse"] in self._context.rses]:
            return chosen
        other_rses = some_of(sorted({replica["rse"] for replica in self._replicas}))
        why = f"it has no replica at {' or '.join(self._context.rses)}, only at {other_rses}"
        raise NotFetched("no-replica", why, results.FILE_NOT_FOUND)

    def _from_replicas(self, replicas: Sequence[Json], part: PartFile) -> Path:
        """Returns a temporary file with the right bytes. It waits only if no replica is left."""
        if part.checksum.size and part.checksum.difference() is None:
            return part.path
        failures: dict[RsePfn, ReplicaFailed] = {}
        fetched = self._try_each(replicas, part, failures)
        if fetched is None:
            if self._may_postpone and any(failure.is_transient for failure in failures.values()):
                raise FilePostponed
            fetched = self._try_again(replicas, part, failures)
        self._warn_of(failures)
        return fetched

    def _try_each(
        self, replicas: Sequence[Json], part: PartFile, failures: dict[RsePfn, ReplicaFailed]
    ) -> Optional[Path]:
        """Tries the replicas until all have failed. A slow one is left only once."""
        candidates = list(replicas)
        while candidates:
            replica = self._context.speeds.best(candidates)
            was_left = _rse_pfn(replica) in failures
            alternatives = [] if was_left else [other["rse"] for other in candidates]
            try:
                return self._from_replica(replica, part, alternatives)
            except ReplicaFailed as error:
                failures[_rse_pfn(replica)] = error
                if not isinstance(error, ReplicaSlow):
                    candidates.remove(replica)
        return None

    def _try_again(self, replicas: Sequence[Json], part: PartFile, failures: dict[RsePfn, ReplicaFailed]) -> Path:
        """Waits for the replicas whose failures may pass. Raises NotFetched."""
        by_rse_pfn = {_rse_pfn(replica): replica for replica in replicas}

        def read(rse_pfn: RsePfn) -> Path:
            return self._from_replica(by_rse_pfn[rse_pfn], part, others=[])

        try:
            return self._context.retries.retry(failures, read, lambda: self._furthest)
        except ReplicaFailed:
            raise NotFetched(_problem(failures.values()), _causes(failures.values())) from None

    def _warn_of(self, failures: dict[RsePfn, ReplicaFailed]) -> None:
        """Warns of the replicas that failed before another one delivered, once for each RSE."""
        assert self._used is not None
        for (rse, pfn), failure in failures.items():
            if (rse, pfn) != _rse_pfn(self._used) and rse not in self._context.warned:
                self._context.warned.add(rse)
                log.warning(printable(f"{failure}; {did_of(self._listed)} comes from another replica"))

    def _from_replica(self, replica: Json, part: PartFile, others: Sequence[str]) -> Path:
        """Tries each way to a replica. `others` are the RSEs for which it is left if it is slow."""
        self._used = replica
        refusals: list[ReplicaFailed] = []
        for way in self._sources.ways(replica, self._listed["bytes"]):
            try:
                return self._checked(way, replica["rse"], part, others)
            except (StorageDown, ReplicaSlow, _Damaged):
                raise
            except ReplicaFailed as error:
                refusals.append(error)
        kind = ServerError if any(refusal.is_transient for refusal in refusals) else ReplicaFailed
        raise kind(_causes(refusals))

    def _reached(self, count: int) -> None:
        """Notes how many bytes are here. Bytes that came before are no reason to wait longer."""
        if count > self._furthest:
            self._furthest = count
            if self._used is not None:
                self._context.retries.note_delivery(self._used["rse"])
        self._on_bytes(count)

    def _checked(self, way: ReplicaWay, rse: str, part: PartFile, others: Sequence[str]) -> Path:
        """Reads the rest of the file in one way, and returns the temporary file if its checksums
        are right. Otherwise it drops the bytes and raises _Damaged."""
        start, began_s = part.checksum.size, time.monotonic()
        fetched = way(start)
        if isinstance(fetched, Path):
            if self._listed["bytes"] >= FILE_BYTES_MIN:
                self._context.speeds.add(rse, self._listed["bytes"], time.monotonic() - began_s)
            if (difference := disk.difference(fetched, self._listed, self._reached)) is None:
                return fetched
            fetched.unlink()
        else:
            with closing(fetched):
                part.extend(self._context.speeds.watched(fetched, self._listed["bytes"] - start, rse, others))
            if (difference := part.checksum.difference()) is None:
                return part.path
            part.clear()
            if start:  # the wrong bytes may be the earlier ones
                return self._checked(way, rse, part, others)
        raise _Damaged(f"Checksum validation failed, so the replica at {rse} is damaged: {difference}")

    def _copy(self, source: Path, path: Path) -> None:
        disk.make_room(self._folder, path)
        with PartFile(path.with_name(f"{path.name}{PART}"), self._listed, self._on_bytes) as part:
            part.clear()
            for chunk in disk.chunks_of(source):
                part.append(chunk)
            self._note_backup(path, part.install(path))

    def _note_backup(self, path: Path, backup: Optional[Path]) -> None:
        if backup:
            self._notes.append(f"{path} was damaged or had different content, and was renamed to {backup.name}")


def _rse_pfn(replica: Json) -> RsePfn:
    return replica["rse"], replica["pfn"]


def _problem(failures: Collection[ReplicaFailed]) -> str:
    """Returns the problem of a file. Of several, the one that leaves the most hope counts."""
    if any(isinstance(failure, StorageDown) for failure in failures):
        return "storage-down"
    return "damaged" if all(isinstance(failure, _Damaged) for failure in failures) else "refused"


def _causes(failures: Collection[ReplicaFailed]) -> str:
    return "; ".join(dict.fromkeys(map(str, failures)))
