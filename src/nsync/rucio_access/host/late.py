"""Imports the heavy modules of Rucio when they are first used: write `late.rule.add_rule(...)`.

With their libraries they take as long as all else that a reading command needs. Some of them read
Rucio's table of options while they are imported. So whoever writes calls `load` first, outside of a
transaction.
"""

from __future__ import annotations

import threading
from functools import cache
from importlib import import_module
from types import ModuleType

_PACKAGES = {
    **dict.fromkeys(("account", "credential", "rse", "rse_selector", "rule", "scope"), "rucio.core"),
    **dict.fromkeys(("rsemanager", "translation"), "rucio.rse"),
}
_LOCK = threading.RLock()
"""These modules import each other, so two threads could get one that is half made."""


def __getattr__(name: str) -> ModuleType:
    if name not in _PACKAGES:
        raise AttributeError(name)
    return _imported(name)


@cache
def _imported(name: str) -> ModuleType:
    with _LOCK:
        return import_module(f"{_PACKAGES[name]}.{name}")


def load() -> None:
    """Imports all of them."""
    for name in _PACKAGES:
        _imported(name)
