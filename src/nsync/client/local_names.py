"""Gives DIDs the names under which they are stored in a directory (docs/user/downloading.md).

Rucio's download client makes paths of names. It drops a slash at the end, refuses a colon, and
takes a name that begins with two slashes for an absolute path. So it sees only names without these.
"""

from __future__ import annotations

import re
from pathlib import PurePosixPath

from rucio.common.exception import InputValidationError

_UNFIT = re.compile(r":|(?<=/)/|/\Z")


class LocalNames:
    """Translates between the names of DIDs and those in a directory."""

    def __init__(self) -> None:
        self._real: dict[str, str] = {}

    def local(self, did: str, keeps_path: bool = False) -> str:
        """Returns SCOPE:NAME with the local name. Raises InputValidationError.

        Of a file in a collection whose name begins with a slash, Rucio keeps only the last part,
        unless it `keeps_path`.
        """
        scope, colon, name = did.partition(":")
        check_path(name)
        name = _UNFIT.sub(lambda found: f"%{ord(found[0]):X}", name)
        local = f"{scope}{colon}{name.removeprefix('/') if keeps_path else name}"
        if self._real.setdefault(local, did) != did:
            raise InputValidationError(f"{did} and {self._real[local]} would be the same file; download them apart")
        return local

    def real(self, scope: str, name: str) -> str:
        """Returns the name in Rucio for a local name."""
        return self._real.get(f"{scope}:{name}", f"{scope}:{name}").partition(":")[2]


def check_path(name: str) -> None:
    """Raises InputValidationError if a file with this name could be written somewhere else."""
    if ".." in PurePosixPath(name).parts or "\\" in name or not name.isprintable():
        raise InputValidationError(f"{name!r} is no name for a file in a directory; it is not downloaded")
