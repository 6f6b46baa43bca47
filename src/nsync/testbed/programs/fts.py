"""Stands in for an FTS server, in the part of its REST API that Rucio's conveyor calls.

| request | what it does |
|---|---|
| `POST /jobs` | takes a job, and begins to copy its files |
| `GET /jobs/ID,ID` | tells the state of jobs and of their files |
| `DELETE /jobs/ID` | cancels the files of a job that have not begun |
| `POST /jobs/ID` | takes a new priority, and ignores it |

It is no FTS. It has no credentials, no retries and no tapes. It keeps its jobs in memory. After a
restart it answers that they are unknown, and Rucio submits them again.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Optional
from urllib.parse import urlsplit

from nsync.testbed.layout import LOOPBACK, RucioInstance
from nsync.testbed.programs.copying import CopyFailed, CopyOptions, copy

COPIES_AT_ONCE = 2

JOBS_MAX = 100_000
"""How many jobs are remembered. The poller asks for a job within seconds."""

BODY_BYTES_MAX = 1 << 24
"""The size of a request. A file takes about 1 kB."""

log = logging.getLogger("fts-stand-in")


@dataclass
class _File:
    """Holds one transfer of a job. Its sources are tried in order."""

    sources: list[str]
    destination: str
    checksum: Optional[str]
    metadata: Any
    source: str
    state: str = "SUBMITTED"
    reason: str = ""
    started: Optional[str] = None
    finished: Optional[str] = None

    @classmethod
    def of(cls, asked: Mapping[str, Any]) -> _File:
        sources, (destination,) = [str(url) for url in asked["sources"]], asked["destinations"]
        return cls(sources, str(destination), str(asked.get("checksum") or ""), asked.get("metadata"), sources[0])

    def report(self) -> dict[str, Any]:
        return {
            "file_state": self.state,
            "file_metadata": self.metadata,
            "reason": self.reason,
            "source_surl": self.source,
            "dest_surl": self.destination,
            "start_time": self.started,
            "finish_time": self.finished,
            "staging_start": None,
            "staging_finished": None,
        }


@dataclass(frozen=True)
class _Job:
    files: list[_File]
    options: CopyOptions
    metadata: Any

    @property
    def state(self) -> str:
        states = {file.state for file in self.files}
        if len(states) == 1:
            return states.pop()
        return "ACTIVE" if states & {"SUBMITTED", "ACTIVE"} else "FINISHEDDIRTY"


class Jobs:
    """Holds the jobs, and copies their files between the storages of `instances`."""

    def __init__(self, instances: Sequence[RucioInstance]) -> None:
        self._instances = instances
        self._jobs: dict[str, _Job] = {}
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(COPIES_AT_ONCE, "fts-stand-in")

    def submit(self, asked: Any) -> str:
        """Takes a job, and returns its id. Raises ValueError if it is malformed."""
        try:
            params = asked.get("params", {})
            options = CopyOptions(bool(params.get("overwrite")), str(params.get("verify_checksum", "both")))
            files = [_File.of(file) for file in asked["files"]]
            job = _Job(files, options, params.get("job_metadata", {}))
        except (AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"a job needs files, each with sources and one destination ({error!r})") from error
        if not files:
            raise ValueError("a job needs files")
        job_id = str(uuid.uuid4())
        with self._lock:
            self._jobs[job_id] = job
            if len(self._jobs) > JOBS_MAX:
                del self._jobs[next(iter(self._jobs))]
        self._pool.submit(self._run, job)
        return job_id

    def report(self, job_id: str) -> dict[str, Any]:
        """Returns the state of a job, with the words that Rucio compares."""
        with self._lock:
            job = self._jobs.get(job_id)
            if job is None:
                return {"job_id": job_id, "http_status": "404 Not Found", "http_message": "no such job"}
            summary = {"job_id": job_id, "http_status": "200 Ok", "http_message": None, "job_state": job.state}
            return {**summary, "job_metadata": job.metadata, "files": [file.report() for file in job.files]}

    def cancel(self, job_id: str) -> None:
        with self._lock:
            for file in self._jobs[job_id].files if job_id in self._jobs else ():
                if file.state == "SUBMITTED":
                    file.state, file.reason = "CANCELED", "the job was cancelled"

    def close(self) -> None:
        """Waits for the jobs that have begun, and drops the others."""
        self._pool.shutdown(cancel_futures=True)

    def _run(self, job: _Job) -> None:
        for file in job.files:  # in order, because the hops of a path are the files of one job
            with self._lock:
                if file.state != "SUBMITTED":
                    continue
                file.state, file.started = "ACTIVE", _now()
            source, reason = self._copy(file, job.options)
            with self._lock:
                file.state = "FAILED" if reason else "FINISHED"
                file.source, file.reason, file.finished = source, reason, _now()

    def _copy(self, file: _File, options: CopyOptions) -> tuple[str, str]:
        """Returns the source that was tried last, and why it failed; "" if the file was copied."""
        reason = ""
        for source in file.sources:
            try:
                copy(self._instances, source, file.destination, file.checksum, options)
            except CopyFailed as error:
                reason = str(error)
                log.warning("not copied from %s to %s: %s", source, file.destination, reason)
            else:
                log.info("copied from %s to %s", source, file.destination)
                return source, ""
        return file.sources[-1], reason


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())


def server(port: int, jobs: Jobs, is_well: Callable[[], bool], address: str = LOOPBACK) -> ThreadingHTTPServer:
    """Returns a server for `jobs`. `GET /ping` answers with `is_well`."""

    class Handler(BaseHTTPRequestHandler):
        def _answer(self) -> None:
            try:
                status, document = self._route(urlsplit(self.path).path.strip("/").split("/"))
            except ValueError as error:
                status, document = HTTPStatus.BAD_REQUEST, {"message": str(error)}
            body = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_DELETE = _answer  # noqa: N815 (the names are those of http.server)

        def _route(self, path: list[str]) -> tuple[HTTPStatus, Any]:
            """Returns the status and the JSON of the answer to a request. Raises ValueError for a
            malformed one."""
            size = int(self.headers.get("Content-Length", 0))
            if not 0 <= size <= BODY_BYTES_MAX:
                raise ValueError(f"a request may have {BODY_BYTES_MAX} bytes")
            body = self.rfile.read(size)
            if path == ["ping"]:
                return HTTPStatus.OK if is_well() else HTTPStatus.SERVICE_UNAVAILABLE, {}
            if (self.command, path) == ("POST", ["jobs"]):
                return HTTPStatus.OK, {"job_id": jobs.submit(json.loads(body))}
            if path[:-1] != ["jobs"]:
                return HTTPStatus.NOT_FOUND, {"message": "the stand-in for FTS has only /jobs"}
            if self.command == "GET":
                return HTTPStatus.OK, [jobs.report(job_id) for job_id in path[1].split(",")]
            if self.command == "DELETE":
                jobs.cancel(path[1])
            return HTTPStatus.OK, jobs.report(path[1])

        def log_message(self, *_: Any) -> None:
            """Logs no request: the poller asks every second."""

    return ThreadingHTTPServer((address, port), Handler)
