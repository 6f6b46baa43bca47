"""Tests how a large change is cut into batches, and which replicas are shown."""

from __future__ import annotations

import pytest

from nsync.core.catalogue import derive
from nsync.core.namespace.keys import Attribute, Replica, Rse
from nsync.core.namespace.ops import Assert
from tests.support.stores.memory_federation import Federation, did, exists

pytestmark = pytest.mark.quick


def test_a_small_change_is_one_batch() -> None:
    for keys in ([], [did(f"f{number}") for number in range(1000)]):
        assert list(derive.key_batches(keys)) == [keys]


def test_batches_have_each_key_once_and_keep_those_of_a_did_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(derive, "CHANGED_KEYS_MAX", 4)
    dids = [did(f"f{number}") for number in range(5)]
    pairs = [[one, Attribute(one, "project")] for one in dids]
    batches = derive.key_batches([*dids, *(Attribute(one, "project") for one in dids)])
    assert list(batches) == [pairs[0] + pairs[1], pairs[2] + pairs[3], pairs[4]]


def test_only_a_file_has_replicas() -> None:
    shared, rse = Federation(), Rse("atlas", "DISK")
    names = ("c1", "d1", "f1")
    shared.atlas.say(Assert(rse, True), *map(exists, names), *(Assert(Replica(did(name), rse), "p") for name in names))
    assert [shared.shown(Replica(did(name), rse)) for name in names] == [False, False, True]
