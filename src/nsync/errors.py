"""Defines the errors of nsync. Each class tells the caller what to do next (R11.1).

NsyncError
 ├─ RejectedSegment   refuse the segment and what follows it, keep the peer
 ├─ DamagedSegment    pull the segment again from a peer
 ├─ ProtocolError     drop the connection to the peer
 ├─ TransportError    try again later
 ├─ NotAuthorised     refuse the request, and give the caller no details
 ├─ CharterChanged    start again with the charter in effect
 ├─ NoEffect          correct the statements, and publish again
 └─ ConfigError       let the operator correct the configuration or the charter

Every text says what happened, to which object, and what to do.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager


class NsyncError(Exception):
    """Is the base class of all errors that nsync raises on purpose."""


class RejectedSegment(NsyncError):
    """Reports a segment that no honest author could have sent here."""


class DamagedSegment(NsyncError):
    """Reports a stored segment that is no longer what its author signed: the disk or a person has
    changed it."""

    def __init__(self, author: bytes, branch: int, first: int, last: int, reason: str) -> None:
        where = f"segment {author.hex()[:12]} {first}-{last}"
        super().__init__(
            f"{where} is damaged in this database: {reason}; it is pulled again from a peer ('nsync status' says from"
            " whom)"
        )
        self.author, self.branch, self.first, self.last, self.reason = author, branch, first, last, reason


class ProtocolError(NsyncError):
    """Reports bytes that do not follow the protocol."""


class TransportError(NsyncError):
    """Reports a peer that could not be reached, or did not answer in time."""


class NotAuthorised(NsyncError):
    """Reports a request or statement that its author has no right to make."""


class CharterChanged(NsyncError):
    """Reports that another node on this database has changed to another charter than this node
    uses."""


class ConfigError(NsyncError):
    """Reports a configuration, a key file or a charter that cannot be used."""


class _WithoutEffect(Exception):
    def __init__(self, message: str, reasons: Sequence[str], count: int) -> None:
        super().__init__(message, reasons, count)
        self.reasons = list(reasons)
        """The first hundred statements, each with its reason."""
        self.count = count

    def __str__(self) -> str:
        return str(self.args[0])


class NoEffect(_WithoutEffect, NsyncError):
    """Reports statements that would have no effect, or would wait. Nothing was published."""


class NoEffectWarning(_WithoutEffect, UserWarning):
    """Reports statements that have no effect, or that wait. The others are in effect."""


def some_of(names: Sequence[str], most: int = 3) -> str:
    """Lists the first names for a message, and counts the others."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


@contextmanager
def during(work: str) -> Iterator[None]:
    """Notes on an error of the block which work it has ended, such as "changeset cms 5-7". The
    error keeps its class, by which callers decide what to do."""
    try:
        yield
    except Exception as error:
        vars(error).setdefault("nsync_work", work)
        raise


def work_of(error: BaseException) -> str:
    """Returns what the innermost `during` has noted on an error; empty if there was none."""
    return str(vars(error).get("nsync_work", ""))
