"""Tests that readers get the addresses of Rucio's own `list_replicas`, with few statements."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from rucio.rse import rsemanager
from sqlalchemy import event

from nsync.core.namespace.keys import Did
from nsync.web.public import access, files
from nsync.web.public.rses import PfnMaker
from tests.support.bridge import storage
from tests.support.bridge.storage import CLASSES, protocol
from tests.support.databases.instances import settle
from tests.support.scenarios.daemons import as_rucio
from tests.support.web.guest_server import serving

RSES = {
    "each class": ([protocol(scheme, number % 3 + 1) for number, scheme in enumerate(CLASSES)], {}),
    "priorities": ([protocol("root", 2), protocol("davs", 0), protocol("https", None, lan=1)], {}),
    "one scheme twice": ([protocol("davs", 1), protocol("root", 2), protocol("davs", 3, port=444)], {}),
    "only the LAN": ([protocol("davs", None, lan=1)], {}),
    "missing class": ([protocol("davs", impl="missing.Default"), protocol("root", 2)], {}),
    "own algorithm": ([protocol("davs", extended_attributes={"tfc": "pnfs"})], {"lfn2pfn_algorithm": "by_protocol"}),
    "unknown algorithm": ([protocol("davs")], {"lfn2pfn_algorithm": "unknown"}),
    **{f"multirange {value}": ([protocol("davs")], {"simulate_multirange": value}) for value in ("4", "0", "-2", "x")},
}


def rucios(at, names):
    listed = storage.addresses(at, dict.fromkeys(names), schemes=list(CLASSES))
    return {file: [pfn for pfn, *_ in pfns] for file, (_, pfns) in listed.items()}


@pytest.mark.parametrize(("protocols", "attributes"), RSES.values(), ids=RSES)
def test_the_addresses_at_an_rse_are_those_of_rucio(sqlite_pair, protocols, attributes):
    atlas = sqlite_pair[0]
    atlas.publish_dataset("atlas", "d")
    for rse, is_deterministic in {"SE": True, "SE2": False}.items():
        storage.add_rse(atlas, *protocols, name=rse, deterministic=is_deterministic)
        for key, value in attributes.items():
            storage.set_attribute(atlas, key, value, rse)
        storage.copy(atlas, ["d.f0"], rse)
        storage.copy(atlas, ["d.f1"], rse, f"/{rse}")
        expected = rucios(atlas, [rse])
        with as_rucio(atlas), patch.object(rsemanager.random, "shuffle"), storage.changing(atlas, rse) as its:
            maker = PfnMaker(**its)
            for file, path in {"d.f0": None, "d.f1": f"/{rse}/d.f1"}.items():
                assert [pfn for _, pfn in sorted(maker.of(Did("atlas", file), path))] == expected[file]
        atlas.edit("DELETE FROM replicas")


def test_a_page_has_the_order_of_rucio_and_no_statement_for_each_file(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d", files=8)
    for rse, best in {"SE": 2, "SE2": 1}.items():
        doors = (protocol("root", best, prefix=f"/{rse}/"), protocol("davs", 3, prefix=f"/{rse}/"))
        storage.add_rse(atlas, *doors, name=rse)
        storage.copy(atlas, [f"d.f{number}" for number in range(8)], rse)
    settle([atlas, cms])

    def page(limit):
        sent = []
        with serving(cms), access.viewing() as view:
            event.listen(view.session.connection(), "before_cursor_execute", lambda *call: sent.append(call[2]))
            listed = files.page(view, "atlas", "d", limit=limit)["files"]
        return {file["name"]: [replica["pfn"] for replica in file["replicas"]] for file in listed}, sent

    (_, for_one), (listed, for_all) = page(1), page(8)
    assert listed == rucios(cms, ["ATLAS_SE", "ATLAS_SE2"])
    assert len(for_all) <= len(for_one)
    assert not any("TEMPORARY" in statement for statement in for_all)
