"""Tests that `publish` refuses what is above a limit before it applies anything."""

from __future__ import annotations

import pytest

from nsync import NoEffect, attach, dataset, delete_metadata, file, opendata, remove, replica_state, set_metadata
from nsync.core.log import segment
from nsync.library import limits
from nsync.store.transaction import Transaction
from tests.support.stores.two_programs import D, E, atlas

__all__ = ["atlas"]


@pytest.fixture
def one_segment(monkeypatch):
    """Lets a changeset hold only 4096 statements, with 1 MiB."""
    monkeypatch.setattr(segment, "CHANGESET_SEGMENTS_MAX", 1)
    monkeypatch.setattr(limits, "CHANGESET_SEGMENTS_MAX", 1)


STREAMS = {
    "statements": (lambda n: dataset(f"{D}{n}"), ValueError, r"too large.* [\d,]+ files and other changes"),
    "documents": (lambda n: opendata(f"{D}{n}", meta={"a": "x" * 300_000}), ValueError, "too large.* 1 MiB"),
    "values": (lambda n: set_metadata(f"{D}{n}", "a", "x" * 50_000), ValueError, "too large.* 1 MiB"),
    "names": (lambda n: dataset(f"{D}{n:01000}"), ValueError, r"too large.* \d MiB"),
    "removals": (lambda n: remove(f"{D}{n}"), ValueError, "too large.* 4,097 files and other changes"),
    "long removals": (lambda n: remove(f"{D}{n:01000}"), ValueError, "too large.* 1 MiB"),
    "one removal": (lambda _: remove(D, recursive=True), ValueError, "too large.* other changes"),
    "one dataset": (lambda _: dataset(D), ValueError, "too large.* other changes"),
    "one file": (lambda n: set_metadata(D, "events", n), ValueError, "too large.* other changes"),
    "one state": (lambda _: replica_state(D, "DISK", "BAD"), ValueError, "too large.* other changes"),
    "bytes of other scripts": (lambda n: set_metadata(D, f"k{n}", "€" * 10_000), NoEffect, "35 keys with 1050070"),
    "keys": (lambda n: set_metadata(D, f"k{n}", 1), NoEffect, f"k1000 of {D}: .* 1001 keys"),
    "bytes of a DID": (lambda n: set_metadata(D, f"k{n}", "x" * 600_000), NoEffect, "2 keys with 1200004 bytes"),
}


@pytest.mark.parametrize("case", STREAMS)
def test_a_stream_is_refused_before_its_end_with_the_limit_that_it_exceeds(atlas, one_segment, monkeypatch, case):
    make, error, cause = STREAMS[case]
    monkeypatch.setattr(Transaction, "publish", None)
    numbers = iter(range(12_000))
    with pytest.raises(error, match=cause):
        atlas.publish(map(make, numbers), strict=False)
    assert list(numbers)


def test_a_removal_is_refused_if_it_stands_for_too_many_statements(atlas, one_segment, monkeypatch):
    atlas.publish(dataset(D), [(file(f"{D}{n}", 1), attach(D, f"{D}{n}")) for n in range(60)])
    monkeypatch.setattr(segment, "OPS_MAX", 100)
    monkeypatch.setattr(Transaction, "publish", None)
    with pytest.raises(ValueError, match=r"too large.* other changes"):
        atlas.publish(remove(D, recursive=True))


@pytest.mark.parametrize(
    "between", [[], delete_metadata(D, "a"), [remove(D), dataset(D)]], ids=["set", "deleted", "removed"]
)
def test_only_the_values_count_that_a_did_still_has(atlas, between):
    large, key = "x" * 600_000, "b" if between else "a"
    atlas.publish(dataset(D), set_metadata(D, "a", large), between, set_metadata(D, key, large + "y"))
    assert atlas[D].metadata == {key: large + "y"}


def test_a_did_takes_a_thousand_keys_beside_a_document_and_another_did(atlas):
    keys = {f"k{n}": "x" * 500 for n in range(1000)}
    document = opendata(D, meta={"a": "x" * 600_000})
    atlas.publish(dataset(D), dataset(E), document, set_metadata(D, keys), set_metadata(E, "a", "x" * 600_000))
    assert atlas[D].metadata == keys
