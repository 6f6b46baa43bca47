"""Measures work by counting calls, which does not depend on the speed of the machine."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def calls(job: Callable[[], Any]) -> int:
    """Counts the functions that `job` calls, including built-in ones."""
    count = 0

    def counted(frame: object, event: str, arg: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(counted)
    try:
        job()
    finally:
        sys.setprofile(None)
    return count
