"""Plays random histories of three programs that gossip over TLS, through public names alone.

Each history has a founder, an early and a late member, a partition, a rotation and restarts.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import warnings
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from nsync import ConfigError, Namespace, NoEffectWarning, TransportError, attach, dataset, file, grant, remove
from nsync.library import gossiping
from nsync.testbed.layout import free_ports
from nsync.transport.gossip import Gossip
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]

NAMES, COMMON = ("lab", "early", "late"), "lab.open:common"
some_member = st.runner().flatmap(lambda machine: st.sampled_from(sorted(machine.namespaces)))


class Programs(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.urls = {name: f"https://127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3))}
        self.namespaces, self.gossips, self.invitations, self.files = {}, {}, {}, set()

    def open(self, name):
        me, folder = {"name": name, "url": self.urls[name], "scopes": [f"{name}."]}, Path(self.folder.name, name)
        if name == "lab":
            self.namespaces[name] = Namespace.found(folder, **me)
        else:
            self.namespaces[name] = Namespace.join(folder, self.invitations[name], **me, wait=0)

    def admit(self, name, inviter):
        self.heal()
        self.invitations[name] = self.namespaces[inviter].invite()

        def has_joined():
            for member, namespace in self.namespaces.items():
                self.gossips[member].sync()
                for proposal in namespace.proposals():
                    namespace.approve(proposal)
            with suppress(TransportError):
                self.open(name)
            return name in self.namespaces

        wait_until(has_joined, lambda: f"the admission of {name}", 60)
        self.heal()
        self.namespaces["lab"].publish(grant(name, "lab.open", "write"))
        self.heal()

    @initialize()
    def found(self):
        self.open("lab")
        self.namespaces["lab"].publish(dataset(COMMON))
        self.admit("early", "lab")

    @precondition(lambda self: "late" not in self.namespaces)
    @rule(inviter=some_member)
    def join_late(self, inviter):
        self.admit("late", inviter)

    @rule(name=some_member, number=st.integers(0, 2))
    def write(self, name, number):
        did = f"{name}.open:f{number}"
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", NoEffectWarning)  # a grantee's detachment waits for the home
            self.namespaces[name].publish(remove(did) if did in self.files else [file(did, 1), attach(COMMON, did)])
        self.files ^= {did}

    @rule(name=some_member)
    def cut_off(self, name):
        if name in self.gossips:
            self.gossips.pop(name).__exit__(None, None, None)

    @rule(name=some_member)
    def restart(self, name):
        self.cut_off(name)
        self.namespaces[name].close()
        self.open(name)

    @rule(name=some_member)
    def rotate(self, name):
        self.heal()
        self.cut_off(name)
        self.namespaces[name].rotate_key()

    @rule()
    def heal(self):
        for name in self.namespaces.keys() - self.gossips.keys():
            self.gossips[name] = self.namespaces[name].gossip(interval=0.5).__enter__()
        reports = []

        def has_converged():
            reports[:] = [report for gossip in self.gossips.values() for report in gossip.sync()]
            count = len(self.namespaces)
            return len(reports) == count * (count - 1) and not any(at.error or at.pulled or at.pushed for at in reports)

        wait_until(has_converged, lambda: str(reports), 60)
        for namespace in self.namespaces.values():
            assert {str(did) for did, _ in namespace.files(COMMON)} == self.files
            assert (set(map(str, namespace)), namespace.problems()) == (self.files | {COMMON}, [])

    def teardown(self):
        try:
            if len(self.namespaces) > 1:
                self.rotate("early")
                for name in self.namespaces:
                    self.restart(name)
                    self.write(name, 3)
                if "late" not in self.namespaces:
                    self.join_late("early")
                self.heal()
        finally:
            self.close()

    def close(self):
        for namespace in self.namespaces.values():
            namespace.close()
        self.folder.cleanup()


@pytest.mark.long
def test_a_backup_from_before_a_rotation_gets_a_new_key(request):
    programs = Programs()
    request.addfinalizer(programs.close)
    programs.found()
    folder, backup = (Path(programs.folder.name, name) for name in ("early", "backup"))
    with pytest.raises(ConfigError, match="is that of lab"):
        Namespace.join(
            folder.with_name("x"),
            programs.invitations["early"],
            name="x",
            url=programs.urls["lab"],
            scopes=["x."],
            wait=0,
        )
    programs.restart("early")
    shutil.copytree(folder, backup)
    programs.rotate("early")
    programs.write("early", 0)
    programs.heal()
    programs.cut_off("early")
    programs.namespaces["early"].close()
    shutil.rmtree(folder)
    backup.rename(folder)
    programs.open("early")
    programs.namespaces["early"].rotate_key()
    programs.write("early", 1)
    programs.heal()
    assert [key.ends is None for key in programs.namespaces["lab"].log.charter.by_name("early").keys].count(True) == 1


def test_after_a_restore_and_a_rotation_an_older_cursor_reads_all(request):
    """Its reader may have seen a change that the restore has undone, and that no peer has."""
    programs = Programs()
    request.addfinalizer(programs.close)
    programs.found()
    cursor = programs.namespaces["early"].cursor()
    programs.rotate("early")
    assert any(change.read_all for change in programs.namespaces["early"].changes(cursor))


@pytest.fixture
def cut_off_pair(request):
    """Provides two members of which none gossips. "early" has published what "lab" lacks."""
    programs = Programs()
    request.addfinalizer(programs.close)
    programs.found()
    programs.cut_off("early")
    programs.cut_off("lab")
    programs.namespaces["early"].publish(dataset("early.open:last"))
    yield programs.namespaces["lab"], programs.namespaces["early"]
    with patch.object(gossiping, "LAST_SYNC_S_MAX", 0.1):  # no peer will answer any more
        programs.namespaces["lab"].close()


def test_the_end_of_a_gossip_waits_for_peers_that_restart(cut_off_pair, monkeypatch):
    lab, early = cut_off_pair
    sync_once = Gossip.sync_once

    async def start_lab_after_a_failure(gossip):
        reports = await sync_once(gossip)
        if gossip.me.name == "early" and reports[0].error:
            await asyncio.to_thread(lab.gossip().__enter__)
        return reports

    monkeypatch.setattr(Gossip, "sync_once", start_lab_after_a_failure)
    monkeypatch.setattr(Gossip, "run", lambda _: asyncio.Event().wait())  # only the last exchange can send it
    monkeypatch.setattr(gossiping, "MEET_S_MAX", 0)
    with early.gossip():
        pass
    assert set(early.log.heads()) <= set(lab.log.heads())


@pytest.mark.long
def test_the_end_of_a_gossip_names_the_peers_that_stay_silent(cut_off_pair, monkeypatch, caplog):
    _, early = cut_off_pair
    monkeypatch.setattr(gossiping, "LAST_SYNC_S_MAX", 2.0)
    caplog.clear()
    with early.gossip():
        pass
    assert "peers may lack what was published here: lab" in caplog.text


TestPrograms = pytest.mark.long(Programs.TestCase)
TestPrograms.settings = settings(max_examples=15, stateful_step_count=12, deadline=None, phases=[Phase.generate])
