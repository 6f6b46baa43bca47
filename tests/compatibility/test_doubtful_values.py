"""Tests doubtful values beside release 0.8.0, which publishes them (R7.28)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import keys_of, record_of, set_meta, set_open_data, verdict
from tests.support.released import RELEASE_0_8, mixed, wait_for

pytestmark = [pytest.mark.postgres, pytest.mark.long]

D = Did("atlas", "d")


def test_an_upgrade_takes_nothing_back_and_a_released_member_is_complete_without_new_ones(
    postgres_server, rucio_on_postgres, tmp_path
):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (RELEASE_0_8, RELEASE_0_8)) as sites:
        atlas, cms = sites

        def problems():
            return sorted(
                {problem["code"] for problem in atlas.json("status")["problems"]} & {"doubtful", "missed-key"}
            )

        atlas.options["private_metadata"] = "Internal_Note"
        atlas.publish_dataset(*D.names, 1)
        old = {"contact": "ann@example.org", "internal_note": "old"}
        set_meta(atlas, D, old)
        atlas.serve(), cms.serve()
        wait_for(lambda: "d" in cms.names("atlas") and keys_of(cms, D) == old, *sites)

        atlas.upgrade()
        atlas.serve()
        wait_for(lambda: problems() == ["missed-key"], *sites)
        set_meta(atlas, Did("atlas", "d.f0"), {"contact": "bob@example.org"})
        set_open_data(atlas, D, meta={"title": "Muons", "internal_note": "new"})
        wait_for(lambda: record_of(cms, D)["meta"] == {"title": "Muons"}, *sites)
        wait_for(lambda: getattr(verdict(cms, D), "cause", None) == "", *sites)
        assert problems() == ["doubtful", "missed-key"]
        assert keys_of(cms, D) == old
        assert cms.query("SELECT name FROM did_meta") == [("d",)]
