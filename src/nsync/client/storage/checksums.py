"""Compares bytes with all checksums that Rucio has of their file.

Anybody can make other bytes with the same adler32, so an md5 is never left out.
"""

from __future__ import annotations

import hashlib
import zlib
from typing import NamedTuple, Optional

from nsync.client.storage.facts import as_hex


class ExpectedFile(NamedTuple):
    """Holds what Rucio knows of a file."""

    size: int
    checksums: dict[str, str]
    """Gives its checksums by name. The one that Rucio prefers is first."""

    @classmethod
    def of(cls, size: int, adler32: Optional[str], md5: Optional[str]) -> ExpectedFile:
        """Takes Rucio's columns. A value that is no checksum counts as none."""
        both = {"adler32": as_hex("adler32", adler32), "md5": as_hex("md5", md5)}
        return cls(size, {name: value for name, value in both.items() if value})


class RunningChecksum:
    """Sums up the bytes of a file as they come."""

    def __init__(self, expected: ExpectedFile) -> None:
        self.size, self.expected = 0, expected
        self._adler32, self._md5 = zlib.adler32(b""), hashlib.md5(usedforsecurity=False)

    def add(self, chunk: bytes) -> None:
        """Takes the next bytes."""
        self.size += len(chunk)
        if "adler32" in self.expected.checksums:
            self._adler32 = zlib.adler32(chunk, self._adler32)
        if "md5" in self.expected.checksums:
            self._md5.update(chunk)

    def wrong(self) -> dict[str, str]:
        """Returns the checksums of the bytes that are not the expected ones, by name."""
        computed = {"adler32": f"{self._adler32:08x}", "md5": self._md5.hexdigest()}
        return {name: computed[name] for name, right in self.expected.checksums.items() if computed[name] != right}

    def difference(self) -> Optional[str]:
        """Returns how the bytes differ from those of the file; None if they do not."""
        if self.size != (size := self.expected.size):
            return f"it has more than {size} bytes" if self.size > size else f"it has {self.size} of {size} bytes"
        for name, computed in self.wrong().items():
            return f"its {name} is {computed}, and should be {self.expected.checksums[name]}"
        return None
