"""Describes what a verification (one `nsync verify`) is asked for, and what it has found."""

from __future__ import annotations

import json
import shlex
from hashlib import blake2b
from typing import NamedTuple, Optional

from nsync.core.namespace.keys import Did
from nsync.instance.dialogue import Dialogue

DOWN, REFUSED, UNCHECKABLE, CHANGED = "down", "refused", "uncheckable", "changed"
"""The causes for which a file was not checked, beside the keys of `local_copies.NEVER_ASKED`."""
UNITS_S = {"d": 86_400, "h": 3600, "min": 60, "s": 1}
"""The length of each unit of a period, the longest first."""


class VerifyRequest(NamedTuple):
    """What the operator has asked for."""

    names: tuple[str, ...] = ()
    """DIDs and DOIs as they were typed; none for all public data."""
    rses: tuple[str, ...] = ()
    by_reading: bool = True
    """Whether all bytes are read. Otherwise the storage's checksum is believed."""
    bytes_per_s: Optional[int] = None
    threads: int = 4
    bad_share: float = 0.1
    """The share of bad files above which nothing is declared without consent."""
    has_consent: bool = False
    every_s: Optional[float] = None
    """How often each dataset is checked at most; None to check it once."""
    restart: bool = False
    repair_after_s: float = 6 * 3600
    """How long a missing or unreadable file may come back by itself (`repair`)."""
    repair_bytes: int = 10**12
    """How many bytes continuous verifications declare bad in 24 hours."""

    @property
    def is_continuous(self) -> bool:
        """Tells whether the verification has no end."""
        return self.every_s is not None

    @property
    def key(self) -> str:
        """Returns a digest that is the same for all workers which share one verification."""
        same = [sorted(set(self.names)), sorted(set(self.rses)), self.by_reading, self.every_s is None]
        return blake2b(json.dumps(same).encode(), digest_size=16).hexdigest()

    @property
    def command(self) -> str:
        """Returns a command that resumes this verification."""
        return shlex.join(["nsync", "verify", *self.arguments])

    @property
    def arguments(self) -> list[str]:
        """Returns the arguments of that command, without default values. It never has `--yes`."""
        default = VerifyRequest()
        arguments = [*self.names, *(f"--rse={rse}" for rse in self.rses)]
        if not self.by_reading:
            arguments.append("--no-read")
        if self.bytes_per_s is not None:
            arguments.append(f"--rate={self.bytes_per_s}B")
        if self.threads != default.threads:
            arguments.append(f"--threads={self.threads}")
        if self.bad_share != default.bad_share:
            arguments.append(f"--max-bad={100 * self.bad_share:g}%")
        if self.repair_after_s != default.repair_after_s:
            arguments.append(f"--repair-after={_period(int(self.repair_after_s))}")
        if self.repair_bytes != default.repair_bytes:
            arguments.append(f"--repair-limit={self.repair_bytes}B")
        if self.every_s is not None:
            arguments += ["--continuous", f"--every={_period(int(self.every_s))}"]
        return arguments


def _period(seconds: int) -> str:
    return next(f"{seconds // length_s}{unit}" for unit, length_s in UNITS_S.items() if seconds % length_s == 0)


class BadReplicaReport(NamedTuple):
    """Tells the operator of one bad replica."""

    did: Did
    rse: str
    finding: str
    text: str
    declared: bool
    why: str
    also_bad: tuple[tuple[str, str], ...]
    is_postponed: bool = False
    """Whether it is not declared because too many files at its RSE are bad. `why` is then the same
    for all of them, and `VerifyReport.stop_reasons` has it."""

    def __str__(self) -> str:
        return f"{self.did} at {self.rse} is {self.finding} ({self.text}): {self.why}"


class Unchecked(NamedTuple):
    """Counts the files at an RSE that were not checked for one cause."""

    rse: str
    cause: str
    files: int
    why: str

    def __str__(self) -> str:
        return f"{self.files} {'file' if self.files == 1 else 'files'} at {self.rse} not verified: {self.why}"


class VerifyReport(NamedTuple):
    """What a verification has found, including what it had found before it was interrupted."""

    files: int
    """How many files were checked, once for each dataset and RSE."""
    bytes: int
    right: int
    by_checksum: bool
    """Tells whether any file was checked only by the storage's checksum."""
    bad_files: int
    bad: tuple[BadReplicaReport, ...]
    """The first of the replicas that are bad at the end."""
    unchecked: tuple[Unchecked, ...]
    stop_reasons: tuple[str, ...]
    """For each RSE at which too many files were bad, why the repair has stopped."""

    @property
    def stopped(self) -> Optional[str]:
        """Says where too many files were bad; None if nowhere."""
        return "; ".join(self.stop_reasons) or None


class VerifyWatcher(Dialogue):
    """Is told how a verification goes, and is asked if too many files are bad."""

    def planned(self, files: int, size: int) -> None:
        """Takes how many files and bytes are to be checked now."""

    def advanced(self, size: int) -> None:
        """Takes a number of bytes that are checked. Any thread calls it."""

    def found(self, bad: BadReplicaReport) -> None:
        """Takes a bad replica when it is declared, or when the reason against that is new."""
