"""Tells whose process this is.

nsync's own programs may tune all that is in their process: the garbage collector, the
allocator, and Rucio's engine. A daemon or a server that imports nsync keeps these as they are.
"""

from __future__ import annotations

import ctypes

_M_ARENA_MAX = -8
"""The number of this setting in glibc's malloc.h."""

_is_own = False


def claim() -> None:
    """Notes that this process runs one of nsync's programs."""
    global _is_own
    _is_own = True


def is_own() -> bool:
    """Tells whether this process runs one of nsync's programs."""
    return _is_own


def share_free_memory() -> None:
    """Lets threads that start from now on reuse what others have freed. By default glibc gives each
    thread an arena of its own, which keeps as much as that thread has ever used. Other C libraries
    have no such setting."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)
