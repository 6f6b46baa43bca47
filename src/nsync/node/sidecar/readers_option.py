"""Keeps the released import path of `ReadersPort` (docs/compatibility.md)."""

from nsync.instance.readers_option import ReadersPort

__all__ = ["ReadersPort"]
