"""Makes the RSEs that stand for the storage of a source. Like those of peers, they can only be
read, and each replica has its own path. An attribute follows the source, unless somebody has set,
changed or deleted it by hand."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Optional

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
from nsync.store.sql import named_values

SOURCE = "nsync_source"
"""The attribute of an RSE that names the source which has made it."""
_STATED = "attributes of imported RSEs"


def write_rses(tx: RucioTransaction, source: str, rses: Sequence[ImportedRse]) -> None:
    """Makes or changes `rses`. Raises ConfigError if one does not fit, or is somebody else's."""
    for rse in rses:
        stated = dict(rse_rows.shared_attributes({**dict(rse.attributes), "OpenData": "True"}))
        protocols = storage.in_order(rse.protocols)
        _check(rse.name, protocols)
        local = _own(tx, source, rse.name)
        now = rse_rows.foreign_entry(local, rse_rows.protocol_rows(tx.session, [local.id])[local.id])
        stated_before = _exchange_stated(tx, local, stated)
        attributes = rse_rows.shared_attributes({**stated, **_changed_by_hand(stated_before, dict(now.attributes))})
        if now.attributes != attributes or not release.same_protocols(protocols, now.protocols):
            foreign_rses.write(tx.session, local.fact, RseEntry(protocols, attributes), local)
        tx.rows.forget_rses()


def _exchange_stated(tx: RucioTransaction, rse: LocalRse, stated: dict[str, str]) -> dict[str, str]:
    """Stores the attributes that the source states, and returns those that it stated last.

    An older release has stored none. Then each attribute that differs may have been set by hand.
    """
    by_rse: dict[str, dict[str, str]] = json.loads(named_values.read(tx.connection, _STATED) or b"{}")
    before = by_rse.get(rse.id, {})
    if stated != before:
        named_values.write(tx.connection, _STATED, json.dumps({**by_rse, rse.id: stated}).encode())
    return before


def _changed_by_hand(stated: Mapping[str, str], found: Mapping[str, str]) -> dict[str, Optional[str]]:
    """Returns the attributes that are not as the import has left them; None for a deleted one."""
    downtime, _ = storage.DOWN  # `foreign_rses` itself keeps an RSE closed that was closed by hand
    keys = {*stated, *found} - {downtime}
    return {key: found.get(key) for key in keys if found.get(key) != stated.get(key)}


def _check(name: str, protocols: Sequence[storage.StorageProtocol]) -> None:
    if not is_valid("rse", name):
        raise ConfigError(f"this Rucio's schema does not allow {name!r} as the name of an RSE; choose another one")
    for protocol in protocols:
        if (problem := protocol_problem(protocol)) is not None:
            raise ConfigError(f"RSE {name} {problem}; import the replicas of another RSE")
    if len({(protocol.scheme, protocol.hostname, protocol.port) for protocol in protocols}) < len(protocols):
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
