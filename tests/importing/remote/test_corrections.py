"""Tests that a value which the source has taken back goes, whatever holds back the content."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core.rse import get_rse_id

from nsync.core.namespace import large_values
from nsync.core.namespace.keys import Did
from nsync.importing.remote import rounds
from tests.compatibility.observed import json_lines
from tests.support import cli
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.source_changes import attach, detach
from tests.support.json_page import undocumented

long = pytest.mark.long
PERSON = "Some One"


def set_keys(site, name, **values):
    with site.source.session() as session:
        for key, value in values.items():
            core_did.set_metadata(InternalScope(site.scope), name, key, value, session=session)


def describe(site, contact, name="d", **more):
    set_open_data(site.source, Did(site.scope, name), meta={"title": "Run 1", "contact": contact, **more})
    set_keys(site, name, contact=contact, campaign=contact)


def contacts(site, name="d"):
    """Returns the contact in the document, the JSON key and the column at the peer."""
    site.at_peer()
    places = (("dids_opendata_meta", "meta->>'contact'"), ("did_meta", "meta->>'contact'"), ("dids", "campaign"))
    return [site.column(site.peer, *place).get(name) for place in places]


def lose_replica(site):
    with site.source.session() as session:
        file = {"scope": InternalScope(site.scope), "name": "d.f0"}
        replica.delete_replicas(get_rse_id(site.rse, session=session), [file], session=session)


def reopen(site):
    site.source.set_open(site.scope, "d", True)


def refuse(site):
    site.add_replicas(["bad name"])
    attach(site, "d", "bad name")


def failing(path):
    return lambda site: setattr(site.server, "fault", site.failing(path))


@pytest.mark.parametrize(
    ("obstacle", "code"),
    [
        (lose_replica, 4),
        pytest.param(reopen, 3, marks=long),
        pytest.param(refuse, 4, marks=long),
        pytest.param(failing("/replicas/list"), 3, marks=long),
        pytest.param(failing("/rses/"), 1, marks=long),
    ],
)
def test_a_correction_arrives_while_the_content_waits(site, obstacle, code):
    site.dataset("d")
    describe(site, PERSON)
    site.run()
    obstacle(site)
    describe(site, "the team")
    found = site.run(code=code)
    changes = ["2 metadata values changed", "document changed"]
    assert found["corrected"] == [{"did": f"{site.scope}:d", "changes": changes}]
    assert not undocumented(json_lines("import rucio", found))
    assert contacts(site) == ["the team"] * 3
    assert site.readable() == {"d", "d.f0", "d.f1"}
    assert len(site.column(site.peer, "replicas", "path")) == 2


@pytest.mark.parametrize("path", [None, pytest.param("/d/meta", marks=long)])
def test_a_resumed_run_rereads_the_values_or_asks_for_another(site, monkeypatch, path):
    def interrupt(_):
        raise KeyboardInterrupt

    site.dataset("d", 1)
    describe(site, PERSON)
    with monkeypatch.context() as patch:
        patch.setattr(rounds.ImportRound, "_hide", interrupt)
        assert cli.run(*site.arguments()).returncode == 130
    # A changed column would show in the listings.
    set_open_data(site.source, Did(site.scope, "d"), meta={"contact": "the team"})
    set_keys(site, "d", contact="the team")
    if path:
        site.server.fault = site.failing(path)
        assert site.results(code=3) == {"d": "failed"}
        site.server.fault = None
    assert site.run()["read_before"] == (0 if path else 1)
    assert contacts(site)[:2] == ["the team"] * 2


@long
def test_a_draft_and_data_that_leave_lose_the_old_value_and_get_no_new_one(site):
    site.dataset("draft", 2, "DRAFT")
    site.dataset("leaving", 1, None)
    site.container("c", "draft", "leaving")
    for name in ("draft", "leaving"):
        set_keys(site, name, contact=PERSON, campaign="kept")
    site.run()
    site.at_peer()
    detach(site, "c", "leaving")
    detach(site, "draft", "draft.f0")
    set_open_data(site.source, Did(site.scope, "draft"), meta={"contact": "private"})
    for name in ("draft", "leaving"):
        set_keys(site, name, contact="private")
    site.run(code=4)
    assert contacts(site, "draft") == contacts(site, "leaving") == [None, None, "kept"]
    assert site.column(site.home, "dids_opendata_meta", "meta") == {}


@long
def test_a_document_names_no_file_that_waits(site):
    old, late = ({"uri": f"root://eos.example.org//open/{name}"} for name in ("old", "late"))
    site.dataset("d", 1)
    describe(site, PERSON, files=[{**old, "by": PERSON}], _nsync={"paths": {"d.f0": "old"}})
    site.run()
    reopen(site)
    whole = {"files": [old, late], "_nsync": {"paths": {"d.f0": "old", "late": "a secret"}}}
    describe(site, "the team", **whole)
    site.run(code=3)
    expected = {"title": "Run 1", "contact": "the team", "files": [old], "_nsync": {"paths": {"d.f0": "old"}}}
    assert site.column(site.home, "dids_opendata_meta", "meta") == {"d": expected}
    site.close("d", None)
    site.run()
    assert site.column(site.home, "dids_opendata_meta", "meta") == {"d": {**expected, **whole}}


@long
def test_a_record_is_suspended_while_its_correction_cannot_be_written(site):
    too_much = "x" * large_values.DOCUMENT_BYTES_MAX
    site.dataset("d", 1)
    describe(site, PERSON)
    site.run()
    describe(site, PERSON, notes=too_much)
    assert site.run(code=4)["hidden"] == [], "nothing is taken back"
    describe(site, "the team", notes=too_much)
    (hidden,) = site.run(code=4)["hidden"]
    assert f"has taken back a part of the document of {site.scope}:d" in hidden["cause"]
    assert site.readable() == set()
    describe(site, "the team")
    site.run()
    assert (site.readable(), contacts(site)) == ({"d", "d.f0"}, ["the team"] * 3)


@long
def test_the_files_of_a_waiting_dataset_lose_their_outdated_values(site):
    site.dataset("d")
    set_keys(site, "d.f1", contact=PERSON, campaign="kept")
    site.run("--metadata", "all")
    lose_replica(site)
    set_keys(site, "d.f1", contact="the team")
    site.run("--metadata", "all", code=4)
    assert contacts(site, "d.f1") == [None, None, "kept"]
    site.run("--metadata", "all", "--max-removals", "100", code=4)  # a file has no replica
    assert contacts(site, "d.f1") == [None, "the team", "kept"]


@long
def test_a_first_document_waits_with_the_first_state(site):
    site.dataset("d", 2, None)
    site.container("c", "d")
    site.run()
    lose_replica(site)
    site.source.add_open_data(site.scope, "d")
    site.set_state("d", "PUBLIC")
    describe(site, "the team")
    site.run(code=4)
    assert contacts(site) == [None, "the team", "the team"]
