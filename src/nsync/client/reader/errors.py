"""Defines what a `Reader` raises beside `TransportError`, which says to try again later."""

from nsync.errors import NsyncError


class DataNotFound(NsyncError):
    """Reports a DID, DOI, record id or pattern for which there are no data."""


class WrongRequest(NsyncError):
    """Reports a request that must be written in another way."""


class DataSuspended(NsyncError):
    """Reports data that their publisher has withdrawn, and that were not asked for explicitly."""
