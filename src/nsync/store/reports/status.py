"""Keeps the path under which release 0.2.0 offered `Progress` (docs/compatibility.md)."""

from nsync.store.logs.progress import Progress

__all__ = ["Progress"]
