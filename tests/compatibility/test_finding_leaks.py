"""Tests the changelog's query for the leaks of 0.8.0, on rows that Rucio has made."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did, opendata, rse

from tests.support.databases.prepared import single_instance
from tests.support.documentation import ROOT


@pytest.mark.postgres
def test_the_query_lists_each_kind_and_nothing_harmless(request, tmp_path):
    page = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    query = page.partition("### Finding leaks of 0.8.0")[2].partition("```sql")[2].partition("```")[0]
    scope = InternalScope("atlas")

    with single_instance(request, "postgresql", tmp_path) as atlas:

        def findings():
            with atlas.engine.connect() as connection:
                return set(map(tuple, connection.exec_driver_sql(query)))

        atlas.add_scope("atlas")
        for name in ("mail", "home", "early", "harmless"):
            atlas.publish_dataset("atlas", name, files=1)
        assert findings() == set()

        with atlas.session() as session:
            did.set_metadata(scope, "mail", "contact", "jane.doe@example.org", session=session)
            did.set_metadata(scope, "home", "project", "/home/jane/work", session=session)
            did.set_metadata(scope, "harmless", "beam", "pp@13TeV", session=session)
            opendata.update_opendata_did(scope=scope, name="early", meta={"embargo": "2099-01-01"}, session=session)
            disk = rse.add_rse("ODD_DISK", session=session)
            rse.add_rse_attribute(disk, "nsync_vouched", True, session=session)
            protocol = {"scheme": "https", "hostname": "odd.example.org", "port": 443, "prefix": "/", "impl": "mock"}
            rse.add_protocol(disk, {**protocol, "domains": {"wan": {"read": 0}}}, session=session)
        assert findings() == {
            ("personal value", "atlas:mail"),
            ("personal value", "atlas:home"),
            ("embargo", "atlas:early"),
            ("vouched host", "ODD_DISK odd.example.org"),
            ("priority 0", "ODD_DISK odd.example.org"),
        }
