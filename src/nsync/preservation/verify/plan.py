"""Finds out which datasets are to be checked at which RSEs, and in which order."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice
from typing import Callable, NamedTuple, Optional

from sqlalchemy import select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.copies import selection
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.selection import NamedData
from nsync.preservation.verify import local_copies, not_public, progress
from nsync.preservation.verify.local_copies import Share
from nsync.preservation.verify.progress import CheckProgress, Verified
from nsync.preservation.verify.request import VerifyRequest
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store import schema
from nsync.store.sql.transactions import retried
from nsync.wording import choices

JOBS_MAX = 100_000
"""Limits the checks that are planned at once: some 50 MB. The others are planned after them."""
DATASETS_AT_ONCE = 100
"""How many datasets are listed in one transaction."""
FILES_AT_ONCE = 100_000
"""After how many replicas no further dataset is summed up in one transaction."""


class VerifyScope(NamedTuple):
    """Holds the RSEs and datasets that a run is about."""

    rses: dict[str, LocalRse]
    shared: Collection[str]
    """The ids of the shared RSEs."""
    named: dict[Did, str]
    """Holds datasets with their types: those that were asked for, or else those of the containers
    that the node has not listed yet, and `not_public`."""
    is_all: bool
    """Tells whether the run is about all data."""
    not_public: Collection[Did]
    """All datasets that are checked although they are not public, also by other runs."""

    def covers(self, datasets: Collection[Did]) -> bool:
        """Tells whether the run is about one of these datasets."""
        return self.is_all or not self.named.keys().isdisjoint(datasets)


class VerifyJob(NamedTuple):
    """Describes the check of one dataset at one RSE."""

    did: Did
    did_type: str
    rse: LocalRse
    share: Share
    stored: Verified
    resumed: Optional[CheckProgress] = None


def scope_of(tx: RucioTransaction, wanted: VerifyRequest) -> VerifyScope:
    """Looks up what was typed. Raises ConfigError."""
    local = {rse.name: rse for rse in tx.rows.all_rses() if rse.fact.instance == tx.me.name and not rse.deleted}
    for name in wanted.rses:
        if name not in local:
            raise ConfigError(f"{name!r} is not an RSE of this instance; it has {choices(name, sorted(local))}")
    held = not_public.datasets(tx)
    public, datasets = _typed(tx, wanted.names, held) if wanted.names else (_unlisted(tx), dict(held))
    datasets.update({dataset.did: dataset.did_type for dataset in selection.datasets(tx, public)})
    rses = {local[name].id: local[name] for name in wanted.rses or local}
    return VerifyScope(rses, tx.rows.shared_rse_ids(), datasets, not wanted.names, held)


def parts_left_out(tx: RucioTransaction, names: Collection[str]) -> list[str]:
    """Returns a sentence if the public records among these names have parts that are not named."""
    public = []
    for name in names:
        with suppress(ConfigError):  # `scope_of` judges the names
            public += selection.resolve(tx, [name])
    return selection.parts_left_out(tx, public)


def _typed(
    tx: RucioTransaction, names: Collection[str], held: dict[Did, str]
) -> tuple[list[NamedData], dict[Did, str]]:
    """Returns the public data that these names stand for, and the datasets of `held`."""
    public, others = [], {}
    for name in names:
        found = not_public.named(tx, name, held)
        others.update(found)
        try:
            public += selection.resolve(tx, [name])
        except ConfigError:
            if not found:
                raise
    return public, others


def _unlisted(tx: RucioTransaction) -> list[NamedData]:
    row = schema.dataset.c
    query = select(row.scope, row.name).where(text("due > 0"), row.type == fields.CONTAINER)
    found = []
    for did in [Did(*names) for names in tx.connection.execute(query)]:
        try:
            found += selection.resolve(tx, [str(did)])
        except ConfigError:  # it is due because it is not public any more
            continue
    return found


def first(jobs: Iterator[VerifyJob], reported: Collection[tuple[Did, str]]) -> list[VerifyJob]:
    """Returns the most urgent jobs: what others report, what was interrupted, and then what has
    waited longest."""

    def urgency(job: VerifyJob) -> tuple[bool, bool, int, Did, str]:
        was_interrupted = job.resumed is not None and job.stored.trouble is None
        return (job.did, job.rse.id) not in reported, not was_interrupted, job.stored.tried_ms, job.did, job.rse.name

    return heapq.nsmallest(JOBS_MAX, jobs, key=urgency)


def all_jobs(
    database: RucioDatabase, scope: VerifyScope, is_every_rse: bool, tick: Callable[[], None]
) -> Iterator[VerifyJob]:
    """Yields a job for each dataset and RSE that has some of it. On the way it notes the stored
    results that no longer hold."""
    for listed in _datasets(database, scope):
        while listed:
            with database.reading() as tx:
                shares = _shares(tx, listed)
                stored = progress.of(tx.connection, shares)
            _correct(database, scope, is_every_rse, shares, stored)
            for did, at in shares.items():
                did_type = listed.pop(did)
                for rse_id in at.keys() & scope.rses.keys():
                    yield VerifyJob(
                        did, did_type, scope.rses[rse_id], at[rse_id], stored[did].get(rse_id, Verified(did, rse_id))
                    )
            tick()


def _datasets(database: RucioDatabase, scope: VerifyScope) -> Iterator[dict[Did, str]]:
    named = iter(scope.named.items())
    while some := dict(islice(named, DATASETS_AT_ONCE)):
        yield some
    after = None
    while scope.is_all:
        with database.reading() as tx:
            listed = list(islice(copies.each(tx.connection, after=after), DATASETS_AT_ONCE))
        if not listed:
            return
        after = listed[-1].did
        yield {dataset.did: dataset.did_type for dataset in listed if dataset.did not in scope.named}


def _shares(tx: RucioTransaction, datasets: dict[Did, str]) -> dict[Did, dict[str, Share]]:
    found, files = {}, 0
    for did, did_type in datasets.items():
        found[did] = local_copies.shares(tx, did, did_type)
        if (files := files + sum(share.files for share in found[did].values())) >= FILES_AT_ONCE:
            break
    return found


@retried
def _correct(
    database: RucioDatabase,
    scope: VerifyScope,
    is_every_rse: bool,
    shares: dict[Did, dict[str, Share]],
    stored: dict[Did, dict[str, Verified]],
) -> None:
    """Notes the RSEs that hold nothing of a dataset any more, and those that were renamed, shared
    or made private since they signed."""
    rows = [
        verified for at in stored.values() for verified in at.values() if is_every_rse or verified.rse_id in scope.rses
    ]
    gone = [
        verified
        for verified in rows
        if verified.rse_id not in shares[verified.did] or verified.rse_id not in scope.rses
    ]
    names = {rse.id: rse.name for rse in scope.rses.values() if rse.id in scope.shared}
    misnamed = [
        verified
        for verified in rows
        if verified.did not in scope.not_public
        and (verified.whole or verified.signed_as)
        and verified.signed_as != names.get(verified.rse_id)
    ]
    if gone or misnamed:
        with database.writing() as tx:
            for verified in misnamed:
                progress.mark_changed(tx.connection, verified.rse_id, [verified.did])
            for verified in gone:
                progress.forget(tx.connection, verified.did, verified.rse_id)
