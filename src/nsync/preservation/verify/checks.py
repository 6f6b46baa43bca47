"""Tells what `nsync verify` has found, and what other instances have found of the replicas here.

These checks read stored rows, at most READ_MAX of a kind. They ask no storage.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import NamedTuple

from sqlalchemy.orm import Session

from nsync.common.wording import age
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.instance.checks import Fault, Subject
from nsync.preservation.verify import bad_copies, local_copies, progress, signed_results
from nsync.preservation.verify.bad_copies import DECLARED, FOUND, POSTPONED, UNREPAIRED, BadCopy
from nsync.preservation.verify.local_copies import BAD, COPYING, UNAVAILABLE, FileCopy
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_bridge.copies import tables as copies

READ_MAX = 1000
NAMED_MAX = 5
"""Limits the files that a check names one by one."""
REPORTED_MAX = 20
"""Limits the datasets whose reports are read."""
SILENT_MS = 600_000
"""After how long a verification that has not ended is taken for stopped. It notes three times a
minute that it is at work."""


class _BadReplica(NamedTuple):
    """A stored finding, with the present row of its replica in Rucio."""

    bad: BadCopy
    row: FileCopy


class _Listing(NamedTuple):
    replicas: list[_BadReplica]
    is_cut: bool
    """Whether the limit READ_MAX was reached, so that there may be more."""


def unrepaired(subject: Subject) -> Iterator[Fault]:
    """Finds the bad replicas that Rucio does not repair: they are not declared, or the transfer has
    failed."""
    undeclared = _read(subject, FOUND, UNREPAIRED)
    bad_replicas = [bad for bad, row in undeclared.replicas if not row.is_being_repaired]
    stuck = "Rucio could not fetch it, so there is a STUCK rule; 'nsync verify' says what to do"
    for bad, row in _read(subject, DECLARED).replicas:
        if row.state == UNAVAILABLE:
            bad_replicas.append(bad._replace(why=stuck))
    return _faults(subject, bad_replicas, undeclared.is_cut, "are bad", names_fix=True)


def being_repaired(subject: Subject) -> Iterator[Fault]:
    """Finds the bad replicas that Rucio is fetching again, whoever has declared them."""
    declared = _read(subject, DECLARED)
    bad_replicas = [bad for bad, row in declared.replicas if row.state in (COPYING, BAD)]
    for bad, row in _read(subject, FOUND, UNREPAIRED).replicas:
        if row.is_being_repaired:
            bad_replicas.append(bad._replace(why="declared bad by somebody else"))
    return _faults(subject, bad_replicas, declared.is_cut, "were declared bad", names_fix=False)


def reported(subject: Subject) -> Iterator[Fault]:
    """Finds the replicas here that another instance has found bad since the last check here."""
    if not (datasets := copies.reported(subject.connection, REPORTED_MAX)):
        return
    with scope_names.in_effect(subject.connection):
        reports = list(signed_results.open_reports(subject.connection, _transaction(subject).rows, datasets))
    for did, _, report in reports[:NAMED_MAX]:
        text = f"{report.by} has found {Did(report.scope, report.name)} of {did} missing or damaged at {report.rse}"
        yield Fault(f"{text}, and its own copy too", f"nsync verify {quote(str(did))}")
    if (more := len(reports) - NAMED_MAX) > 0:
        yield Fault(f"others have found at least {more} more files bad here", things=more, is_rest=True)


def unchecked_storage(subject: Subject) -> Iterator[Fault]:
    """Finds the RSEs at which the last check had to leave out files."""
    troubles = progress.troubles(subject.connection, READ_MAX)
    rses = _transaction(subject).rows.rses([rse_id for rse_id, _, _ in troubles]) if troubles else {}
    for rse_id, count, why in troubles:
        if (rse := rses.get(rse_id)) is not None and not rse.deleted and local_copies.never_asked(rse) is None:
            datasets = "1 dataset" if count == 1 else f"{count} datasets"
            yield Fault(f"files of {datasets} at {rse.name} were not verified: {why}", f"nsync verify --rse {rse.name}")


def stopped(subject: Subject) -> Iterator[Fault]:
    """Finds the RSEs at which too many files were bad, and the verifications that have stopped
    without finishing."""
    postponed = [bad for bad, row in _read(subject, POSTPONED).replicas if not row.is_being_repaired]
    why_at = {bad.rse_id: bad.why for bad in postponed}
    for rse_id, count in Counter(bad.rse_id for bad in postponed).items():
        yield Fault(f"the repair has stopped with {count} bad files: {why_at[rse_id]}", names_fix=True)
    for verification in progress.open_verifications(subject.connection):
        if (silent_ms := subject.now_ms - verification.seen_ms) > SILENT_MS:
            text = f"'{verification.command}' stopped {age(silent_ms // 1000)} ago without finishing"
            yield Fault(text, verification.command, names_fix=True)


def _read(subject: Subject, *states: str) -> _Listing:
    """Returns the bad replicas in these states with their rows. One that is deleted, on its way
    out, or needed by no collection is left out."""
    if not bad_copies.in_states(subject.connection, states, 1):  # the usual case, which needs no map of scopes
        return _Listing([], is_cut=False)
    with scope_names.in_effect(subject.connection):
        findings = bad_copies.in_states(subject.connection, states, READ_MAX)
        tx = _transaction(subject)
        rows = local_copies.of_files(tx.session, bad_copies.needed_among(tx, {bad.did for bad in findings}))
    replicas = []
    for bad in findings:
        row = rows.get((bad.rse_id, bad.did))
        if row is not None and not row.is_leaving:
            replicas.append(_BadReplica(bad, row))
    return _Listing(replicas, is_cut=len(findings) == READ_MAX)


def _faults(
    subject: Subject, bad_replicas: Sequence[BadCopy], is_cut: bool, predicate: str, names_fix: bool
) -> Iterator[Fault]:
    """Names the first bad replicas, and counts the rest in a sentence: "5 more files
    `predicate`". `names_fix` tells whether their reasons say what to run."""
    named = bad_replicas[:NAMED_MAX]
    if named:
        yield from _named_faults(subject, named, names_fix)
    more = len(bad_replicas) - len(named)
    if more:
        amount = f"at least {more} more" if is_cut else f"{more} more"
    elif is_cut:
        amount = "many more"
    else:
        return
    text = f"{amount} files {predicate}; 'nsync verify' verifies and lists them"
    yield Fault(text, things=more or 1, is_rest=True, names_fix=True)


def _named_faults(subject: Subject, bad_replicas: Sequence[BadCopy], names_fix: bool) -> Iterator[Fault]:
    """Yields a fault for each bad replica, with the datasets of its file."""
    with scope_names.in_effect(subject.connection):
        tx = _transaction(subject)
        bad_replicas = bad_copies.with_present_advice(tx, bad_replicas)
        datasets_of = bad_copies.datasets_of(tx, {bad.did for bad in bad_replicas})
    rses = tx.rows.rses({bad.rse_id for bad in bad_replicas})
    for bad in bad_replicas:
        parents = sorted(map(str, datasets_of[bad.did] - {bad.did}))
        file = f"{bad.did} of {some_of(parents)}" if parents else str(bad.did)
        finding = f"{file} is {bad.finding} at {rses[bad.rse_id].name}"
        yield Fault(f"{finding}: {bad.why}", finding=finding, advice=bad.why, names_fix=names_fix)


def _transaction(subject: Subject) -> RucioTransaction:
    return RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
