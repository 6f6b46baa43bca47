"""Shows the table of checks in four ways.

output                      checks up to    shows
/health/ready               Cost.PROBE      fixed texts, since anybody may read them
`status`, the dashboard     Cost.QUICK      each problem and each note
the metrics                 Cost.QUICK      how many things each check has found
`doctor`                    Cost.SLOW       each check, also those that found nothing
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Optional

from sqlalchemy import Engine

from nsync.common import metrics
from nsync.importing.remote.checks import sources
from nsync.instance.checks import Needs, Subject
from nsync.instance.state import Problem, StatusReport
from nsync.monitoring import causes
from nsync.monitoring.checks import locks, outages
from nsync.monitoring.checks.table import CHECKS, EITHER, Cost, HealthCheck, run_checks
from nsync.monitoring.doctor import CheckResult
from nsync.preservation.copies import checks
from nsync.rucio_bridge.copies import tables as copies
from nsync.signing import verify
from nsync.store import comparisons, documents
from nsync.store.logs import damage
from nsync.store.sql.lock_waits import is_lock_timeout
from nsync.transport.http.health import Reasons

_LISTED = {"damaged-segment": "damaged", "corrected-log": "corrected"}
"""The codes of which `doctor` lists each problem by itself, with the label before it. All other
problems of one name are one result."""


def readiness(subject: Subject) -> Reasons:
    """Returns why a node is not ready. The texts come from the table alone, so they contain no
    name, path or error of this instance."""
    failed = [check for check, problems in run_checks(subject, Cost.PROBE).items() if problems and not check.is_note]
    if not subject.has(Needs.TABLES):
        failed = failed[:1]  # nothing else matters before they are there
    return {check.ready or check.code: f"{check.one}; run '{check.fix or 'nsync doctor'}'" for check in failed}


def checked_report(subject: Subject) -> StatusReport:
    """Returns the report of `nsync status`, with its problems and notes."""
    by_check = run_checks(subject, Cost.QUICK)
    found = list(chain.from_iterable(by_check.values()))
    problems = tuple(problem for problem in found if not problem.is_note)
    notes = tuple(problem for problem in found if problem.is_note)
    summary = subject.summary._replace(
        problems=problems,
        notes=notes,
        uncounted=checks.uncounted(subject),
        unchecked=outages.unchecked(subject),
        failing=outages.failing(subject),
    )
    return subject.report._replace(summary=summary)


def set_gauges(subject: Subject) -> None:
    """Sets the metrics of checks, comparisons, copies and imports."""
    _set_check_gauges(subject)
    _set_comparison_gauges(subject.summary.tally)
    sums = copies.by_home(subject.connection)
    metrics.FOUND.datasets = {(total.home, total.label): total.datasets for total in sums}
    metrics.FOUND.rarest = {(str(dataset.did),): dataset.copies for dataset in checks.rarest(subject)}
    ages = {(source.name,): source.age_s(subject.now_ms) for source in subject.cached(sources)}
    metrics.FOUND.source_ages = {name: age_s for name, age_s in ages.items() if age_s is not None}


def _set_check_gauges(subject: Subject) -> None:
    """Sets how many things each check has found. A check that cannot run has no value."""
    problem_counts, note_counts = {}, {}
    for check, problems in run_checks(subject, Cost.QUICK).items():
        notes = sum(problem.things for problem in problems if problem.is_note)
        if notes or check.is_note or check.acts is EITHER:
            note_counts[check.code] = notes
        if not check.is_note:
            problem_counts[check.code] = sum(problem.things for problem in problems if not problem.is_note)
    metrics.FOUND.problems, metrics.FOUND.notes = problem_counts, note_counts


def _set_comparison_gauges(tally: comparisons.Tally) -> None:
    """Sets the number of public collections by state and cause. Each cause has a value, also 0."""
    counts = {
        (comparisons.COMPLETE, ""): tally.complete,
        (comparisons.NOT_COMPARED, comparisons.DUE): tally.due,
        (comparisons.NOT_COMPARED, comparisons.UNSTATED): tally.unstated,
    }
    incomplete = dict(tally.incomplete)
    for cause in comparisons.CAUSES:
        counts[comparisons.INCOMPLETE, cause] = incomplete.get(cause, 0)
    metrics.FOUND.collections = counts


def diagnose(engine: Engine, now_ms: int, read_segments: Optional[damage.OnProgress] = None) -> list[CheckResult]:
    """Returns the results of `nsync doctor`.

    With `read_segments`, all stored segments are verified first. Only this writes: it records
    those that are damaged, so that the node fetches them again.
    """
    corrected = () if read_segments is None else _verify_segments(engine, now_ms, read_segments)
    with engine.connect() as connection:
        subject = Subject(connection, now_ms)
        subject.corrected, subject.reads_config, subject.is_thorough = corrected, True, True
        by_check = _run_all_checks(subject)
    by_name: dict[str, dict[HealthCheck, list[Problem]]] = {}
    for check, problems in by_check.items():
        by_name.setdefault(check.doctor or check.code, {})[check] = problems
    return [result for name, of_name in by_name.items() for result in _results(name, of_name)]


def _run_all_checks(subject: Subject) -> dict[HealthCheck, list[Problem]]:
    """Runs the checks of `doctor`. If a table cannot even be read, it reports only who locks it."""
    try:
        return run_checks(subject, Cost.SLOW)
    except Exception as error:
        if not is_lock_timeout(error):
            raise
        subject.connection.rollback()
        check = CHECKS["held-lock"]._replace(find=locks.unreadable_tables)
        if not (problems := check.run(subject)):
            raise
        return {check: problems}


def _results(name: str, by_check: dict[HealthCheck, list[Problem]]) -> list[CheckResult]:
    """Returns the results under one name of `doctor`: one that joins the problems, and one for each
    problem with a code in `_LISTED`. Without problems, one result says that all is well."""
    joined, results = [], []
    for problem in chain.from_iterable(by_check.values()):
        if problem.code in _LISTED:
            listed = problem._replace(text=f"{_LISTED[problem.code]}: {problem.text}")
            results.append(CheckResult(name, listed.text, listed.is_note, causes.grouped([listed])))
        else:
            joined.append(problem)
    if joined:
        is_note = all(problem.is_note for problem in joined)
        return [CheckResult(name, "; ".join(map(_with_fix, joined)), is_note, causes.grouped(joined)), *results]
    return results or [CheckResult(name, None, all(check.is_note for check in by_check))]


def _with_fix(problem: Problem) -> str:
    """Returns the text of a problem, and then its command if that tells the reader more."""
    if not problem.command or problem.names_command or problem.command.startswith("nsync doctor"):
        return problem.text
    if "'" in problem.command:
        return f"{problem.text}; run: {problem.command}"
    return f"{problem.text}; run '{problem.command}'"


def _verify_segments(engine: Engine, now_ms: int, on_progress: damage.OnProgress) -> Sequence[str]:
    with engine.connect() as connection:
        charter = documents.in_effect(connection) if Subject(connection, now_ms).has(Needs.TABLES) else None
    return () if charter is None else damage.check(engine, charter, verify, on_progress)
