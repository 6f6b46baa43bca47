"""Tells what `nsync verify` has found, and what other instances have found of the replicas here.

These checks read stored rows, at most READ_MAX of a kind. They ask no storage.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from shlex import quote

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Fault, Subject
from nsync.preservation.copies import tables as copies
from nsync.preservation.verify import bad_copies, local_copies, progress, signed_results
from nsync.preservation.verify.bad_copies import DECLARED, FOUND, HELD, UNREPAIRED, BadCopy
from nsync.preservation.verify.local_copies import FileCopy
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.wording import age

READ_MAX = 1000
NAMED_MAX = 5
"""Limits the files that a check names one by one."""
REPORTED_MAX = 20
"""Limits the datasets whose reports are read."""
SILENT_MS = 600_000
"""After how long a run that has not ended is taken for stopped. It notes thrice a minute that
it is at work."""

_Listed = list[tuple[BadCopy, FileCopy]]


def unrepaired(subject: Subject) -> Iterator[Fault]:
    """Finds the bad replicas that Rucio does not repair: they are not declared, or the transfer has
    failed."""
    waiting, is_cut = _read(subject, FOUND, UNREPAIRED)
    listed = [pair for pair in waiting if not pair[1].is_being_repaired]
    stuck = "Rucio could not fetch it, so there is a STUCK rule; 'nsync verify' says what to do"
    listed += [(bad._replace(why=stuck), row) for bad, row in _read(subject, DECLARED)[0] if row.state == "U"]
    return _faults(subject, listed, is_cut, "are bad")


def being_repaired(subject: Subject) -> Iterator[Fault]:
    """Finds the bad replicas that Rucio is fetching again."""
    declared, is_cut = _read(subject, DECLARED)
    by_hand = [
        (bad._replace(why="declared bad by somebody else"), row) for bad, row in _read(subject, FOUND, UNREPAIRED)[0]
    ]
    listed = [pair for pair in declared if pair[1].state in "CD"] + [
        pair for pair in by_hand if pair[1].is_being_repaired
    ]
    return _faults(subject, listed, is_cut, "were declared bad")


def reported(subject: Subject) -> Iterator[Fault]:
    """Finds the replicas here that another instance has found bad since the last check here."""
    if not (datasets := copies.reported(subject.connection, REPORTED_MAX)):
        return
    with scope_names.in_effect(subject.connection):
        found = list(signed_results.open_reports(subject.connection, _transaction(subject).rows, datasets))
    for did, _, report in found[:NAMED_MAX]:
        text = f"{report.by} has found {Did(report.scope, report.name)} of {did} missing or damaged at {report.rse}"
        yield Fault(f"{text}, and its own copy too", f"nsync verify {quote(str(did))}")
    if (more := len(found) - NAMED_MAX) > 0:
        yield Fault(f"others have found at least {more} more files bad here", things=more, is_rest=True)


def unchecked_storage(subject: Subject) -> Iterator[Fault]:
    """Finds the RSEs at which the last check had to leave out files."""
    troubles = progress.troubles(subject.connection, READ_MAX)
    rses = _transaction(subject).rows.rses([rse_id for rse_id, _, _ in troubles]) if troubles else {}
    for rse_id, count, why in troubles:
        if (rse := rses.get(rse_id)) is not None and not rse.deleted and local_copies.never_asked(rse) is None:
            datasets = "1 dataset" if count == 1 else f"{count} datasets"
            yield Fault(f"files of {datasets} at {rse.name} were not verified: {why}", f"nsync verify --rse {rse.name}")


def stopped_runs(subject: Subject) -> Iterator[Fault]:
    """Finds the RSEs at which too many files were bad, and the runs that were not ended."""
    held = [bad for bad, row in _read(subject, HELD)[0] if not row.is_being_repaired]
    whys = {bad.rse_id: bad.why for bad in held}
    for rse_id, count in Counter(bad.rse_id for bad in held).items():
        yield Fault(f"the repair has stopped with {count} bad files: {whys[rse_id]}")
    for run in progress.open_runs(subject.connection):
        if (silent_ms := subject.now_ms - run.seen_ms) > SILENT_MS:
            yield Fault(f"'{run.command}' stopped {age(silent_ms // 1000)} ago without finishing", run.command)


def _read(subject: Subject, *standings: str) -> tuple[_Listed, bool]:
    """Returns bad replicas with their rows, and whether there are more. One that is deleted, or
    that Rucio has fetched again, is left out."""
    if not bad_copies.standing(subject.connection, standings, 1):
        return [], False
    with scope_names.in_effect(subject.connection):
        listed = bad_copies.standing(subject.connection, standings, READ_MAX)
        rows = local_copies.of_files(Session(bind=subject.connection), {copy.did for copy in listed})
    pairs = ((copy, rows.get((copy.rse_id, copy.did))) for copy in listed)
    return [(copy, row) for copy, row in pairs if row and not row.is_leaving], len(listed) == READ_MAX


def _faults(subject: Subject, listed: Sequence[tuple[BadCopy, FileCopy]], is_cut: bool, words: str) -> Iterator[Fault]:
    named = [bad for bad, _ in listed[:NAMED_MAX]]
    if named:
        with scope_names.in_effect(subject.connection):
            tx = _transaction(subject)
            datasets = bad_copies.datasets_of(tx, {copy.did for copy in named})
        rses = tx.rows.rses({copy.rse_id for copy in named})
        for copy in named:
            holders = sorted(map(str, datasets[copy.did] - {copy.did}))
            of = f" of {some_of(holders)}" if holders else ""
            yield Fault(f"{copy.did}{of} is {copy.finding} at {rses[copy.rse_id].name}: {copy.why}")
    more = len(listed) - len(named)
    if more or is_cut:
        counted = f"at least {more} more" if is_cut and more else str(more) + " more" if more else "many more"
        yield Fault(f"{counted} files {words}; 'nsync verify' verifies and lists them", things=more or 1, is_rest=True)


def _transaction(subject: Subject) -> RucioTransaction:
    return RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
