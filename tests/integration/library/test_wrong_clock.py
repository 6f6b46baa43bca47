"""Tests a program whose clock is wrong (R3.7)."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest

import nsync
from nsync import ConfigError, Namespace, NoEffectWarning, SigningKey, dataset
from nsync.testbed.layout import free_ports

pytestmark = [
    pytest.mark.quick,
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


def test_a_stamp_is_the_databases_or_both_sides_are_told(pair, store_url):
    atlas, cms = pair
    with clock_ahead(MONTH_S):
        atlas.publish(dataset("atlas.o:first"))
    if store_url.startswith("postgresql"):
        cms.pull(atlas)
        assert "atlas.o:first" in cms and not atlas.problems()
        return
    with pytest.warns(NoEffectWarning, match="change 1 of atlas is stamped .* rotate_key"):
        atlas.publish(dataset("atlas.o:second"), strict=True)
    cms.pull(atlas)
    for (problem,) in (atlas.problems(), cms.problems()):
        assert problem.startswith("change 1 of atlas is stamped")
    assert not list(cms)
