"""Reads an RSE as its entry in the catalogue: what Rucio shows of it to a client from outside."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import ColumnElement, Row, bindparam, inspect, literal_column, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import storage
from nsync.core.namespace.keys import Rse
from nsync.core.namespace.storage import Attributes, StorageProtocol
from nsync.rucio_access.host import release
from nsync.rucio_access.host.vouching import IMPORTED, SOURCE
from nsync.store.sql.queries import chunks
from nsync.store.sql.watch import BY_KEY

SHARED_ATTRIBUTES = (
    *("OpenData", "istape", "staging_required", "restricted_read"),
    *("verify_checksum", "supported_checksums", "simulate_multirange", "use_ipv4", IMPORTED),
)
"""The attributes that Rucio reads of a source, and one that only withholds credentials. The others
control the local Rucio, or its credentials: they are neither published nor accepted from peers."""
SHARED_COLUMNS = (storage.TAPE, storage.DOWN, ("volatile", "True"), ("staging_area", "True"))
"""The columns of `rses` that are shared, each with the value that is not its default."""

DOWNTIME = "nsync_downtime"
"""The attribute of a foreign RSE while its instance has closed it for reading. Its value says
whether it was open here before. So an RSE that the local operator has closed stays closed."""

ZERO_IS_OFF = "nsync_zero_is_off"
"""The attribute of an own RSE whose priorities of 0 come from Rucio 38, where they meant "off".
They are shared with that meaning, until the operator removes the attribute (R7.11)."""

NOT_SHARED = RseEntry((), ())
"""What is published of an RSE that was shared once, and is not shared, renamed or deleted
now."""

PROTOCOLS = models.RSEProtocol.__table__
_WRITING = ("write_lan", "write_wan", "delete_lan", "delete_wan", "third_party_copy_write")
PRIORITIES = ("read_lan", "read_wan", "third_party_copy_read", *_WRITING)
_MEANT: list[ColumnElement[Any]] = [
    literal_column(release.priority_sql(column.name)).label(column.name) if column.name in PRIORITIES else column
    for column in PROTOCOLS.c
]
_PROTOCOLS_OF = select(*_MEANT).where(PROTOCOLS.c.rse_id.in_(bindparam("ids", expanding=True))).suffix_with(BY_KEY)


class LocalRse(NamedTuple):
    """Describes an RSE of this Rucio: its id and name there, and the fact that stands for it in the
    catalogue."""

    id: str
    name: str
    fact: Rse
    deterministic: bool
    deleted: bool
    """Tells whether it was deleted. Its name still tells where replicas were."""
    attributes: Mapping[str, Any]
    columns: Attributes = ()
    """Those of SHARED_COLUMNS that it has."""


def shared_columns(row: Any) -> Attributes:
    """Returns those of SHARED_COLUMNS that a row of `rses` has."""
    values = {name: str(bool(getattr(row, name))) for name, _ in SHARED_COLUMNS} | {"rse_type": row.rse_type.name}
    return tuple(pair for pair in SHARED_COLUMNS if values[pair[0]] == pair[1])


def shared_attributes(stated: Mapping[str, Any]) -> Attributes:
    """Returns those attributes of an entry that this version writes."""
    pairs = ((key, str(value)) for key, value in stated.items() if value is not None)
    return tuple(sorted(pair for pair in pairs if pair[0] in SHARED_ATTRIBUTES or pair in SHARED_COLUMNS))


def protocol_rows(session: Session, rse_ids: Collection[str]) -> dict[str, list[Row[Any]]]:
    """Returns the rows of the protocols of each of these RSEs. Priority 0 is the best one there,
    and None is off, whatever the release of Rucio."""
    by_rse: dict[str, list[Row[Any]]] = {rse_id: [] for rse_id in rse_ids}
    for some in chunks(sorted(by_rse)):
        for row in session.execute(_PROTOCOLS_OF, {"ids": some}):
            by_rse[row.rse_id].append(row)
    return by_rse


def without_null(session: Session) -> list[str]:
    """Returns the columns of priorities that cannot be NULL in this database."""
    columns = inspect(session.connection()).get_columns(PROTOCOLS.name)
    return [column["name"] for column in columns if column["name"] in PRIORITIES and not column["nullable"]]


def with_wan_priority_zero(session: Session, rse_ids: Collection[str]) -> list[str]:
    """Returns the names of those RSEs that have a protocol whose stored priority for reading over
    the WAN is 0."""
    rses = models.RSE.__table__
    query = select(rses.c.id, rses.c.rse).join(PROTOCOLS, PROTOCOLS.c.rse_id == rses.c.id)
    return sorted(
        {name for rse_id, name in session.execute(query.where(PROTOCOLS.c.read_wan == 0)) if rse_id in rse_ids}
    )


def protocol_of(row: Row[Any]) -> StorageProtocol:
    """Returns a row of `rse_protocols` without what only writers need, and without secrets."""
    extended = _extended(row.extended_attributes)
    path = extended.get("web_service_path", "" if row.scheme == "srm" else None)
    user = extended.get("user") if row.impl.startswith("rucio.rse.protocols.ssh.") else None
    priorities = (row.read_lan, row.read_wan, row.third_party_copy_read)
    return StorageProtocol(row.scheme, row.hostname, row.port, row.prefix or "", row.impl, *priorities, path, user)


def _extended(text: Optional[str]) -> Mapping[str, str]:
    try:
        decoded = json.loads(text or "{}")
    except ValueError:  # Rucio allows any text
        return {}
    return {key: value for key, value in decoded.items() if isinstance(value, str)} if isinstance(decoded, dict) else {}


def own_entry(rse: LocalRse, protocols: Sequence[Row[Any]]) -> RseEntry:
    """Returns what this instance publishes about an RSE that it shares."""
    if SOURCE in rse.attributes:  # the organisation's other instances would take it for their own storage
        rse = rse._replace(attributes={**rse.attributes, IMPORTED: True})
    shared = []
    for protocol in map(protocol_of, protocols):
        lan, wan, tpc = (shared_priority(rse, meant) for meant in (protocol.lan, protocol.wan, protocol.tpc))
        shared.append(protocol._replace(lan=lan, wan=wan, tpc=tpc))
    return RseEntry(storage.from_outside(shared), _attributes(rse, rse.columns))


def shared_priority(rse: LocalRse, meant: Optional[int]) -> Optional[int]:
    """Returns the priority that other instances get for one of an own RSE. None is off."""
    return None if meant == 0 and rse.attributes.get(ZERO_IS_OFF) else meant


def foreign_entry(rse: LocalRse, protocols: Sequence[Row[Any]]) -> RseEntry:
    """Returns what the rows of a foreign RSE say. If they allow writing, they agree with no
    entry."""
    columns = [pair for pair in rse.columns if pair != storage.DOWN or DOWNTIME in rse.attributes]
    if any(not release.is_off(getattr(row, name)) for row in protocols for name in _WRITING):
        columns.append(("writable", "True"))
    return RseEntry(storage.in_order(map(protocol_of, protocols)), _attributes(rse, columns))


def _attributes(rse: LocalRse, columns: Collection[tuple[str, str]]) -> Attributes:
    real = shared_attributes({key: rse.attributes.get(key) for key in SHARED_ATTRIBUTES})
    return tuple(sorted((*real, *columns)))
