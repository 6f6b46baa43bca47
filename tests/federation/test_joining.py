"""Tests that a node follows the documents of its federation, and that a newcomer goes on where it
was killed (R5.1)."""

from __future__ import annotations

import json
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.federation_commands import root_of
from tests.support.network.fake_peer import Behaviour, played
from tests.support.node_probes import rename_column
from tests.support.nodes import Federation, Site, applied, ask, nsync, stored
from tests.support.waiting import wait_until

DATASETS, FILES = 4, 60
"""How many datasets each of the three has published before the fourth joins, and how many files
each dataset has. The newcomer needs some seconds for them."""


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def done(site: Site, *arguments: str | Path) -> str:
    finished = nsync(site, *arguments)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished.stdout


def is_quiet(behaviour: Behaviour) -> bool:
    """Tells whether nothing is being sent."""
    before = len(behaviour.served)
    time.sleep(4 * behaviour.batch_s)
    return len(behaviour.served) == before


@pytest.mark.long
def test_what_a_killed_newcomer_has_is_not_fetched_again(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms")
    cms.options["gossip_interval"] = "0.5"
    atlas.add_scope("atlas")
    for number in range(30):
        atlas.publish_dataset("atlas", f"d{number}", files=5)
        atlas.work()
    whole = len(atlas.frames())
    behaviour = Behaviour(batch_bytes=1, batch_s=0.25)
    with played(atlas, behaviour):
        node = cms.start(failpoint="receive-after-commit:2")
        assert node.ended() == -signal.SIGKILL
        before = {(author, first) for author, first, _ in stored(cms.path)}
        assert 0 < len(before) < whole
        wait_until(lambda: is_quiet(behaviour), lambda: "the stream to the killed node has ended")
        behaviour.served.clear()
        behaviour.batch_s = 0.0
        node = cms.serve()
        wait_until(lambda: applied(cms.path, atlas.author) == applied(atlas.path, atlas.author), node.said)
    again = {(segment.author, segment.first) for segment in behaviour.served}
    assert not again & before, "segments that are stored are not fetched again"
    assert len(again) == len(behaviour.served) == whole - len(before), "no segment is fetched twice"
    node.stop()


def test_a_database_that_is_older_than_the_key_takes_up_the_documents_beside_it(bed: Federation) -> None:
    """The peers are down, so they cannot send the documents."""
    cms = bed.site("cms", ["cms"])
    cms.close()
    shutil.copyfile(cms.path, bed.directory / "backup.db")
    root_of(cms)
    done(cms, "key", "rotate", "--stolen", "--yes")
    cms.serve().stop()
    for rest in bed.directory.glob("cms.db-*"):
        rest.unlink()
    shutil.copyfile(bed.directory / "backup.db", cms.path)
    node = cms.serve()
    assert "this database was older than" in node.said()
    cms.add_scope("cms")
    cms.add_did("cms", "d1")
    wait_until(lambda: ask(cms.path, "SELECT count(*) FROM nsync_outbox") == [(0,)], node.said)
    node.stop()


@pytest.mark.long
def test_beside_an_unknown_rucio_the_charter_stays_in_effect(bed: Federation) -> None:
    """New documents are passed on. Here they count only when Rucio's schema is known again
    (R7.7)."""
    cms = bed.site("cms")
    node = cms.serve()
    rename_column(cms, "is_open", "was_open")  # even suspensions need it
    root_of(cms)
    done(cms, "key", "rotate", "--stolen", "--yes")
    time.sleep(2)
    read_by = "SELECT count(*) FROM nsync_kept WHERE name = 'charter' AND CAST(value AS TEXT) LIKE '%\"number\": 2%'"
    assert ask(cms.path, read_by) == [(0,)]
    assert json.loads(nsync(cms, "status", "--json").stdout)["documents_wait"]
    rename_column(cms, "was_open", "is_open")
    wait_until(lambda: ask(cms.path, read_by) == [(1,)], node.said)
    assert not json.loads(nsync(cms, "status", "--json").stdout)["documents_wait"]
    node.stop()
