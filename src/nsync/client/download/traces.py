"""Sends Rucio the traces of a download, from which it learns what data are in use.

Rucio's client opens a connection for each trace. These go many at a time, from a thread of their
own. Their keys are those of rucio/client/downloadclient.py.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import threading
import time
import uuid
from queue import Empty, Queue
from typing import Any, Optional

import requests  # type: ignore[import-untyped]
from rucio.version import version_string

from nsync.client.download.results import FileResult
from nsync.client.reader.shapes import Json
from nsync.records.pfn import scheme_of

TRACES_AT_ONCE = 50
"""Limits the traces of one request, so that it holds a thread of the server only briefly."""
WAITING_MAX = 10_000
"""Limits the traces in memory. With more, the download waits for the server."""
ANSWER_S = 10
"""Limits the wait for the server, and for the last traces at the end."""
_SITE_VARIABLES = ("SITE_NAME", "ATLAS_SITE_NAME", "OSG_SITE_NAME")

log = logging.getLogger("nsync.client")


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
            "localSite": next(filter(None, map(os.environ.get, _SITE_VARIABLES)), "ROAMING"),
            **({} if client.vo == "def" else {"vo": client.vo}),
        }
        self._waiting: Queue[Optional[Json]] = Queue(WAITING_MAX)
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
        self._thread.join(ANSWER_S)
        if self._thread.is_alive():
            log.warning(f"{self._url} is too slow to take all traces of this download; the files are not affected")

    def _run(self) -> None:
        with requests.Session() as session:
            traces: list[Json] = []
            is_open = True
            while is_open:
                try:
                    if trace := self._waiting.get(timeout=ANSWER_S):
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
            answer = session.post(self._url, json.dumps(traces), timeout=ANSWER_S, verify=self._authorities or True)
            if answer.status_code != 404:  # a server need not take traces
                answer.raise_for_status()
            self._has_failed = answer.status_code == 404
        except OSError as error:
            self._has_failed = True
            log.warning(f"Rucio gets no more traces of this download ({error}); the files are not affected")
