"""Tells whose process this is.

nsync's own programs may tune all that is in their process: the garbage collector, and Rucio's
engine. A daemon or a server that imports nsync keeps these as they are.
"""

from __future__ import annotations

_is_own = False


def claim() -> None:
    """Notes that this process runs one of nsync's programs."""
    global _is_own
    _is_own = True


def is_own() -> bool:
    """Tells whether this process runs one of nsync's programs."""
    return _is_own
