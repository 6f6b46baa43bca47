"""Tests `nsync mirror` as a command, beside a real node: what it prints, and how it ends."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.idle_nodes import wait_until_idle
from tests.support.nodes import Federation, Site, nsync
from tests.support.waiting import wait_until


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path)
    site = bed.site("atlas")
    site.add_scope("atlas")
    site.publish_dataset("atlas", "a", files=2)
    nsync(site, "serve", "--run-once")
    yield site
    bed.close()


def answer(site: Site, code: int, command: str, *words: str) -> Any:
    done = nsync(site, "mirror", command, *words, "--json")
    assert done.returncode == code, done.stderr
    assert json_page.undocumented(json_lines(f"nsync mirror {command}", json.loads(done.stdout))) == []
    return json.loads(done.stdout)


@pytest.mark.long
def test_the_node_finishes_a_killed_command_and_takes_later_data(atlas: Site) -> None:
    add = ("mirror", "add", "--scope", "atlas", "--rse", "DISK", "--budget", "30B")
    unasked = nsync(atlas, *add)
    assert unasked.returncode == 1
    assert "2 files, 20 B" in unasked.stderr
    assert "add --yes" in unasked.stderr
    assert answer(atlas, 0, "list")["mirrors"] == []
    assert atlas.start("--yes", program=("nsync", *add), failpoint="mirror-rules").ended() == -signal.SIGKILL
    assert answer(atlas, 3, "list")["mirrors"][0]["datasets"] == 1

    atlas.serve()
    atlas.publish_dataset("atlas", "b", files=2)
    atlas.publish_dataset("atlas", "c", files=1)
    rules = "SELECT name FROM rules ORDER BY name"
    wait_until(lambda: atlas.query(rules) == [("a",), ("c",)], lambda: str(atlas.query(rules)))
    wait_until_idle(atlas)
    listed = nsync(atlas, "mirror", "list")
    assert listed.returncode == 0
    assert "2 of 2 datasets, 3 of 3 files, 30 B of 30 B" in listed.stdout
    assert "leaves out atlas:b" in listed.stdout
    assert "leaves out atlas:b" in nsync(atlas, "status").stdout

    lowered = answer(atlas, 4, "add", "--name", "atlas", "--budget", "25B", "--yes")
    assert [one["code"] for one in lowered["mirror"]["problems"]] == ["over-budget", "left-out"]
    refused = nsync(atlas, "mirror", "remove", "atlas", "--yes", "--second-copies")
    assert refused.returncode == 1
    assert "the last copy of 3 files" in refused.stderr
    assert answer(atlas, 0, "remove", "atlas", "--yes", "--last-copies")["ended_rules"] == 2
