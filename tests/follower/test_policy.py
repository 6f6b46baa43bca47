"""Tests the follower in a VO with the naming rules of CMS, before and after the change that the
manual asks for. Rucio's own server and client judge."""

from __future__ import annotations

import os
import re

import pytest

import nsync
from nsync import Namespace
from nsync.store import followed
from tests.support.fixed_keys import CHARTER, KEYS, learn_documents
from tests.support.follower.plain_rucio import ROOT, PlainRucio
from tests.support.follower.site import note_node, public

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

RULES_OF_CMS = """
from nsync.testbed.policies.cms.schema import *
{changes}
_READ = {{"type": "object", "properties": {{"name": R_NAME}}}}
SCHEMAS.update(r_name=R_NAME, r_did=_READ, r_dids={{"type": "array", "items": _READ}}, rse=RSE)
"""


@pytest.mark.long
def test_a_vo_with_the_rules_of_cms_receives_after_the_change_of_the_manual(postgres_server, tmp_path):
    (package := tmp_path / "cms_policy").mkdir()
    (package / "__init__.py").write_text("")
    (package / "permission.py").write_text("from rucio.core.permission.generic_multi_vo import *")
    (package / "schema.py").write_text(RULES_OF_CMS.format(changes=""))
    with (
        postgres_server.database() as url,
        postgres_server.database() as empty,
        Namespace.open(url, CHARTER, KEYS["atlas"]) as sidecar,
    ):
        sidecar.publish(nsync.rse("DISK", "root://atlas.example.org:1094//open/"), public("a"))
        learn_documents(sidecar.log.engine)
        followed.note(sidecar.log.engine, "cms")
        site = PlainRucio(tmp_path / "site", empty, "cms")
        site.environment["PYTHONPATH"] = os.pathsep.join([str(tmp_path), str(ROOT / "src")])
        site.write("rucio.cfg", policy={"package-cms": "cms_policy"})
        site.follows(url)
        with site.running():
            site.ask("build", "cms")
            assert site.ask("follow", 100) == 4
        assert re.findall(r"^  (\w+ \S+): .*\[bad-name]", site.log(), re.M) == [
            "did atlas.open:a",
            "did atlas.open:a.000",
            "did atlas.open:a.001",
            "rse atlas:DISK",
        ]

        changes = re.search("```python\n(.*?)```", (ROOT / "docs/reference/follower.md").read_text(), re.S)[1]
        (package / "schema.py").write_text(RULES_OF_CMS.format(changes=changes))
        with site.running():
            site.ask("serve", site.port)
            note_node(sidecar.log.engine)
            assert site.ask("follow", 100) == 0
            dataset = {"scope": "atlas.open", "name": "a"}
            assert site.client("get_opendata_did", **dataset)["state"] == "PUBLIC"
            assert [list(file["rses"]) for file in site.client("list_replicas", [dataset])] == [["ATLAS_DISK"]] * 2
            assert re.match(re.search('REGEXP = r"(.*)"', changes)[1], "/cms/store/a").groups() == ("cms", "/store/a")
            site.client("add_rse", "T2_CH_CERN")
            site.client("set_local_account_limit", "root", "T2_CH_CERN", 100)
            assert len(site.client("add_replication_rule", [dataset], 1, "T2_CH_CERN")) == 1
