"""Tests what nsync makes of an open-data state of a later Rucio, here an embargo (R7.11)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from tests.support.bridge.curating import (
    causes,
    record_of,
    set_open_data,
    settle_and_compare,
    signed,
    status,
    withheld_at,
)
from tests.support.bridge.drift import repair_all
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
RUN, DOI = Did(SCOPE, "run"), "10.5072/ATLAS.RUN"


@pytest.fixture
def members(pair):
    for member in pair:
        member.edit("""ALTER TYPE "DID_OPENDATA_STATE_CHK" ADD VALUE 'E'""")
    return pair


def set_letter(at, letter, name="run"):
    at.edit(f"UPDATE dids_opendata SET state = '{letter}' WHERE name = :name", name=name)


def read(at, route="record", name="run"):
    with serving(at) as server:
        return server.get(f"/nsync/public/{route}?scope={SCOPE}&name={name}")


def publish_container(at, *children):
    at.add_did(SCOPE, "all", DIDType.CONTAINER)
    at.attach(SCOPE, "all", [(SCOPE, name) for name in children])
    at.set_open(SCOPE, "all", False)
    at.add_open_data(SCOPE, "all")
    at.set_open_data(SCOPE, "all", OpenDataDIDState.PUBLIC)


def test_it_hides_a_public_record_everywhere_and_is_reported(members):
    home, peer = members
    home.publish_dataset(SCOPE, "run", files=1, doi=DOI)
    settle_and_compare(members)
    assert read(peer).status_code == 200

    set_letter(home, "E")
    home.edit(f"""INSERT INTO dids_opendata_meta VALUES ('{SCOPE}', 'run', '{{"title": "secret"}}', now(), now())""")
    assert read(home).status_code == 404, "before the node has run"
    settle_and_compare(members)
    assert read(peer).status_code == 404
    assert peer.query("SELECT state FROM dids_opendata WHERE name = 'run'") == [("S",)]
    assert home.query("SELECT state, doi FROM dids_opendata JOIN dids_opendata_doi USING (name)") == [("E", DOI)]
    assert "state 'E' of 1 DID, such as atlas.private:run" in status(home, members).notes[0].text
    assert record_of(peer, RUN)["doi"] == DOI, "so nobody else can take it"
    assert "secret" not in signed(peer)

    set_letter(home, "P")
    settle_and_compare(members)
    assert read(peer).status_code == 200
    assert record_of(peer, RUN)["meta"] == {"title": "secret"}
    assert "open-data state" not in str(status(home, members).notes)


def test_a_record_that_never_was_public_does_not_leave(members):
    home, peer = members
    home.publish_dataset(SCOPE, "run", files=1)
    set_letter(home, "E")
    settle_and_compare(members)
    assert peer.names(SCOPE) == set()


def test_in_a_public_container_it_stays_at_home_until_it_is_public(members):
    home, peer = members
    for name in ("run", "other"):
        home.publish_dataset(SCOPE, name, files=1)
    set_open_data(home, RUN, meta={"title": "secret", "tombstone": "secret"}, doi="10.5072/ATLAS.secret")
    set_letter(home, "E")
    publish_container(home, "run", "other")
    settle_and_compare(members)
    for member in members:
        files = read(member, "files", "all").text
        assert "other.f0" in files
        assert "run.f0" not in files
        assert read(member).status_code == 404
        assert read(member, name="run.f0").status_code == 404
    assert "secret" not in str(signed(peer))
    assert "other.f0" in str(signed(peer))
    assert peer.names(SCOPE) == {"all", "other", "other.f0"}
    assert causes(members, Did(SCOPE, "all")) == ["withheld", "withheld"]
    assert [(row.did, row.code) for row in withheld_at(home)] == [(RUN, "state")]
    repair_all(home)
    settle_and_compare(members)
    assert home.children(SCOPE, "all") == {"run", "other"}
    assert "run" not in peer.names(SCOPE)

    set_letter(home, "P")
    settle_and_compare(members)
    assert "run.f0" in read(peer, "files", "all").text
    assert causes(members, Did(SCOPE, "all")) == ["", ""], "it is complete"
    assert withheld_at(home) == []


def test_a_peer_that_gives_it_to_a_foreign_record_hides_only_its_own_rows(members):
    home, peer = members
    home.publish_dataset(SCOPE, "run", files=1, doi=DOI)
    publish_container(home, "run")
    settle_and_compare(members)
    set_letter(peer, "E")
    settle_and_compare(members)
    assert [read(member).status_code for member in members] == [200, 404]
    assert record_of(home, RUN)["doi"] == DOI


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), FILES_MIN + 1])
def test_new_files_wait_and_shared_ones_stay(members, count):
    home, peer = members
    home.publish_dataset(SCOPE, "run", files=1)
    publish_container(home, "run")
    settle_and_compare(members)
    set_letter(home, "E")
    new = {f"new{number}" for number in range(count)}
    home.set_open(SCOPE, "run", True)
    home.add_files(SCOPE, sorted(new))
    home.attach(SCOPE, "run", [(SCOPE, name) for name in new])
    home.set_open(SCOPE, "run", False)
    settle_and_compare(members)
    assert peer.names(SCOPE) == {"all", "run", "run.f0"}
    assert {row.did.name for row in withheld_at(home)} == new
    set_letter(home, "P")
    settle_and_compare(members)
    assert peer.children(SCOPE, "run") == {"run.f0", *new}
    assert withheld_at(home) == []


@pytest.mark.parametrize("end", sampled(["P"], ["detach", "P", "S"]))
def test_a_file_with_it_is_listed_until_the_cause_ends(members, end):
    home, peer = members
    home.publish_dataset(SCOPE, "run", files=FILES_MIN + 1)
    home.add_open_data(SCOPE, "run.f0")
    set_letter(home, "E", "run.f0")
    settle_and_compare(members)
    assert [row.did.name for row in withheld_at(home)] == ["run.f0"]
    assert "run.f0" not in peer.names(SCOPE)
    if end == "detach":
        home.detach(SCOPE, "run", [(SCOPE, "run.f0")])
    else:
        set_letter(home, end, "run.f0")
    settle_and_compare(members)
    assert withheld_at(home) == []
    assert peer.children(SCOPE, "run") == home.children(SCOPE, "run")


@pytest.mark.long
@pytest.mark.parametrize("letter", ["D", "E"])
def test_the_document_follows_when_a_grantee_publishes(members, letter):
    home, grantee = members
    joint = Did("atlas.shared", "run")
    home.publish_dataset(joint.scope, joint.name, files=1)
    set_open_data(home, joint, meta={"title": "ours"})
    set_letter(home, letter)
    settle_and_compare(members)
    grantee.publish(Assert(Attribute(joint, "opendata"), "PUBLIC"))
    settle_and_compare(members)
    assert record_of(grantee, joint)["meta"] == {"title": "ours"}
