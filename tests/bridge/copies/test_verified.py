"""Tests that a copy is verified only when all its bytes were read, and match a checksum."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.preservation.copies.count import count
from tests.support.bridge.held_files import exchange, holders
from tests.support.scenarios.daemons import as_rucio


@pytest.fixture
def atlas(federation):
    with holders(federation[:2]) as (made, _):
        made.shelf.has_checksums = True
        made.publish("d", 2)
        exchange(made)
        yield made


def is_verified(holder, name):
    with as_rucio(holder.instance), holder.instance.bridge.database.reading() as tx:
        (counted,) = count(tx, Did("atlas", name))
    return counted.verified_copies == 1


def test_asking_the_storage_verifies_nothing_and_spares_no_reading(atlas):
    assert atlas.verify().right == 2
    assert is_verified(atlas, "d")
    assert is_verified(atlas, "d.f00")
    atlas.damage("d.f00")
    assert atlas.verify(by_reading=False).right == 2
    assert not is_verified(atlas, "d")
    with atlas.rounds(every_s=86_400) as rounds:
        assert [bad.did.name for bad in next(rounds).bad] == ["d.f00"]


def test_a_file_without_a_checksum_is_not_verified_by_the_result_of_its_dataset(atlas):
    atlas.verify()
    at = atlas.instance
    at.set_open("atlas", "d", True)
    atlas.put(["bare"])
    for table in ("dids", "replicas"):
        at.edit(f"UPDATE {table} SET adler32 = NULL WHERE name = 'bare'")
    at.attach("atlas", "d", [("atlas", "bare")])
    at.set_open("atlas", "d", False)
    at.set_open_data("atlas", "d", state=OpenDataDIDState.PUBLIC)
    exchange(atlas)
    assert not is_verified(atlas, "d")
    assert not is_verified(atlas, "bare")

    assert [unchecked.cause for unchecked in atlas.verify().unchecked] == ["uncheckable"]
    assert atlas.signed("d") is None
    atlas.damage("d.f00")
    atlas.verify()
    assert atlas.signed("d").method != "read"
    assert not is_verified(atlas, "bare")
