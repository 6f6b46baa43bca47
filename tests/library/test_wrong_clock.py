"""Tests a program whose clock is wrong (R3.7)."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest

import nsync
from nsync import ConfigError, Namespace, NoEffectWarning, SigningKey, dataset
from nsync.core.charter.invitation import Invitation
from nsync.library import joining
from nsync.library.clock_guard import ClockGuard
from nsync.store import documents
from nsync.store.sql.transactions import writing
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import KEYS, NAMES, ROOTS, charter_document, learn_documents, load
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]

MONTH_S = 30 * 86_400


@contextmanager
def clock_ahead(error_s):
    right_ns = time.time_ns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: right_ns() + error_s * 10**9)
        yield


@pytest.fixture
def pair(store_url):
    keys = {name: SigningKey.generate() for name in ("atlas", "cms")}
    charter = nsync.trial_charter(keys, {name: f"http://127.0.0.1:{port}" for name, port in zip(keys, free_ports(2))})
    with (
        Namespace.open(store_url, charter, keys["atlas"]) as atlas,
        Namespace.open("sqlite://", charter, keys["cms"]) as cms,
    ):
        yield atlas, cms


def test_the_peers_clocks_still_count_after_the_gossip(pair):
    atlas, cms = pair
    with cms.gossip(), atlas.gossip() as gossip:
        gossip.sync()
    with clock_ahead(MONTH_S), pytest.raises(ConfigError, match="more than 30 s ahead"):
        atlas.publish(dataset("atlas.o:refused"))
    with clock_ahead(-MONTH_S):
        atlas.publish(dataset("atlas.o:behind"))
    atlas.publish(dataset("atlas.o:right"))
    cms.pull(atlas)
    assert [did.name for did in cms] == ["behind", "right"]


@pytest.mark.parametrize("asleep_s", [120, 3600])
def test_a_laptop_that_has_slept_since_the_gossip_may_sign(monkeypatch, asleep_s):
    guard, awake_s = ClockGuard(), time.clock_gettime
    guard.note(ahead_ms=0)
    monkeypatch.setattr(time, "clock_gettime", lambda clock: awake_s(clock) + asleep_s)  # time.monotonic has stopped
    with clock_ahead(asleep_s):
        assert guard.problem(read_peers=list) is None


def test_a_stamp_is_the_databases_or_both_sides_are_told(pair, store_url):
    atlas, cms = pair
    with clock_ahead(MONTH_S):
        atlas.publish(dataset("atlas.o:first"))
    if store_url.startswith("postgresql"):
        cms.pull(atlas)
        assert "atlas.o:first" in cms
        assert not atlas.problems()
        return
    with pytest.warns(NoEffectWarning, match="change 1 of atlas has the timestamp .* rotate_key"):
        atlas.publish(dataset("atlas.o:second"))
    cms.pull(atlas)
    for (problem,) in (atlas.problems(), cms.problems()):
        assert problem.startswith("change 1 of atlas has the timestamp")
    assert not list(cms)


def joined(directory, name, urls):
    """Opens the directory of a program that has joined before."""
    directory.mkdir()
    KEYS[name].save(directory / "nsync.key")
    ROOTS[name].save(directory / "root.key")
    charter = load(charter_document(urls))
    with Namespace.open(f"sqlite:///{directory / 'nsync.db'}", charter) as empty:
        learn_documents(empty.log.engine, urls)
        with writing(empty.log.engine) as connection:
            documents.put_in_effect(connection, name)
    invitation = Invitation(urls["belle2"], charter.federation, bytes(16), ())
    return Namespace.join(directory=str(directory), invitation=str(invitation), name=name, url=urls[name], scopes=[])


def test_a_joined_program_goes_back_by_rotating_its_key(tmp_path, monkeypatch):
    monkeypatch.setattr(joining, "_manifest", lambda *_: None)  # those of the tests have an empty list of pins
    urls = {name: f"http://127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3))}  # belle2 never answers
    with joined(tmp_path / "atlas", "atlas", urls) as atlas, joined(tmp_path / "cms", "cms", urls) as cms:
        atlas.publish(
            dataset("atlas.o:d"), nsync.opendata("atlas.o:d", "PUBLIC"), nsync.grant("cms", "atlas.o", "read")
        )
        with clock_ahead(MONTH_S):
            atlas.publish(nsync.grant("cms", "atlas.x", "read"))
        with pytest.warns(NoEffectWarning, match="rotate_key"):
            atlas.publish(nsync.opendata("atlas.o:d", "SUSPENDED"), nsync.revoke("cms", "atlas.o"))
        with cms.gossip() as theirs:
            with atlas.gossip() as ours:
                ours.sync()
            theirs.sync()
            assert cms["atlas.o:d"].opendata == "PUBLIC"
            assert "of atlas has the timestamp" in str(cms.problems())

            atlas.rotate_key()
            assert not atlas.problems()
            assert atlas["atlas.o:d"].opendata == "SUSPENDED"
            with atlas.gossip():
                atlas.publish(dataset("atlas.o:e"))
                wait_until(lambda: "atlas.o:e" in cms and not cms.progress().behind, cms.progress)
        assert cms["atlas.o:d"].opendata == "SUSPENDED"
        assert not cms.problems()
        assert [grant.scope for grant in cms.grants()] == ["atlas.x"]
