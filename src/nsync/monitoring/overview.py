"""Reads all that the dashboard shows at once, from one snapshot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple, Optional

from sqlalchemy import select

from nsync.common.clocks import wall_ms
from nsync.common.wording import printable
from nsync.core.namespace.keys import Did, Key, ends_of, fact_of
from nsync.curation import conflicts, did_list
from nsync.curation.conflicts import subject_of
from nsync.instance import config
from nsync.instance.open import snapshot
from nsync.instance.state import InstanceSummary, Problem
from nsync.monitoring import instances, peers, status
from nsync.monitoring.checks import waiting
from nsync.monitoring.checks.table import CHECKS
from nsync.monitoring.instances import InstanceRow
from nsync.monitoring.peers import PeerReport
from nsync.monitoring.status import CheckedInstance
from nsync.preservation.copies import report as copy_list
from nsync.preservation.copies.report import CopyOverview
from nsync.preservation.copies.staleness import Staleness
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.completeness import ADVICE, Actor, home_of
from nsync.rucio_bridge.status import parked
from nsync.store import comparisons, schema, withheld
from nsync.store.comparisons import Verdict
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.long_keys import key_in


class Overview(NamedTuple):
    """The state of one instance and its peers."""

    status: CheckedInstance
    instances: list[InstanceRow]
    problems: Problems
    peers: list[PeerReport]
    copies: CopyOverview


def report() -> Overview:
    """Reads the instance that rucio.cfg names. Raises ConfigError."""
    settings = config.read_public()
    with snapshot(settings) as tx:
        checked = status.report_of(tx.connection, settings, wall_ms())
        grouped = group_problems(tx, checked.report.summary)
        rows = instances.rows(settings.me.name, checked.report.summary, grouped.to_do())
        copies = copy_list.overview(tx, Staleness(tx, settings, wall_ms()))
        return Overview(checked, rows, grouped, peers.listing_of(tx.connection, settings), copies)


# ---- Sorts the problems of an instance by who must act, and groups them by kind: for the
# dashboard.
#
# One cause often fails several checks: a conflict about a DOI also leaves its dataset incomplete,
# here and at each peer. It is listed once, under its cause, with these effects.
#
#     conflicts, parked facts, withheld values   one case for each DID, read from their tables
#     incomplete collections                     an effect of one of these, or else a case
#     all other checks                           one case for each problem that they report


READ_MAX = 500
"""Limits the rows that are read of each kind of problem. The page polls every few seconds."""

_PARKED = schema.parked.c


_CAUSE_OF_CHECK = {"outside-prefixes": comparisons.WITHHELD}
"""Names the cause that a check stands for, where that is not its code."""


class ProblemKind(NamedTuple):
    """Describes what the cases of one group have in common."""

    code: str
    """The code of the check."""
    who: tuple[str, ...]
    """The instances of which one must act; empty if nobody must."""
    title: str
    command: str = ""
    """The command that lists all cases, or that fixes them."""
    rule: str = ""
    """The merge rule that decided; only for conflicts."""


@dataclass
class Case:
    """Describes one thing that is wrong."""

    subject: str
    """The DID, scope or RSE that is concerned; empty if the text names it."""
    lines: Sequence[tuple[str, str]]
    """What is wrong, and what to do: texts with their labels."""
    is_did: bool = False
    command: str = ""
    """The command that fixes it, if it is not that of its group."""
    finding: str = ""
    advice: str = ""
    """The two parts of its only line, if it has one without a label, and that ends with advice."""
    alike: int = 0
    """How many more such problems the subject has, or how many more facts have this reason."""
    incomplete: dict[str, list[str]] = field(default_factory=dict)
    """The collections that it leaves incomplete, each with the instances at which they
    are."""


class Problems(NamedTuple):
    """All problems and notes. Those of this instance come first, and the notes last."""

    groups: dict[ProblemKind, list[Case]]
    left_out: list[str]
    """What was not read, since there is too much of it."""

    def to_do(self) -> Counter[str]:
        """Returns on how many cases each instance must or can act."""
        return Counter(name for kind, cases in self.groups.items() for _ in cases for name in kind.who)


def group_problems(tx: RucioTransaction, here: InstanceSummary) -> Problems:
    """Returns the problems and notes that the checks have put into `here`."""
    return _Grouping(tx, here).run()


class _Grouping:
    def __init__(self, tx: RucioTransaction, here: InstanceSummary) -> None:
        self.tx, self.here, self.me = tx, here, tx.me.name
        self.counts: Counter[str] = Counter()
        for problem in here.problems:
            self.counts[problem.code] += problem.things
        self.groups: dict[ProblemKind, dict[str, Case]] = {}
        self.left_out: list[str] = []
        self.covered: set[str] = set()
        """The codes of the checks whose problems are in the groups already."""
        self.causes: dict[tuple[str, str], Case] = {}
        """The cases by cause, and by their subject or a text with which a verdict names
        them."""
        self.tasks: dict[tuple[str, str], Case] = {}
        """The cases by an instance that must act, and their subject."""

    def run(self) -> Problems:
        # Causes come before their effects, which look for them. The checks that these steps have
        # not covered come last.
        self._conflicts()
        self._parked()
        self._withheld()
        self._incomplete_here()
        self._incomplete_at_peers()
        self._add_other_checks(
            [problem for problem in self.here.problems if problem.code not in self.covered], are_notes=False
        )
        self._add_other_checks(self.here.notes, are_notes=True)
        seriousness = {code: index for index, code in enumerate(CHECKS)}
        kinds = sorted(self.groups, key=lambda kind: (*self._turn(kind.who), seriousness[kind.code], kind))
        return Problems({kind: list(self.groups[kind].values()) for kind in kinds}, self.left_out)

    def _turn(self, who: tuple[str, ...]) -> tuple[int, tuple[str, ...]]:
        """Returns the sort key for who must act: this instance, then others, then nobody."""
        if self.me in who:
            return (0, ())
        return (1, who) if who else (2, ())

    def _add(self, kind: ProblemKind, case: Case, name: str, *marks: str) -> None:
        """Adds a case, or counts it with the one of its kind that has the same `name`. `marks` are
        texts by which its effects are recognised."""
        first = self.groups.setdefault(kind, {}).setdefault(name, case)
        if first is not case:
            first.alike += 1
        self.covered.add(kind.code)
        for instance in kind.who:
            self.tasks.setdefault((instance, first.subject), first)
        for mark in (case.subject, *marks):
            self.causes.setdefault((_CAUSE_OF_CHECK.get(kind.code, kind.code), mark), first)

    def _leave_out(self, count: int, what: str, command: str) -> None:
        if count > 0:
            self.left_out.append(f"{count} more {what}: {command}")

    # ---- causes

    def _conflicts(self) -> None:
        command, unread = CHECKS["conflict"].fix, 0
        for of_rule, more in conflicts.first_of_each_rule(self.tx, self.me, READ_MAX):
            unread += more
            for conflict in of_rule:
                rule, resolve = conflict.conflict.rule, conflict.conflict.resolve
                lines = [
                    ("in effect", conflict.conflict.winner),
                    ("overruled", conflict.conflict.loser),
                    ("to do", resolve),
                ]
                kind = ProblemKind("conflict", conflict.who, "Conflict", command, rule)
                self._add(kind, _case(conflict.key, lines), conflict.subject, resolve)
        self._leave_out(unread, "conflicts", command)

    def _parked(self) -> None:
        command = CHECKS["parked"].fix
        query = select(schema.parked).where(parked.DOES_NOT_FIT).order_by(_PARKED.since_ms, _PARKED.batch, _PARKED.key)
        rows = self.tx.connection.execute(query.limit(READ_MAX + 1)).all() if self.counts["parked"] else []
        for row in rows[:READ_MAX]:
            who = waiting.who_can_unpark(ReasonCode(row.code), self.me, row.author)
            kind = ProblemKind("parked", who, "Parked: this Rucio cannot store it", command)
            case = _case(key_in(row), [("reason", row.reason), ("changeset", row.batch)])
            self._add(kind, case, row.reason, row.reason, row.batch)
        if len(rows) > READ_MAX:
            self.left_out.append(f"more parked facts: {command}")

    def _withheld(self) -> None:
        command, count = CHECKS["withheld"].fix, self.counts["withheld"] + self.counts["outside-prefixes"]
        for withheld_value in islice(withheld.listing(self.tx.connection, size=READ_MAX), READ_MAX) if count else ():
            if withheld_value.code in (withheld.TOO_MANY, withheld.BEFORE_GRANT, withheld.DOUBTFUL):
                continue  # its check lists it, with its own command
            code = "outside-prefixes" if withheld_value.code == withheld.NO_HOME else "withheld"
            case = _case(withheld_value.fact, [("reason", str(withheld_value)), ("to do", withheld_value.fix)])
            title = (
                "Withheld: outside all prefixes"
                if withheld_value.code == withheld.NO_HOME
                else "Withheld: it cannot be shared"
            )
            self._add(ProblemKind(code, (self.me,), title, command), case, case.subject, str(withheld_value))
        if count > READ_MAX:
            self.left_out.append(f"more withheld values: {command}")

    # ---- effects

    def _incomplete_here(self) -> None:
        verdicts = comparisons.incomplete(self.tx.connection, READ_MAX) if self.counts["incomplete"] else []
        batches = did_list.parked_batches(self.tx.connection, [did for did, _ in verdicts])
        for did, verdict in verdicts:
            self.covered.add("incomplete")
            is_for_home = ADVICE[verdict.cause].actor is Actor.HOME
            who = verdict.who or (home_of(self.tx, did) if is_for_home else self.me)
            cause = self._cause_of(did, verdict, batches[did].name if did in batches else "")
            case = self._add_effect(did, self.me, verdict, who, cause)
            if is_for_home:  # the reports of the peers name only the DID and the cause
                self.causes.setdefault((verdict.cause, str(did)), case)
        self._leave_out(self.counts["incomplete"] - len(verdicts), "incomplete here", CHECKS["incomplete"].fix)

    def _incomplete_at_peers(self) -> None:
        """Adds what the peers report. A peer does not say which part is at fault, so what is not
        found here too is left to that peer."""
        for peer in self.here.peers if self.counts["incomplete-at-peer"] else ():
            if peer.failing_s is None and peer.compared is not None and peer.compared.examples:
                self.covered.add("incomplete-at-peer")
                for text, cause in peer.compared.examples:
                    scope, _, name = text.partition(":")
                    is_for_home = cause in ADVICE and ADVICE[cause].actor is Actor.HOME
                    known = self.causes.get((cause, text)) if is_for_home else None
                    verdict = Verdict(comparisons.INCOMPLETE, cause, fix=f"'nsync status' at {peer.name} shows why")
                    self._add_effect(Did(scope, name), peer.name, verdict, peer.name, known)
                more = peer.compared.incomplete - len(peer.compared.examples)
                self._leave_out(more, f"incomplete at {peer.name}", "nsync status there")

    def _add_effect(self, did: Did, instance: str, verdict: Verdict, who: str, cause: Optional[Case]) -> Case:
        """Notes that `did` is incomplete at `instance`: under its cause, or under a case of this
        DID on which `who` must act too. If there is neither, it becomes a case."""
        case = cause or self.tasks.get((who, str(did)))
        if case is None:
            lines = [("reason", verdict.text)] if verdict.text else []
            case = _case(did, [*lines, ("to do", verdict.fix)])
            # A peer with a later release may know other causes.
            heading = ADVICE[verdict.cause].heading if verdict.cause in ADVICE else verdict.cause
            self._add(ProblemKind("incomplete", (who,) if who else (), f"Incomplete: {heading}"), case, str(did))
        case.incomplete.setdefault(str(did), []).append(instance)
        return case

    def _cause_of(self, did: Did, verdict: Verdict, batch: str) -> Optional[Case]:
        """Returns the case with the cause of a verdict, if one of its marks is known."""
        for mark in (str(did), verdict.example, verdict.fix, batch):
            if mark and (verdict.cause, mark) in self.causes:
                return self.causes[verdict.cause, mark]
        return None

    # ---- all other checks

    def _add_other_checks(self, problems: Iterable[Problem], are_notes: bool) -> None:
        by_kind: dict[tuple[str, tuple[str, ...]], list[Problem]] = {}
        for problem in problems:
            if problem.is_rest:
                self.left_out.append(f"{problem.text}: {problem.command}")
            else:
                by_kind.setdefault((problem.code, () if are_notes else (problem.who or self.me,)), []).append(problem)
        for (code, who), of_kind in by_kind.items():
            cases = {problem.text: _case_of_problem(problem) for problem in of_kind}
            self.groups[ProblemKind(code, who, CHECKS[code].describe(sum(problem.things for problem in of_kind)))] = (
                cases
            )


def _case_of_problem(problem: Problem) -> Case:
    return Case("", [("", problem.text)], command=problem.command, finding=problem.finding, advice=problem.advice)


def _case(key: Key, lines: Sequence[tuple[str, str]]) -> Case:
    fact = fact_of(key)
    subject = subject_of(key)[: withheld.NAME_CHARS_MAX]
    return Case(printable(subject), lines, isinstance(fact, Did) or bool(ends_of(fact)))
