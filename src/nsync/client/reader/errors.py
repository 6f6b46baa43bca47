"""Defines what a `Reader` raises beside `TransportError`, which says to try again later."""

from nsync.errors import NsyncError, TransportError


class DataNotFound(NsyncError):
    """Reports a DID, DOI, record id or pattern for which there are no data."""


class WrongRequest(NsyncError):
    """Reports a request that must be written in another way."""


class InvalidName(WrongRequest):
    """Reports a text that can name no data. No server was needed to tell that."""


class TookTooLong(TransportError, WrongRequest):
    """Reports a query that members have ended. Try again later, or ask for less."""


class MembersBehind(TransportError):
    """Reports data that may exist: a member fails, and those that answer lack its changes."""


class DataSuspended(NsyncError):
    """Reports data that their publisher has withdrawn, and that were not asked for explicitly."""
