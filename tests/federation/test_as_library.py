"""Tests that a program can found, join, rotate a key and leave with `nsync.federation` alone."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.new_members import NewMember
from tests.support.waiting import wait_until

PROGRAM = """
import json, sys
from nsync.instance.dialogue import Dialogue
from nsync.federation import approval, key_rotation, leaving, membership
from nsync.federation.setup_options import SiteOptions
from nsync.federation.signing import Signing
from nsync.core.charter.invitation import Invitation

class Refusing(Dialogue):
    def confirm(self, question):
        print(json.dumps(question))
        sys.exit()

site, how = SiteOptions(url=sys.argv[1], scopes=(sys.argv[2],)), (Signing(), Dialogue())
result = eval(sys.argv[3])
assert not [name for name in sys.modules if name.startswith("nsync.cli")]
print(json.dumps(result, default=str))
"""


def start(member: NewMember, expression: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", PROGRAM, member.url, f"{member.name}.", expression]
    return subprocess.Popen(
        command, env=member.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    )


def result(process: subprocess.Popen[str]) -> Any:
    """Returns the value of the expression. The library itself must print nothing."""
    with process:
        try:
            return json.loads(process.communicate(timeout=100)[0])
        finally:
            process.kill()


def call(member: NewMember, expression: str) -> Any:
    return result(start(member, expression))


@pytest.mark.long
def test_a_refused_question_changes_nothing(template_database: Path, tmp_path: Path) -> None:
    ska = NewMember(tmp_path, "ska", template_database)
    before = ska.config.read_bytes()
    assert call(ska, "membership.found(site, Signing(), Refusing())") == "Sign this?"
    assert ska.config.read_bytes() == before
    assert call(ska, "membership.found(site, *how)[:3]") == ["ska", "opendata", []]
    ska.close()


@pytest.mark.long
def test_the_life_of_a_member_without_the_command_line(template_database: Path, tmp_path: Path) -> None:
    ska, dune = (NewMember(tmp_path, name, template_database) for name in ("ska", "dune"))
    try:
        call(ska, "membership.found(site, *how)")
        ska.start()
        wait_until(lambda: "listens on" in ska.said(), ska.said)
        invitation = call(ska, "str(membership.invite())")
        joining = start(dune, f"membership.join(Invitation.read({invitation!r}), site, *how).others")
        try:
            wait_until(lambda: call(ska, "len(approval.pending()[1])"), ska.said)
            assert call(ska, "approval.approve(['dune'], *how)") == [["version 2 of the charter 'opendata'", True, []]]
        finally:
            assert result(joining) == ["ska"]
        dune.start()
        before = dune.public_key
        signed, unfinished = call(dune, "key_rotation.rotate(*how)")
        assert (signed[:2], unfinished) == ([[f"manifest {n} of dune", True, []] for n in (2, 3)], None)
        assert dune.public_key != before
        assert call(dune, "leaving.leave(*how).instance") == "dune"
        assert "dune wants to leave" in ska.says("approve") or "has left" in ska.says("charter", "show")
    finally:
        for one in (ska, dune):
            for process in one.processes:
                process.kill()
            one.close()
