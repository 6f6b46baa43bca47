"""Defines what a `Reader` raises beside `TransportError`, which says to try again later."""

from collections.abc import Callable, Sequence
from typing import Optional

from nsync.client.reader.shapes import Json, did_of
from nsync.common.wording import printable
from nsync.errors import ConfigError, NsyncError, TransportError, some_of
from nsync.records.relations import leading_on

TOO_OLD = "runs an nsync that is too old for this client; ask its operator to upgrade"
_BY_FUNCTION = "on_incomplete=print"


class ServerTooOld(ConfigError):
    """Reports a server whose answer lacks what the client needs for a right result."""

    def __str__(self) -> str:
        return f"{self.args[0]} {TOO_OLD}"


class DataNotFound(NsyncError):
    """Reports a DID, DOI, record id or pattern for which there are no data."""


class DataRetracted(DataNotFound):
    """Reports a record of which readers get only a tombstone."""

    def __init__(self, tombstone: Json) -> None:
        super().__init__(tombstone)
        self.tombstone = tombstone

    def __str__(self) -> str:
        sentence = f"{did_of(self.tombstone)} was retracted by its publisher: {self.tombstone['reason']}"
        newer = [version["doi"] or did_of(version) for version in self.tombstone.get("newer", ())]
        return printable(leading_on(sentence, newer))


class DataIncomplete(NsyncError):
    """Reports a result that would be only a part of what was asked for. `incomplete` has a sentence
    for each gap.

    It is no OSError, since fsspec and Zarr take those for absent files.
    """

    def __init__(self, text: str, incomplete: Sequence[str] = ()) -> None:
        super().__init__(text)
        self.incomplete = incomplete


class WrongRequest(NsyncError):
    """Reports a request that must be written in another way."""


class InvalidName(WrongRequest):
    """Reports a text that can name no data. No server was needed to tell that."""


class TookTooLong(TransportError, WrongRequest):
    """Reports a query that members have ended. Try again later, or ask for less."""


class MembersBehind(TransportError):
    """Reports data that may exist: the members that answer may lack changes of others."""

    def __init__(self, text: str, pending: frozenset[str] = frozenset()) -> None:
        super().__init__(text)
        self.pending = pending
        """The names of the instances whose changes may be missing, if they are known."""


class DataSuspended(NsyncError):
    """Reports data that their publisher has suspended or withdrawn, unless they were allowed."""


def require_whole(
    gaps: Sequence[str], on_incomplete: Optional[Callable[[str], object]], how: str = _BY_FUNCTION
) -> None:
    """Raises DataIncomplete if there is a gap, unless `on_incomplete` accepts it. `how` tells the
    user how to accept it."""
    if on_incomplete is not None:
        for gap in gaps:
            on_incomplete(gap)
    elif gaps:
        raise DataIncomplete(f"{some_of(gaps)}. To accept incomplete data, add {how}", gaps)
