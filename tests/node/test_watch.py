"""Tests that the database wakes the node when users change something. So the change is published
and pushed long before the node would look by itself."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.idle_nodes import wait_until_idle
from tests.support.nodes import Federation, Site, ask
from tests.support.waiting import wait_until

SLEEP_S = 120.0
"""The time between two looks of the node. A wait of SOON_S ends before the next look."""
SOON_S = 40.0

SEGMENTS = "SELECT count(*) FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch WHERE b.author = ?"


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def sleepy(bed: Federation, name: str) -> Site:
    site = bed.site(name, [name])
    site.options |= {"sleep_time": str(SLEEP_S), "gossip_interval": str(SLEEP_S)}
    return site


def test_a_change_is_published_and_pushed_long_before_the_poll(bed: Federation) -> None:
    atlas, cms = sleepy(bed, "atlas"), sleepy(bed, "cms")
    nodes = [site.serve() for site in (atlas, cms)]
    atlas.add_scope("atlas")
    wait_until(lambda: ask(cms.path, SEGMENTS, atlas.author) != [(0,)], lambda: "the first change is at cms", SOON_S)
    for name in ("d1", "d2", "d3"):
        wait_until_idle(atlas, cms)
        (before,) = ask(cms.path, SEGMENTS, atlas.author)
        atlas.add_did("atlas", name)
        began = time.monotonic()
        wait_until(lambda: ask(cms.path, SEGMENTS, atlas.author) > [before], lambda: f"{name} at cms", SOON_S)  # noqa: B023
        print(f"{name}: in the log of cms {time.monotonic() - began:.3f} s after Rucio's commit")
    for node in nodes:
        node.stop()
