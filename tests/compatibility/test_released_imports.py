"""Tests that the present code repeats an import of records that an earlier release has made."""

from __future__ import annotations

import json

import pytest
from rucio.core import rse

from tests.support.bridge import storage
from tests.support.databases.instances import everything
from tests.support.idle_nodes import wait_until_idle
from tests.support.released import RELEASE_0_7, RELEASE_0_8, mixed

pytestmark = [pytest.mark.postgres, pytest.mark.long, pytest.mark.timeout(900)]

TABLES = ("rses", "rse_protocols", "rse_attr_map", "dids", "contents", "replicas", "dids_opendata", "nsync_segment")


def record(recid, *uris, checksum="adler32:0a1b2c3d", **more):
    return {"recid": recid, "files": [{"uri": uri, "size": 7, "checksum": checksum, **more} for uri in uris]}


RECORDS = [
    record(1, "root://eos.example.org//eos/open/a", "http://eos.example.org/eos/open/a"),
    record(2, "root://eos.example.org//eos/open/cold", availability="on demand"),
    record(3, "root://tape.example.org//cold", availability="on demand"),
    record(4, "root://eos.example.org/eos/one-slash", "http://eos.example.org//eos/two;slashes"),
    record(5, "root://eos.example.org//bare", "http://eos.example.org/bare", checksum=None),
    *(record(n, f"root://s{n}.example.org//sha", checksum="sha256:aa") for n in (6, 7)),
    record(10, "root://disk.example.org//beside/b"),
]
FOLDERS = ("--rse=MORE", "--storage=root://eos.example.org//eos/more/", "--storage=http://www.example.org/more/")


def test_repeating_an_import_of_0_7_changes_and_signs_nothing(postgres_server, rucio_on_postgres, tmp_path):
    def imported(records, *options, codes=(0,)):
        (path := tmp_path / "records.json").write_text(json.dumps(records))
        words = ("import", "records", str(path), "--scope=atlas.open", "--publish", "--json", *options)
        return [outcome["result"] for outcome in json.loads(site.says(*words, codes=codes))["records"]]

    def rows():
        wait_until_idle(site)
        return {table: its_rows for table, its_rows in everything(site).items() if table in TABLES}

    more = [record(20, "root://eos.example.org//eos/more/m")]
    wrongly_joined = [record(n, f"root://s{n}.example.org//wrong", checksum=f"sha256:{n}") for n in (30, 31)]
    perhaps_joined = [record(n, f"root://s{n}.example.org//unknown", checksum=None) for n in (8, 9)]
    with mixed(postgres_server, rucio_on_postgres, tmp_path, [RELEASE_0_7]) as (site,):
        site.serve()
        storage.add_rse(site, storage.protocol("root", hostname="disk.example.org", port=1094, prefix="//site/"))
        assert {*imported(RECORDS + wrongly_joined + perhaps_joined), *imported(more, *FOLDERS)} == {"created"}
        with storage.changing(site, "MORE") as its:
            rse.add_protocol(parameter=storage.protocol("davs", 3), **its)
            data = {"impl": "rucio.rse.protocols.gfal.Default"}
            rse.update_protocols(scheme="root", hostname="eos.example.org", port=1094, data=data, **its)
        wait_until_idle(site)
        site.upgrade()
        site.serve()
        before = rows()
        assert site.query("SELECT 1 FROM nsync_did WHERE name = 'record-20'")

        assert {*imported(RECORDS), *imported(more, *FOLDERS)} == {"unchanged"}
        assert imported(wrongly_joined, codes=(4,)) == ["unchanged", "refused"]
        assert imported(perhaps_joined, codes=(4,)) == ["unchanged", "unchanged"]
        assert rows() == before


def test_the_upgrade_from_0_8_leaves_only_hashes_and_imports_still_spare_local_edits(
    postgres_server, rucio_on_postgres, tmp_path
):
    def imported(contact):
        titles = {1: "edited here", 2: "plain", 3: "large \u00e4 " * 10_000}
        records = [
            {**record(n, f"root://eos.example.org//eos/open/{n}"), "title": title, "contact": contact}
            for n, title in titles.items()
        ]
        (path := tmp_path / "records.json").write_text(json.dumps(records))
        words = ("import", "records", str(path), "--scope=atlas.open", "--publish", "--json")
        return [outcome["result"] for outcome in json.loads(site.says(*words, codes=(0, 4)))["records"]]

    def parts():
        return b"".join(stated for (stated,) in site.query("SELECT stated FROM nsync_imported_part"))

    with mixed(postgres_server, rucio_on_postgres, tmp_path, [RELEASE_0_8]) as (site,):
        site.serve()
        wait_until_idle(site)
        assert imported("zq7person") == ["created"] * 3
        site.edit("""UPDATE dids_opendata_meta SET meta = meta || '{"contact": "gone"}' WHERE name = 'record-1'""")
        assert parts().count(b"zq7person") == 3
        site.upgrade()
        converted = parts()
        assert b"zq7person" not in converted

        assert imported("zq7person") == ["unchanged"] * 3
        assert parts() == converted
        assert imported("desk") == ["unchanged", "changed", "changed"]
        contacts = site.query("SELECT meta ->> 'contact' FROM dids_opendata_meta ORDER BY name")
        assert contacts == [("gone",), ("desk",), ("desk",)]
