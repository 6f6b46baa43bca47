"""Groups problems and notes by their fix, so that each fix is given once.

`nsync status`, `nsync doctor` and the dashboard all show these groups. This module imports nothing
of Rucio, since `doctor` also runs beside one that cannot be imported.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from nsync.instance.state import Problem


class Cause(NamedTuple):
    """Holds what one check has found, as far as the same fix ends it."""

    code: str
    findings: Sequence[str]
    advice: str = ""
    commands: Sequence[str] = ()
    things: int = 1
    who: str = ""
    """The other instance that must act; empty if this one must, or nobody."""
    is_note: bool = False

    def fix_lines(self, shown_by: str) -> list[str]:
        """Returns the advice and each command as lines of their own. It does not advise the command
        `shown_by`, whose output this is."""
        commands = [f"Run: {command}" for command in self.commands if command != shown_by]
        return [*self.advice.splitlines(), *commands]


def grouped(problems: Iterable[Problem]) -> list[Cause]:
    """Returns the causes in the order of their first problems."""
    by_fix: dict[tuple[str, str, bool, str], list[Problem]] = {}
    for problem in problems:
        fix = problem.advice or problem.command
        by_fix.setdefault((problem.code, problem.who, problem.is_note, fix), []).append(problem)
    return [
        Cause(
            code,
            findings=list(dict.fromkeys(problem.finding or problem.text for problem in alike)),
            advice=alike[0].advice,
            commands=list(dict.fromkeys(problem.command for problem in alike if _needs_own_line(problem))),
            things=sum(problem.things for problem in alike),
            who=who,
            is_note=is_note,
        )
        for (code, who, is_note, _), alike in by_fix.items()
    ]


def _needs_own_line(problem: Problem) -> bool:
    """A text that names the command also says when to run it, and with which options. The bare
    command below it would be advice without these conditions."""
    return bool(problem.command) and not problem.names_command
