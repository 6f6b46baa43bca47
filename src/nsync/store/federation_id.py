"""Tells to which federation the logs in a database belong.

Each segment names its federation, and peers refuse that of another with all that follows it. So the
first segment decides, also in a database of an earlier release.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, func, select

from nsync.core.log.segment import decode_header, header_hash
from nsync.errors import ConfigError
from nsync.store import schema

_SEGMENT = schema.segment.c
_FIRST = select(_SEGMENT.header, _SEGMENT.hash).order_by(_SEGMENT.arrival).limit(1)


def stored(connection: Connection) -> Optional[bytes]:
    """Returns the federation of the first segment; None if there is none, or it is damaged."""
    header = _first_header(connection)
    return None if header is None else decode_header(header).federation


def require(connection: Connection, federation: bytes, advice: str) -> None:
    """Raises ConfigError if the logs are those of another federation."""
    if stored(connection) not in (None, federation):
        raise ConfigError(f"this database belongs to another federation, whose logs it has; {advice}")


def are_mixed(connection: Connection) -> bool:
    """Tells whether an earlier release has stored segments of two federations. It reads them
    all."""
    header, federation = _first_header(connection), stored(connection)
    if header is None or federation is None:
        return False
    named = func.substr(_SEGMENT.header, header.index(federation) + 1, len(federation))
    return connection.execute(select(_SEGMENT.arrival).where(named != federation).limit(1)).first() is not None


def _first_header(connection: Connection) -> Optional[bytes]:
    header, digest = connection.execute(_FIRST).first() or (None, None)
    return bytes(header) if header is not None and header_hash(header) == digest else None
