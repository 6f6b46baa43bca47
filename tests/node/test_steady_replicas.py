"""Tests that running nodes put steady changes of replicas into few changesets (R7.1)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from tests.support.bridge import storage
from tests.support.idle_nodes import wait_until_idle
from tests.support.nodes import Federation, Process, Site, ask
from tests.support.waiting import wait_until

FILES = [f"d.f{number}" for number in range(6)]
Running = tuple[Site, Site, Process]


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def replicas(at: Site) -> int:
    return int(ask(at.path, "SELECT count(*) FROM replicas")[0][0])


def changesets(of: Site) -> int:
    sql = "SELECT count(*) FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch WHERE commits AND author = ?"
    return int(ask(of.path, sql, of.author)[0][0])


def after_a_first_replica(bed: Federation, interval_s: int) -> Running:
    """Starts two nodes that look for work only when their watch wakes them."""
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
    atlas.options |= {"replica_interval": str(interval_s), "sleep_time": "3600"}
    node = atlas.serve()
    cms.serve()
    for site in (atlas, cms):
        site.add_scope(site.name)
    storage.add_rse(atlas, storage.protocol("https"))
    atlas.publish_dataset("atlas", "d", files=len(FILES))
    wait_until(lambda: replicas(cms) == len(FILES), "cms has the dataset")
    wait_until_idle(atlas, cms)
    storage.copy(atlas, FILES[:1])
    wait_until(lambda: replicas(cms) == len(FILES) + 1, "the first change of a replica leaves at once")
    wait_until_idle(atlas, cms)
    return atlas, cms, node


def test_replicas_gather_until_a_suspension_takes_them_along(bed: Federation) -> None:
    atlas, cms, _ = after_a_first_replica(bed, 3600)
    before = changesets(atlas)
    for name in FILES[1:4]:
        storage.copy(atlas, [name])
        cms.add_did("cms", name)  # it makes atlas take a step
        wait_until(lambda: name in atlas.names("cms"), "atlas applies changesets meanwhile")  # noqa: B023
    assert changesets(atlas) == before
    assert replicas(cms) == len(FILES) + 1

    atlas.set_open_data("atlas", "d", state=OpenDataDIDState.SUSPENDED)
    wait_until(lambda: ask(cms.path, "SELECT state FROM dids_opendata") == [("S",)], "the suspension is at cms")
    assert replicas(cms) == len(FILES) + 4


@pytest.mark.long
def test_replicas_leave_when_their_interval_is_over(bed: Federation) -> None:
    atlas, cms, _ = after_a_first_replica(bed, 3)
    for name in FILES[1:3]:
        storage.copy(atlas, [name])
        wait_until(lambda: replicas(cms) == replicas(atlas), "cms has the change")


def test_a_stopping_node_sends_the_replicas_that_wait(bed: Federation) -> None:
    atlas, cms, node = after_a_first_replica(bed, 3600)
    storage.copy(atlas, FILES[1:3])
    node.stop()
    assert ask(atlas.path, "SELECT * FROM nsync_outbox") == []
    wait_until(lambda: replicas(cms) == len(FILES) + 3, "cms has the change")
