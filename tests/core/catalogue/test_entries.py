"""Tests the forms in which an entry is read, changed and stored."""

from __future__ import annotations

import pytest

from nsync.core.catalogue import entries
from nsync.core.catalogue.entries import DidEntry, entry_from_wire, stated_entries, time_of
from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import Identity, Inventory
from nsync.core.namespace.keys import Attribute, Constituent, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert
from nsync.crdt.clock import Stamp
from tests.support.stores.memory_federation import SHARED, Federation, attach, did, exists, field

pytestmark = pytest.mark.quick


BARE = DidEntry(Identity(fields.DATASET), "atlas", False, None, None)
FULL = BARE._replace(
    closed=True,
    opendata=fields.PUBLIC,
    doi="10.5072/ATLAS.1",
    record=0,
    opendata_meta='{"title":"a"}',
    hidden=True,
    meta=(
        ("guid", b"\xab" * 16),
        ("json.energy", "13.6"),
        ("json.hidden", '"no"'),
        ("json.project", "[1]"),
        ("json.year", "2012"),
        ("project", "mc"),
        ("run_number", 0),
        ("transient", False),
    ),
)


def test_the_identity_and_the_document_are_plain_values() -> None:
    file = BARE._replace(identity=Identity(fields.FILE, 3, b"\0\0\0\1", b"\xff" * 16))
    assert (file.did_type, file.size, file.adler32, file.md5) == ("FILE", 3, "00000001", "ff" * 16)
    assert (BARE.did_type, BARE.size, BARE.adler32, BARE.md5) == ("DATASET", None, None, None)
    assert (BARE.document, FULL.document) == ({}, {"title": "a"})


def test_the_metadata_have_columns_flags_and_json_keys() -> None:
    assert BARE.metadata == {}
    assert FULL.metadata == {
        "hidden": True,
        "guid": "ab" * 16,
        "energy": 13.6,
        "json.hidden": "no",
        "json.project": [1],
        "year": 2012,
        "project": "mc",
        "run_number": 0,
        "transient": False,
    }


def test_zero_is_a_stated_value_and_false_is_none() -> None:
    assert BARE.stated() == {}
    assert FULL.stated() == {
        "closed": True,
        "opendata": fields.PUBLIC,
        "doi": "10.5072/ATLAS.1",
        "record": 0,
        "opendata_meta": '{"title":"a"}',
        "hidden": True,
        **{name: value for name, value in FULL.meta if name != "transient"},
    }


def test_values_are_given_and_taken_away() -> None:
    assert BARE.with_values({**FULL.stated(), "transient": False}) == FULL
    assert FULL.with_values(dict.fromkeys([*FULL.stated(), "transient"])) == BARE
    assert FULL.with_values({}) == FULL


@pytest.mark.parametrize("name", DidEntry._fields)
def test_only_the_inventory_is_left_out_of_the_values_without_it(name: str) -> None:
    is_equal = entries.values_without_inventory(FULL._replace(**{name: "x"})) == entries.values_without_inventory(FULL)
    assert is_equal == (name == "inventory")


def test_the_entries_of_a_new_file_are_those_that_the_rules_derive() -> None:
    shared, rse = Federation(), Rse("atlas", "DISK")
    shared.atlas.say(Assert(Scope(SHARED), True), Assert(rse, True), exists("d1"), exists("f2"))
    before = dict(shared.atlas.state.catalogue)
    said = [
        field("f1", "project", "mc"),
        field("f1", "events", 3),
        exists("f1"),
        *attach("d1", "f1"),
        Assert(Constituent(did("f2"), did("f1")), True),
        Assert(Replica(did("f1"), rse), "p/f1"),
    ]
    shared.atlas.say(*said)
    found = stated_entries({tuple(statement.key): statement.value for statement in said}, "atlas")
    derived = {fact: entry for fact, entry in shared.atlas.state.catalogue.items() if fact not in before}
    assert sorted(map(repr, found.items())) == sorted(map(repr, derived.items()))  # empty tuples are all equal


def test_an_entry_has_its_types_again_after_it_was_stored() -> None:
    shared, rse = Federation(), Rse("atlas", "DISK")
    protocol = fields.Protocol("https", "example.org", 443, "/", "rucio.rse.protocols.webdav.Default", 1, 1, 1)
    shared.atlas.say(
        Assert(Scope(SHARED), True),
        Assert(rse, True),
        Assert(Attribute(rse, fields.PROTOCOLS), (protocol,)),
        exists("d1"),
        field("d1", fields.INVENTORY, tuple(Inventory(1, bytes(16), bytes(16)))),
        exists("f1"),
        *attach("d1", "f1"),
        Assert(Replica(did("f1"), rse), "p/f1"),
    )
    assert shared.atlas.state.catalogue[rse].protocols
    assert shared.entry("d1").inventory
    for fact, entry in shared.atlas.state.catalogue.items():
        assert repr(entry_from_wire(fact, codec.load(codec.pack(entry)))) == repr(entry)


@pytest.mark.parametrize(
    ("stamp", "text"),
    [
        (Stamp(1_700_000_000_999, 0), "2023-11-14T22:13:20.999Z"),
        (Stamp(1_700_000_000_007, 2), "2023-11-14T22:13:20.007Z+2"),
        (Stamp(1 << 48, 1), f"{1 << 48} ms+1"),
    ],
)
def test_a_stamp_is_shown_in_utc(stamp: Stamp, text: str) -> None:
    assert time_of(stamp) == text
