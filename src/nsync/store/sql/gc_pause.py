"""Pauses Python's search for cyclic garbage while a batch is processed.

A batch creates many tuples, which live until it is written, and no cycles. To search them again and
again would take much of the time.
"""

from __future__ import annotations

import gc
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_lock = threading.Lock()
_paused = 0


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pauses the garbage collector until the last thread has left this context. If the program has
    switched the collector off itself, it stays off."""
    global _paused
    process = os.getpid()
    with _lock:
        counts = gc.isenabled() or _paused > 0
        if counts:
            _paused += 1
            gc.disable()
    try:
        yield
    finally:
        if counts and process == os.getpid():
            with _lock:
                _paused -= 1
                if not _paused:
                    gc.enable()


def _resume_in_child() -> None:
    """Ends the pause after a fork. The threads that would end it do not exist in the child."""
    global _lock, _paused
    if _paused:
        gc.enable()
    _lock, _paused = threading.Lock(), 0


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_resume_in_child)
