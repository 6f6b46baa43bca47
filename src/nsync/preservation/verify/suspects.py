"""Finds the single files that a round checks first: those that are known to be bad, and those that
another instance has found bad."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Optional

from nsync.core.namespace.keys import Did
from nsync.preservation.verify import bad_copies, local_copies, progress, signed_results
from nsync.preservation.verify.bad_copies import DECLARED, FOUND, POSTPONED, UNREPAIRED, BadCopy
from nsync.preservation.verify.pages import PAGE_FILES, Page
from nsync.preservation.verify.plan import VerifyScope
from nsync.preservation.verify.signed_results import OpenReport
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.copies import tables as copies
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

REPORTED_MAX = 200
"""Limits the datasets whose reports one round takes up. Each names up to 200 files."""


def known_bad(database: RucioDatabase, scope: VerifyScope, after: Optional[BadCopy] = None) -> Iterator[list[BadCopy]]:
    """Yields the stored bad replicas that a verification covers, in batches of one RSE each. On the
    way it brings all stored ones up to date with what Rucio and the operator have done."""
    while True:
        with database.reading() as tx:
            page = bad_copies.page(tx.connection, after, PAGE_FILES)
            datasets_of = bad_copies.datasets_of(tx, {copy.did for copy in page})
            is_outdated = _brought_up_to_date(tx, page) != page
        if not page:
            return
        after = page[-1]
        current = _update(database, page) if is_outdated else page
        with database.reading() as tx:
            current = bad_copies.with_present_advice(tx, current)
        covered = [copy for copy in current if copy.rse_id in scope.rses and scope.covers(datasets_of[copy.did])]
        for _, at_one_rse in groupby(covered, lambda copy: copy.rse_id):
            yield list(at_one_rse)


@retried
def _update(database: RucioDatabase, page: Sequence[BadCopy]) -> list[BadCopy]:
    """Stores what has become of these bad replicas, and returns those that remain. It reads them
    again under the write lock, since another worker may have changed them."""
    remaining = []
    with database.writing_rucio() as tx:
        for rse_id, at_rse in groupby(page, lambda copy: copy.rse_id):
            stored = bad_copies.of(tx.connection, rse_id, [copy.did for copy in at_rse])
            current = _brought_up_to_date(tx, list(stored.values()))
            changed = [copy for copy in current if copy != stored[copy.did]]
            bad_copies.store(tx, rse_id, changed, ended=stored.keys() - {copy.did for copy in current})
            remaining += current
    return remaining


def _brought_up_to_date(tx: RucioTransaction, stored: Sequence[BadCopy]) -> list[BadCopy]:
    """Returns those that are still replicas, also of withdrawn data, which may come back. One that
    somebody has declared bad by hand becomes DECLARED."""
    rows = local_copies.of_files(tx.session, {copy.did for copy in stored})
    current = []
    for copy in stored:
        row = rows.get((copy.rse_id, copy.did))
        if row is None or row.is_leaving:
            continue
        if row.is_being_repaired and copy.state != DECLARED:
            current.append(copy._replace(state=DECLARED, why="declared bad by somebody else"))
        else:
            current.append(copy)
    return current


def pages_of_known(database: RucioDatabase, rse: LocalRse, bad: Sequence[BadCopy], before_ms: int) -> Iterator[Page]:
    """Yields the known bad replicas that must be verified again: the declared ones that Rucio has
    fetched, and those that have waited for a decision since before `before_ms`."""
    due = []
    for copy in bad:
        has_waited = copy.state in (FOUND, POSTPONED) and copy.checked_ms < before_ms
        if has_waited or copy.state == DECLARED:
            due.append(copy.did)
    return _pages(database, rse, due)


def to_repair_again(bad: Sequence[BadCopy], before_ms: int) -> list[Did]:
    """Returns the files whose repair was last tried before `before_ms`."""
    return [copy.did for copy in bad if copy.state in (UNREPAIRED, DECLARED) and copy.checked_ms < before_ms]


def reports(database: RucioDatabase, scope: VerifyScope) -> list[OpenReport]:
    """Returns what others have found bad of the replicas that a verification covers."""
    with database.reading() as tx:
        datasets = copies.reported(tx.connection, REPORTED_MAX)
        every = signed_results.open_reports(tx.connection, tx.rows, datasets)
        return [report for report in every if report.rse_id in scope.rses and scope.covers([report.dataset])]


def pages_of_reports(database: RucioDatabase, scope: VerifyScope, reports: Collection[OpenReport]) -> Iterator[Page]:
    """Yields the replicas that others have reported. The results of their datasets are then signed
    again, which answers the reports."""
    for (dataset, rse_id), its_reports in groupby(sorted(reports), lambda report: (report.dataset, report.rse_id)):
        rse = scope.rses[rse_id]
        if local_copies.never_asked(rse) is None:
            reported = {Did(report.damage.scope, report.damage.name) for report in its_reports}
            files = _reopen(database, dataset, rse_id, reported)
            yield from _pages(database, rse, sorted(files))


@retried
def _reopen(database: RucioDatabase, dataset: Did, rse_id: str, files: set[Did]) -> list[Did]:
    """Marks the result of a dataset to be signed again. Returns those of `files` that it
    contains."""
    with database.writing_rucio() as tx:
        progress.mark_changed(tx.connection, rse_id, [dataset])
        return [file for file, datasets in bad_copies.datasets_of(tx, files).items() if dataset in datasets]


def _pages(database: RucioDatabase, rse: LocalRse, files: Sequence[Did]) -> Iterator[Page]:
    """Yields those of these files that are AVAILABLE at an RSE, in pages without a claim. They are
    always read, since the signed result of an earlier reading then counts them as intact."""
    for some in chunks(files, PAGE_FILES):
        with database.reading() as tx:
            in_use = local_copies.in_use_at(tx.session, rse.id, some)
        if in_use:
            yield Page(rse, in_use, must_read=True)
