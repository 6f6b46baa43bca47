"""Tests that only the repairs and the readers of old formats know a release that is not served."""

from __future__ import annotations

import re
from pathlib import Path

import nsync
from nsync.store.peers.peer_record import OLDEST_SERVED

SOURCE = Path(nsync.__file__).parent
_RELEASE = re.compile(r"(?<![\d.])0[._](\d+)[._]\d+(?!\.?\d)")

MAY_KNOW = {
    "rucio_bridge/upgrades/": "the repairs of stored data",
    "store/migrations/": "the migrations of the tables",
    "core/namespace/": "the readers of logs, which are signed and never rewritten",
    "core/catalogue/collections.py": "a merge rule that old logs need",
    "store/peers/peer_record.py": "the one predicate for older peers",
    "follower/upgrade.py": "the follower has no nsync tables and uses only the public API, so it has its own repair",
    "crdt/delta.py": "it reads pickles in the files of programs, which no repair can reach",
    "preservation/verify/progress.py": "commands read these stored checks before a node has run any repair",
}


def naming_old_releases() -> set[str]:
    oldest_minor = int(OLDEST_SERVED.split(".")[1])
    return {
        path.relative_to(SOURCE).as_posix()
        for path in SOURCE.rglob("*.py")
        if any(0 < int(minor) < oldest_minor for minor in _RELEASE.findall(path.read_text(encoding="utf-8")))
    }


def test_no_other_code_names_an_old_release() -> None:
    """If this fails, make the code a step of `rucio_bridge.upgrades`, or delete it."""
    found = naming_old_releases()
    assert {path for path in found if not path.startswith(tuple(MAY_KNOW))} == set()
    assert [place for place in MAY_KNOW if not any(path.startswith(place) for path in found)] == []


def test_only_the_worker_starts_repairs() -> None:
    importing = re.compile(r"(?m)^from nsync\.rucio_bridge(\.upgrades| import .*\bupgrades\b)")
    outside = (path for path in SOURCE.rglob("*.py") if path.parent.name != "upgrades")
    found = {path.relative_to(SOURCE).as_posix() for path in outside if importing.search(path.read_text("utf-8"))}
    assert found == {
        "rucio_bridge/node/worker.py",
        "monitoring/checks/data.py",
    }  # which reports what one has found
