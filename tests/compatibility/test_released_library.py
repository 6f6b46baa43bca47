"""Tests the library beside that of a release: as a peer, and on the database that it has left."""

from __future__ import annotations

import inspect
import json
import pickle

import pytest

import nsync
from nsync import Namespace, NoEffectWarning, SigningKey, attach, trial_charter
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
    assert json.loads(released.python(released.LAST_RELEASE, PULL, tmp_path / "logs")) == expected


def test_a_call_that_0_8_has_published_can_be_repeated(tmp_path):
    program = """import json, sys, warnings
from nsync import *
key = SigningKey(bytes(32))
opened = Namespace.open(sys.argv[1], trial_charter({"lab": key}), key)
with opened, warnings.catch_warnings(record=True) as told:
    opened.publish(attach("lab:d", "lab:f"))
print(json.dumps(told[0].message.reasons))"""
    reasons = json.loads(released.python(released.RELEASE_0_8, program, url := f"sqlite:///{tmp_path}/lab.db"))
    key = SigningKey(bytes(32))
    with Namespace.open(url, trial_charter({"lab": key}), key) as lab, pytest.warns(NoEffectWarning) as told:
        lab.publish(attach("lab:d", "lab:f"), strict=False)
    assert told[0].message.reasons == reasons


def values(nsync):
    """Returns statements, and what a namespace returns after them."""
    key, d, f = nsync.SigningKey(bytes(32)), "lab:d", "lab:f"
    said = [nsync.rse("DISK", "https://example.org/"), nsync.dataset(d), nsync.dataset("lab:old"), nsync.file(f, 1)]
    said += [nsync.replica(f, "DISK"), nsync.replica_state(f, "DISK", "BAD"), nsync.remove("lab:old")]
    said += [nsync.attach(d, f), nsync.set_metadata(d, "a", [1]), nsync.opendata(d, "PUBLIC")]
    with nsync.Namespace.open("sqlite://", nsync.trial_charter({"lab": key}), key) as lab:
        lab.publish(said)
        return said, [dict(lab.dids()), lab.usable([d]), lab.details([f]), lab.rses(), lab.explain(d, "a").key]


def test_the_pickles_of_the_last_release_are_read_as_the_values_of_today():
    program = f"import nsync, pickle\n{inspect.getsource(values)}\nprint(pickle.dumps(values(nsync)).hex())"
    said, returned = pickle.loads(bytes.fromhex(released.python(released.LAST_RELEASE, program)))
    assert (said, returned) == values(nsync)
    entries, usable, *_ = returned
    assert "lab:d" in usable
    key = SigningKey(bytes(32))
    with Namespace.open("sqlite://", trial_charter({"lab": key}), key) as lab:
        lab.publish(said)
        assert dict(lab) == entries
        assert [replica.state for replica in lab.replicas("lab:f")] == ["BAD"]
