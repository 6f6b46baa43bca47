"""Makes the RSEs that stand for the storage of a source. Like those of peers, they can only be
read, and each replica has its own path."""

from __future__ import annotations

from collections.abc import Sequence

from rucio.core.rse import add_rse, add_rse_attribute
from sqlalchemy import select

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import storage
from nsync.errors import ConfigError
from nsync.importing.writer.items import ImportedRse
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host import release
from nsync.rucio_bridge.host.naming_rules import is_valid
from nsync.rucio_bridge.storage import foreign_rses
from nsync.rucio_bridge.storage.limits import protocol_problem
from nsync.rucio_bridge.tables import rse_rows
from nsync.rucio_bridge.tables.rows import RSES
from nsync.rucio_bridge.tables.rse_rows import LocalRse

SOURCE = "nsync_source"
"""The attribute of an RSE that names the source which has made it."""


def write_rses(tx: RucioTransaction, source: str, rses: Sequence[ImportedRse]) -> None:
    """Makes or changes `rses`. Raises ConfigError if one does not fit, or is somebody else's."""
    for rse in rses:
        attributes = rse_rows.shared_attributes({**dict(rse.attributes), "OpenData": "True"})
        wanted = RseEntry(storage.in_order(rse.protocols), attributes)
        _check(rse.name, wanted)
        local = _own(tx, source, rse.name)
        now = rse_rows.foreign_entry(local, rse_rows.protocol_rows(tx.session, [local.id])[local.id])
        if now.attributes != attributes or not release.same_protocols(wanted.protocols, now.protocols):
            foreign_rses.write(tx.session, local.fact, wanted, local)
        tx.rows.forget_rses()


def _check(name: str, wanted: RseEntry) -> None:
    if not is_valid("rse", name):
        raise ConfigError(f"this Rucio's schema does not allow {name!r} as the name of an RSE; choose another one")
    for protocol in wanted.protocols:
        if (problem := protocol_problem(protocol)) is not None:
            raise ConfigError(f"RSE {name} {problem}; import the replicas of another RSE")
    if len({(protocol.scheme, protocol.hostname, protocol.port) for protocol in wanted.protocols}) < len(
        wanted.protocols
    ):
        raise ConfigError(f"RSE {name} would have two protocols with the same scheme, host and port; use two RSEs")


def _own(tx: RucioTransaction, source: str, name: str) -> LocalRse:
    """Returns the RSE of this source with this name, and makes it if there is none."""
    rse_id = tx.session.execute(select(RSES.c.id).where(RSES.c.rse == name)).scalar()
    if rse_id is None:
        rse_id = add_rse(name, **foreign_rses.READ_ONLY, session=tx.session)
        add_rse_attribute(rse_id, SOURCE, _marked(source), session=tx.session)
    local = tx.rows.rses([rse_id])[rse_id]
    if local.deleted:
        raise ConfigError(f"RSE {name} was deleted here, and Rucio keeps its name; choose another one")
    if local.attributes.get(SOURCE) != _marked(source) or local.deterministic:
        raise ConfigError(f"RSE {name} exists here, and no import of {source} has made it; choose another name")
    return local


def _marked(source: str) -> str:
    """Returns the value of the attribute. Rucio would read a name like `1` as true."""
    return f"import {source}"[:255]
