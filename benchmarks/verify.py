"""Measures the quick check of `nsync verify`: its memory with one large dataset, and how two
workers share a dataset on a storage that answers late. These are whole commands on a testbed."""

from __future__ import annotations

import json
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

from benchmarks.copies import Ran, run_nsync, wait_for_count
from benchmarks.results import Goal, Row
from benchmarks.testbeds import SCOPE, execute, register, testbed

NAMES = ("verify_dataset_rss_mib", "verify_two_workers")
GOALS = {"verify_dataset_rss_mib": Goal(most=512), "verify_two_workers": Goal(least=1.7)}
FILES_MIN, LARGE_FILES, SHARED_FILES = 400, 100_000, 6000
LATENCY_S = 0.05
FILE_BYTES = 1000
ADLER32 = f"{zlib.adler32(bytes(FILE_BYTES)):08x}"

_ANSWERS = {
    b"HEAD": f"200 OK\r\nContent-Length: {FILE_BYTES}\r\nDigest: adler32={ADLER32}\r\n\r\n",
    b"GET": f"206 Partial Content\r\nContent-Length: 1\r\nContent-Range: bytes 999-999/{FILE_BYTES}\r\n\r\n\0",
}
_USE_STORAGE = "UPDATE rse_protocols SET scheme = 'http', port = :port WHERE scheme = 'https'"


class _Storage(ThreadingTCPServer):
    """Has the same file under each name, and costs little of the processor."""

    daemon_threads, request_queue_size = True, 64
    latency_s = 0.0


class _Handler(StreamRequestHandler):
    server: _Storage

    def handle(self) -> None:
        while answer := _ANSWERS.get(self.rfile.readline().partition(b" ")[0]):
            while self.rfile.readline().strip():
                pass
            time.sleep(self.server.latency_s)
            self.wfile.write(f"HTTP/1.1 {answer}".encode())


def measure(directory: Path, entries: int) -> Iterator[Row]:
    large = max(FILES_MIN, min(entries // 100, LARGE_FILES))
    shared = max(FILES_MIN, SHARED_FILES * large // LARGE_FILES)
    with (
        testbed(directory, f"--share=atlas={SCOPE}") as (atlas, users, _),
        _Storage(("127.0.0.1", 0), _Handler) as storage,
    ):
        threading.Thread(target=storage.serve_forever, daemon=True).start()
        execute(
            atlas, "DELETE FROM rse_protocols WHERE scheme <> 'https'", _USE_STORAGE, port=storage.server_address[1]
        )
        large_did = register(atlas, users["reader"], "large", large, FILE_BYTES, ADLER32)
        shared_did = register(atlas, users["reader"], "shared", shared, FILE_BYTES, ADLER32)
        wait_for_count(atlas, large + shared)

        ran = _verify(atlas, large_did, large)
        what = f"MiB at most for the quick check of one dataset of {large:,} files, which took {ran.seconds:.0f} s"
        yield Row("verify_dataset_rss_mib", ran.mib, what)

        storage.latency_s = LATENCY_S
        alone_s = _verify(atlas, shared_did, shared).seconds
        with ThreadPoolExecutor(2) as threads:
            workers = [threads.submit(_verify, atlas, shared_did, shared) for _ in range(2)]
        together_s = max(worker.result().seconds for worker in workers)
        what = (
            f"times the rate of one worker, for one dataset of {shared:,} files and {1000 * LATENCY_S:.0f} ms for each"
            f" request, with the start: {together_s:.0f} and {alone_s:.0f} s, in one round"
        )
        yield Row("verify_two_workers", alone_s / together_s, what)
        storage.shutdown()


def _verify(atlas: Any, did: str, files: int) -> Ran:
    ran = run_nsync(atlas, "verify", did, "--no-read", "--json")
    found = json.loads(ran.said)
    assert (found["files"], found["right"], found["method"]) == (files, files, "checksum"), found
    return ran
