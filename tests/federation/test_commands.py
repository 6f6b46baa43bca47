"""Tests the commands that found, join, change and leave a federation where people do something else
than expected: they are killed, sign elsewhere, or have founded a federation too many."""

from __future__ import annotations

import re
import signal
from pathlib import Path
from typing import Callable

import pytest

from tests.support.federation_commands import charter, member
from tests.support.new_members import NewMember
from tests.support.waiting import wait_until

__all__ = ["member"]  # a fixture


SETUP = ["setup-keys", "setup-tables", "setup-files"]
SAVE = ["documents-before-commit", "documents-after-commit"]


def killed_at(points: list[str], member: NewMember, *command: str) -> str:
    """Runs a command, kills it at each of `points`, and then lets it end. Returns what it says."""
    for point in points:
        member.says(*command, code=-signal.SIGKILL, failpoint=point)
    return member.says(*command)


@pytest.mark.long
def test_each_command_can_be_killed_at_each_step_and_run_again(member: Callable[[str], NewMember]) -> None:
    ska, dune = member("ska"), member("dune")
    killed_at([*SETUP, *SAVE], ska, "init", *ska.described)
    founded = charter(ska)
    assert founded["version"] == 1
    assert len(founded["organisations"][0]["instances"][0]["keys"]) == 1

    ska.start()
    wait_until(lambda: "listens on" in ska.said(), ska.said)
    line = ska.invitation()
    for point in SETUP:
        dune.says("join", line, *dune.described, code=-signal.SIGKILL, failpoint=point)
    killed_at(SAVE[:1], ska, "approve", "dune", "--yes")
    assert "dune has no pending request" in ska.says("approve", "dune", "--yes", code=1)
    assert "with ska" in killed_at(SAVE, dune, "join", line, *dune.described)
    assert [one["name"] for one in charter(dune)["organisations"]] == ["ska", "dune"]
    ska.stop()

    alone = member("cta")
    alone.says("init", *alone.described)
    for point in (*SAVE, "key-replaced"):
        killed_at([point], alone, "key", "rotate", "--yes")
        keys = charter(alone)["organisations"][0]["instances"][0]["keys"]
        assert [one["key"] for one in keys if one["ends"] is None] == [alone.public_key], "all others are closed"
    killed_at(SAVE, alone, "leave", "--yes")
    assert charter(alone)["organisations"][0]["has_left"]


@pytest.mark.long
def test_a_certificate_without_its_key_is_named(member: Callable[[str], NewMember]) -> None:
    ska, cms = member("ska"), member("cms")
    cms.says("init", *cms.described, "--yes")
    (ska.home / "nsync").mkdir()
    (ska.home / "nsync/tls.pem").write_bytes((cms.home / "nsync/tls.pem").read_bytes())
    assert "is there without its key" in ska.says("init", *ska.described, "--yes")


@pytest.mark.long
def test_the_root_key_may_be_elsewhere(member: Callable[[str], NewMember], tmp_path: Path) -> None:
    ska, root, file = member("ska"), tmp_path / "root.key", str(tmp_path / "to-sign.json")
    public = ska.says("charter", "keygen", str(root)).split()[0]
    command = ["init", *ska.described, "--root", public]
    assert "there is no root key" in ska.says(*command, code=1)
    assert "--export FILE" in ska.says("init", *ska.described, "--root", str(tmp_path / "offline.key"), code=1)
    ska.says(*command, "--export", file)
    assert "has no signed version 1" in ska.says(*command, "--import", file, code=1)
    ska.says("charter", "sign", file, "--root", str(root), "--yes")
    assert "is in effect" in ska.says(*command, "--import", file)
    assert not (ska.home / "nsync" / "root.key").exists()

    rotate = ["key", "rotate", "--yes"]
    for code in (3, 0):
        ska.says(*rotate, "--export", file)
        ska.says("charter", "sign", file, "--root", str(root), "--yes")
        ska.says(*rotate, "--import", file, code=code)
    keys = charter(ska)["organisations"][0]["instances"][0]["keys"]
    assert [one["ends"] is None for one in keys] == [False, True]


@pytest.mark.long
def test_a_new_member_joins_with_a_root_key_that_is_elsewhere(
    member: Callable[[str], NewMember], tmp_path: Path
) -> None:
    ska, dune, root, file = member("ska"), member("dune"), str(tmp_path / "root.key"), str(tmp_path / "to-sign.json")
    ska.says("init", *ska.described)
    ska.start()
    wait_until(lambda: "listens on" in ska.said(), ska.said)
    command = ["join", ska.invitation(), *dune.described, "--root", dune.says("charter", "keygen", root).split()[0]]
    dune.says(*command, "--export", file)
    dune.says("charter", "sign", file, "--root", root, "--yes")
    joining = dune.start(*command, "--import", file)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    ska.says("approve", "dune", "--yes")
    assert joining.ended() == 0, joining.said()
    assert not (dune.home / "nsync" / "root.key").exists(), joining.said()


@pytest.mark.long
def test_two_who_founded_a_federation_each_come_together(member: Callable[[str], NewMember]) -> None:
    ska, dune = member("ska"), member("dune")
    for one in (ska, dune):
        assert "as its only member; invite others" in one.says("init", *one.described)
    ska.start()
    wait_until(lambda: "listens on" in ska.said(), ska.said)
    line = ska.invitation()
    joining = dune.start("join", line, *dune.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    ska.says("approve", "dune", "--yes")
    assert joining.ended() == 0, joining.said()
    assert "in which dune was alone, ends" in joining.said(), joining.said()
    assert charter(dune)["federation"] == charter(ska)["federation"]

    other = member("cta")
    taken = ["--url", other.url, "--name", "dune", "--scope", "cta.", "--yes"]
    assert "has a member 'dune' with other root keys" in other.says("join", line, *taken, code=1)
    inside = ["--url", other.url, "--name", "cta", "--scope", "ska.x", "--yes"]
    assert "lies within 'ska.' of ska" in other.says("join", line, *inside, code=1)
    forged = re.sub(r"#(.{23}).{17}", lambda found: f"#{found[1]}{'A' * 17}", line)
    assert "refuses it: it does not know the secret" in other.says("join", forged, *other.described, code=1)
    assert "is not a complete invitation" in other.says("join", line[:-3], *other.described, code=1)
