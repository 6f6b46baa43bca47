"""Writes the replicas of foreign files at foreign RSEs. Local replicas are never touched.

A replica that is gone becomes UNAVAILABLE. `delete_replicas` would delete a file with its last
replica, take it out of its datasets, and on Oracle ban its name.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from rucio.core import rse_counter
from rucio.core.replica import update_replicas_states
from rucio.db.sqla.constants import ReplicaState
from rucio.db.sqla.models import RSEFileAssociation as Replica
from sqlalchemy import Row, insert, select

from nsync import Did, DidDetails, FileReplica, foreign
from nsync.follower.site import Followed, Note, Site, did_of
from nsync.follower.state import Code


def write(site: Site, followed: Followed, note: Note) -> None:
    """Adds, changes and ends replicas."""
    foreign_ids = set(site.rse_ids.values())
    rows: dict[Did, dict[str, Row[Any]]] = defaultdict(dict)
    gone_with_copies = set()
    for row in _rows(site, site.with_old_rows(followed)):
        if row.rse_id in foreign_ids:
            rows[did_of(row)][row.rse_id] = row
        elif did_of(row) in followed and followed[did_of(row)] is None:
            gone_with_copies.add(did_of(row))
    for did in site.namespace.withdrawn(gone_with_copies):
        note(did, Code.WITHDRAWN, "its home has withdrawn it; the reaper deletes its replica once no rule locks it")
    new, changed = [], []
    for did, details in followed.items():
        stated = {} if details is None else _stated(site, details, note)
        differences = _differences(stated, rows[did])
        for rse_id, values in differences.items():
            replica = {**site.key(did), "rse_id": rse_id, **values}
            if details is None or rse_id in rows[did]:
                changed.append(replica)
            else:
                entry = details.entry
                new.append({**replica, "bytes": entry.size, "adler32": entry.adler32, "md5": entry.md5})
        if differences and did not in site.added:  # the parents of a new file are in `resized`
            site.relisted.add(did)
    _add(site, new)
    update_replicas_states(changed, session=site.session)


def _rows(site: Site, dids: list[Did]) -> list[Row[Any]]:
    columns = (Replica.scope, Replica.name, Replica.rse_id, Replica.path, Replica.state)
    return site.rows(select(*columns), Replica.scope, Replica.name, dids)


def _stated(site: Site, details: DidDetails, note: Note) -> dict[str, FileReplica]:
    """Returns the replicas that can be written, by the ids of their RSEs."""
    stated = {}
    for replica in details.replicas:
        if replica.rse not in site.rse_ids:
            continue  # the RSE is this site's, or is listed itself
        if foreign.is_path_below(replica.path):
            stated[site.rse_ids[replica.rse]] = replica
        else:
            problem = f"its path {replica.path!r} does not lie below the prefix of {foreign.rse_name(replica.rse)}"
            note(replica.did, Code.BAD_VALUE, f"{problem}; {replica.rse.instance} must correct the replica")
    return stated


def _differences(stated: dict[str, FileReplica], rows: dict[str, Row[Any]]) -> dict[str, dict[str, Any]]:
    """Returns the new values of one file's replicas, by the ids of their RSEs."""
    differences: dict[str, dict[str, Any]] = {}
    for rse_id, row in rows.items():
        if rse_id not in stated and row.state != ReplicaState.UNAVAILABLE:
            differences[rse_id] = {"state": ReplicaState.UNAVAILABLE}
    for rse_id, replica in stated.items():
        # No foreign replica is BAD, or Rucio's necromancer might declare its file lost.
        state = ReplicaState.AVAILABLE if replica.state == "AVAILABLE" else ReplicaState.TEMPORARY_UNAVAILABLE
        if rse_id not in rows or (rows[rse_id].state, rows[rse_id].path) != (state, replica.path):
            differences[rse_id] = {"state": state, "path": replica.path}
    return differences


def _add(site: Site, replicas: list[dict[str, Any]]) -> None:
    """`add_replicas` is not used: it finds a path with a protocol for writing, and foreign RSEs
    have none. It also refuses volatile RSEs, and might give a replica a tombstone."""
    if not replicas:
        return
    site.session.execute(insert(Replica.__table__), replicas)
    sizes = defaultdict(list)
    for replica in replicas:
        sizes[replica["rse_id"]].append(replica["bytes"])
    for rse_id, at_rse in sizes.items():
        rse_counter.increase(rse_id, len(at_rse), sum(at_rse), session=site.session)
