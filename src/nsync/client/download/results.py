"""Says what became of each file of a download (docs/reference/json.md)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Optional

from nsync.client.reader import DataIncomplete
from nsync.errors import NsyncError, some_of

FileState = Literal["DONE", "ALREADY_DONE", "AVAILABLE", "FILE_NOT_FOUND", "FAIL_VALIDATE", "FAILED"]
"""The states of a file. All but AVAILABLE are those of Rucio's download client."""
DONE: Final = "DONE"
ALREADY_DONE: Final = "ALREADY_DONE"
AVAILABLE: Final = "AVAILABLE"
FILE_NOT_FOUND: Final = "FILE_NOT_FOUND"
FAIL_VALIDATE: Final = "FAIL_VALIDATE"
FAILED: Final = "FAILED"

NO_CHECKSUM = "no-checksum"
"""The problem of a local file that cannot be verified."""

ABSENT_HOLDERS = "all members with a copy have left the federation or do not answer, so their storage may be gone"
"""The reason that a preview gives for a file that is AVAILABLE only there."""


class FileResult(NamedTuple):
    """Tells whether a file is here, and otherwise why not."""

    did: str
    """The DID of the file, as `SCOPE:NAME`."""
    state: FileState
    """A code for the outcome, as in the JSON of `nsync download`."""
    bytes: int
    """The size of the file in bytes."""
    rses: tuple[str, ...]
    """Names the RSEs with a replica, in the order in which they are tried."""
    paths: tuple[Path, ...]
    """Where the file is, or would be: once for each wanted collection that has it."""
    suspended: bool
    """Whether it belongs to data that their publisher has suspended or withdrawn."""
    problem: Optional[str] = None
    """A code for why the file is missing; None if it is not."""
    reason: Optional[str] = None
    """A sentence about the problem, or about anything else that the user should know."""
    may_be_lost: bool = False
    """Whether a preview has found it only at holders that have left the federation or are
    silent."""
    is_verified: bool = False
    """Whether the local file was compared with a checksum, and is right."""
    is_draft: bool = False
    """Whether it was asked for as part of a draft, which can still change."""


class FilesMissing(DataIncomplete):
    """Reports a download after which not all files are here. The others are."""

    def __init__(self, missing: Sequence[FileResult], incomplete: Sequence[str]) -> None:
        files = [f"missing: {some_of([f'{result.did} ({result.reason})' for result in missing])}"] if missing else []
        super().__init__("; ".join([*files, *incomplete]), incomplete)
        self.missing = missing

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.missing, self.incomplete)  # a worker's error is pickled


class NotFetched(NsyncError):
    """Reports one file that stays missing. The download goes on with the others."""

    def __init__(self, problem: str, reason: str, state: FileState = FAILED) -> None:
        super().__init__(reason)
        self.problem, self.state = problem, state
