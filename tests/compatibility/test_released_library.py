"""Tests that the last release shows the same as a program whose sheets and runs it has pulled."""

from __future__ import annotations

import inspect
import json
import pickle

from tests.support import released
from tests.support.plugins.repetitions import times
from tests.support.stores.bulk_histories import played, shown

PULL = f"""{inspect.getsource(shown)}
import json, pickle, sys
from nsync import Namespace
from tests.support.fixed_keys import CHARTER

found = []
for frames in pickle.load(open(sys.argv[1], "rb")):
    with Namespace.open("sqlite://", CHARTER) as relay, Namespace.open("sqlite://", CHARTER) as member:
        assert not relay.log.receive(frames, "the present code").invalid
        member.pull(relay)
        found.append(shown(member))
print(json.dumps(found))
"""


def test_the_last_release_shows_the_same_after_random_bulk_changes(tmp_path):
    logs, expected = [], []
    for seed in range(times(2, 60)):
        with played(seed) as (home, _):
            from_the_start = {head.author: [] for head in home.log.heads()}
            logs.append([segment.frame for segment in home.log.segments_after(from_the_start, 1 << 24)])
            expected.append(shown(home))
    (tmp_path / "logs").write_bytes(pickle.dumps(logs))
    assert json.loads(released.python(released.RELEASE_0_8, PULL, tmp_path / "logs")) == expected
