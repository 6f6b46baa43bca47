"""Tests that each fix is given once."""

from __future__ import annotations

from nsync.instance.state import Problem
from nsync.monitoring.causes import grouped


def test_problems_with_the_same_fix_and_the_same_actor_are_one_cause() -> None:
    def kept(name: str, advice: str, who: str = "") -> Problem:
        return Problem("last-copy", f"{name}. {advice}", f"nsync did kept {name}", 2, who, finding=name, advice=advice)

    problems = [kept("a", "Ask"), kept("b", "Wait"), kept("c", "Ask"), kept("d", "Ask", who="cms")]
    problems += [Problem("clock", text, "nsync status") for text in ("early", "late")]
    assert [(cause.findings, cause.things, cause.fix_lines("nsync status")) for cause in grouped(problems)] == [
        (["a", "c"], 4, ["Ask", "Run: nsync did kept a", "Run: nsync did kept c"]),
        (["b"], 2, ["Wait", "Run: nsync did kept b"]),
        (["d"], 2, ["Ask", "Run: nsync did kept d"]),
        (["early", "late"], 2, []),
    ]


def test_a_command_that_the_text_names_with_its_conditions_is_not_advised_without_them():
    text = "its log is refused. Run 'nsync key rotate', with --stolen unless you have signed that"
    (cause,) = grouped([Problem("refused-log", text, "nsync key rotate", names_command=True)])
    assert cause.fix_lines("nsync status") == []
