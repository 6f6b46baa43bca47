"""Counts the copies of the public datasets that are due, and stores the results (R7.13).

Each public DID that is counted has a row, which is added when it becomes public. The row is *due*
from then on until it is counted, and again after each change that may alter its count.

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
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.count import Counting
from nsync.rucio_bridge.copies.tables import PublicDataset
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


def read_due(sums: Sums, has_marks: bool) -> Optional[Recount]:
    """Counts the datasets that have waited longest; None if none is due. Without `has_marks` it
    only looks for a change of the basis. It writes nothing."""
    tx = sums.tx
    began_s = time.monotonic()
    recount = Recount(datasets={}, containers={}, gone=[], dependent=set())
    stored_basis = copies.basis(tx.connection)
    if stored_basis and not copies.has_any(tx.connection):
        return None
    counting = Counting(sums)
    basis = _basis(tx, counting)
    if basis != stored_basis:
        # Storing the new basis makes datasets due, so what was counted now might be counted twice.
        return recount._replace(basis=basis)
    if not has_marks:
        return None
    for part in chunks(due.COUNTS.take(tx.connection, DATASETS_MAX), PART_DATASETS):
        _count_part(tx, counting, list(part), recount)
        if time.monotonic() - began_s > READ_S_MAX:
            break
    if recount.datasets or recount.containers or recount.gone or recount.dependent:
        return recount
    return None


def record(tx: RucioTransaction, recount: Recount, now_ms: int) -> None:
    """Stores what `read_due` has found, and marks what depends on it as due."""
    if recount.basis is not None:
        _change_basis(tx, recount.basis)
        stale.note_rses(tx)  # a member may have left, or be heard no more
    _note_spoilt(tx, recount.datasets.values())  # before saving, since it compares with the stored counts
    for row in recount.gone:
        if row.did_type == fields.CONTAINER:
            _link(tx, row.did, ())

    results: dict[DueRow, Optional[PublicDataset]] = dict(recount.datasets)
    for row in recount.containers:
        results[row] = PublicDataset(row.did, fields.CONTAINER, _home(tx, row.did))
    for row in recount.gone:
        results[row] = None
    copies.save(tx.connection, results, now_ms)

    for row, datasets in recount.containers.items():
        _link(tx, row.did, datasets)
    stale.mark_counts(tx, recount.dependent)


def _link(tx: RucioTransaction, container: Did, datasets: Collection[Did]) -> None:
    """Stores which datasets a container makes public.

    A container of another home may list a dataset too, but shows it only while its own home makes
    it public (R5.9). So such containers are due if this one has gained or lost the dataset.
    """
    ancestors = PublicAncestors(tx.session)
    inheritance = tx.inheritance
    gained_or_lost = copies.link(tx.connection, tx.charter, container, datasets)
    ancestors.add(gained_or_lost)
    scopes = {did.scope for did in gained_or_lost}
    of_other_homes = []
    for ancestor in ancestors.counted - {container}:
        if any(inheritance.crosses(ancestor.scope, scope) for scope in scopes):
            of_other_homes.append(ancestor)
    stale.mark_counts(tx, of_other_homes)


def _note_spoilt(tx: RucioTransaction, datasets: Collection[PublicDataset]) -> None:
    """Marks for a new comparison the datasets in which the number of files without any intact
    replica has changed."""
    spoilt_before = comparisons.spoilt_datasets(tx.connection) if datasets else {}
    changed = [dataset.did for dataset in datasets if dataset.spoilt != spoilt_before.get(dataset.did, 0)]
    if changed:
        stale.mark_comparisons(tx, changed)


def has_old_basis(tx: RucioTransaction) -> bool:
    """Tells whether the RSEs, grants or members have changed since the node counted."""
    stored_basis = copies.basis(tx.connection)
    if not stored_basis or not copies.has_any(tx.connection):
        return False
    return stored_basis != _basis(tx, Counting(Sums(tx)))


def _count_part(tx: RucioTransaction, counting: Counting, rows: list[DueRow], recount: Recount) -> None:
    """Adds each of the due `rows` to `recount`: a dataset or a file with the count of its copies, a
    container with the datasets in it, and what is not public any more as gone."""
    public_types = _public_types(tx, counting, [row.did for row in rows])
    counts = counting.count({did: did_type for did, did_type in public_types.items() if did_type != fields.CONTAINER})
    began_or_ceased_to_be_public = []
    for row in rows:
        is_gone = row.did not in public_types
        if is_gone:
            recount.gone.append(row)
        elif row.did in counts:
            recount.datasets[row] = counts[row.did]
        else:
            recount.containers[row] = counting.visibility.below(row.did)
        is_new = row.saved_ms == 0  # it was never counted, so it has just become public
        if row.did_type == fields.DATASET and (is_gone or is_new):
            began_or_ceased_to_be_public.append(row.did)
    # A dataset of another home may list the same files, and shows them only while their own home
    # makes them public (R5.9). So it must be counted again.
    recount.dependent.update(counting.foreign_datasets_with_files_of(began_or_ceased_to_be_public))


def _public_types(tx: RucioTransaction, counting: Counting, dids: list[Did]) -> dict[Did, str]:
    """Returns the types of those DIDs that are PUBLIC themselves, or are in a PUBLIC container."""
    countable = counting.countable(dids)
    in_public_container = copies.in_containers(tx.connection, dids)
    types = {}
    for did, located in countable.items():
        if located.state == fields.PUBLIC or did in in_public_container:
            types[did] = located.did_type
    return types


def _basis(tx: RucioTransaction, counting: Counting) -> bytes:
    """Returns the basis as JSON, in two parts: the digests that concern every count (instances,
    scopes, grants of `publish`), and a digest for each RSE with the grants of its instance."""
    general = [_digest(member.name, member.organisation, member.is_closed) for member in tx.charter.instances]
    general += [_digest(home.name, sorted(home.scopes)) for home in tx.charter.organisations]
    home_grants = tuple(tx.branches.home_grants(home) for home in tx.charter.organisations)
    general.append(_publish_digest(home_grants))
    grants_of = _grant_digests(home_grants)
    by_rse = {}
    for rse_id, counted in counting.definition.rses.items():
        by_rse[rse_id] = _digest(counted, grants_of.get(counted.rse.instance))
    return json.dumps([sorted(general), by_rse], sort_keys=True).encode()


@lru_cache(maxsize=4)  # each round asks, and grants seldom change; a process has few databases
def _grant_digests(homes: tuple[HomeGrants, ...]) -> Mapping[str, str]:
    """Returns a digest of the grants of `replica` that each instance has."""
    granted = sorted((grant.to, grant.scope, grant.prefix) for grant in replica_grants(homes))
    return {instance: _digest(*its) for instance, its in groupby(granted, itemgetter(0))}


@lru_cache(maxsize=4)
def _publish_digest(homes: tuple[HomeGrants, ...]) -> str:
    """Returns a digest of all grants of `publish` that are not revoked."""
    grants = (recorded for home in homes for recorded in home.in_scope(None) if not recorded.revocations)
    return _digest(sorted(recorded.name for recorded in grants if PUBLISH in recorded.grant.verbs))


def _change_basis(tx: RucioTransaction, basis: bytes) -> None:
    """Stores a new basis, and marks the datasets as due that may count differently by it."""
    general, by_rse = json.loads(basis)
    old_general, old_by_rse = json.loads(copies.basis(tx.connection) or b"[[], {}]")
    # Added digests are those of new members, which hold nothing. So only the RSEs matter then.
    if old_general and set(old_general) <= set(general):
        changed_rse_ids = {rse_id for rse_id, _ in by_rse.items() ^ old_by_rse.items()}
        stale.mark_counts_at(tx, changed_rse_ids)
    else:
        stale.mark_all_counts(tx)
    named_values.write(tx.connection, due.COUNT_BASIS, basis)


def _digest(*values: object) -> str:
    return blake2b(repr(values).encode(), digest_size=8).hexdigest()


def _home(tx: RucioTransaction, did: Did) -> str:
    home = tx.charter.home(did.scope)
    return home.name if home is not None else ""
