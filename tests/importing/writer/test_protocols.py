"""Tests that the RSE of another Rucio follows its source, and keeps what an operator has done."""

from __future__ import annotations

from typing import Any

import pytest
from rucio.core import rse

from nsync.core.namespace.storage import StorageProtocol
from nsync.importing.writer.items import ImportedRse
from tests.support.bridge.importing import HTTPS, ImportSite
from tests.support.bridge.storage import changing, protocol, set_attribute

GFAL = "rucio.rse.protocols.gfal.Default"


def at(host: str, **values: Any) -> StorageProtocol:
    return HTTPS._replace(hostname=f"{host}.invalid", **values)


def imported(site: ImportSite, name: str, *protocols: StorageProtocol) -> dict[str, Any]:
    """Imports an RSE. Returns its protocols as Rucio has them, by their hosts."""
    site.importer().storage([ImportedRse(name, protocols)])
    with changing(site.home, name) as its:
        return {one["hostname"].removesuffix(".invalid"): one for one in rse.get_rse_protocols(**its)["protocols"]}


def edit(site: ImportSite, name: str, host: str, **data: Any) -> None:
    with changing(site.home, name) as its:
        rse.update_protocols(scheme="https", hostname=f"{host}.invalid", port=443, data=data, **its)


def test_a_protocol_follows_the_source_in_all_that_was_not_done_by_hand(site: ImportSite) -> None:
    imported(site, "MOVING", *map(at, ("changed", "deleted", "dropped", "kept")))
    edit(site, "MOVING", "changed", impl=GFAL, domains={"wan": {"write": 1}}, extended_attributes={"space_token": "T"})
    edit(site, "MOVING", "kept", domains={"lan": {"read": 1}})
    with changing(site.home, "MOVING") as its:
        rse.del_protocols(scheme="https", hostname="deleted.invalid", port=443, **its)
        rse.add_protocol(parameter=protocol("davs", 2, hostname="added.invalid"), **its)
    before = imported(site, "MOVING", *map(at, ("changed", "deleted", "dropped", "kept")))
    assert (before["changed"]["impl"], before["changed"]["domains"]["wan"]["write"]) == (GFAL, 1)

    for _ in range(2):
        after = imported(site, "MOVING", at("changed", prefix="/new/"), at("deleted"), at("new"))
        assert after.keys() == {"added", "changed", "kept", "new"}
        assert after["changed"] == {**before["changed"], "prefix": "/new/"}
        assert (after["added"], after["kept"]) == (before["added"], before["kept"])
    (warning,) = site.importer().rse_warnings(["MOVING"])
    assert "added.invalid:443/data/ is added; https://changed.invalid:443/new/ has another impl; " in warning
    assert "deleted.invalid:443/eos/ is deleted" in warning


def test_without_a_record_of_what_was_stated_only_rows_that_nobody_updated_follow(site: ImportSite) -> None:
    imported(site, "OLDER", at("old1"), at("old2"), at("old3"))
    site.home.edit("DELETE FROM nsync_kept WHERE name = 'protocols of imported RSEs'")
    site.home.edit(
        "UPDATE rse_protocols SET prefix = '/mine/', updated_at = created_at + interval '1 minute'"
        " WHERE hostname = 'old2.invalid'"
    )
    after = imported(site, "OLDER", at("old1", prefix="/new/"), at("old2"))
    assert {host: one["prefix"] for host, one in after.items()} == {"old1": "/new/", "old2": "/mine/", "old3": "/eos/"}


def test_an_overlap_of_another_rucios_rse_is_only_a_warning(site: ImportSite) -> None:
    imported(site, "OUTER", at("nested"))
    assert imported(site, "INNER", at("nested", prefix="/eos/inner/")).keys() == {"nested"}
    (warning,) = site.importer().rse_warnings(["INNER", "OUTER"])
    assert "/eos/inner/ of the RSE INNER overlaps https://nested.invalid:443/eos/ of OUTER" in warning


def test_the_attributes_of_nsync_are_never_copied_and_never_lost(site: ImportSite) -> None:
    imported(site, "MARKED", at("marked"))
    set_attribute(site.home, "nsync_mine", True, "MARKED")
    stated = (("istape", "True"), ("nsync_mine", "False"), ("nsync_origin", "cms"), ("nsync_theirs", "True"))
    site.importer().storage([ImportedRse("MARKED", (at("marked", prefix="/new/"),), stated)])
    with changing(site.home, "MARKED") as its:
        attributes = rse.list_rse_attributes(**its)
    assert attributes["istape"] is True
    assert {key: value for key, value in attributes.items() if key.startswith("nsync_")} == {
        "nsync_foreign": True,
        "nsync_mine": True,
        "nsync_source": "import portal",
    }


def test_a_new_host_ends_the_vouching(site: ImportSite, caplog: pytest.LogCaptureFixture) -> None:
    def vouched_with(*protocols: StorageProtocol) -> Any:
        imported(site, "TRUSTED", *protocols)
        with changing(site.home, "TRUSTED") as its:
            return rse.list_rse_attributes(**its).get("nsync_vouched")

    vouched_with(at("one"), at("two"))
    set_attribute(site.home, "nsync_vouched", True, "TRUSTED")
    assert vouched_with(at("one", prefix="/moved/"), at("one", port=8443)) is True
    assert vouched_with(at("one"), at("three")) is None
    assert "TRUSTED has the new host three.invalid" in caplog.text
