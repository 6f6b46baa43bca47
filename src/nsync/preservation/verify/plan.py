"""Finds out which datasets are to be checked at which RSEs, and in which order."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice
from typing import Callable, NamedTuple, Optional

from more_itertools import chunked
from sqlalchemy import select, text

from nsync.common.wording import choices
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.copies import selection
from nsync.preservation.copies.selection import NamedData
from nsync.preservation.verify import local_copies, not_public, progress
from nsync.preservation.verify.local_copies import Share
from nsync.preservation.verify.progress import CheckProgress, Verified
from nsync.preservation.verify.request import VerifyRequest
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.copies import tables as copies
from nsync.store import schema
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import retried

JOBS_MAX = 100_000
"""Limits the checks that are planned at once: some 50 MB. The others are planned after them."""
DATASETS_AT_ONCE = 100
"""How many datasets are listed in one transaction."""
FILES_AT_ONCE = 100_000
"""After how many replicas no further dataset is summed up in one transaction."""


class VerifyScope(NamedTuple):
    """The RSEs and datasets that a verification covers."""

    rses: dict[str, LocalRse]
    shared: Collection[str]
    """The ids of the shared RSEs."""
    named: dict[Did, str]
    """Datasets with their types: those that were asked for. If all data are verified, these are
    the ones that the table of counts lacks: `not_public`, and those of containers that the node has
    not listed yet."""
    is_all: bool
    """Whether the verification covers all data."""
    not_public: Collection[Did]
    """All datasets that are checked although they are not public, also by other verifications."""

    def covers(self, datasets: Collection[Did]) -> bool:
        """Tells whether the verification covers one of these datasets."""
        return self.is_all or not self.named.keys().isdisjoint(datasets)


class VerifyJob(NamedTuple):
    """Describes the check of one dataset at one RSE."""

    did: Did
    did_type: str
    rse: LocalRse
    share: Share
    stored: Verified
    resumed: Optional[CheckProgress] = None


def scope_of(tx: RucioTransaction, request: VerifyRequest) -> VerifyScope:
    """Looks up the RSEs and data that the operator has typed. Raises ConfigError."""
    own_rses = {rse.name: rse for rse in tx.rows.all_rses() if rse.fact.instance == tx.me.name and not rse.deleted}
    for name in request.rses:
        if name not in own_rses:
            raise ConfigError(f"{name!r} is not an RSE of this instance; it has {choices(name, sorted(own_rses))}")
    all_not_public = not_public.datasets(tx)
    if request.names:
        public, datasets, _ = _typed(tx, request.names, all_not_public)
    else:
        public, datasets = _unlisted(tx), dict(all_not_public)
    for dataset in selection.datasets(tx, public):
        datasets[dataset.did] = dataset.did_type
    rses = {own_rses[name].id: own_rses[name] for name in request.rses or own_rses}
    return VerifyScope(rses, tx.rows.shared_rse_ids(), datasets, is_all=not request.names, not_public=all_not_public)


def parts_left_out(tx: RucioTransaction, names: Collection[str]) -> list[str]:
    """Returns a sentence if these records have parts that this Rucio does not know."""
    *_, unknown = _typed(tx, names, not_public.datasets(tx) if names else {})
    return selection.leaving_out(unknown, "this Rucio has no such open data")


def _typed(
    tx: RucioTransaction, names: Collection[str], all_not_public: dict[Did, str]
) -> tuple[list[NamedData], dict[Did, str], list[str]]:
    """Returns the public data that these names and their parts stand for, their datasets in
    `all_not_public`, and the parts that are neither. Raises ConfigError for such a name."""
    public: list[NamedData] = []

    def add(some: Collection[str]) -> Iterator[tuple[str, ConfigError]]:
        found = selection.counted_themselves(tx, some)
        for name in some:
            try:
                public.extend(found.get(name) or selection.resolve(tx, [name]))
            except ConfigError as error:
                if not not_public.named(tx, [name], all_not_public):
                    yield name, error

    for _, error in add(names):
        raise error
    # A suspended record has parts too.
    records = {data.did for data in public if data.file is None}.union(selection.as_dids(tx, names).values())
    dids, missing = selection.parts_of(tx, records, (fields.PUBLIC, fields.SUSPENDED))
    parts = list(map(str, sorted(dids)))
    unknown = [part for part, _ in add(parts)]
    unknown += [part for part in missing if not not_public.named(tx, [part], all_not_public)]  # it may be kept
    return public, not_public.named(tx, [*names, *parts, *missing], all_not_public), unknown


def _unlisted(tx: RucioTransaction) -> list[NamedData]:
    """Returns the PUBLIC containers whose datasets the node has yet to list."""
    row = schema.dataset.c
    query = select(row.scope, row.name).where(text("due > 0"), row.type == fields.CONTAINER)
    containers = []
    for scope, name in tx.connection.execute(query).all():
        with suppress(ConfigError):  # it is due because it is not public any more
            containers += selection.resolve(tx, [str(Did(scope, name))])
    return containers


def most_urgent(jobs: Iterator[VerifyJob], reported: Collection[tuple[Did, str]]) -> list[VerifyJob]:
    """Returns up to JOBS_MAX jobs in their order: what others have reported, what was interrupted,
    and then what has waited longest."""

    def order(job: VerifyJob) -> tuple[bool, bool, int, Did, str]:
        is_reported = (job.did, job.rse.id) in reported
        was_interrupted = job.resumed is not None and job.stored.trouble is None
        return not is_reported, not was_interrupted, job.stored.tried_ms, job.did, job.rse.name

    return heapq.nsmallest(JOBS_MAX, jobs, key=order)


def all_jobs(
    database: RucioDatabase, scope: VerifyScope, is_every_rse: bool, tick: Callable[[], None]
) -> Iterator[VerifyJob]:
    """Yields a job for each dataset and each RSE that has some of it. On the way it marks the
    stored results that are no longer true."""
    for unplanned in _datasets(database, scope):
        while unplanned:
            with database.reading(caches=True) as tx, using_indexes(tx.connection):
                shares = _shares(tx, unplanned)  # perhaps only of the first few
                stored = progress.of(tx.connection, shares)
            _correct(database, scope, is_every_rse, shares, stored)
            for did, share_at in shares.items():
                did_type = unplanned.pop(did)
                for rse_id in share_at.keys() & scope.rses.keys():
                    verified = stored[did].get(rse_id, Verified(did, rse_id))
                    yield VerifyJob(did, did_type, scope.rses[rse_id], share_at[rse_id], verified)
            tick()


def _datasets(database: RucioDatabase, scope: VerifyScope) -> Iterator[dict[Did, str]]:
    """Yields the datasets of a scope with their types, in batches, each dataset once."""
    yield from map(dict, chunked(scope.named.items(), DATASETS_AT_ONCE))
    if not scope.is_all:
        return
    after = None
    while True:
        with database.reading() as tx:
            page = list(islice(copies.each(tx.connection, after=after), DATASETS_AT_ONCE))
        if not page:
            return
        after = page[-1].did
        yield {dataset.did: dataset.did_type for dataset in page if dataset.did not in scope.named}


def _shares(tx: RucioTransaction, datasets: dict[Did, str]) -> dict[Did, dict[str, Share]]:
    """Returns what each RSE has of the first datasets: of as many as FILES_AT_ONCE allows."""
    shares = {}
    replicas = 0
    for did, did_type in datasets.items():
        shares[did] = local_copies.shares(tx, did, did_type)
        replicas += sum(share.files for share in shares[did].values())
        if replicas >= FILES_AT_ONCE:
            break
    return shares


@retried
def _correct(
    database: RucioDatabase,
    scope: VerifyScope,
    is_every_rse: bool,
    shares: dict[Did, dict[str, Share]],
    stored: dict[Did, dict[str, Verified]],
) -> None:
    """Forgets the checks at RSEs that have nothing of a dataset any more. Marks those to be signed
    again whose RSE was renamed, shared or made private since."""
    gone = []
    misnamed = []
    for did, by_rse in stored.items():
        for rse_id, verified in by_rse.items():
            is_in_scope = rse_id in scope.rses
            # An RSE outside the scope is gone only if the scope has all RSEs.
            if not is_in_scope and not is_every_rse:
                continue
            if not is_in_scope or rse_id not in shares[did]:
                gone.append(verified)
            if _is_signed_under_wrong_name(verified, scope):
                misnamed.append(verified)
    if gone or misnamed:
        with database.writing() as tx:
            for verified in misnamed:
                progress.mark_changed(tx.connection, verified.rse_id, [verified.did])
            for verified in gone:
                progress.forget(tx.connection, verified.did, verified.rse_id)


def _is_signed_under_wrong_name(verified: Verified, scope: VerifyScope) -> bool:
    """Tells whether the result for a public dataset is signed otherwise than its RSE demands: under
    the present name of a shared RSE, and not at all for any other."""
    if verified.did in scope.not_public or not (verified.whole or verified.signed_as):
        return False
    rse = scope.rses.get(verified.rse_id)
    right_name = rse.name if rse is not None and rse.id in scope.shared else None
    return verified.signed_as != right_name
