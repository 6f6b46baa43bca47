"""Leaves out the tests whose program is not installed, and says so in one line at the end.

    nginx = left_out.program("nginx", "nginx-light")

In continuous integration (the variable CI) nothing is left out: such a test fails.
"""

from __future__ import annotations

import os
import shutil
from typing import NoReturn

import pytest

MARK = "needs "
"""How the reason begins, for each test that is left out."""


def without(what: str, source: str) -> NoReturn:
    """Ends a test that cannot run without `what`. `source` says how to get it, as "apt: nginx"."""
    reason = f"{MARK}{what} ({source})"
    if "CI" in os.environ:
        pytest.fail(f"this test {reason}, and in CI no test is left out", pytrace=False)
    pytest.skip(reason)


def program(name: str, package: str, index: str = "apt") -> str:
    """Returns the path of a program, or ends the test. `package` has it, in Debian ("apt") or in
    "conda-forge"."""
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])
    return shutil.which(name, path=path) or without(name, f"{index}: {package}")
