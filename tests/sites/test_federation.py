"""Tests what nsync is for, between two sites as production has them."""

from __future__ import annotations

from tests.sites.site import wait_for


def test_data_go_both_ways_and_the_stock_client_downloads_them(sites, tmp_path):
    for home, other in (sites, sites[::-1]):
        (tmp_path / f"{home.name}.txt").write_text(f"of {home.name}")
        did = f"{home.scope}:both-ways"
        home.user("prod", "rucio", "did", "add", "--type", "dataset", did)
        home.user("prod", "nsync", "upload", "--rse", "DISK", did, str(tmp_path / f"{home.name}.txt"))
        home.user("prod", "rucio", "did", "update", "--close", did)
        home.user("prod", "rucio", "opendata", "did", "add", did)
        home.user("prod", "rucio", "opendata", "did", "update", did, "--state", "public")
        wait_for(lambda: "both-ways" in other.names(home.scope), *sites)  # noqa: B023
        other.user("alice", "rucio", "download", did, "--dir", str(tmp_path / "got"))
        assert (tmp_path / "got" / "both-ways" / f"{home.name}.txt").read_text() == f"of {home.name}"
        assert did in other.user("alice", "nsync", "query", did, "--instance", home.name)
    for site in sites:
        assert "rolled back" not in site.planned.log("node").read_text()
        assert "prepared statement" not in site.planned.log("apache").read_text()
