"""Tests that a node sends a suspension which no trigger has reported (R7.1)."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.bridge.backlogs import states
from tests.support.databases.instances import settle
from tests.support.nodes import Federation
from tests.support.waiting import wait_until


@pytest.mark.parametrize("runs_once", [False, True])
def test_the_peer_gets_it(template_database: Path, tmp_path: Path, runs_once: bool) -> None:
    with closing(Federation(template_database, tmp_path)) as bed:
        atlas, cms = bed.site("atlas"), bed.site("cms")
        atlas.add_scope("atlas")
        atlas.publish_dataset("atlas", "d", files=1)
        settle([atlas, cms])
        assert states(cms) == {"d": "P"}
        atlas.edit("UPDATE dids_opendata SET state = 'S'", unheard=True)

        cms.serve()
        if runs_once:
            atlas.start("--run-once").ended()
        else:
            atlas.serve()
        wait_until(lambda: states(cms) == {"d": "S"}, "the suspension is at cms")
