"""Tests that names can begin with a slash, as CMS and Belle II have them.

The RSE computes paths with Rucio's default algorithm.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.bridge.drift import diff
from tests.support.databases.instances import Instance, settle
from tests.support.databases.rucio_process import ask

DATASET = "/Muon/Run2018D-v1/RAW"
FILES = [f"/store/data/Run2012B/SingleMu/AOD/22Jan2013-v1/20000/{number}.root" for number in (1, 2)]

PFNS = f"""
import json
from rucio.common.types import InternalScope
from rucio.core.replica import list_replicas

found = list_replicas([{{"scope": InternalScope("atlas"), "name": {DATASET!r}}}])
print(json.dumps({{replica["name"]: list(replica["pfns"]) for replica in found}}))
"""


@pytest.mark.long
def test_they_are_shared_with_their_replicas_and_found_at_the_same_place(
    either_pair: list[Instance], cache: Callable[[], str], tmp_path: Path
) -> None:
    atlas, cms = either_pair
    atlas.add_files("atlas", FILES)
    atlas.add_did("atlas", DATASET)
    atlas.attach("atlas", DATASET, [("atlas", name) for name in FILES])
    settle(either_pair)
    assert atlas.parked() == cms.parked() == {}
    here, there = (ask(one, tmp_path, PFNS, cache={"url": cache()}) for one in (atlas, cms))
    assert set(here) == set(FILES)
    assert here == there
    assert all(len(pfns) == 1 and pfns[0].endswith(name) for name, pfns in here.items())
    assert diff(atlas).drifts == diff(cms).drifts == set()
