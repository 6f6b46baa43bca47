"""Tests the import from servers with the policy package of ATLAS, and with the rules of CMS."""

from __future__ import annotations

import configparser
import os
import sys
from contextlib import contextmanager

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.testbed.layout import LOOPBACK, free_ports
from nsync.testbed.policies.server import NO_DECODE
from tests.support import cli
from tests.support.bridge.remote import protocol
from tests.support.nodes import Process

CMS_RSE, CONTAINER = "T3_CH_CERN_OpenData", "/DoubleMuon/Run2016G-v1.2/NANOAOD"
BLOCK, FILES = f"{CONTAINER}#0a-1b", [f"/store/data/Run2016G/{number}.root" for number in range(3)]
MERGED = "def pre_request(worker, request):\n    request.path = request.path.replace('/%2F', '/')"
"""Lets gunicorn act as a web server that decodes slashes, and merges doubled ones."""


@contextmanager
def serving(site, package, home, slashes=NO_DECODE):
    """Serves the source with a policy package. Rucio loads that once, so it takes a process."""
    # An import reads all drafts, and the policy cannot read the names that earlier tests left.
    with site.source.engine.begin() as connection:
        connection.exec_driver_sql("TRUNCATE dids_opendata CASCADE")
    config = configparser.ConfigParser(interpolation=None)
    config.read(os.environ["RUCIO_CONFIG"])
    config["database"]["default"] = site.source.engine.url.render_as_string(hide_password=False).replace("%", "%%")
    config["policy"] = {"package": package}
    with (home / "rucio.cfg").open("w") as file:
        config.write(file)
    (home / "server.py").write_text(f"{slashes}\naccesslog = '-'\n")
    address = f"{LOOPBACK}:{free_ports(1)[0]}"
    command = [sys.executable, "-m", "gunicorn", "-c", str(home / "server.py"), "-b", address, "--timeout", "0"]
    command.append("rucio.web.rest.flaskapi.v1.main:application")
    environment = {**os.environ, "RUCIO_CONFIG": str(home / "rucio.cfg"), "HOME": str(home)}
    process = Process(command, home / "server.log", environment, f"http://{address}", False)
    try:
        process.wait_for_ping()
        yield site._replace(url=f"http://{address}")
    finally:
        if process.running():
            process.stop()


@pytest.mark.long
def test_a_container_of_cms_is_imported_with_its_block_and_files(site, tmp_path):
    cms = site._replace(scope="cms")
    site.source.add_scope("cms")
    site.add_rse(CMS_RSE, protocol("root", "xrootd", "//eos/open", 1), lfn2pfn_algorithm="identity")
    cms.add_replicas(FILES, CMS_RSE)
    site.source.add_did("cms", BLOCK)
    site.source.attach("cms", BLOCK, [("cms", name) for name in FILES])
    cms.close(BLOCK, None)
    site.source.add_did("cms", CONTAINER, DIDType.CONTAINER)
    site.source.attach("cms", CONTAINER, [("cms", BLOCK)])
    cms.add_rule(CONTAINER, CMS_RSE)
    options = ["--select", "rse", "--rse", CMS_RSE, "--rename", f"cms={site.scope}", "--metadata", "all", "--publish"]
    capitals = f"{CMS_RSE}={CMS_RSE.upper()}"

    with serving(cms, "nsync.testbed.policies.cms", tmp_path) as strict:
        assert f"give --rename {capitals}" in cli.run(*strict.arguments(*options)).stderr
        assert strict.results(*options, "--rename", capitals) == {CONTAINER: "created", BLOCK: "created"}

    assert site.at_peer() == {CONTAINER, BLOCK, *FILES}
    assert len(site.addresses(site.peer, CONTAINER, "*", "root")) == len(FILES)
    assert "plugin=DID_COLUMN" not in (tmp_path / "server.log").read_text(), "no DID has taken a request of its own"


@pytest.mark.long
def test_a_server_that_decodes_the_slashes_of_cms_is_read_without_states(site, tmp_path):
    cms = site._replace(scope="group.open")
    site.source.add_scope(cms.scope)
    cms.dataset(BLOCK, 0, None)
    options = ["--select", "scope", "--rse", site.rse, "--rename", f"{cms.scope}={site.scope}"]
    with serving(cms, "nsync.testbed.policies.cms", tmp_path, MERGED) as strict:
        assert "give --no-states" in str(strict.run(*options, code=4)["dids"])
        assert strict.results(*options, "--no-states") == {BLOCK: "created"}


@pytest.mark.long
def test_a_scope_of_atlas_is_imported_with_names_that_its_schema_allows_only_for_reading(site, tmp_path):
    names = ["mc20_13TeV.361107.Zmumu.deriv.DAOD_PHYSLITE.e3601_tid1_00", "mc12.mass=125"]
    for name in names:
        site.dataset(name, 2, None)
    site.container("release", *names, state=None)
    with serving(site, "atlas_rucio_policy_package", tmp_path) as strict:
        results = strict.results("--select", "scope", "--metadata", "all", "--publish")
    assert results == dict.fromkeys([*names, "release"], "created")
    assert len(site.at_peer()) == 7
