"""Tests the sums of a public collection against "Inventories" in docs/developer/protocol.md."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from hashlib import blake2b
from typing import Any

import msgpack
import pytest

from nsync.core.catalogue.entries import DidEntry, ScopeEntry
from nsync.core.catalogue.inventory import InventorySum, added, compared_values, inventory_author, is_compared
from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import Identity, Inventory
from tests.support.fixed_keys import CHARTER
from tests.support.stores.memory_federation import did, exists, is_in

pytestmark = pytest.mark.quick


DATASET = DidEntry(Identity(fields.DATASET), "atlas", True, fields.PUBLIC, None)
PARTS = [
    (None, did("c1"), exists("c1").value, {"opendata": "PUBLIC", "doi": "10.5072/ATLAS.1"}),
    (is_in("c1", "d1"), did("d1"), exists("d1").value, {}),
    (is_in("c1", "c2"), did("c2"), exists("c2").value, {}),
    *((is_in("d1", f"f{n}"), did(f"f{n}"), exists("f", size=n).value, {"events": n}) for n in range(7)),
]


def sum_of(parts: Iterable[Any]) -> Inventory:
    total = InventorySum()
    for part in parts:
        total.add(*part)
    return total.inventory()


def digests(values: Iterable[Any]) -> bytes:
    numbers = [int(blake2b(msgpack.packb(value), digest_size=16).hexdigest(), 16) for value in values]
    assert sum(numbers) > 2**128, "the sum overflows"
    return (sum(numbers) % 2**128).to_bytes(16, "big")


def test_an_inventory_is_what_the_protocol_says() -> None:
    assert sum_of([]) == Inventory(0, bytes(16), bytes(16))
    assert sum_of(PARTS) == Inventory(
        7,
        digests((link, identity) for link, _, identity, _ in PARTS if link),
        digests((key, sorted(values.items())) for _, key, _, values in PARTS if values),
    )


def test_the_sums_of_parts_add_up_to_the_whole() -> None:
    for cut in range(len(PARTS)):
        assert added([sum_of(PARTS[cut:]), sum_of(PARTS[:cut])]) == sum_of(PARTS)


def test_only_public_collections_are_compared() -> None:
    assert is_compared(DATASET._replace(opendata=codec.load(codec.pack(fields.PUBLIC))))  # as it comes from a peer
    others = [
        DATASET._replace(opendata=fields.SUSPENDED),
        DATASET._replace(opendata=None),
        DATASET._replace(closed=None),
    ]
    assert not any(map(is_compared, [*others, ScopeEntry("atlas"), None]))


def test_whether_a_did_is_closed_is_not_compared() -> None:
    assert compared_values(DATASET) == {"opendata": fields.PUBLIC}
    assert compared_values(DATASET._replace(opendata=None)) == {}
    assert compared_values(DATASET._replace(opendata=None, meta=(("project", "mc"),))) == {"project": "mc"}


def test_the_instance_that_made_a_collection_states_its_inventory_or_else_the_first_of_the_home() -> None:
    atlas, cms = CHARTER.organisation("atlas"), CHARTER.organisation("cms")
    second = replace(CHARTER.by_name("belle2"), name="atlas-b")
    charter = replace(CHARTER, organisations=(replace(atlas, instances=(second, *atlas.instances)), cms))
    for origin, keeper in (("atlas-b", "atlas-b"), ("atlas", "atlas"), ("cms", "atlas")):
        assert inventory_author(charter, did("d1"), DATASET._replace(origin=origin)) == keeper
    assert inventory_author(charter, did("d1", "nobody"), DATASET) is None
