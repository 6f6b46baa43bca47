"""Tests what nsync is for, between two sites as production has them."""

from __future__ import annotations

import json
import subprocess
import sys
from urllib.parse import urlencode

from rucio.common.types import InternalScope
from rucio.core import replica, rse

from nsync.testbed.instance import reader_environment
from nsync.testbed.site import disk_protocol
from tests.support.databases.instances import ROOT
from tests.support.idle_nodes import wait_until_idle
from tests.support.testbeds import succeed
from tests.system.sites.servers import PROCESSES
from tests.system.sites.site import NSYNC, OWNER, configure, url, wait_for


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
    # Not from a warm process: aiohttp reads SSL_CERT_FILE when it is imported.
    doctor = subprocess.run([*NSYNC, "doctor", "--verbose"], env=sites[0].environment(), capture_output=True, text=True)
    for check in ("users of other instances", "public routes", "readers"):
        assert f"ok      {check}" in doctor.stdout


CMS = "/DoubleMu/Run2012B-v1/AOD"


def test_a_dataset_of_cms_becomes_public_under_its_own_name(sites, tmp_path):
    ska, dune = sites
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
    ska.user("prod", "rucio", "opendata", "did", "update", did, "--doi", "10.5072/ska.1")
    wait_for(lambda: dune.query("SELECT 1 FROM dids_opendata_doi"), ska, dune)
    dune.user("alice", "nsync", "download", "--doi", "10.5072/SKA.1", "--dir", str(tmp_path / "got"))
    assert (tmp_path / "got" / CMS[1:] / "muons.txt").read_text() == "muons"


def test_a_reader_gets_public_data_through_apache_and_its_cache(sites, tmp_path):
    ska, dune = sites
    name = "/Muon/Run2012C-v1/AOD"
    ska.publish_dataset(ska.scope, name, files=2, doi="10.5072/ska.read")
    ska.add_did(ska.scope, "draft")
    ska.add_open_data(ska.scope, "draft")
    wait_for(lambda: name in dune.names(ska.scope), *sites)
    wait_until_idle(*sites)
    path = f"/nsync/public/record?{urlencode({'scope': ska.scope, 'name': name})}"
    first, again = dune.get(path), dune.get(path)
    assert (first.json()["length"], first.json()["home"]) == (2, "ska")
    assert again.content == first.content
    assert "Age" in again.headers, "mod_cache has answered"
    assert ska.get(f"/nsync/public/record?scope={ska.scope}&name=draft").status_code == 404
    assert dune.get("/nsync/public/").headers["Content-Type"].startswith("text/html")
    reader = reader_environment(dune.planned, tmp_path)
    reader.update(NSYNC_FROM=dune.rucio_url, REQUESTS_CA_BUNDLE=str(dune.tls.authority))
    found = json.loads(succeed(reader, *NSYNC, "query", "--doi", "doi:10.5072/SKA.READ", "--json"))
    assert [one["name"] for one in found["dids"]] == [name]


def addresses(site, scope: str, name: str) -> tuple[set[str], bool]:
    """Returns the addresses in the public listing of a DID, and whether it came from the cache."""
    answer = site.get(f"/opendata/public/dids/{scope}/{name}?files=1").json()
    return {uri for file in answer["files"] for uri in file["uris"]}, answer["files_summary"]["request_cache_hit"]


def add_lent_replica(site, name: str, prefix: str) -> None:
    with site.session() as session:
        made = rse.add_rse(prefix.strip("/").upper(), session=session)
        rse.add_protocol(made, disk_protocol(prefix), session=session)
        rse.add_rse_attribute(made, "OpenData", True, session=session)
        replica.add_replica(made, InternalScope(site.scope), name, 10, ROOT, adler32="00000001", session=session)


def test_the_public_listing_has_new_addresses_at_once_and_is_still_cached(sites):
    ska, dune = sites
    ska.publish_dataset(ska.scope, "listed", files=1)
    wait_for(lambda: "listed" in dune.names(ska.scope), *sites)
    wait_for(lambda: all(addresses(dune, ska.scope, "listed")[1] for _ in range(2 * PROCESSES)), *sites)
    assert len(addresses(dune, ska.scope, "listed")[0]) == 1
    add_lent_replica(ska, "listed.f0", "/second/")
    wait_for(lambda: len(dune.query("SELECT 1 FROM replicas WHERE name = 'listed.f0'")) == 2, *sites)
    assert len(addresses(dune, ska.scope, "listed")[0]) == len(addresses(ska, ska.scope, "listed")[0]) == 2
    ska.edit("UPDATE rse_protocols SET prefix = '/moved/', updated_at = now() WHERE prefix = '/second/'")
    wait_for(lambda: dune.query("SELECT 1 FROM rse_protocols WHERE prefix = '/moved/'"), *sites)
    assert any("/moved/" in one for one in addresses(dune, ska.scope, "listed")[0])
    ska.delete_replicas(ska.scope, ["listed.f0"])
    wait_for(lambda: len(dune.query("SELECT 1 FROM replicas WHERE name = 'listed.f0'")) == 1, *sites)
    assert len(addresses(dune, ska.scope, "listed")[0]) == 1


LISTING = """
import sys
from rucio.common.types import InternalScope
from rucio.core.opendata import get_opendata_did_files
from rucio.db.sqla.session import get_session
for line in sys.stdin:
    with get_session()() as session:
        found = get_opendata_did_files(scope=InternalScope("ska.open"), name="own", use_cache=True, session=session)
    print(len(found["files"][0]["uris"]), flush=True)
"""


def test_the_node_clears_a_memcached_that_it_shares_with_a_server_without_nsync(new_site, cache):
    site = new_site("ska")
    direct = url(site.server, site.database, OWNER)
    configure(site.config, cache={"url": cache()}, database={"default": direct})
    site.publish_dataset(site.scope, "own", files=1)
    site.says("init", *site.description())
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", LISTING], env=site.environment(), **pipes) as server:

        def listed() -> int:
            server.stdin.write("\n")
            return int(server.stdout.readline())

        assert listed() == 1
        add_lent_replica(site, "own.f0", "/second/")
        assert listed() == 1, "Rucio has cached it"
        subprocess.run([*NSYNC, "serve", "--run-once"], env=site.environment(), check=True, capture_output=True)
        assert listed() == 2
