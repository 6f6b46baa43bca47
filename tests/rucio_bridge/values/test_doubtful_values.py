"""Tests that a doubtful value stays at home and stays whole, until the operator decides (R7.28)."""

from __future__ import annotations

import shlex
from urllib.parse import urlencode

import pytest

from nsync import Namespace, SigningKey, dataset, set_metadata, trial_charter
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from nsync.store.sql import named_values
from tests.support.bridge.curating import (
    causes,
    columns_of,
    delete_meta,
    end_pattern,
    keep_private,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    signed,
    status,
    withheld_at,
)
from tests.support.bridge.drift import diff, repair_all
from tests.support.bridge.foreign_links import audit
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import seeds, times
from tests.support.scenarios.private_values import DoubtfulHistory
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.shared"
D = Did(SCOPE, "d")
MAIL = "SECRET@example.org"


def problems(at, pair, code="doubtful"):
    return [problem for problem in status(at, pair).problems if problem.code == code]


def listed(at):
    return sorted((row.fact.name, row.field) for row in withheld_at(at))


def assert_at_rest(pair, at=None, did=D):
    """Asserts that a DID is complete without the secret, also after an audit."""
    at = at or pair[0]
    assert causes(pair, did) == ["", ""]
    assert diff(at).differences == []
    log, before = signed(at), listed(at)
    audit(at)
    assert (signed(at), listed(at)) == (log, before)
    assert "SECRET" not in log


def key_in(problem):
    (pattern,) = shlex.split(problem.text.partition("nsync bridge allow --metadata ")[2])
    return pattern


def decide(at, problem):
    """Releases what a problem names, as the operator does after its question."""
    assert "allow" not in problem.command, "the command that stands alone is safe to paste"
    pattern = key_in(problem)
    with at.bridge.database.writing_rucio(snapshot=False) as tx:
        operations.end_pattern(tx, pattern, [key.key for key in operations.leaving_with(tx, pattern).keys])


def test_personal_values_wait_for_the_operator_and_the_rest_is_complete(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    crew = {"crew": [{"folder": "/home/SECRET"}]}
    set_meta(atlas, D, {"campaign": MAIL, "shift": crew, "generator": "MadGraph5_aMC@NLO.2.6.5"})
    set_open_data(atlas, D, meta={"title": "Muons", "shift": "ann@example.org"})
    assert_at_rest(pair)
    assert keys_of(cms, D) == {"generator": "MadGraph5_aMC@NLO.2.6.5"}
    assert record_of(cms, D)["meta"] == {"title": "Muons", "shift": "ann@example.org"}
    assert "SECRET" not in repr(status(atlas, pair))
    by_key = {key_in(problem): problem for problem in problems(atlas, pair)}
    assert sorted(by_key) == ["campaign", "shift"]

    decide(atlas, by_key["shift"])
    keep_private(atlas, "campaign")
    set_meta(atlas, Did(SCOPE, "d.f0"), {"shift": "bob@example.org"})
    assert causes(pair, D) == ["", ""]
    assert (columns_of(cms, D)["campaign"], keys_of(cms, D)["shift"]) == (None, crew)
    assert keys_of(cms, Did(SCOPE, "d.f0")) == {"shift": "bob@example.org"}
    assert withheld_at(atlas) == problems(atlas, pair) == []


@pytest.mark.parametrize("key", ["who's on call", "*", "a[0]"])
def test_the_advice_releases_an_unusual_key_and_no_other(pair, key):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {key: "ann@example.org", "zz": MAIL})
    settle(pair)
    decide(atlas, next(problem for problem in problems(atlas, pair) if key_in(problem) != "zz"))
    settle(pair)
    assert keys_of(cms, D) == {key: "ann@example.org"}


@pytest.mark.parametrize("author", [0, 1], ids=["the home's", "a grantee's"])
def test_the_value_that_it_replaces_is_retracted_and_a_harmless_one_ends_the_doubt(pair, author):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    settle(pair)
    set_meta(pair[author], D, {"contact": "the office", "campaign": "mc"})
    settle(pair)
    set_meta(atlas, D, {"contact": MAIL, "campaign": MAIL})
    assert_at_rest(pair)
    assert (columns_of(cms, D)["campaign"], keys_of(cms, D)) == (None, {})
    assert (columns_of(atlas, D)["campaign"], keys_of(atlas, D)) == (MAIL, {"contact": MAIL})

    set_meta(atlas, D, {"contact": "the desk", "campaign": None})
    settle(pair)
    assert (keys_of(cms, D), withheld_at(atlas)) == ({"contact": "the desk"}, [])


def test_sheets_runs_audits_and_an_undo_leave_it_out(pair):
    atlas, cms = pair
    did = Did("atlas.private", "d")  # its files are shared only with it
    keep_private(atlas, "Run_Number")
    atlas.publish_dataset(*did.names, files=FILES_MIN + 6)
    atlas.edit(
        f"UPDATE dids SET campaign = CASE name WHEN 'd.f0' THEN '{MAIL}' ELSE 'mc' END WHERE did_type = 'F'",
        "UPDATE dids SET run_number = 7 WHERE name = 'd.f1'",
    )
    settle(pair)
    atlas.edit(
        f"UPDATE dids SET campaign = CASE name WHEN 'd.f2' THEN '{MAIL}' ELSE 'data' END WHERE name > 'd.f1'",
        "INSERT INTO did_meta (scope, name, created_at, updated_at, meta) SELECT scope, name, now(), now(),"
        f" jsonb_build_object('by', CASE name WHEN 'd.f3' THEN '{MAIL}' ELSE 'a job' END) FROM dids WHERE name > 'd'",
    )
    settle(pair)
    atlas.edit(f"UPDATE dids SET project = '{MAIL}' WHERE name = 'd.f4'", unheard=True)
    audit(atlas)
    settle(pair)
    withdraw(atlas, did)
    settle(pair)
    assert problems(atlas, pair) == []
    withdraw(atlas, did, undo=True)
    assert_at_rest(pair, did=did)
    expected = [("d.f0", "campaign"), ("d.f1", "run_number"), ("d.f2", "campaign"), ("d.f3", "json.by")]
    assert listed(atlas) == [*expected, ("d.f4", "project")]
    assert cms.query("SELECT count(campaign), count(run_number) FROM dids") == [(FILES_MIN + 4, 0)]
    assert len(problems(atlas, pair)) == 4


@pytest.mark.parametrize("is_drained", [True, False])
@pytest.mark.parametrize("keeper", [0, 1], ids=["home", "grantee"])
def test_no_incoming_change_and_no_repair_overwrites_it(pair, keeper, is_drained):
    here, there = pair[keeper], pair[1 - keeper]
    file = Did(SCOPE, "d.f0")
    pair[0].publish_dataset(*D.names, files=FILES_MIN)
    set_meta(pair[0], D, {"contact": "the office", "project": "p"})
    settle(pair)
    set_meta(here, D, {"contact": MAIL})
    set_meta(here, file, {"campaign": MAIL})
    if is_drained:
        settle(pair)
    set_meta(there, D, {"contact": "theirs", "energy": 8})
    there.edit("UPDATE dids SET campaign = 'theirs' WHERE did_type = 'F'")
    there.work()
    here.fetch(there)
    assert_at_rest(pair, here)
    assert columns_of(there, file)["campaign"] == "theirs"
    if is_drained:  # otherwise it is concurrent with the retraction of the old value
        assert keys_of(there, D)["contact"] == "theirs"

    set_meta(here, D, {"project": None, "campaign": MAIL})  # a grantee cannot retract the home's value
    assert repair_all(here).written == ((D,) if keeper else ())
    assert columns_of(here, D)["campaign"] == MAIL
    here.bridge.rebuild(here.now_ms)
    assert (keys_of(here, D), columns_of(here, file)["campaign"]) == ({"contact": MAIL, "energy": 8}, MAIL)


def test_a_did_that_its_grantee_erases_stays_while_it_has_one(pair):
    atlas, cms = pair
    cms.add_did(*D.names)
    set_meta(cms, D, {"contact": "the office"})
    settle(pair)
    set_meta(atlas, D, {"contact": MAIL})
    cms.delete_did(*D.names)
    settle(pair)
    atlas.bridge.retry_parked(atlas.now_ms)
    assert keys_of(atlas, D) == {"contact": MAIL}
    assert "SECRET" not in signed(atlas)


def test_what_is_published_stays_and_its_author_can_still_correct_it(pair):
    """The statement stands for one of an earlier release."""
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    settle(pair)
    atlas.publish(Assert(Attribute(D, "json.contact"), '"ann@example.org"'))
    set_meta(atlas, D, {"contact": "ann@example.org", "energy": 8})
    assert_at_rest(pair)
    assert_at_rest(pair, cms)
    assert (keys_of(cms, D)["contact"], withheld_at(atlas), withheld_at(cms)) == ("ann@example.org", [], [])
    with serving(atlas) as server:
        token = guest_token("cms", "atlas")
        assert "ann@" in ask(server, token, "GET", f"/dids/{SCOPE}/d/meta?plugin=JSON").text
        assert ask(server, token, "GET", f"/dids/{SCOPE}/dids/search?contact=ann*").text == '"d"\n'

    delete_meta(atlas, D, "contact")
    settle(pair)
    assert keys_of(cms, D) == {"energy": 8}


def test_what_a_program_publishes_is_not_judged():
    key = SigningKey.generate()
    with Namespace.open("sqlite://", trial_charter({"atlas": key}), key) as here:
        here.publish(dataset(D), set_metadata(D, "contact", "ann@example.org"))
        assert here.get(D).metadata == {"contact": "ann@example.org"}


@pytest.mark.parametrize("is_drained", [True, False])
def test_guests_and_readers_get_it_nowhere(pair, is_drained):
    atlas, _ = pair
    keep_private(atlas, "Internal_Note")
    atlas.publish_dataset(*D.names, files=3)
    for name in ("d.f1", "d.f2"):
        set_meta(atlas, Did(SCOPE, name), {"contact": "SEC office"})
    settle(pair)
    for did in (D, Did(SCOPE, "d.f0")):
        set_meta(atlas, did, {"contact": MAIL, "campaign": MAIL, "internal_note": "SECRET"})
    set_open_data(atlas, D, meta={"title": "Muons", "internal_note": "SECRET"})
    if is_drained:
        settle(pair)
    token = guest_token("cms", "atlas")
    of_guests = [f"/dids/{SCOPE}/d/meta?plugin={plugin}" for plugin in ("ALL", "JSON", "DID_COLUMN")]
    of_guests += [f"/dids/{SCOPE}/d", f"/opendata/dids/{SCOPE}/d?meta=1", f"/nsync/did?scope={SCOPE}&name=d&part=meta"]
    of_readers = [f"/opendata/public/dids/{SCOPE}/d?meta=1", f"/nsync/public/record?scope={SCOPE}&name=d"]
    with serving(atlas) as server:
        for answer in [*(ask(server, token, "GET", path) for path in of_guests), *map(server.get, of_readers)]:
            assert (answer.status_code, "SECRET" in answer.text) == (200, False), answer.request.path
        assert f'"{D.name}"' not in server.get("/nsync/public/records?q=SECRET").text

        def found(key, limit):
            stock = ask(server, token, "GET", f"/dids/{SCOPE}/dids/search?type=all&limit={limit}&{key}=SEC*")
            query = urlencode({"scope": SCOPE, "type": "all", "limit": limit, "filters": f"{key}=SEC*"})
            ours = ask(server, token, "GET", f"/nsync/dids?{query}")
            assert (stock.status_code, ours.status_code) == (200, 200)
            return [
                [name for name in ("d", "d.f0", "d.f1", "d.f2") if f'"{name}"' in one.text] for one in (stock, ours)
            ]

        assert found("campaign", 9) == found("internal_note", 9) == [[], []]
        assert found("contact", 1) == [["d.f1"], ["d.f1"]]
        assert found("contact", 9) == [["d.f1", "d.f2"], ["d.f1", "d.f2"]]
        path = f"/dids/{SCOPE}/d.f0/meta"
        assert ask(server, token, "POST", f"{path}/contact", {"value": "mine"}).status_code == 403
        assert ask(server, token, "DELETE", f"{path}?key=contact").status_code == 403
        assert ask(server, token, "POST", f"{path}/energy", {"value": 8}).status_code == 201


def test_the_key_of_a_slip_waits_until_the_pattern_is_corrected(pair):
    atlas, cms = pair
    keep_private(atlas, "Internal_Note", "contact.room")
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {"internal_note": "SECRET", "contact": {"room": "SECRET"}, "energy": 8})
    set_open_data(atlas, D, meta={"title": "Muosn", "internal_note": "SECRET"})
    assert_at_rest(pair)
    assert (keys_of(cms, D), record_of(cms, D)["meta"]) == ({"energy": 8}, {"title": "Muosn"})
    assert listed(atlas) == [("d", "json.contact"), ("d", "json.internal_note"), ("d", "opendata_meta.internal_note")]

    set_open_data(cms, D, meta={"title": "Muons", "internal_note": "theirs"})
    assert_at_rest(pair)
    assert record_of(atlas, D)["meta"] == {"title": "Muons", "internal_note": "SECRET"}

    keep_private(atlas, "internal_note")
    assert_at_rest(pair)
    assert listed(atlas) == [("d", "json.contact")]
    with atlas.bridge.database.reading() as tx:  # the release of the slip itself shows what it would let go
        assert [key.key for key in operations.leaving_with(tx, "contact.room").keys] == ["contact"]


@pytest.mark.parametrize("where", ["the same DID", "a private DID", "a later DID"])
def test_a_pattern_that_matches_an_existing_key_is_no_slip(pair, where):
    atlas, cms = pair
    keep_private(atlas, "internal_note", "campaign")
    atlas.publish_dataset(*D.names, files=1)
    atlas.add_did("atlas.private", "draft")
    settle(pair)
    set_meta(atlas, D, {"internal_notes": "public", "campaigns": 2})
    if where == "a later DID":
        settle(pair)
        assert keys_of(cms, D) == {"campaigns": 2}
    other = {"the same DID": D, "a private DID": Did("atlas.private", "draft"), "a later DID": Did(SCOPE, "d.f0")}
    set_meta(atlas, other[where], {"internal_note": "SECRET"})
    assert_at_rest(pair)
    assert (keys_of(cms, D), withheld_at(atlas)) == ({"internal_notes": "public", "campaigns": 2}, [])


def test_a_release_does_not_cover_a_later_slip(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    end_pattern(atlas, "contact")
    keep_private(atlas, "Contact")
    set_meta(atlas, D, {"contact": MAIL})
    assert_at_rest(pair)
    decide(atlas, *problems(atlas, pair))
    settle(pair)
    assert keys_of(cms, D) == {"contact": MAIL}


@pytest.mark.parametrize("decision", ["private", "released"])
def test_an_upgrade_takes_nothing_back_and_status_names_the_keys_that_a_slip_has_missed(pair, decision):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=FILES_MIN)
    atlas.edit("UPDATE dids SET campaign = 'old' WHERE did_type = 'F'")
    set_open_data(atlas, D, meta={"title": "Muosn", "internal_note": "old"})
    settle(pair)
    with atlas.bridge.database.writing() as tx:  # as 0.8.0 has left it
        named_values.write(tx.connection, "private metadata", b'["Campaign", "Internal_Note"]')
    keep_private(atlas, "Campaign", "Internal_Note")
    set_open_data(atlas, D, meta={"title": "Muons", "internal_note": "old"})
    assert_at_rest(pair)
    assert record_of(cms, D)["meta"] == {"title": "Muons", "internal_note": "old"}
    assert cms.query("SELECT count(campaign) FROM dids") == [(FILES_MIN,)]
    missed = problems(atlas, pair, "missed-key")
    assert sorted(map(key_in, missed)) == ["campaign", "internal_note"]

    if decision == "private":
        keep_private(atlas, "campaign", "internal_note")
    else:
        for problem in missed:
            decide(atlas, problem)
    assert_at_rest(pair)
    assert problems(atlas, pair, "missed-key") == []
    assert ("internal_note" in record_of(cms, D)["meta"]) == (decision == "released")


@pytest.mark.parametrize("seed", seeds(1, 15))
def test_doubtful_values_stay_whole_and_at_home_in_random_histories(prepared_pair, tmp_path, seed):
    with prepared_pair.copied(tmp_path) as pair:
        DoubtfulHistory(pair, seed).play(steps=times(8, 40))
