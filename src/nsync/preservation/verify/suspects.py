"""Finds the single files that a round checks first: those that are known to be bad, and those that
another instance has found bad."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Optional

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.tables import DamageReport
from nsync.preservation.verify import bad_copies, local_copies, progress, signed_results
from nsync.preservation.verify.bad_copies import DECLARED, FOUND, HELD, UNREPAIRED, BadCopy
from nsync.preservation.verify.pages import PAGE_FILES, Page
from nsync.preservation.verify.plan import VerifyScope
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

REPORTED_MAX = 200
"""Limits the datasets whose reports one round takes up. Each names up to 200 files."""

OpenReport = tuple[Did, str, DamageReport]


def known(database: RucioDatabase, scope: VerifyScope, after: Optional[BadCopy] = None) -> Iterator[list[BadCopy]]:
    """Yields the bad replicas that a run is about, some of one RSE at a time. On the way it brings
    all up to date with what Rucio and the operator have done."""
    while True:
        with database.reading() as tx:
            listed = bad_copies.page(tx.connection, after, PAGE_FILES)
            datasets, is_outdated = (
                bad_copies.datasets_of(tx, {copy.did for copy in listed}),
                _now(tx, listed) != listed,
            )
        if not listed:
            return
        after = listed[-1]
        wanted = _update(database, listed) if is_outdated else listed
        wanted = [copy for copy in wanted if copy.rse_id in scope.rses and scope.covers(datasets[copy.did])]
        yield from (list(some) for _, some in groupby(wanted, lambda copy: copy.rse_id))


@retried
def _update(database: RucioDatabase, listed: Sequence[BadCopy]) -> list[BadCopy]:
    found = []
    with database.writing_rucio() as tx:
        for rse_id, some in groupby(listed, lambda copy: copy.rse_id):
            before = bad_copies.of(tx.connection, rse_id, [copy.did for copy in some])
            now = _now(tx, list(before.values()))
            changed = [copy for copy in now if copy != before[copy.did]]
            bad_copies.store(tx, rse_id, changed, before.keys() - {copy.did for copy in now})
            found += now
    return found


def _now(tx: RucioTransaction, listed: Sequence[BadCopy]) -> list[BadCopy]:
    """Returns those that are still replicas, also of withdrawn data, which may come back. One that
    somebody has declared bad by hand is declared."""
    files = {copy.did for copy in listed}
    rows, found = local_copies.of_files(tx.session, files), []
    for copy in listed:
        if (row := rows.get((copy.rse_id, copy.did))) is not None and not row.is_leaving:
            is_taken_up = row.is_being_repaired and copy.standing != DECLARED
            found.append(copy._replace(standing=DECLARED, why="declared bad by somebody else") if is_taken_up else copy)
    return found


def pages_of_known(database: RucioDatabase, rse: LocalRse, bad: Sequence[BadCopy], before_ms: int) -> Iterator[Page]:
    """Yields the bad replicas that the guard must see again: Rucio has repaired them, or it has not
    let them pass before `before_ms`. After an outage many come back, so these are not all read."""
    absent, doubtful = [], []
    for copy in bad:
        is_due = copy.standing in (FOUND, HELD) and copy.checked_ms < before_ms
        if is_due and copy.finding == checks.MISSING:
            absent.append(copy.did)
        elif is_due or copy.standing == DECLARED:
            doubtful.append(copy.did)
    yield from _pages(database, rse, doubtful, must_read=True)
    yield from _pages(database, rse, absent, must_read=False)


def to_repair_again(bad: Sequence[BadCopy], before_ms: int) -> list[Did]:
    """Returns the files whose repair was last tried before `before_ms`."""
    return [copy.did for copy in bad if copy.standing in (UNREPAIRED, DECLARED) and copy.checked_ms < before_ms]


def reports(database: RucioDatabase, scope: VerifyScope) -> list[OpenReport]:
    """Returns what others have found bad of the replicas that a run is about."""
    with database.reading() as tx:
        found = signed_results.open_reports(tx.connection, tx.rows, copies.reported(tx.connection, REPORTED_MAX))
        return [(did, rse_id, report) for did, rse_id, report in found if rse_id in scope.rses and scope.covers([did])]


def pages_of_reports(database: RucioDatabase, scope: VerifyScope, found: Collection[OpenReport]) -> Iterator[Page]:
    """Yields the replicas that others have reported. The results of their datasets are then signed
    again, which answers the reports."""
    for (did, rse_id), some in groupby(sorted(found), lambda suspect: suspect[:2]):
        if local_copies.never_asked(rse := scope.rses[rse_id]) is None:
            named = {Did(report.scope, report.name) for _, _, report in some}
            yield from _pages(database, rse, sorted(_reopen(database, did, rse_id, named)), must_read=True)


@retried
def _reopen(database: RucioDatabase, dataset: Did, rse_id: str, named: set[Did]) -> list[Did]:
    """Lets the result of a dataset be signed again. Returns those of the files that it holds."""
    with database.writing_rucio() as tx:
        progress.mark_changed(tx.connection, rse_id, [dataset])
        return [file for file, datasets in bad_copies.datasets_of(tx, named).items() if dataset in datasets]


def _pages(database: RucioDatabase, rse: LocalRse, files: Sequence[Did], must_read: bool) -> Iterator[Page]:
    for some in chunks(files, PAGE_FILES):
        with database.reading() as tx:
            in_use = local_copies.in_use_at(tx.session, rse.id, some)
        if in_use:
            yield Page(rse, in_use, must_read=must_read)
