"""Tests how nsync's own programs tune their process."""

from __future__ import annotations

import subprocess
import sys

EIGHT_THREADS_IN_TURN = """
import threading
from nsync.rucio_access.host import process

def resident_mib():
    return int(open("/proc/self/statm").read().split()[1]) >> 8

def job(done):
    documents = [b"x" * 700_000 for _ in range(30)]
    kept.append(b"y" * 100_000)  # as a cache does, above the documents
    del documents
    done.set()
    threading.Event().wait()

process.share_free_memory()
bytes(16 << 20)  # after one such block, glibc no longer maps smaller ones by themselves
kept, before = [], resident_mib()
for _ in range(8):
    done = threading.Event()
    threading.Thread(target=job, args=[done], daemon=True).start()
    done.wait()
print(resident_mib() - before)
"""


def test_threads_that_work_in_turn_take_the_memory_of_one():
    grown_mib = int(subprocess.check_output([sys.executable, "-c", EIGHT_THREADS_IN_TURN]))
    assert grown_mib < 50  # each has used 20 MiB
