"""Tests that each line of surface.txt still holds, or has an upgrade step (docs/compatibility.md).

Programs of other people rely on these lines. make.py writes the file.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import click
import pytest

from nsync import daemon
from nsync.common import exit_codes
from tests.compatibility import curating, declared, make, observed, rest, upgrade_steps
from tests.support import json_page
from tests.support.released import RELEASES

ROOT = Path(__file__).parents[2]
*_, LAST_RELEASE = RELEASES.values()


def pinned(section: str) -> list[str]:
    lines = make.pinned(section)
    assert lines, f"a release has the section {section}"
    return lines


def without_a_step(section: str, broken: Collection[str]) -> list[str]:
    named = upgrade_steps.named_in((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), LAST_RELEASE)
    return upgrade_steps.unnamed(broken, pinned(section), named)


def broken_names() -> dict[str, str]:
    problems = {line: problem for line in pinned("python") if (problem := declared.python_problem(line))}
    return {line: problems[line] for line in without_a_step("python", problems)}


def missing(section: str, present: Iterable[str]) -> list[str]:
    return without_a_step(section, sorted(set(pinned(section)).difference(present)))


def test_the_list_is_that_of_the_last_release() -> None:
    assert make.SURFACE.read_text(encoding="utf-8").startswith(f"# What nsync {LAST_RELEASE} has")


def test_python_names_and_signatures_hold() -> None:
    assert broken_names() == {}


def test_commands_and_their_options_hold() -> None:
    present = {*declared.program_lines(), *make.entry_points(ROOT)}
    broken = [line for line in pinned("commands") if not declared.command_holds(line, present)]
    assert without_a_step("commands", broken) == []


def test_the_parameters_and_keys_of_routes_hold() -> None:
    assert missing("rest", rest.rest_lines(ROOT)) == []


def test_the_exit_codes_keep_their_numbers() -> None:
    names = ("OK", "FAILED", "USAGE", "UNFINISHED", "ATTENTION", "UNREACHABLE", "INTERRUPTED")
    assert [getattr(exit_codes, name) for name in names] == [0, 1, 2, 3, 4, 5, 130]


@pytest.mark.system
def test_what_operators_and_their_programs_read_holds(template_database: Path, tmp_path: Path) -> None:
    lines = observed.operators(template_database, tmp_path)
    assert missing("operators", lines) == []
    assert json_page.undocumented(lines) == []


@pytest.mark.servers
@pytest.mark.system
def test_what_users_and_their_programs_read_holds(tmp_path: Path) -> None:
    lines = set(observed.users(tmp_path))
    assert missing("users", lines) == []
    assert json_page.undocumented(lines) == []


@pytest.mark.long
@pytest.mark.servers
@pytest.mark.postgres
def test_what_curators_and_their_programs_read_holds(
    template_database: Path, postgres_server: Any, rucio_on_postgres: str, tmp_path: Path
) -> None:
    with postgres_server.database(template=rucio_on_postgres) as url:
        lines = curating.curators(template_database, url, tmp_path)
    assert missing("curators", lines) == []
    assert json_page.undocumented(lines) == []


@pytest.mark.long
@pytest.mark.servers
def test_the_report_of_the_demonstration_holds(tmp_path: Path) -> None:
    assert missing("demo", observed.demo(tmp_path, os.environ)) == []


def test_each_released_output_of_json_is_pinned() -> None:
    commands = {line[8:].partition(" --json")[0] for line in pinned("commands") if " --json " in line}
    # It needs a Rucio of its own, so follower/test_daemon.py compares all its keys.
    commands.remove("rucio-nsync-follow")
    lines = [line for section in ("operators", "users", "curators", "demo") for line in pinned(section)]
    assert len(commands) > 30
    assert commands - {line[5:].partition(": ")[0] for line in lines} == set()


# ---- the checks can fail, and additions pass


class Longer(NamedTuple):
    peer: str
    pulled: int
    pushed: int
    error: str
    later: int = 0
    then = daemon.SyncReport.then


class Renamed(NamedTuple):
    peer: str
    fetched: int
    pushed: int
    error: str
    then = daemon.SyncReport.then


@pytest.mark.parametrize(
    ("path", "value", "is_broken"),
    [
        ("nsync.daemon.run", lambda once=False, sleep_time=None, bulk=None, later=1, *, more=2: None, False),
        ("nsync.file", lambda name, size=0, adler32=None, md5=None: None, False),
        ("nsync.daemon.SyncReport", Longer, False),
        ("nsync.daemon.SyncReport", Renamed, True),
        ("nsync.daemon.run", lambda once=True, sleep_time=None, bulk=None: None, True),
        ("nsync.daemon.run", lambda once=False, bulk=None, sleep_time=None: None, True),
        ("nsync.daemon.run", lambda once=False, sleep_time=None, *, bulk=None: None, True),
        ("nsync.daemon.run", lambda once=False, sleep_time=None, bulk=None, *, needed: None, True),
        ("nsync.daemon.settings", lambda bulk=None: None, True),
        ("nsync.file", lambda name, size, adler32, md5=None: None, True),
        ("nsync.grant", lambda instance, scope, prefix="", *what: None, True),
        ("nsync.ConfigError", type("ConfigError", (Exception,), {}), True),
        ("nsync.Namespace.pull", None, True),
    ],
)
def test_a_change_of_python_is_judged(monkeypatch: pytest.MonkeyPatch, path: str, value: Any, is_broken: bool) -> None:
    assert broken_names() == {}  # this also imports everything before it is changed
    if value is None:
        monkeypatch.delattr(path)
    else:
        monkeypatch.setattr(path, value)
    assert bool(broken_names()) is is_broken


@pytest.mark.parametrize(
    ("now", "is_broken"),
    [
        ([click.Argument(["renamed"]), click.Option(["--limit", "-n"], default=5), click.Option(["--new"])], False),
        ([click.Argument(["did"], required=False), click.Option(["--limit"], default=5)], False),
        ([click.Argument(["did"])], True),
        ([click.Argument(["did"]), click.Option(["--limit"], default=6)], True),
        ([click.Argument(["did"]), click.Option(["--limit"], default=5), click.Option(["--x"], required=True)], True),
    ],
)
def test_a_change_of_a_command_is_judged(now: list[click.Parameter], is_broken: bool) -> None:
    before = click.Command("log", params=[click.Argument(["did"]), click.Option(["--limit"], default=5)])
    present = set(declared.command_lines("log", click.Command("log", params=now)))
    assert all(declared.command_holds(line, present) for line in declared.command_lines("log", before)) != is_broken


@pytest.mark.parametrize(
    ("now", "is_broken"),
    [
        ({"peers": [{"name": "b", "error": "down", "new": 1}], "more": {}}, False),
        ({"peers": [{"peer": "a", "error": None}]}, True),
        ({"peers": [{"name": 1, "error": None}]}, True),
        ({"peers": [{"name": "a"}]}, True),
        ({"peers": {"a": {"name": "a", "error": None}}}, True),
    ],
)
def test_a_change_of_json_is_judged(now: Any, is_broken: bool) -> None:
    before = make.section("a", observed.json_lines("status", {"peers": [{"name": "a", "error": None}]}))
    assert (set(before.splitlines()[2:]) <= set(observed.json_lines("status", now))) != is_broken


GONE, DEFAULT = "command nsync old --yes is a flag", "command nsync log --limit is a value, by default 5"


@pytest.mark.parametrize(
    ("entry", "unnamed"),
    [
        ("### Upgrade steps\n- Drop `nsync old`, and give `nsync log\n  --limit`.", []),
        ("### Upgrade steps\n- Use `nsync log` for `nsync old`.", [DEFAULT]),
        ("### Upgrade steps\n- Run `nsync`.\n### Changed\n- `nsync old`, `nsync log --limit`", [GONE, DEFAULT]),
    ],
    ids=["both are named", "a command that stays excuses no option", "only the steps count"],
)
def test_a_change_passes_only_with_an_upgrade_step(entry: str, unnamed: list[str]) -> None:
    changelog = f"## Unreleased\n{entry}\n## [1.0]\n### Upgrade steps\n- `nsync old`, `nsync log --limit`"
    lines = [GONE, DEFAULT, "command nsync log --json is a flag"]
    assert upgrade_steps.unnamed([GONE, DEFAULT], lines, upgrade_steps.named_in(changelog, "1.0")) == unnamed
