"""Tests that Rucio's own daemons break no promise when they run as operators start them.

The promises are those of tests/support/scenarios/invariants.py. The histories of test_histories.py
call the functions of the daemons instead, because the start of a daemon takes seconds.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nsync.core.namespace.keys import Did
from tests.support.databases.prepared import Prepared
from tests.support.databases.rucio_process import start_once
from tests.support.scenarios.invariants import check_promises
from tests.support.scenarios.steps import Story
from tests.support.scenarios.user_actions import Act, conveyor


@pytest.mark.long
@pytest.mark.postgres
def test_daemons_as_they_are_break_no_promise(prepared_mixed: Prepared, tmp_path: Path) -> None:
    with prepared_mixed.copied(tmp_path) as instances:
        play(Story(instances), tmp_path)


def play(story: Story, tmp_path: Path) -> None:
    atlas, cms, belle2 = story.instances.values()

    def users(who: str, what: str, name: str, other: Any = None, scope: str = "atlas.shared") -> None:
        before = story.done[what]
        story.act(Act(who, what, Did(scope, name), other))
        assert story.done[what] == before + 1, f"Rucio refused {what} of {scope}:{name} at {who}"

    def daemons(who: str, *names: str) -> None:
        for name in names:
            story.local(who, partial(start_once, daemon=name, directory=tmp_path))

    users("atlas", "publish", "d1", ("f1", "f2"))
    users("atlas", "dataset", "d2", ("f2", "f3"))
    users("belle2", "dataset", "d1", ("f1",), "belle2")
    story.settle()
    users("cms", "rule", "d2")
    users("cms", "rule", "d1", scope="belle2")
    story.local("cms", conveyor)
    story.settle()
    locks = "SELECT name FROM locks ORDER BY name"
    assert cms.query(locks) == [("f1",), ("f2",), ("f3",)]

    users("atlas", "detach", "d2", Did("atlas.shared", "f3"))
    users("atlas", "attach", "d2", Did("atlas.shared", "f1"))
    users("atlas", "meta", "d2", ("project", "data24"))
    users("belle2", "files", "f2", 1, "belle2")
    users("belle2", "attach", "d1", Did("belle2", "f2"), "belle2")
    users("atlas", "tombstone", "f3")
    story.settle()
    daemons("cms", "judge-evaluator", "abacus-rse", "abacus-collection-replica", "transmogrifier")
    assert cms.query("SELECT scope, name FROM locks ORDER BY scope, name") == [
        ("atlas.shared", "f1"),
        ("atlas.shared", "f2"),
        ("atlas.shared", "f3"),
        ("belle2", "f1"),
        ("belle2", "f2"),
    ], "the judge locks the files that were attached, and the one that was detached is kept"
    for waited in ("updated_dids", "updated_rse_counters", "updated_col_rep"):
        assert cms.query(f"SELECT count(*) FROM {waited}") == [(0,)], (
            f"{waited}: the judge and abacus have processed every row"
        )
    assert cms.query("SELECT count(*) FROM dids WHERE is_new") == [(0,)], "the transmogrifier has seen every new DID"
    story.local("cms", conveyor)
    story.settle()

    users("belle2", "expire", "d1", scope="belle2")
    users("cms", "unrule", "d2")
    users("atlas", "expire", "d1")
    users("cms", "expire", "d2")
    daemons("cms", "judge-cleaner", "undertaker", "reaper", "abacus-rse")
    daemons("atlas", "undertaker", "reaper")
    assert "d2" in atlas.names("atlas.shared")
    assert "d1" not in atlas.names("atlas.shared"), "the undertaker deletes d1, which has expired, and keeps d2"
    at = "SELECT s.rse FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE r.name = 'f3' ORDER BY s.rse"
    assert atlas.query(at) == [("CMS_DISK",)], "the reaper deletes the replica of atlas, and keeps the one of cms"
    check_promises(story)
    assert cms.query(at) == [("DISK",)]
    assert belle2.query(at) == [("CMS_DISK",)]
    assert "d1" not in cms.names("atlas.shared") | belle2.names("atlas.shared"), (
        "what the home removed is gone at all instances"
    )
