"""Adds the ways to a replica that a user with an account has: Rucio's protocols, and archives.

    the replica                     first               if storage refuses
    HTTP and WebDAV                 `StorageClient`     a new signature, if any; Rucio's protocol
    `[download] preferred_impl`     Rucio's protocol    `StorageClient`
    any other                       Rucio's protocol    `StorageClient`, for root://

With NSYNC_STORAGE_CA or a token, only `StorageClient` reads HTTP and WebDAV. A file without a
checksum comes only from it, or from a mounted disk. Rucio's protocol verifies no certificate.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import socket
import tarfile
import threading
import time
import uuid
import zipfile
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from copy import deepcopy
from functools import cache, partial
from pathlib import Path
from queue import Empty, Queue
from tempfile import TemporaryDirectory
from typing import IO, Any, Optional

import requests  # type: ignore[import-untyped]
from rucio.common.config import config_get
from rucio.common.exception import RucioException, SourceNotFound
from rucio.rse import rsemanager
from rucio.version import version_string

from nsync.client.credentials import renew_login, user_storage, with_protocol
from nsync.client.download import disk
from nsync.client.download.results import FileResult
from nsync.client.download.sources import ReplicaSources, ReplicaWay, of_file
from nsync.client.reader.own_server import OwnServer, lines_of
from nsync.client.reader.shapes import Json
from nsync.client.retry import RetryingClient
from nsync.client.site import NO_SITE, user_site
from nsync.client.storage import ReplicaFailed, StorageDown, can_read, https, xrootd
from nsync.client.storage.failures import NO_CHECKSUM, origin
from nsync.client.storage.retries import Retries
from nsync.common import net
from nsync.records.pfn import is_signed, scheme_of, without_signature
from nsync.records.replica_lists import SCHEMES

TRANSFER_S = 24 * 3600
"""Limits a transfer by one of Rucio's protocols. Their own six minutes are too few for a large
file."""
SLOW_FAILURE_S = 5
"""Sets after how long a failure without a byte means that storage is down. Rucio's protocols have
one error for all causes."""
ARCHIVES_MAX = 4
"""Limits the archives that stay on the disk for their other files."""

log = logging.getLogger("nsync.client")


class AccountSources(ReplicaSources):
    """Reads replicas with the user's credentials. Temporary files lie in `folder`."""

    def __init__(self, folder: Path, retries: Retries) -> None:
        self._client, self._folder = RetryingClient(), folder
        self._lock, self._archive_lock = threading.RLock(), threading.Lock()
        self._why_not = cache(self._why_no_protocol)
        super().__init__(user_storage(self._client, retries))
        self._retries, self._traces = retries, TraceSender(self._client)
        self._archives: dict[str, Path] = {}
        self._scratch: Optional[Path] = None
        names = config_get("download", "preferred_impl", raise_exception=False, default="").replace(",", " ").split()
        self._preferred = [f"rucio.rse.protocols.{name}{'' if '.' in name else '.Default'}" for name in names]
        self._open = ExitStack()

    def replicas(self, file: Json) -> Sequence[Json]:
        """Returns the replicas of a file, or else those of the archives that contain it."""
        if file["problem"] != "archive":
            return super().replicas(file)
        pfns = self._listed(file)
        return [
            of_file({"rse": details["rse"], "pfn": pfn, "is_member": details["client_extract"]}, file)
            for pfn, details in sorted(pfns.items(), key=lambda item: item[1]["priority"])
            if details["type"] != "TAPE"
        ]

    def why_unreadable(self, replica: Json) -> Optional[str]:
        return None if can_read(replica["pfn"]) else self._why_not(replica["rse"], scheme_of(replica["pfn"]))

    def ways(self, replica: Json, size: Optional[int] = None) -> Sequence[ReplicaWay]:
        """Returns the ways to a replica, in the order of the table in the header."""
        if replica.get("is_member"):  # the file is a member of an archive
            return [lambda start: self._from_archive(replica)]
        pfn, impl = replica["pfn"], self._preferred_impl(replica)
        own = list(super().ways(replica, size)) if can_read(pfn) else []
        if is_signed(pfn):
            own.append(lambda start: self.storage.read(self._signed_anew(replica), start, size=size))
        is_web = scheme_of(pfn) in https.SCHEMES
        if is_web and (os.environ.get(net.STORAGE_CA) or self.storage.tokens.chosen(replica["rse"], pfn)):
            return own
        if own and replica["needs_tls"]:
            return own
        by_rucio: list[ReplicaWay] = [partial(self._by_rucio, replica, impl)]
        has_unknown_signature = "?" in pfn and not is_signed(pfn)
        if is_web and not has_unknown_signature and not impl:
            return own + by_rucio
        return by_rucio + own

    def report(self, result: FileResult, collection: Optional[str], replica: Optional[Json], began_s: float) -> None:
        self._traces.add(result, collection, replica, began_s)

    def close(self) -> None:
        with self._open, closing(self._client.session), closing(self._traces):
            super().close()

    def _listed(self, file: Json, **options: object) -> dict[str, Json]:
        """Returns what Rucio says now of each address of a file."""
        dids = [{"scope": file["scope"], "name": file["name"]}]
        asked = {"dids": dids, "schemes": SCHEMES, "resolve_archives": True, "ignore_availability": False, **options}
        with self._lock:
            answer = OwnServer(self._client).ask("POST", f"{self._client.host}/replicas/list", data=json.dumps(asked))
            return {pfn: replica for line in lines_of(answer) for pfn, replica in line["pfns"].items()}

    def _signed_anew(self, replica: Json) -> Json:
        """Returns a replica with a new signature. A long download outlives the first."""
        renew_login(self._client)
        with suppress(RucioException, OSError):
            for pfn in self._listed(replica["file"], domain="all", sort="random"):
                if is_signed(pfn) and without_signature(pfn) == without_signature(replica["pfn"]):
                    return {**replica, "pfn": pfn}
        raise ReplicaFailed(f"{replica['rse']}: Rucio gives no new signed URL for it")

    def _preferred_impl(self, replica: Json) -> Optional[str]:
        if self._preferred:
            with suppress(RucioException):  # reading the replica reports it
                protocols = self._settings(replica["rse"])["protocols"]
                offered = {
                    protocol["impl"] for protocol in protocols if protocol["scheme"] == scheme_of(replica["pfn"])
                }
                return next((impl for impl in self._preferred if impl in offered), None)
        return None

    def _settings(self, rse: str) -> Any:
        with self._lock:
            return rsemanager.get_rse_info(rse, vo=self._client.vo)

    def _why_no_protocol(self, rse: str, scheme: str) -> Optional[str]:
        try:
            protocol = rsemanager.create_protocol(deepcopy(self._settings(rse)), "read", scheme, auth_token=None)
        except Exception as error:  # each protocol imports its own libraries
            return f"its protocol is {scheme}, which Rucio's client cannot use here: {_line(error)}"
        return xrootd.MISSING if type(protocol).__module__.endswith(".xrootd") else None

    def _by_rucio(self, replica: Json, impl: Optional[str], start: int) -> Path:
        """Fetches a whole replica with one of Rucio's protocols, whatever `start` is. Returns the
        temporary file. Raises ReplicaFailed, or OSError if the disk is full."""
        rse, pfn, path = replica["rse"], replica["pfn"], self._new_path()
        if replica["needs_tls"] and scheme_of(pfn) != "file":
            raise ReplicaFailed(f"{rse}: {NO_CHECKSUM}, and its protocol is {scheme_of(pfn)}")
        if scheme_of(pfn) in xrootd.SCHEMES:
            self.storage.warn_of_bypass(origin(pfn))

        def get(protocol: Any) -> None:
            protocol.get(pfn, str(path), transfer_timeout=None if _is_web(protocol) else TRANSFER_S)

        # These failures are counted apart from those of `StorageClient`, which may still work.
        with self._retries.asking(rse, f"{rse} {scheme_of(pfn)}"):
            began_s = time.monotonic()
            try:
                with_protocol(self.storage.tokens, self._settings(rse), "read", scheme_of(pfn), get, impl=impl)
                path.stat()  # raises if the protocol has written no file
                return path
            except Exception as error:  # each protocol has the errors of its libraries
                if getattr(error, "errno", None) in disk.FULL:
                    raise
                is_silent = time.monotonic() - began_s >= SLOW_FAILURE_S and not (path.exists() and path.stat().st_size)
                path.unlink(missing_ok=True)
                kind = StorageDown if is_silent and not isinstance(error, SourceNotFound) else ReplicaFailed
                why = _line(error)
            raise kind(f"{rse}, by Rucio's protocol: {why}")  # without its cause, which holds an open connection

    def _from_archive(self, replica: Json) -> Path:
        """Extracts a file from its archive into a temporary file. The archive is fetched unless it
        is among the last few."""
        pfn, name = re.sub(r"[?&]xrdcl\.unzip=[^&]*", "", replica["pfn"]), replica["file"]["name"]
        with self._archive_lock, ExitStack() as stack:
            if pfn not in self._archives:
                if len(self._archives) == ARCHIVES_MAX:
                    self._archives.pop(next(iter(self._archives))).unlink()
                self._archives[pfn] = self._whole({**replica, "pfn": pfn, "is_member": False})
            try:
                member = _member(stack, self._archives[pfn], name, replica["file"]["bytes"])
                with (path := self._new_path()).open("wb") as file:
                    shutil.copyfileobj(member, file)
            except OSError:
                raise
            except Exception as error:  # each kind of compression has its own
                raise ReplicaFailed(
                    f"{replica['rse']}: the file cannot be extracted from the archive: {_line(error)}"
                ) from error
        return path

    def _whole(self, replica: Json) -> Path:
        """Returns a temporary file with the bytes of a replica, which are not checked."""
        *earlier_ways, last = self.ways(replica)
        for way in earlier_ways:
            with suppress(ReplicaFailed):
                return self._stored(way)
        return self._stored(last)

    def _stored(self, way: ReplicaWay) -> Path:
        if isinstance(fetched := way(0), Path):
            return fetched
        with (path := self._new_path()).open("wb") as file, closing(fetched):
            file.writelines(fetched)
        return path

    def _new_path(self) -> Path:
        with self._lock:
            if self._scratch is None:
                self._scratch = Path(self._open.enter_context(TemporaryDirectory(".part", "nsync-", self._folder)))
        return self._scratch.absolute() / uuid.uuid4().hex


def _member(stack: ExitStack, archive: Path, name: str, size: int) -> IO[bytes]:
    """Opens a file in an archive. Nothing is unpacked by the names in it."""
    if zipfile.is_zipfile(archive):
        packed = stack.enter_context(zipfile.ZipFile(archive))
        packed_size, member = packed.getinfo(name).file_size, packed.open(name)
    else:
        tar = stack.enter_context(tarfile.open(archive))  # noqa: SIM115 - the stack closes it
        packed_size, member = tar.getmember(name).size, tar.extractfile(name)  # type: ignore[assignment]
    stack.enter_context(member)
    if packed_size != size:
        raise ValueError(f"it has {packed_size} bytes there, and should have {size}")
    return member


def _is_web(protocol: Any) -> bool:
    """Tells whether the timeout of a protocol limits a silence, and not the whole transfer."""
    return type(protocol).__module__.endswith(".webdav")


def _line(error: Exception) -> str:
    return " ".join(str(error).split())[:300] or type(error).__name__


# ---- traces, from which Rucio learns what data are in use
#
# Rucio's client opens a connection for each trace. These go many at a time, from a thread of their
# own. Their keys are those of rucio/client/downloadclient.py.

TRACES_AT_ONCE = 50
"""Limits the traces of one request, so that it holds a thread of the server only briefly."""
TRACES_WAITING_MAX = 10_000
"""Limits the traces in memory. With more, the download waits for the server."""
TRACE_ANSWER_S = 10
"""Limits the wait for the server, and for the last traces at the end."""


class TraceSender:
    """Sends traces to the server of a client of Rucio. After a failure it warns, and sends none."""

    def __init__(self, client: Any) -> None:
        self._url, self._authorities = f"{client.trace_host}/traces/", client.ca_cert
        self._common = {
            "eventType": "download",
            "eventVersion": f"api_{version_string()}",
            "uuid": uuid.uuid4().hex,
            "account": client.account,
            "hostname": socket.gethostname(),
            "localSite": user_site() or NO_SITE,
            **({} if client.vo == "def" else {"vo": client.vo}),
        }
        self._waiting: Queue[Optional[Json]] = Queue(TRACES_WAITING_MAX)
        self._has_failed = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def add(self, result: FileResult, collection: Optional[str], replica: Optional[Json], began_s: float) -> None:
        """Notes the trace of a file."""
        trace = {
            **dict(zip(("scope", "filename"), result.did.split(":", 1))),
            **dict(zip(("datasetScope", "dataset"), (collection or result.did).split(":", 1))),
            **({"remoteSite": replica["rse"], "protocol": scheme_of(replica["pfn"])} if replica else {}),
            "filesize": result.bytes,
            "clientState": result.state,
            "stateReason": result.reason if result.problem else "OK",
            "transferStart": began_s,
            "transferEnd": time.time(),
        }
        self._waiting.put({**self._common, **trace})

    def close(self) -> None:
        """Sends the last traces."""
        self._waiting.put(None)
        self._thread.join(TRACE_ANSWER_S)
        if self._thread.is_alive():
            log.warning(f"{self._url} is too slow to accept all traces of this download; the files are not affected")

    def _run(self) -> None:
        """Sends the queued traces: when enough have come, when none has come for a while, and at
        the end, which None in the queue marks."""
        with requests.Session() as session:
            traces: list[Json] = []
            is_open = True
            while is_open:
                try:
                    if trace := self._waiting.get(timeout=TRACE_ANSWER_S):
                        traces.append(trace)
                        if len(traces) < TRACES_AT_ONCE:
                            continue
                    is_open = trace is not None
                except Empty:
                    pass
                if traces and not self._has_failed:
                    self._send(session, traces)
                traces = []

    def _send(self, session: Any, traces: list[Json]) -> None:
        try:
            answer = session.post(
                self._url, json.dumps(traces), timeout=TRACE_ANSWER_S, verify=self._authorities or True
            )
            if answer.status_code != 404:  # a server need not take traces
                answer.raise_for_status()
            self._has_failed = answer.status_code == 404
        except OSError as error:
            self._has_failed = True
            log.warning(f"Rucio gets no more traces of this download ({error}); the files are not affected")
