"""Tells which RSEs can be read here, and which of them still belong to a member (R7.13)."""

from __future__ import annotations

import json

from sqlalchemy import Connection, text

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_bridge.storage import settings
from nsync.store.peers import freshness
from nsync.store.peers.freshness import LEFT, SILENT
from nsync.store.sql import named_values

_NOTED = "readable RSEs"


def absent_instances(tx: RucioTransaction) -> dict[str, str]:
    """Returns the other instances whose replicas nobody vouches for, each with LEFT or SILENT."""
    limit_ms = settings.stored(tx.connection).heard_within_s * 1000
    absent = dict.fromkeys(freshness.silent(tx.connection, tx.branches, limit_ms), SILENT)
    absent.update((instance.name, LEFT) for instance in tx.charter.instances if instance.is_closed)
    absent.pop(tx.me.name, None)
    return absent


def open_rses(rows: Rows) -> dict[str, bool]:
    """Returns the ids of the RSEs that are open for reading here, each with whether others can read
    it too."""
    rses = rows.session.execute(_OPEN_RSES)
    return {id_: bool(is_foreign or (has_wan and is_shared)) for id_, is_foreign, has_wan, is_shared in rses}


def readable_rses(tx: RucioTransaction) -> dict[str, bool]:
    """Returns `open_rses` without the RSEs of absent instances."""
    rses = open_rses(tx.rows)
    if absent := absent_instances(tx):
        for rse in tx.rows.all_rses():
            if rse.fact.instance in absent:
                rses.pop(rse.id, None)
    return rses


def how_to_set_readable(rse: str, is_open: bool) -> str:
    """Returns the command that opens or closes an RSE for reading."""
    return f"rucio rse update {rse} --key availability_read --value {is_open}"


def noted(connection: Connection) -> dict[str, bool]:
    """Returns the readable RSEs as the node has found them last."""
    return dict(json.loads(named_values.read(connection, _NOTED) or b"{}"))


def note(connection: Connection, rses: dict[str, bool]) -> None:
    """Stores them."""
    named_values.write(connection, _NOTED, json.dumps(rses, sort_keys=True).encode())


_WAN, _LAN = release.priority_sql("p.read_wan"), release.priority_sql("p.read_lan")
_OPEN_RSES = text(
    f"""
    SELECT replace(CAST(s.id AS VARCHAR(36)), '-', ''),
        EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = s.id AND a.key = '{ORIGIN}'),
        EXISTS (SELECT 1 FROM rse_protocols p WHERE p.rse_id = s.id AND {_WAN} IS NOT NULL),
        replace(CAST(s.id AS VARCHAR(36)), '-', '') IN (SELECT rse_id FROM nsync_lent)
    FROM rses s
    WHERE NOT s.deleted AND s.availability_read AND EXISTS (
        SELECT 1 FROM rse_protocols p WHERE p.rse_id = s.id AND coalesce({_WAN}, {_LAN}) IS NOT NULL
    )
    """
)
