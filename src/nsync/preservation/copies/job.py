"""Counts the datasets that are due, and stores the results (R7.13).

The rows are read without a lock, and a short transaction stores the counts. What the counts depend
on beside the files is their *basis*: the RSEs, the grants and the members. When that changes, the
datasets at the RSEs concerned are due.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_bridge import stale
from nsync.rucio_bridge.sums import Sums, replica_grants
from nsync.store import comparisons, due
from nsync.store.due import DueRow
from nsync.store.inheritance import PUBLISH
from nsync.store.logs.grants import HomeGrants
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks

DATASETS_MAX = 500
"""How many datasets are read in one snapshot."""
PART_DATASETS = 50
"""How many datasets are counted together."""
READ_S_MAX = 2.0
"""After how long no further part is begun in one snapshot."""


class Recount(NamedTuple):
    """Holds what one snapshot has shown."""

    datasets: dict[DueRow, PublicDataset]
    containers: dict[DueRow, set[Did]]
    """The datasets of each PUBLIC container."""
    gone: list[DueRow]
    """What is not public any more."""
    dependent: set[Did]
    """The datasets that list files of another home, of which one dataset has begun or ceased to be
    public."""
    basis: Optional[bytes] = None
    """The basis, if it has changed."""

    @property
    def dids(self) -> set[Did]:
        """Returns the datasets and files that were counted."""
        return {row.did for row in self.datasets}


def read_due(sums: Sums) -> Optional[Recount]:
    """Counts the datasets that have waited longest; None if none is due. It writes nothing."""
    tx, found, began_s = sums.tx, Recount({}, {}, [], set()), time.monotonic()
    before = copies.basis(tx.connection)
    if before and not copies.has_any(tx.connection):
        return None
    counting = Counting(sums)
    if (basis := _basis(tx, counting)) != before:
        return found._replace(basis=basis)
    for part in chunks(due.COUNTS.take(tx.connection, DATASETS_MAX), PART_DATASETS):
        _read(tx, counting, list(part), found)
        if time.monotonic() - began_s > READ_S_MAX:
            break
    return found if any(found) else None


def record(tx: RucioTransaction, found: Recount, now_ms: int) -> None:
    """Stores what `read_due` has found."""
    if found.basis is not None:
        _change_basis(tx, found.basis)
        stale.note_rses(tx)  # a member may have left, or be heard no more
    _note_spoilt(tx, found.datasets.values())
    for row in found.gone:
        if row.did_type == fields.CONTAINER:
            _link(tx, row.did, ())
    listed = {row: PublicDataset(row.did, fields.CONTAINER, _home(tx, row.did)) for row in found.containers}
    copies.save(tx.connection, {**found.datasets, **listed, **dict.fromkeys(found.gone)}, now_ms)
    for row, datasets in found.containers.items():
        _link(tx, row.did, datasets)
    stale.mark_counts(tx, found.dependent)


def _link(tx: RucioTransaction, container: Did, datasets: Collection[Did]) -> None:
    """Stores the datasets of a container. Containers of other homes may show those too that have
    changed, but only while this one does (R5.9)."""
    above, inheritance = PublicAncestors(tx.session), tx.inheritance
    changed = copies.link(tx.connection, tx.charter, container, datasets)
    above.add(changed)
    scopes = {did.scope for did in changed}
    others = [did for did in above.counted - {container} if any(inheritance.crosses(did.scope, it) for it in scopes)]
    stale.mark_counts(tx, others)


def _note_spoilt(tx: RucioTransaction, datasets: Collection[PublicDataset]) -> None:
    """Lets the collections be compared again in which files have lost or regained a right
    replica."""
    before = comparisons.spoilt_datasets(tx.connection) if datasets else {}
    if changed := [dataset.did for dataset in datasets if dataset.spoilt != before.get(dataset.did, 0)]:
        stale.mark_comparisons(tx, changed)


def has_old_basis(tx: RucioTransaction) -> bool:
    """Tells whether the RSEs, grants or members are others than those by which was counted."""
    before = copies.basis(tx.connection)
    if not before or not copies.has_any(tx.connection):
        return False
    return before != _basis(tx, Counting(Sums(tx)))


def _read(tx: RucioTransaction, counting: Counting, rows: list[DueRow], found: Recount) -> None:
    dids = [row.did for row in rows]
    states, linked = counting.countable(dids), copies.in_containers(tx.connection, dids)
    types = {
        did: located.did_type for did, located in states.items() if located.state == fields.PUBLIC or did in linked
    }
    counted = counting.count({did: kind for did, kind in types.items() if kind != fields.CONTAINER})
    for row in rows:
        if row.did not in types:
            found.gone.append(row)
        elif row.did in counted:
            found.datasets[row] = counted[row.did]
        else:
            found.containers[row] = counting.visibility.below(row.did)
    changed = [row.did for row in rows if row.did_type == fields.DATASET and (row.did not in types or not row.saved_ms)]
    found.dependent.update(counting.listing_files_of(changed))


def _basis(tx: RucioTransaction, counting: Counting) -> bytes:
    """Returns a digest for each member, and for each RSE with the grants of its instance."""
    members = [_digest(member.name, member.organisation, member.is_closed) for member in tx.charter.instances]
    members += [_digest(home.name, sorted(home.scopes)) for home in tx.charter.organisations]
    homes = tuple(tx.branches.home_grants(home) for home in tx.charter.organisations)
    members.append(_publish_digest(homes))
    grants = _grant_digests(homes)
    rses = {
        rse_id: _digest(place, grants.get(place.rse.instance)) for rse_id, place in counting.definition.rses.items()
    }
    return json.dumps([sorted(members), rses], sort_keys=True).encode()


@lru_cache(maxsize=4)  # each round asks, and grants seldom change; a process has few databases
def _grant_digests(homes: tuple[HomeGrants, ...]) -> Mapping[str, str]:
    """Returns a digest of the grants of `replica` that each instance has."""
    granted = sorted((grant.to, grant.scope, grant.prefix) for grant in replica_grants(homes))
    return {instance: _digest(*its) for instance, its in groupby(granted, itemgetter(0))}


@lru_cache(maxsize=4)
def _publish_digest(homes: tuple[HomeGrants, ...]) -> str:
    grants = (recorded for home in homes for recorded in home.in_scope(None) if not recorded.revocations)
    return _digest(sorted(recorded.name for recorded in grants if PUBLISH in recorded.grant.verbs))


def _change_basis(tx: RucioTransaction, basis: bytes) -> None:
    """Stores a new basis, and marks what may count differently by it. A new member holds
    nothing."""
    members, rses = json.loads(basis)
    old_members, old_rses = json.loads(copies.basis(tx.connection) or b"[[], {}]")
    if old_members and set(old_members) <= set(members):
        changed = {rse_id for rse_id, _ in rses.items() ^ old_rses.items()}
        stale.mark_counts_at(tx, changed)
    else:
        stale.mark_all_counts(tx)
    named_values.write(tx.connection, due.COUNT_BASIS, basis)


def _digest(*values: object) -> str:
    return blake2b(repr(values).encode(), digest_size=8).hexdigest()


def _home(tx: RucioTransaction, did: Did) -> str:
    home = tx.charter.home(did.scope)
    return home.name if home is not None else ""
