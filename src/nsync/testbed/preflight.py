"""Checks what this machine lacks for a testbed, and tells how to install it."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Optional

from nsync.errors import ConfigError
from nsync.rucio_access.host import release

_PACKAGES = ("rucio", "gunicorn", "psutil")


def check(policy_package: Optional[str] = None) -> None:
    """Raises ConfigError if something is missing."""
    if sys.platform != "linux":
        raise ConfigError(
            "the testbed needs Linux: nodes connect from loopback addresses of their own; run it in a container or a VM"
        )
    # nsync installs a file below `rucio`, so this folder can be there without the package.
    missing = [name for name in _PACKAGES if (spec := find_spec(name)) is None or spec.origin is None]
    if missing:
        install = release.install_command("testbed")
        raise ConfigError(f"the testbed needs {', '.join(missing)}; run: {install}")
    if policy_package is not None and find_spec(policy_package) is None:
        raise ConfigError(f"the policy of ATLAS is missing; run: {sys.executable} -m pip install {policy_package}")
