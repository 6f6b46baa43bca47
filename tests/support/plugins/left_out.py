"""Leaves out a test whose program is not installed. tests.support.plugins.whole_run reports it."""

from __future__ import annotations

import os
import shutil
from typing import NoReturn, Optional

import pytest


def without(what: str, source: str) -> NoReturn:
    """Ends a test that cannot run without `what`. `source` says how to get it, as "apt: nginx"."""
    pytest.skip(f"needs {what} ({source})")


def program(name: str, package: str, index: str = "apt") -> str:
    """Returns the path of a program, or ends the test. `package` has it, in Debian ("apt") or in
    "conda-forge"."""
    return find(name) or without(name, f"{index}: {package}")


def find(name: str) -> Optional[str]:
    return shutil.which(name, path=os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"]))
