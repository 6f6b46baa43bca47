"""Tests the changelog's queries for the leaks of older releases, on rows that Rucio has made."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did, opendata, rse

from tests.support.databases.prepared import single_instance
from tests.support.documentation import ROOT


def query_after(text):
    page = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    return page.partition(text)[2].partition("```sql")[2].partition("```")[0]


@pytest.mark.postgres
def test_the_query_finds_files_from_within_git_under_each_kind_of_name(request, tmp_path):
    leaked = ["run1/.git/annex/objects/a.nii.gz", "v1--.git--annex--a.nii.gz", "0123456789abcdef..git--a.nii.gz"]
    harmless = ["run1/.gitignore", "v1--.github--a.yml", "v1--code.git--a.nii.gz"]
    paths = {"hashed": "sub/.git/annex/a b.nii.gz", "harmless": "code.git/a b.nii.gz"}
    with single_instance(request, "postgresql", tmp_path) as atlas:
        atlas.add_scope("atlas")
        atlas.add_files("atlas", leaked + harmless)
        for name, path in paths.items():
            atlas.publish_dataset("atlas", name, files=1)
            with atlas.session() as session:
                document = {"_nsync": {"paths": {"0123456789abcdef.a_b.nii.gz": path}}}
                opendata.update_opendata_did(scope=InternalScope("atlas"), name=name, meta=document, session=session)
        with atlas.engine.connect() as connection:
            found = connection.exec_driver_sql(query_after("**Files from within `.git`.**")).scalars().all()
    assert sorted(found) == sorted(f"atlas:{name}" for name in [*leaked, "hashed"])


@pytest.mark.postgres
def test_the_query_lists_each_kind_and_nothing_harmless(request, tmp_path):
    query = query_after("### Finding leaks of 0.8.0")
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
