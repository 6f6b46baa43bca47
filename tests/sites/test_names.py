"""Tests that every name works under Apache, also between two sites that decode paths differently.

ska has the DIDs, and dune may read them by a grant.
"""

from __future__ import annotations

import json

import pytest

from tests.sites.site import wait_for
from tests.support import odd_names
from tests.support.odd_names import asked

pytestmark = pytest.mark.timeout(900)

CMS = "/DoubleMu/Run2012B-v1/AOD"


@pytest.fixture(scope="module")
def filled(sites):
    ska = sites[0]
    odd_names.fill(ska, ska.scope)
    ska.says("grant", "add", "dune", ska.scope, "read")
    return sites


def test_a_dataset_of_cms_becomes_public_under_its_own_name(filled, tmp_path):
    ska, dune = filled
    did, path = f"{ska.scope}:{CMS}", tmp_path / "muons.txt"
    path.write_text("muons")
    ska.user("prod", "rucio", "did", "add", "--type", "dataset", did)
    ska.user("prod", "nsync", "upload", "--rse", "DISK", did, str(path))
    ska.user("prod", "rucio", "did", "update", "--close", did)
    ska.user("prod", "rucio", "opendata", "did", "add", did)
    ska.user("prod", "rucio", "opendata", "did", "update", did, "--state", "public")
    wait_for(lambda: CMS in dune.names(ska.scope), ska, dune)
    found = dune.user("alice", "nsync", "query", did, "--show", "files", "--instance", "all", "--json")
    assert [(one["name"], {*one["instances"]}) for one in json.loads(found)["dids"]] == [(path.name, {"ska", "dune"})]
    dune.user("alice", "nsync", "download", did, "--dir", str(tmp_path / "got"))
    assert (tmp_path / "got" / CMS[1:] / "muons.txt").read_text() == "muons"


@pytest.mark.long
@pytest.mark.parametrize(("at_ska", "at_dune"), [("NoDecode", "On"), ("On", "NoDecode")])
def test_own_users_guests_and_other_instances_ask_about_every_name(filled, at_ska, at_dune):
    ska, dune = filled
    for site, slashes in ((ska, at_ska), (dune, at_dune)):
        site.start_apache(slashes)
        assert site.get("/ping").ok
    alice = dune.user_environment("alice")
    guest = {**alice, **json.loads(dune.user("alice", "nsync", "login", "ska", "--json"))}
    assert asked(ska.user_environment("alice"), "by_nsync", ska.scope) == {}
    assert asked(alice, "by_nsync", ska.scope, "ska") == {}
    assert asked(guest, "by_stock_client", ska.scope) == {}
