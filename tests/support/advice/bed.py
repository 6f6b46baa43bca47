"""Runs the federation in which problems are provoked, and checks that nothing is lost in it."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from typing import NamedTuple

from nsync.monitoring.checks.table import CHECKS, YOU, Cost
from tests.support.advice.members import Member
from tests.support.advice.printed import Printed, require_whole
from tests.support.bridge.held_files import content
from tests.support.scenarios import daemons
from tests.support.waiting import wait_until

WAIT_S_MAX = 120

_PUBLIC_FILES = """
    SELECT o.scope || ':' || o.name, c.child_name FROM dids_opendata o
    LEFT JOIN contents c ON c.scope = o.scope AND c.name = o.name AND EXISTS (
        SELECT FROM replicas r WHERE r.scope = c.child_scope AND r.name = c.child_name AND r.state = 'A'
    )
    WHERE o.state = 'P' AND EXISTS (SELECT FROM dids d WHERE (d.scope, d.name, d.did_type) = (o.scope, o.name, 'D'))
"""


class Case(NamedTuple):
    """Provokes the problems `codes`, and follows what nsync prints for them."""

    codes: tuple[str, ...]
    play: Callable[[Bed], None]
    is_alone: bool
    """Whether it needs a federation of its own."""
    is_slow: bool


CASES: list[Case] = []


def cures(*codes, is_alone=False, is_slow=False):
    """Adds a function to the table of cases."""

    def add(play):
        CASES.append(Case(codes, play, is_alone, is_slow))
        return play

    return add


class Dataset(NamedTuple):
    home: Member
    scope: str
    name: str
    files: list[str]

    @property
    def did(self):
        return f"{self.scope}:{self.name}"


class Bed:
    """Holds atlas and cms, whose nodes run, and the datasets that must be public at both."""

    def __init__(self, server, template, directory, opened: ExitStack):
        self.server, self.directory, self._template, self._opened = server, directory, template, opened
        self._numbers = count(1)
        self.public: list[Dataset] = []
        self.seen: list[tuple[Member, str]] = []
        """Who has reported which code in the present case."""
        self.atlas = self.new_member("atlas")
        self.atlas.says("init", *self.atlas.described, "--mirrors", "all")
        self.atlas.serve()
        self.members = [self.atlas]
        self.cms = self.admit("cms")

    def new_database(self, template=None):
        return self._opened.enter_context(self.server.database(template=template or self._template))

    def copy_database(self, of):
        """Stops a member, and returns the URL of a copy of its database."""
        of.stop()
        of.stop_rucio()
        of.close()
        return self.new_database(of.database_name)

    def new_member(self, name):
        return Member(self.directory, name, self.new_database(), self._opened)

    def admit(self, name):
        new = self.new_member(name)
        joining = new.start("join", self.atlas.invitation(), *new.described, "--mirrors", "all")
        wait_until(lambda: "has asked to join" in joining.said(), joining.said)
        for member in self.members:
            self.approve(member, name)
        assert joining.ended() == 0, joining.said()
        new.serve()
        self.members.append(new)
        return new

    def approve(self, at, name):
        self.wait(lambda: name in at.says("approve"), at.said)
        at.says("approve", name, "--yes")

    def publish(self, home=None, files=2, scope=None):
        """Publishes a dataset with real bytes. It must be public everywhere in the end."""
        home, name = home or self.atlas, f"d{next(self._numbers)}"
        scope = scope or home.scope
        self.public.append(Dataset(home, scope, name, home.storage.publish(name, files, scope)))
        return self.public[-1]

    def published(self, home=None, files=2):
        """Also waits until all members have it."""
        data = self.publish(home, files)
        self.wait_for_data()
        return data

    def mirrored(self, files=2):
        """Returns a dataset of atlas that both hold under a rule."""
        data = self.published(files=files)
        self.atlas.storage.protect(data.name, scope=data.scope)
        for member in self.members:
            daemons.allow_transfers(member)
        self.wait(lambda: data.scope in self.cms.says("grant", "list"), self.said)
        self.cms.says("mirror", "add", data.did, "--rse", "SE", "--name", data.name, "--yes")
        self.cms.storage.fetch()
        self.wait_for_copies(data, 2)
        daemons.allow_transfers(self.atlas)  # in a new federation, it has got the RSE of cms only now
        return data

    def wait_for_copies(self, data, copies):
        sql = "SELECT copies FROM nsync_dataset WHERE name = :name AND due = 0"
        self.wait(lambda: all(one.query(sql, name=data.name) == [(copies,)] for one in self.members), self.said)

    # ---- what the operators see

    def advice(self, at, code, saying=""):
        """Waits until `at` reports a problem, and returns what is printed about it."""
        text = self.wait(lambda: saying in (text := self._printed(at, code)) and text, lambda: self._seen(at, code))
        print(f"{at.name}: {code}: {text}")
        self.seen.append((at, code))
        advice = Printed(at, text)
        for command in advice.commands:
            if command.startswith("nsync "):
                require_whole(command)
        return advice

    def _printed(self, at, code):
        # Without tables, there is no status. And it leaves the majority to doctor while all answer.
        if CHECKS[code].cost == Cost.SLOW or code in ("outdated-tables", "narrow-majority"):
            printed = at.run(["nsync", "doctor"]).stdout
            return "\n".join(
                map("".join, re.findall(rf"(?m)^(?:PROBLEM|note) .*?: (.*) \[{code}\]((?:\n .*)*)", printed))
            )
        status = at.status()
        found = [problem for problem in (*status["problems"], *status["notes"]) if problem["code"] == code]
        return "\n".join(f"{problem['text']}\n  {problem['command']}" for problem in found)

    def _seen(self, at, code):
        return f"{code} at {at.name}:\n{at.run(['nsync', 'status']).stdout}\n{self._printed(at, code)}\n{self.said()}"

    def said(self):
        return "\n".join(member.said()[-2500:] for member in self.members)

    def wait(self, condition, seen):
        return wait_until(condition, seen, WAIT_S_MAX, pause_s=0.1)

    # ---- the end of a case

    def wait_for_data(self):
        wanted = {(data.did, file) for data in self.public for file in data.files}

        def differences():
            found = {member.name: wanted ^ set(member.query(_PUBLIC_FILES)) for member in self.members}
            return {name: rows for name, rows in found.items() if rows}

        self.wait(lambda: not differences(), lambda: f"{differences()}\n{self.said()}")

    def wait_until_idle(self):
        self.wait(lambda: all(one.run(["nsync", "status"]).returncode == 0 for one in self.members), self.said)

    def wait_for_end(self, at, code):
        self.wait(lambda: not self._printed(at, code), lambda: f"the end of {self._seen(at, code)}")

    def require_sound(self):
        """Fails unless the problems have ended, no other has begun, and all data are there."""
        self.wait_for_data()
        for at, code in dict.fromkeys(self.seen):
            if at in self.members and (CHECKS[code].acts is not YOU or CHECKS[code].cost == Cost.SLOW):
                self.wait_for_end(at, code)
        for at in self.members:
            self.wait(lambda at=at: not at.status()["problems"], lambda at=at: self._seen(at, "node-down"))
        for data in self.public:
            for file in data.files:
                assert content(file) in data.home.storage.shelf.files.values(), f"the bytes of {file} are gone"
