"""Tests that a site vouches only for the hosts which a member's RSE had at that time (R9.6)."""

from __future__ import annotations

import pytest
from rucio.core import rse

from tests.support.bridge import storage
from tests.support.databases.instances import settle


@pytest.mark.parametrize(("decided", "afterwards"), [(True, None), (False, False)])
def test_a_new_host_of_a_member_ends_the_vouching_and_keeps_a_refusal(sqlite_pair, decided, afterwards):
    atlas, cms = sqlite_pair

    def vouched_with(protocol):
        with storage.changing(atlas) as its:
            rse.add_protocol(parameter=protocol, **its)
        settle([atlas, cms])
        with storage.changing(cms, "ATLAS_SE") as its:
            assert protocol["scheme"] in {written["scheme"] for written in rse.get_rse_protocols(**its)["protocols"]}
            return rse.list_rse_attributes(**its).get("nsync_vouched")

    atlas.publish_dataset("atlas", "d")
    storage.add_rse(atlas, storage.protocol("davs"))
    storage.copy(atlas)
    settle([atlas, cms])
    storage.set_attribute(cms, "nsync_vouched", decided, "ATLAS_SE")
    assert vouched_with(storage.protocol("root", 2, port=1094, hostname="SE.atlas.invalid")) is decided
    assert vouched_with(storage.protocol("https", 3, hostname="other.invalid")) is afterwards
