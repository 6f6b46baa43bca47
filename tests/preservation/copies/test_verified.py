"""Tests that a copy is verified only when all its bytes were read, and match a checksum."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.cli.copies import CopyTotals
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.preservation.copies import stranded
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.preservation.verify.signed_results import AGAIN_MS
from nsync.rucio_bridge.copies.count import count
from tests.support.bridge.held_copies import play_node, settings_of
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
    atlas.damage("d.f00")
    assert atlas.verify(by_reading=False).right == 2
    assert not is_verified(atlas, "d")
    with atlas.rounds(every_s=86_400) as rounds:
        assert [bad.did.name for bad in next(rounds).bad] == ["d.f00"]


def test_asking_the_storage_keeps_the_result_of_a_reading_until_it_finds_something(atlas):
    assert atlas.verify().right == 2
    read = atlas.signed("d")
    atlas.instance.now_ms += 2 * AGAIN_MS
    assert atlas.verify(by_reading=False).right == 2
    assert atlas.signed("d") == read
    assert is_verified(atlas, "d")
    assert is_verified(atlas, "d.f00")
    atlas.lose("d.f00")
    atlas.verify(by_reading=False, bad_share=1)
    assert atlas.signed("d").bad_files == 1
    assert not is_verified(atlas, "d")


def add_bare_file(atlas):
    """Adds a file without a checksum to the dataset."""
    at = atlas.instance
    at.set_open("atlas", "d", True)
    atlas.put(["bare"])
    for table in ("dids", "replicas"):
        at.edit(f"UPDATE {table} SET adler32 = NULL WHERE name = 'bare'")
    at.attach("atlas", "d", [("atlas", "bare")])
    at.set_open("atlas", "d", False)
    at.set_open_data("atlas", "d", state=OpenDataDIDState.PUBLIC)
    exchange(atlas)


def advice(at):
    """Returns the totals of `nsync copies --fewer-than 1`, and the warning before another instance
    of atlas leaves with its storage."""
    dialogue = Mock()
    play_node(at)
    with at.bridge.database.reading() as tx:
        counts = CopyList(tx, settings_of(at), CopyFilter(fewer_than=1), wall_ms())
        totals = CopyTotals(counts.settings, None, 1)
        for listed in counts.datasets():
            totals.add(listed)
        stranded.warn_of(counts, tx.charter.organisation("atlas"), ["atlas-2"], dialogue, storage_gone=True)
    return " ".join(totals.lines()), dialogue.warn.call_args_list[0].args[0]


def test_nobody_is_told_to_verify_a_dataset_that_lacks_a_checksum(atlas):
    atlas.protect("d")
    exchange(atlas)
    assert ["'nsync verify'" in text for text in advice(atlas.instance)] == [True, True]
    add_bare_file(atlas)
    for text in advice(atlas.instance):
        assert ("no checksum" in text.lower(), "nsync verify" in text) == (True, False), text


def test_a_file_without_a_checksum_is_not_verified_by_the_result_of_its_dataset(atlas):
    atlas.verify()
    add_bare_file(atlas)
    assert not is_verified(atlas, "d")
    assert not is_verified(atlas, "bare")

    assert [unchecked.cause for unchecked in atlas.verify().unchecked] == ["uncheckable"]
    assert atlas.signed("d") is None
    atlas.damage("d.f00")
    atlas.verify()
    assert atlas.signed("d").method != "read"
    assert not is_verified(atlas, "bare")
