"""Checks the mirrors of this instance."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.orm import Session

from nsync.instance.checks import Fault, Subject
from nsync.preservation.mirrors import progress, tables
from nsync.preservation.mirrors.tables import MirrorProblem
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import utc_now


def blocked(subject: Subject) -> Iterator[Fault]:
    """Finds the mirrors that are stuck, or beyond their budget."""
    return _faults(subject, is_note=False)


def partial(subject: Subject) -> Iterator[Fault]:
    """Finds the mirrors that leave something out, or have data that are not public any more."""
    return _faults(subject, is_note=True)


def _faults(subject: Subject, is_note: bool) -> Iterator[Fault]:
    for name, problems in subject.cached(_problems).items():
        of_this_kind = [problem for problem in problems if problem.is_note == is_note]
        if of_this_kind:
            text = ". Also ".join(f"{problem.text}; {problem.fix}" for problem in of_this_kind)
            yield Fault(f"mirror {name}: {text}", names_fix=any(problem.names_list for problem in of_this_kind))


def _problems(subject: Subject) -> dict[str, list[MirrorProblem]]:
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    mirrors = tables.mirrors(subject.connection)
    return {name: progress.problems(tx, mirror, utc_now(), in_status=True) for name, mirror in mirrors.items()}
