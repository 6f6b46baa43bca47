"""Changes the protocols of an imported RSE, and leaves what an operator has done to them.

| the protocol was | then                                                               |
|------------------|--------------------------------------------------------------------|
| left as it was   | It follows the source.                                             |
| changed by hand  | The changed values stay, the others follow, and it is not deleted. |
| added by hand    | It stays.                                                          |
| deleted by hand  | It is not added again.                                             |
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from sqlalchemy import Row, delete, insert, select
from sqlalchemy.orm import Session

from nsync.core.namespace.storage import StorageProtocol
from nsync.importing.writer.prefixes import address_of
from nsync.rucio_access.host import release
from nsync.rucio_access.tables.rse_rows import PROTOCOLS, protocol_of

Server = tuple[str, str, int]
"""The scheme, host and port: the key of a protocol within its RSE."""
Protocols = Mapping[Server, StorageProtocol]

_COLUMNS = {
    "prefix": "prefix",
    "impl": "impl",
    "lan": "read_lan",
    "wan": "read_wan",
    "tpc": "third_party_copy_read",
    "web_service_path": "extended_attributes",
    "user": "extended_attributes",
}
"""The column of each value of a protocol."""
_INSERTING_MAX = timedelta(seconds=0.1)
"""How far the two times of a new row can be apart. Rucio reads its clock for each."""


def by_server(protocols: Iterable[StorageProtocol]) -> dict[Server, StorageProtocol]:
    """Returns protocols by their keys, with one value for a priority that is off."""
    plain = {}
    for protocol in protocols:
        lan, wan, tpc = (None if release.is_off(rank) else rank for rank in (protocol.lan, protocol.wan, protocol.tpc))
        plain[_server(protocol)] = protocol._replace(lan=lan, wan=wan, tpc=tpc)
    return plain


def presumably_stated(rows: Sequence[Row[Any]], wanted: Protocols) -> Protocols:
    """Returns what an older release has stated, which stored no record of it. It never updated a
    row, so a row with a later time was changed by hand. One that the source lacks may have been
    added by hand."""
    untouched = by_server(protocol_of(row) for row in rows if row.updated_at - row.created_at <= _INSERTING_MAX)
    return {server: untouched.get(server, wanted[server]) for server in map(_server, rows) if server in wanted}


def merged(stated: Protocols, current: Protocols, wanted: Protocols) -> Protocols:
    """Returns the protocols that an RSE gets. The source has `stated` some before, the rows have
    the `current` ones, and now it states those that are `wanted`."""
    protocols = {server: new for server, new in wanted.items() if server not in stated}
    for server, present in current.items():
        old, new = stated.get(server), wanted.get(server)
        if old is not None and new is not None:
            untouched = _COLUMNS.keys() - _differing(old, present)
            protocols[server] = present._replace(**{field: getattr(new, field) for field in untouched})
        elif present != old:
            protocols[server] = present
    return protocols


def differences(stated: Protocols, current: Protocols) -> Iterator[str]:
    """Describes each protocol that is not as the source has stated it."""
    for server in sorted({*stated, *current}):
        if server not in stated:
            yield f"{address_of(current[server])} is added"
        elif server not in current:
            yield f"{address_of(stated[server])} is deleted"
        elif columns := sorted({_COLUMNS[field] for field in _differing(stated[server], current[server])}):
            moved = f", so its files are at {address_of(current[server])}" if "prefix" in columns else ""
            yield f"{address_of(stated[server])} has another {' and '.join(columns)}{moved}"


@contextmanager
def keeping_rows(session: Session, rse_id: str, current: Protocols, target: Protocols) -> Iterator[None]:
    """Lets the caller write all protocols anew, and then gives those that stay their old rows back,
    with the values that have changed. A row has more than a `StorageProtocol`, such as the
    priorities for writing."""
    of_rse = PROTOCOLS.c.rse_id == rse_id
    query = select(PROTOCOLS).where(of_rse)
    rows = {_server(row): row._asdict() for row in session.execute(query) if _server(row) in target}
    yield
    for written in session.execute(query).all():
        server = _server(written)
        if server not in rows:
            rows[server] = written._asdict()
            continue
        for field in _differing(current[server], target[server]):
            rows[server][_COLUMNS[field]] = getattr(written, _COLUMNS[field])
    session.execute(delete(PROTOCOLS).where(of_rse))
    if rows:
        session.execute(insert(PROTOCOLS), list(rows.values()))


def _differing(one: StorageProtocol, other: StorageProtocol) -> list[str]:
    return [field for field in _COLUMNS if getattr(one, field) != getattr(other, field)]


def _server(protocol: StorageProtocol | Row[Any]) -> Server:
    return protocol.scheme, protocol.hostname, protocol.port
