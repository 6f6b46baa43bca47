"""Keeps the released import path of `ReadersPort` (docs/compatibility.md)."""

from nsync.instance.config import ReadersPort

__all__ = ["ReadersPort"]
