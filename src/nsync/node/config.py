"""Keeps the released import path of `Settings` (docs/compatibility.md)."""

from nsync.instance.config import Settings

__all__ = ["Settings"]
