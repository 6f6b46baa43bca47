"""Tests what `nsync import rucio` takes from Rucio's own server, and what never leaves."""

from __future__ import annotations

from typing import Optional

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata, rule
from rucio.db.sqla.constants import DIDType
from werkzeug.wrappers import Request, Response

from nsync.core.namespace.keys import Did
from nsync.importing.remote import calls, reading
from nsync.importing.writer.importer import Importer
from nsync.instance import config
from tests.support import cli
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.remote import RemoteSite, cut, protocol
from tests.support.databases.instances import everything

GUID = "0123456789abcdef0123456789abcdef"
BY_SCOPE = ("--select", "scope")


def set_metadata(site: RemoteSite, name: str, **values: object) -> None:
    with site.source.session() as session:
        for key, value in values.items():
            core_did.set_metadata(InternalScope(site.scope), name, key, value, session=session)


def test_public_data_reach_a_peer_with_the_addresses_of_the_source(
    site: RemoteSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "DIDS_MAX", 2)
    site.dataset("a", 3, state=None)
    site.dataset("b", 1, state="DRAFT")
    site.container("left", "a", state=None)
    site.container("right", "a", "b", state=None)
    site.container("record", "left", "right")
    for name, state in (("private", None), ("draft", "DRAFT"), ("suspended", "SUSPENDED")):
        site.dataset(name, 1, state)
    site.add_replicas(["single"])
    site.source.add_open_data(site.scope, "single")
    site.set_state("single", "PUBLIC")
    set_metadata(site, "a", project="mc", energy={"TeV": 13})
    set_metadata(site, "a.f0", guid=GUID, events=7)
    with site.source.session() as session:
        for name, number in (("record", 7001), ("b", 7002)):
            values = {"meta": {"title": name}, "doi": f"10.5072/ATLAS.{number}", "record_id": number}
            opendata.update_opendata_did(scope=InternalScope(site.scope), name=name, **values, session=session)
    before = everything(site.home)
    tried = site.results("--dry-run")
    assert everything(site.home) == before
    at_source = {table: rows for table, rows in everything(site.source).items() if table != "tokens"}

    assert site.results() == tried == dict.fromkeys(["a", "b", "left", "right", "record", "single"], "created")

    assert {table: rows for table, rows in everything(site.source).items() if table != "tokens"} == at_source
    assert site.at_peer() == site.home.names(site.scope) == {*tried, "a.f0", "a.f1", "a.f2", "b.f0"}
    assert site.peer.children(site.scope, "right") == {"a", "b"}
    for at in (site.home, site.peer):
        assert site.column(at, "dids_opendata_doi", "doi") == {"record": "10.5072/ATLAS.7001"}
        assert site.column(at, "dids_opendata_record", "record_id") == {"record": 7001}
        assert site.column(at, "dids_opendata_meta", "meta") == {"record": {"title": "record"}}
        assert site.column(at, "did_meta", "meta") == {"a": {"energy": {"TeV": 13}}}
    assert site.column(site.peer, "dids", "project")["a"] == "mc"
    assert site.column(site.peer, "dids", "replace(guid::text, '-', '') || events")["a.f0"] == f"{GUID}7"
    expected = site.addresses(site.source, "record", site.rse, "root", "davs")
    assert len(expected) == 8
    assert site.addresses(site.peer, "record", "*", "root", "davs", "file") == expected
    assert not [word for word in ("hush", "/mnt/inside", "fts.example") if word in str(everything(site.home))]
    assert site.run()["unchanged"] == 6


def test_a_container_with_datasets_and_containers_reaches_a_peer_whole(site: RemoteSite) -> None:
    for name in ("raw", "y2012"):
        site.dataset(name, 1, state=None)
    site.container("sim", "y2012", state=None)
    site.container("tree", "raw", state=None)
    site.source.set_open(site.scope, "tree", True)
    site.source.attach(site.scope, "tree", [(site.scope, "sim")])
    site.close("tree", "PUBLIC")
    assert site.results() == dict.fromkeys(["raw", "y2012", "sim", "tree"], "created")
    assert site.at_peer() == {"raw", "raw.f0", "y2012", "y2012.f0", "sim", "tree"}
    assert site.peer.children(site.scope, "tree") == {"raw", "sim"}


def test_data_without_a_state_are_published_only_if_asked_and_never_with_drafts(site: RemoteSite) -> None:
    for name in ("plain", "embargoed"):
        site.dataset(name, 1, None)
    site.dataset("draft", 1, "DRAFT")
    site.container("of-draft", "embargoed", state="DRAFT")
    site.container("around", "draft", state=None)
    site.source.add_did(site.scope, "filling")
    site.source.add_did(site.scope, "growing", DIDType.CONTAINER)
    site.source.attach(site.scope, "growing", [(site.scope, "plain")])
    skipped = dict.fromkeys(["embargoed", "draft", "of-draft", "around", "filling"], "skipped")

    done = cli.run(*site.arguments(*BY_SCOPE))
    assert done.returncode == 0
    assert "To publish them, add --publish" in done.stderr
    assert site.at_peer() == set()

    assert site.results(*BY_SCOPE, "--publish") == {**skipped, "plain": "changed", "growing": "changed"}
    assert site.at_peer() == site.home.names(site.scope) == {"plain", "plain.f0", "growing"}


def test_a_scope_publishes_no_dataset_at_private_storage_and_a_wrong_one_is_named(site: RemoteSite) -> None:
    site.dataset("open", 1, None)
    site.source.add_did(site.scope, "private")
    site.source.add_files(site.scope, ["private.f0"])
    site.source.attach(site.scope, "private", [(site.scope, "private.f0")])
    site.close("private", None, site.scope)
    done = cli.run(*site.arguments(*BY_SCOPE, "--publish", "--scope", "atlas.opne"))
    assert "private  skipped  it has no state, and no file at --rse" in done.stdout
    assert "nothing is selected in --scope atlas.opne" in done.stderr
    assert done.returncode == 4
    assert site.at_peer() == {"open", "open.f0"}


def test_an_rse_that_is_not_shared_here_is_named(site: RemoteSite, monkeypatch: pytest.MonkeyPatch) -> None:
    site.dataset("d", 1)
    monkeypatch.setattr(config, "rse_expression", lambda: "tier=7")
    for options in (["--dry-run"], []):
        (warning,) = site.run(*options, code=4)["warnings"]
        assert f"the RSE {site.rse} is not shared, so others cannot read its files" in warning


def test_an_option_that_matches_nothing_is_named(site: RemoteSite) -> None:
    site.dataset("d", 1)
    fitting = ("--scheme", "root", "--rename", f"{site.rse}={site.rse}X")
    assert site.run(*fitting)["warnings"] == []
    for mistyped, code, expected in (
        (("--scheme", "dav", "--rse", f"{site.rse}|TYPO"), 4, ["--scheme dav", "TYPO in"]),
        (("--rename", "opne=atlas.x"), 4, ["--rename opne=atlas.x"]),
        (("--prefix", "atlas."), 0, ["--prefix atlas."]),
    ):
        warnings = site.run(*fitting, *mistyped, code=code)["warnings"]
        assert [" ".join(text.split()[:2]) for text in warnings] == expected


def test_a_rule_selects_and_only_a_whole_answer_ends_that(site: RemoteSite) -> None:
    for name in ("block1", "block2", "block3", "unruled"):
        site.dataset(name, 1, None)
    site.container("whole", "block1", "block2", state=None)
    on_container = site.add_rule("whole")
    site.add_rule("block3")
    options = ("--select", "rse", "--publish", "--max-removals", "100")
    assert site.results(*options) == dict.fromkeys(["block1", "block2", "block3", "whole"], "created")

    site.server.fault = cut(f"/locks/{site.rse}", 1)
    assert site.results(*options) == {}
    site.server.fault = cut(f"/locks/{site.rse}", 0)
    assert set(site.results(*options, code=4).values()) == {"waiting"}
    site.server.fault = None
    with site.source.session() as session:
        rule.delete_rule(on_container, session=session)
    assert site.run(*options)["removed"] == 3
    assert site.at_peer() == {"block3", "block3.f0"}


@pytest.mark.long
def test_a_container_stays_as_it_is_while_a_new_dataset_in_it_has_no_rule(site: RemoteSite) -> None:
    for name in ("old", "new"):
        site.dataset(name, 1, None)
    site.container("inner", "old", state=None)
    site.container("outer", "inner", state=None)
    site.add_rule("outer")
    site.add_rule("inner")
    options = ("--select", "rse", "--publish", "--max-removals", "100")
    site.run(*options)
    site.source.set_open(site.scope, "inner", True)
    site.source.attach(site.scope, "inner", [(site.scope, "new")])  # its locks wait for the judge
    assert site.results(*options) == {"inner": "skipped", "outer": "skipped"}
    assert site.at_peer() == {"outer", "inner", "old", "old.f0"}

    site.source.add_open_data(site.scope, "outer")
    assert site.results(*options) == {"inner": "skipped", "outer": "removed"}
    site.add_rule("new")
    assert site.results(*options) == {"inner": "changed", "new": "created", "outer": "skipped"}
    assert site.at_peer() == {"inner", "old", "old.f0", "new", "new.f0"}


def test_a_public_container_keeps_its_datasets_until_one_of_them_loses_its_rule(site: RemoteSite) -> None:
    for name in ("old", "other", "new"):
        site.dataset(name, 1, None)
    site.container("c", "old", "other")
    on_container = site.add_rule("c")
    site.add_rule("other")
    options = ("--select", "rse", "--max-removals", "100")
    site.run(*options)
    site.source.set_open(site.scope, "c", True)
    site.source.attach(site.scope, "c", [(site.scope, "new")])
    assert site.run(*options)["removed"] == 0
    assert site.at_peer() == {"c", "old", "old.f0", "other", "other.f0"}

    with site.source.session() as session:
        rule.delete_rule(on_container, session=session)
    assert site.run(*options)["removed"] == 3


def test_a_container_goes_with_a_dataset_that_became_a_draft_and_not_for_a_new_draft(site: RemoteSite) -> None:
    site.dataset("old", 1, None)
    site.container("c", "old", state=None)
    options = (*BY_SCOPE, "--publish", "--max-removals", "100")
    site.run(*options)
    site.dataset("new", 1, "DRAFT")
    site.source.set_open(site.scope, "c", True)
    site.source.attach(site.scope, "c", [(site.scope, "new")])
    assert site.results(*options) == {"c": "skipped", "new": "skipped"}
    assert site.at_peer() == {"c", "old", "old.f0"}

    site.source.add_open_data(site.scope, "old")
    assert site.results(*options) == {"c": "removed", "old": "removed", "new": "skipped"}
    assert site.at_peer() == set()


def test_a_scope_of_another_name_is_refused_until_it_gets_one(site: RemoteSite) -> None:
    other = site.scope.removeprefix("atlas.") + "x"
    site.source.add_scope(other)
    site.dataset("d", 1, scope=other)
    (refused,) = site.run("--scope", other, code=4)["dids"]
    assert "--prefix atlas" in refused["problems"][0]["text"]

    renamed = ("--scope", other, "--rename", f"{other}={site.scope}", "--rename", f"{site.rse}={site.rse}X")
    assert site.results(*renamed) == {"d": "created"}
    assert site.at_peer() == {"d", "d.f0"}
    (address,) = site.addresses(site.peer, "d", f"ATLAS_{site.rse}X", "root")
    assert f"//eos/open/{other}/" in address


@pytest.mark.long
def test_the_metadata_of_files_are_taken_or_named(site: RemoteSite) -> None:
    site.dataset("d", 1)
    set_metadata(site, "d.f0", run_number=5, colour="red")
    assert "--metadata all" in site.run()["warnings"][0]
    assert site.results("--metadata", "all") == {"d": "changed"}
    assert site.column(site.home, "did_meta", "meta") == {"d.f0": {"colour": "red"}}
    assert site.column(site.home, "dids", "run_number")["d.f0"] == 5


def test_storage_that_others_cannot_read_is_named_and_left_out(site: RemoteSite) -> None:
    signed, inside = f"{site.rse}_SIGNED", f"{site.rse}_INSIDE"
    site.add_rse(signed, protocol("https", "webdav", "/bucket/", 1), sign_url="s3")
    site.add_rse(inside, protocol("root", "xrootd", "//inside/", None))
    site.dataset("d", 1)
    for rse in (signed, inside):
        site.add_replicas(["d.f0"], rse)
    found = site.run("--rse", f"{site.rse}|{signed}|{inside}")
    assert (found["replicas"], [text.split()[2] for text in found["warnings"]]) == (1, [inside, signed])


def test_the_rses_of_other_members_count_against_no_limit(site: RemoteSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "RSES_MAX", 2)
    mark = {"group": site.rse, "nsync_foreign": True}
    for number, origin in enumerate(["dune", "dune", "dune", "ska-low", "1"]):
        site.add_rse(f"A{number}_{site.rse}", nsync_origin=origin, **mark)
    imported = f"{site.rse}_IMPORTED"
    site.add_rse(imported, protocol("root", "xrootd", f"//{imported}/", 1), **mark)
    site.dataset("d", 1)
    site.add_replicas(["d.f0"], imported)
    assert site.run("--rse", f"{site.rse}|group={site.rse}")["replicas"] == 2
    assert "selects more than 2 RSEs" in site.run("--rse", f"{site.rse}|group={site.rse}|DISK", code=1)["error"]


def test_public_storage_that_nsync_cannot_use_makes_the_import_incomplete(site: RemoteSite) -> None:
    odd = f"{site.rse}_ODD"
    site.add_rse(odd, protocol("rclone", "rclone", "/open/", 1))
    site.dataset("d", 1)
    assert site.results("--rse", f"{site.rse}|{odd}", code=4) == {"d": "created"}
    assert site.results("--rse", f"{site.rse}|{odd}", "--scheme", "root") == {}


@pytest.mark.long
def test_a_path_that_differs_by_protocol_needs_a_choice(site: RemoteSite) -> None:
    def other_path(_: Request, answer: Response) -> Optional[Response]:
        answer.data = answer.data.replace(b":1094/open/", b":1094/open/web/")
        return answer

    site.dataset("d", 1)
    site.server.fault = other_path
    assert "choose one with --scheme" in str(site.run(code=4)["dids"])
    assert site.results("--scheme", "root") == {"d": "created"}
    assert site.at_peer()
    assert not site.addresses(site.peer, "d", "*", "davs")


def test_what_is_attached_to_reopened_data_waits_until_they_are_closed(site: RemoteSite) -> None:
    site.dataset("d", 1)
    site.run()
    site.source.set_open(site.scope, "d", True)
    site.add_replicas(["late"])
    site.source.attach(site.scope, "d", [(site.scope, "late")])
    assert site.results(code=3) == {"d": "skipped"}
    assert "late" not in site.home.names(site.scope)
    site.close("d", None)
    assert site.results() == {"d": "changed"}
    assert "late" in site.at_peer()


def test_an_unknown_state_is_never_public_hides_a_record_and_is_reported(site: RemoteSite) -> None:
    def as_the_next_rucio(_: Request, answer: Response) -> Response:
        answer.data = answer.data.replace(b'"SUSPENDED"', b'"EMBARGOED"')
        return answer

    site.dataset("old", 1)
    site.dataset("other", 1)
    set_open_data(site.source, Did(site.scope, "old"), meta={"title": "open"}, doi="10.5072/ATLAS.EMBARGO")
    site.run()
    assert site.readable() == {"old", "old.f0", "other", "other.f0"}

    site.server.fault = as_the_next_rucio
    site.set_state("old", "SUSPENDED")
    set_open_data(site.source, Did(site.scope, "old"), meta={"title": "secret"})
    site.dataset("new", 1, "SUSPENDED")
    assert f"{site.scope}:old (EMBARGOED)" in str(site.run()["warnings"])
    assert site.readable() == {"other", "other.f0"}
    assert "new" not in site.at_peer()
    assert site.column(site.peer, "dids_opendata_meta", "meta") == {"old": {"title": "open"}}
    assert site.column(site.peer, "dids_opendata_doi", "doi") == {"old": "10.5072/ATLAS.EMBARGO"}

    site.set_state("old", "PUBLIC")
    site.run()
    assert site.readable() == {"old", "old.f0", "other", "other.f0"}
    assert site.column(site.peer, "dids_opendata_doi", "doi") == {"old": "10.5072/ATLAS.EMBARGO"}


def test_large_documents_of_one_batch_are_written_in_parts(site, monkeypatch):
    monkeypatch.setattr("nsync.store.catalogue.sizes.PART_BYTES", 5000)
    for name in "abc":
        site.dataset(name, 1)
        set_open_data(site.source, Did(site.scope, name), meta={"notes": name * 2000})
    written, write = [], Importer.write

    def noting(self, items, **options):
        written.append([item.did.name for item in items])
        return write(self, items, **options)

    monkeypatch.setattr(Importer, "write", noting)

    assert site.results() == dict.fromkeys("abc", "created")
    assert written == [["a", "b"], ["c"]]
    assert site.column(site.home, "dids_opendata_meta", "meta") == {name: {"notes": name * 2000} for name in "abc"}
