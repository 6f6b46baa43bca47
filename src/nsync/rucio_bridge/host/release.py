"""Knows what differs between the releases of Rucio. No other module compares a release.

It imports nothing of Rucio, so it also answers where Rucio is too old or broken.
"""

from __future__ import annotations

import re
from functools import lru_cache
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Optional

TESTED = ("38.6.4", "39.4.2", "40.4.2", "41.5.1")
"""The releases with which the tests run, one of each line."""

_ASKS_PERMISSION_SINCE = ("38.6.3", "41.5.0")
"""The releases that first ask who may change open data. The lines 39 and 40 have none."""


def line_of(release: str) -> int:
    """Returns the first number of a release: 38 for 38.6.4."""
    return _numbers(release)[0]


def _numbers(release: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", release)[:3])


@lru_cache
def installed() -> str:
    """Returns the release of Rucio's server. The package's record counts before `rucio.version`,
    which rucio-clients overwrites."""
    recorded = _recorded("rucio")
    if recorded is not None:
        return recorded
    from rucio.version import version_string  # a checkout of Rucio has no record

    return str(version_string())


def _recorded(package: str) -> Optional[str]:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def mixed() -> Optional[str]:
    """Says that rucio and rucio-clients are of different releases, and how to mend it; None if
    they are not."""
    server, client = _recorded("rucio"), _recorded("rucio-clients")
    if server is None or client is None or server == client:
        return None
    return (
        f"rucio {server} and rucio-clients {client} are installed together, and have overwritten each other's files;"
        f" run 'pip install --force-reinstall --no-deps rucio=={server} rucio-clients=={server}', and restart Rucio"
    )


def anybody_publishes() -> Optional[str]:
    """Says that this Rucio lets any account make data PUBLIC, and which release fixes it; None if
    it asks for a permission. It reads the code, so a site's own patch counts too."""
    package = find_spec("rucio")
    assert package is not None and package.origin is not None, "Rucio is installed"
    gateway = Path(package.origin).parent / "gateway" / "opendata.py"
    if not gateway.exists() or "has_permission" in gateway.read_text(encoding="utf-8"):
        return None
    fixed = [one for one in _ASKS_PERMISSION_SINCE if _numbers(one) > _numbers(installed())]
    return (
        f"Rucio {installed()} lets any account make any closed dataset PUBLIC, also a private one of somebody else,"
        " and nsync then shares it with all members for ever;"
        f" Rucio {(fixed or _ASKS_PERMISSION_SINCE[-1:])[0]} fixes this"
    )
