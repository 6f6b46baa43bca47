"""Tests that a doubtful value stays at home and stays whole, until the operator decides (R7.28)."""

from __future__ import annotations

import json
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
from tests.support.plugins.repetitions import sampled, seeds, times
from tests.support.scenarios.private_values import DoubtfulHistory
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas.shared"
D, FILE = Did(SCOPE, "d"), Did(SCOPE, "d.f0")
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
        operations.end_pattern(tx, pattern, operations.leaving_with(tx, pattern))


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
    set_meta(atlas, FILE, {"shift": "bob@example.org"})
    assert causes(pair, D) == ["", ""]
    assert (columns_of(cms, D)["campaign"], keys_of(cms, D)["shift"]) == (None, crew)
    assert keys_of(cms, FILE) == {"shift": "bob@example.org"}
    assert withheld_at(atlas) == problems(atlas, pair) == []


def test_the_advice_releases_an_unusual_key_and_no_other(pair):
    atlas, cms = pair
    keys = ["who's on call", "*", "a[0]"]
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {**dict.fromkeys(keys, "ann@example.org"), "zz": MAIL})
    settle(pair)
    for problem in problems(atlas, pair):
        if key_in(problem) != "zz":
            decide(atlas, problem)
    settle(pair)
    assert keys_of(cms, D) == dict.fromkeys(keys, "ann@example.org")


def test_a_released_text_or_folder_passes_and_other_values_of_its_key_are_still_judged(pair):
    atlas, cms = pair
    harmless = {"desk": "help@example.org", "inputs": ["/store/user/AGC/a.root"]}
    atlas.publish_dataset(*D.names, files=1)
    set_meta(atlas, D, {"job": harmless})
    set_meta(atlas, FILE, {"job": {**harmless, "user": MAIL}})
    for text, published in (("help@example.org", []), ("/store/user/AGC/", [("job", 1, str(D))])):
        settle(pair)
        assert keys_of(cms, D) == {}
        with atlas.bridge.database.writing_rucio(snapshot=False) as tx:
            leaving = operations.leaving_with_text(tx, text)
            operations.allow_text(tx, text)
        assert [(key.key, key.dids, key.sample_did) for key in leaving.keys] == published
    settle(pair)
    assert (keys_of(cms, D), listed(atlas)) == ({"job": harmless}, [("d.f0", "json.job")])
    assert "SECRET" not in signed(atlas)


def test_the_value_that_it_replaces_is_retracted_and_a_harmless_one_ends_the_doubt(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    settle(pair)
    authors = {D: atlas, FILE: cms}
    for did, author in authors.items():
        set_meta(author, did, {"contact": "the office", "campaign": "mc"})
    settle(pair)
    for did in authors:
        set_meta(atlas, did, {"contact": MAIL, "campaign": MAIL})
    assert_at_rest(pair)
    for did in authors:
        assert (columns_of(cms, did)["campaign"], keys_of(cms, did)) == (None, {})
        assert (columns_of(atlas, did)["campaign"], keys_of(atlas, did)) == (MAIL, {"contact": MAIL})
        set_meta(atlas, did, {"contact": "the desk", "campaign": None})
    settle(pair)
    assert [keys_of(cms, did) for did in authors] == 2 * [{"contact": "the desk"}]
    assert withheld_at(atlas) == []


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


@pytest.mark.parametrize(
    "case",
    sampled(
        ["home, waiting", "grantee, drained"],
        ["home, waiting", "home, drained", "grantee, waiting", "grantee, drained"],
    ),
)
def test_no_incoming_change_and_no_repair_overwrites_it(pair, case):
    keeper, is_drained = int("grantee" in case), "drained" in case
    here, there = pair[keeper], pair[1 - keeper]
    pair[0].publish_dataset(*D.names, files=FILES_MIN)
    set_meta(pair[0], D, {"contact": "the office", "project": "p"})
    settle(pair)
    set_meta(here, D, {"contact": MAIL})
    set_meta(here, FILE, {"campaign": MAIL})
    if is_drained:
        settle(pair)
    set_meta(there, D, {"contact": "theirs", "energy": 8})
    there.edit("UPDATE dids SET campaign = 'theirs' WHERE did_type = 'F'")
    there.work()
    here.fetch(there)
    assert_at_rest(pair, here)
    assert columns_of(there, FILE)["campaign"] == "theirs"
    if is_drained:  # otherwise it is concurrent with the retraction of the old value
        assert keys_of(there, D)["contact"] == "theirs"

    set_meta(here, D, {"project": None, "campaign": MAIL})  # a grantee cannot retract the home's value
    assert repair_all(here).written == ((D,) if keeper else ())
    assert columns_of(here, D)["campaign"] == MAIL
    here.bridge.rebuild(here.now_ms)
    assert (keys_of(here, D), columns_of(here, FILE)["campaign"]) == ({"contact": MAIL, "energy": 8}, MAIL)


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


def test_guests_and_readers_get_it_nowhere(pair):
    atlas, _ = pair
    keep_private(atlas, "Internal_Note", "room")
    atlas.publish_dataset(*D.names, files=3)
    for name in ("d.f1", "d.f2"):
        set_meta(atlas, Did(SCOPE, name), {"contact": "SEC office"})
    settle(pair)
    for did in (D, FILE):
        set_meta(atlas, did, {"contact": MAIL, "campaign": MAIL, "internal_note": "SECRET", "room": "SECRET"})
        set_meta(atlas, did, {"shift": {"room": "SECRET"}})
    set_open_data(atlas, D, meta={"title": "Muons", "internal_note": "SECRET", "metadata": {"room": "SECRET"}})
    assert_hidden(atlas)  # before the node has seen the values
    settle(pair)
    assert_hidden(atlas)


def assert_hidden(atlas):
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


def test_a_private_key_waits_at_any_depth_whichever_other_records_exist(pair):
    atlas, cms = pair
    keep_private(atlas, "internal_note", "campaign")
    before, plain, after = (Did(SCOPE, name) for name in ("before", "plain", "after"))
    for did, values in (
        (before, {"metadata": {"internal_note": "SECRET"}, "internal_notes": "SECRET"}),
        (plain, {"internal_note": "SECRET"}),
        (after, {"metadata": [{"Campaign": "SECRET"}], "Internal-Note": "SECRET"}),
    ):
        atlas.publish_dataset(*did.names, files=1)
        set_meta(atlas, did, values)
        set_open_data(atlas, did, meta={"title": "Muons", **values})
        settle(pair)
        assert record_of(cms, did)["meta"] == {"title": "Muons"}
    assert_at_rest(pair, did=before)
    assert {key_in(problem) for problem in problems(atlas, pair)} == {"metadata", "internal_notes", "Internal-Note"}


def test_a_release_covers_no_later_slip_and_no_private_key_that_the_operator_has_not_seen(pair):
    atlas, cms = pair
    atlas.publish_dataset(*D.names, files=1)
    keep_private(atlas, "room", "phone")
    for key in ("contact", "shift"):
        end_pattern(atlas, key)
    keep_private(atlas, "room", "phone", "Contact")
    values = {"contact": "ann@example.org", "shift": {"room": 7}}
    set_meta(atlas, D, values)
    settle(pair)
    assert keys_of(cms, D) == {}
    for problem in problems(atlas, pair):
        decide(atlas, problem)
    set_meta(atlas, FILE, {"shift": {"room": 8, "phone": "SECRET"}})
    settle(pair)
    assert (keys_of(cms, D), listed(atlas)) == (values, [("d.f0", "json.shift")])


def test_an_upgrade_takes_nothing_back_and_status_names_the_keys_that_a_slip_has_missed(pair):
    def missed():
        return {key_in(problem): problem for problem in problems(atlas, pair, "missed-key")}

    atlas, cms = pair
    other, patterns = Did(SCOPE, "other"), ["Campaign", "Internal_Note", "room"]
    old = {"internal_note": "old", "metadata": {"room": "old"}}
    atlas.publish_dataset(*D.names, files=FILES_MIN)
    atlas.publish_dataset(*other.names, files=1)
    atlas.edit("UPDATE dids SET campaign = 'old' WHERE name LIKE 'd.f%'")
    for did in (D, other):
        set_open_data(atlas, did, meta={"title": "Muosn", **old})
    settle(pair)
    with atlas.bridge.database.writing() as tx:  # as 0.9.0 has left it
        named_values.write(tx.connection, "private metadata", json.dumps(patterns).encode())
        named_values.write(tx.connection, "metadata keys", b'{"allowed": {}, "matched": ["room"], "missed": {}}')
        named_values.write(tx.connection, "repairs done", b"[1, 2, 3, 4, 5, 6, 7, 8]")
    keep_private(atlas, *patterns)
    settle(pair)
    assert sorted(missed()) == ["campaign", "internal_note", "metadata"]
    set_open_data(atlas, D, meta={"title": "Muons", **old})
    assert_at_rest(pair)
    assert record_of(cms, D)["meta"] == {"title": "Muons", **old}
    assert cms.query("SELECT count(campaign) FROM dids") == [(FILES_MIN,)]

    # Each of the three decisions ends one of the problems.
    decide(atlas, missed()["internal_note"])
    keep_private(atlas, *patterns, "campaign")
    settle(pair)
    for _ in (D, other):
        (problem,) = missed().values()
        named = other if str(other) in problem.text else D
        set_open_data(atlas, named, meta={"internal_note": "old", "metadata": {}})
        settle(pair)
    assert missed() == {}
    assert record_of(cms, D)["meta"] == record_of(cms, other)["meta"] == {"internal_note": "old", "metadata": {}}
    assert cms.query("SELECT count(campaign) FROM dids") == [(0,)]


@pytest.mark.parametrize("seed", seeds(1, 15))
def test_doubtful_values_stay_whole_and_at_home_in_random_histories(prepared_pair, tmp_path, seed):
    with prepared_pair.copied(tmp_path) as pair:
        DoubtfulHistory(pair, seed).play(steps=times(8, 40))
