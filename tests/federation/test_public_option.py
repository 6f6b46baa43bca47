"""Tests how `nsync init` turns the routes for readers and the grants for mirrors on and off, and
what `nsync doctor` says of the routes."""

from __future__ import annotations

import configparser
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Optional

import pytest

from tests.support import nodes
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK


@pytest.fixture
def ska(template_database: Path, tmp_path: Path) -> Iterator[NewMember]:
    with closing(NewMember(tmp_path, "ska", template_database)) as member:
        yield member


def option(member: NewMember, name: str = "public") -> Optional[str]:
    config = configparser.ConfigParser()
    config.read(member.config)
    return config["nsync"].get(name)


def answering(member: NewMember, answers: str, at_terminal: bool) -> str:
    """Runs `nsync init` without --yes, and returns what it prints."""
    writing, reading = os.openpty() if at_terminal else os.pipe()[::-1]
    command = [sys.executable, "-m", "nsync", "init", *member.described[:-1]]
    try:
        os.write(writing, answers.encode())
        done = subprocess.run(
            command, stdin=reading, env=member.environment(), capture_output=True, text=True, timeout=100
        )
    finally:
        os.close(writing)
        os.close(reading)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_only_the_flags_change_it(ska: NewMember) -> None:
    assert "'nsync init --public' lets them in" in ska.says("init", *ska.described)
    assert option(ska) is None
    assert option(ska, "mirrors") is None
    said = ska.says("init", "--public", "--mirrors", "all")
    assert option(ska, "mirrors") == "all"
    assert "Restart it" in said
    assert option(ska) == "true"
    assert "Restart them" in said
    assert "--rucio URL" in said
    assert "Restart" not in ska.says("init", "--yes")
    assert option(ska) == "true"
    assert option(ska, "mirrors") == "all"
    assert "Restart them" in ska.says("init", "--no-public", "--mirrors", "none")
    assert option(ska) == "false"
    assert option(ska, "mirrors") == "none"


@pytest.mark.long
def test_a_new_instance_is_asked_at_a_terminal(ska: NewMember) -> None:
    assert "without an account" in answering(ska, "y\ny\ny\ny\n", at_terminal=True)
    assert option(ska, "guests") == "true"
    assert option(ska) == "true"
    assert option(ska, "mirrors") == "all"


def test_answers_from_a_pipe_never_turn_it_on(ska: NewMember) -> None:
    assert answering(ska, "y\ny\n", at_terminal=False).count("[y/N]") == 1
    assert option(ska, "guests") is None
    assert option(ska) is None
    assert option(ska, "mirrors") is None


class Answers(BaseHTTPRequestHandler):
    """Answers as a Rucio server whose instance is `server.me`; with None it refuses readers."""

    def do_GET(self) -> None:
        me = self.server.me
        self.send_response(200 if me else 403)
        if not me:
            self.send_header("ExceptionClass", "AccessDenied")
        self.send_header("Nsync-Guests", getattr(self.server, "guests", "true"))
        self.end_headers()
        self.wfile.write(json.dumps({"instances": [{"name": me, "rucio": None, "me": True}]}).encode())

    def log_message(self, *_: object) -> None:
        pass


def test_doctor_asks_the_server_whether_guests_can_work_there(ska: NewMember) -> None:
    def problem() -> str:
        findings = json.loads(nodes.run(["nsync", "doctor", "--json"], ska.environment()).stdout)
        return next(one["problem"] or "" for one in findings if one["check"] == "users of other instances")

    with HTTPServer((LOOPBACK, 0), Answers) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            ska.says("init", *ska.described, "--rucio", f"http://{LOOPBACK}:{server.server_port}")
            server.me = "ska"
            assert problem() == ""
            server.guests = "false"
            assert "nsync init --guests" in problem()
            server.me = None
            assert "endpoints_add = nsync" in problem()
        finally:
            server.shutdown()


@pytest.mark.long
def test_doctor_compares_the_option_with_the_running_server(ska: NewMember) -> None:
    def found(me: Optional[str]) -> tuple[str, str]:
        server.me = me
        findings = json.loads(nodes.run(["nsync", "doctor", "--json"], ska.environment()).stdout)
        problems = {one["check"]: one["problem"] or "" for one in findings}
        return problems["public routes"], problems["readers"]

    with HTTPServer((LOOPBACK, 0), Answers) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            ska.says("init", *ska.described, "--public")
            assert "publishes the address" in found("ska")[1]
            ska.says("init", "--yes", "--rucio", f"http://{LOOPBACK}:{server.server_port}")
            assert found("ska") == ("", "")
            assert "refuses readers" in found(None)[0]
            assert "reach 'dune'" in found("dune")[1]
            ska.says("init", "--no-public")
            assert "answers readers" in found("ska")[0]
        finally:
            server.shutdown()
