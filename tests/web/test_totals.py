"""Tests the totals and the listings of many records against the files that the test has put in."""

from __future__ import annotations

import json

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.client import DataIncomplete, Reader
from nsync.client.reader import public
from nsync.client.reader.backlog import Backlog
from nsync.client.reader.requesting import Requester
from nsync.core.namespace.keys import Did
from nsync.errors import TransportError
from nsync.web.public import files, totals
from tests.support import cli
from tests.support.bridge.curating import set_open_data, settle_and_compare
from tests.support.bridge.foreign_links import container, make_public
from tests.support.databases.instances import settle
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
SIZES = {f"f{number}": 10**number for number in range(6)}
DATASETS = {"a.secret": ["f0", "f1"], "inner": ["f0", "f4"], "x.one": ["f0", "f1", "f2"], "y.one": ["f1", "f2", "f3"]}
RECORDS = {"x.one": DATASETS["x.one"], "y.one": DATASETS["y.one"], "y.all": ["f0", "f1", "f2", "f4"]}
RECORDS.update(f3=["f3"], f5=["f5"])


@pytest.fixture
def members(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    atlas = pair[0]
    for name, size in SIZES.items():
        atlas.add_files(SCOPE, [name], size=size)
    for name, content in {**DATASETS, "y.all": ["inner", "x.one"]}.items():
        atlas.add_did(SCOPE, name, DIDType.DATASET if name in DATASETS else DIDType.CONTAINER)
        atlas.attach(SCOPE, name, [(SCOPE, child) for child in content])
        atlas.set_open(SCOPE, name, False)
    for name in (*RECORDS, "a.secret"):
        atlas.add_open_data(SCOPE, name)
        set_open_data(atlas, Did(SCOPE, name), state=OpenDataDIDState.PUBLIC)
    settle(pair)
    set_open_data(atlas, Did(SCOPE, "a.secret"), state=OpenDataDIDState.SUSPENDED)
    settle(pair)
    return pair


def test_each_file_counts_once_however_the_requests_are_cut(members, monkeypatch):
    monkeypatch.setattr(files, "page_from", None)
    with serving(members[1]) as server, listening() as url, Reader(url) as reader:
        for dids_max, answer_s_max in ((100, 60), (2, 0)):
            monkeypatch.setattr(public, "DIDS_MAX", dids_max)
            monkeypatch.setattr(totals, "ANSWER_S_MAX", answer_s_max)
            for start in ("", "y.", "f", "none"):
                matching = [name for name in RECORDS if name.startswith(start)]
                content = {file for name in matching for file in RECORDS[name]}
                expected = {"records": len(matching), "files": len(content), "bytes": sum(map(SIZES.get, content))}
                assert reader.totals(name=f"{start}*") == expected
        assert cli.run("query", "--from", url, "*.one", "--totals").stdout.startswith("2 records, 4 files, 1111 bytes")

        assert "secret" not in server.get(f"/nsync/public/sums?scope={SCOPE}&name=x.one&name=y.all").text
        assert server.get(f"/nsync/public/sums?scope={SCOPE}&name=a.secret").status_code == 404


def test_a_total_needs_a_member_that_is_current_in_each_scope_of_its_containers(members, monkeypatch):
    make_public(members[0], container(members[0], Did("atlas", "mixed"), [Did(SCOPE, "x.one")]))
    settle_and_compare(members)
    with serving(members[1]), listening() as url, Reader(url) as reader:
        assert reader.totals(scope="atlas")["files"] == 3
        monkeypatch.setattr(
            Backlog, "pending", lambda _, scope, may_wait: frozenset({"atlas"} if scope == SCOPE else ())
        )
        with pytest.raises(TransportError, match="may lack changes of atlas"):
            reader.totals(scope="atlas", on_incomplete=str)


def test_a_partial_total_is_an_error(members):
    set_open_data(members[0], Did(SCOPE, "f3"), state=OpenDataDIDState.SUSPENDED)
    settle(members)
    with serving(members[1]), listening() as url, Reader(url) as reader:
        with pytest.raises(DataIncomplete, match=r"y\.one"):
            reader.totals()
        said = cli.run("query", "--from", url, "y.one", "--totals", "--json")
    assert said.returncode == 1
    assert json.loads(said.stdout)["totals"]["incomplete"]


def test_a_total_without_the_parts_of_a_record_is_an_error(members):
    set_open_data(members[0], Did(SCOPE, "x.one"), meta={"relations": [{"type": "hasPart", "did": f"{SCOPE}:y.one"}]})
    settle_and_compare(members)
    with serving(members[1]), listening() as url, Reader(url) as reader:
        assert reader.totals(name="*.one") == {"records": 2, "files": 4, "bytes": 1111}
        for name in ("x.one", "y.all"):  # the container holds the parent
            with pytest.raises(DataIncomplete, match=rf"{name} has 1 part \({SCOPE}:y\.one\)"):
                reader.totals(name=name)


def test_small_records_are_listed_by_pages_and_a_gap_is_still_an_error(members, monkeypatch):
    routes, get = [], Requester.get
    monkeypatch.setattr(Requester, "get", lambda *asked: routes.append(asked[2]) or get(*asked))
    with serving(members[1]), listening() as url, Reader(url) as reader:
        for what in (f"{SCOPE}:*.one", reader.search(name="*.one")):
            assert [file["name"] for file in reader.files(what)] == ["f0", "f1", "f2", "f3"]
        assert (routes.count("small_records"), {"record", "files"}.intersection(routes)) == (2, set())
        assert len(list(reader.files(f"{SCOPE}:*"))) == len(SIZES)

    set_open_data(members[0], Did(SCOPE, "f3"), state=OpenDataDIDState.SUSPENDED)
    settle(members)
    with serving(members[1]), listening() as url, Reader(url) as reader, pytest.raises(DataIncomplete):
        reader.files(f"{SCOPE}:*.one")
