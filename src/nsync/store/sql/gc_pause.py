"""Pauses Python's search for cyclic garbage while a batch is processed.

A batch creates many tuples, which live until it is written, and no cycles. To search them again and
again would take much of the time.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

_pauses: set[object] = set()
"""A token for each block that has switched the collector off, and will switch it on again."""


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pauses the garbage collector. If it is off already, this does nothing.

    So a pause ends with the block that has begun it, whatever other threads do. If it lasted until
    the last of them has left, overlapping blocks could keep the collector off for ever.
    """
    if not gc.isenabled():
        yield
        return
    token = object()
    try:
        _pauses.add(token)
        gc.disable()
        yield
    finally:
        gc.enable()
        _pauses.discard(token)


def _resume_in_child() -> None:
    """Ends the pause after a fork. The thread that would end it does not exist in the child."""
    if _pauses:
        gc.enable()
        _pauses.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_resume_in_child)
