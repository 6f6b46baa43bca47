"""Tests that the reports name each reason for which a change waits, and never call it in effect."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event

from nsync.cli import texts
from nsync.cli.conflict import accept
from nsync.cli.conflict import list_ as conflict_list
from nsync.cli.did import withheld as did_withheld
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation import allowing, conflicts, decisions, did_report, listings, provenance
from nsync.errors import ConfigError
from nsync.instance.config import PublicSettings
from nsync.rucio_bridge.diagnosis import reasons
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.operations import plan_merge
from nsync.signing import verify
from nsync.store.logs import retries
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.running_nodes import NodeRecord
from tests.support.bridge.curating import keep_private, says, set_meta, settle_and_compare, status
from tests.support.bridge.drift import diff
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.histories import facts, reports

SCOPE = "atlas.data"
RECORD, DATASET, FILE, OTHER, NEW = (Did(SCOPE, name) for name in ("c", "d", "f0", "other", "new"))
SMALL, LARGE = reports.CONTENT_LINKS, 0


@pytest.fixture
def pair(sqlite_pair):
    """Provides atlas and cms, with a public container and another record."""
    atlas, cms = sqlite_pair
    atlas.add_scope(SCOPE)
    atlas.add_files(SCOPE, ["f0"])
    atlas.add_did(*DATASET.names)
    atlas.attach(*DATASET.names, [FILE.names])
    atlas.add_did(*RECORD.names, DIDType.CONTAINER)
    atlas.attach(*RECORD.names, [DATASET.names])
    atlas.set_open(*RECORD.names, False)
    atlas.add_open_data(*RECORD.names)
    atlas.set_open_data(*RECORD.names, OpenDataDIDState.PUBLIC)
    atlas.publish_dataset(*OTHER.names, files=1)
    settle_and_compare([atlas, cms])
    return atlas, cms


def report(at, peer, did=RECORD, links_max=SMALL):
    return reports.statuses(at, peer, [did], links_max)[did].as_json()


def told(at, peer, of, did=RECORD, links_max=SMALL):
    """Returns the effect at the instance `of`, and the codes of the reasons."""
    said = report(at, peer, did, links_max)
    return said["instances"][of.name]["effect"], {wait["code"] for wait in said["waiting"]}


def why_unknown(at, did):
    with at.bridge.database.reading() as tx, pytest.raises(did_report.NoStatements) as raised:
        did_report._history(tx, did, 200)
    return str(raised.value)


def printed(at, command, *arguments):
    """Returns the exit code and the output of a command that lists what waits."""
    with (
        at.bridge.database.reading() as tx,
        patch.multiple(listings, snapshot=lambda: nullcontext(tx), instance_name=lambda: at.name),
        patch.object(conflicts, "unresolved", lambda: nullcontext(conflicts.Unresolved(tx))),
    ):
        result = CliRunner().invoke(command, arguments, catch_exceptions=False)
    return result.exit_code, result.output


def limit_to(at, files):
    at.bridge = Bridge(at.engine, CHARTER, at.bridge.me, KEYS[at.name].sign, verify, EXPRESSION, publish_max=files)


def mistype(at):
    keep_private(at, misread={"publish_max": "[nsync] publish-max is not an option"})


# ---- on the way out


def captured(atlas, cms):
    set_meta(atlas, FILE, {"campaign": "mc"})


def withheld_value(atlas, cms):
    set_meta(atlas, FILE, {"campaign": "mc\r"})
    settle([atlas, cms])


def paused(atlas, cms):
    limit_to(atlas, 1)
    atlas.add_files(SCOPE, ["f1", "f2"])
    atlas.attach(*DATASET.names, [(SCOPE, "f1"), (SCOPE, "f2")])
    settle([atlas, cms])


def misread(atlas, cms):
    mistype(atlas)
    set_meta(atlas, FILE, {"campaign": "mc"})
    settle([atlas, cms])


def without_triggers(atlas, cms):
    atlas.edit("DROP TRIGGER nsync_capture_dids_update")
    set_meta(atlas, FILE, {"campaign": "mc"})
    settle([atlas, cms])


@pytest.mark.parametrize(
    ("change", "code", "concerns_all_large"),
    [
        (captured, "not-signed", False),
        (withheld_value, "withheld", False),
        (paused, "too-many", False),
        (misread, "wrong-option", True),
        (without_triggers, "not-captured", True),
    ],
)
def test_a_change_of_the_content_that_has_not_left_is_named(pair, change, code, concerns_all_large):
    atlas, cms = pair
    change(atlas, cms)
    assert {fact for fact in facts.rows_at(atlas) - facts.rows_at(cms) if fact.name.startswith(f"{SCOPE}:f")}
    for size in (SMALL, LARGE):
        assert told(atlas, cms, cms, RECORD, size) == ("unknown", {code})
    assert told(atlas, cms, cms, OTHER, SMALL) == ("in effect", set())
    assert told(atlas, cms, cms, OTHER, LARGE) == (("unknown", {code}) if concerns_all_large else ("in effect", set()))


def test_all_reports_name_a_mistyped_option(pair):
    atlas, cms = pair
    mistype(atlas)
    atlas.publish_dataset(*NEW.names)
    settle(pair)
    assert NEW.name not in cms.names(SCOPE)
    assert "publish-max" in why_unknown(atlas, NEW)
    assert {(found.standing, "publish-max" in found.resolve) for found in diff(atlas).differences} == {
        ("withheld", True)
    }
    exit_code, text = printed(atlas, did_withheld)
    assert (exit_code, "publish-max" in text, "nothing is withheld" in text) == (4, True, False)
    assert ["publish-max" in problem.text for problem in status(atlas, pair).problems] == [True]


def test_a_did_that_has_not_left_names_the_collection_that_keeps_it_back(pair):
    atlas, _ = pair
    limit_to(atlas, 1)
    atlas.publish_dataset(*NEW.names)
    assert "not-signed" in why_unknown(atlas, NEW)
    assert "no node works on this database" in why_unknown(atlas, Did(SCOPE, "new.f0"))
    atlas.work()
    assert f"nsync bridge allow {NEW}" in why_unknown(atlas, Did(SCOPE, "new.f0"))


def test_diff_and_status_name_what_is_paused(pair):
    atlas, cms = pair
    paused(atlas, cms)
    for name in ("new", "newer"):
        atlas.publish_dataset(SCOPE, name)
    settle_and_compare(pair)
    found = diff(atlas, SCOPE)
    assert [(one.fact.name, one.what) for one in found.differences] == [
        ("d", "other value"),
        ("new", "row too much"),
        ("newer", "row too much"),
    ]
    assert all(f"nsync bridge allow {one.fact}" in one.resolve for one in found.differences)
    assert (found.counts["withheld"], diff(atlas, "atlas").counts["withheld"]) == (3, 0)


def test_a_paused_record_does_not_make_the_others_uncompared(pair):
    atlas, _ = pair
    limit_to(atlas, 1)
    for name in ("new", "newer"):
        atlas.publish_dataset(SCOPE, name)
    settle_and_compare(pair)
    assert "2 public datasets, complete apart from what is withheld" in says(atlas, pair)


@pytest.mark.parametrize("state", [OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED])
def test_a_peer_does_not_vouch_for_a_home_with_unpublished_changes(pair, state):
    atlas, cms = pair
    if state is OpenDataDIDState.SUSPENDED:  # then no comparison is due at the home
        atlas.set_open_data(*RECORD.names, state)
        settle_and_compare(pair)
    assert told(cms, atlas, cms) == ("in effect", set())
    misread(atlas, cms)
    assert told(cms, atlas, cms) == told(cms, atlas, atlas) == ("unknown", {"not-received"})


def test_a_peer_is_told_that_the_home_withholds_a_part(pair):
    atlas, cms = pair
    withheld_value(atlas, cms)
    settle_and_compare(pair)
    assert told(cms, atlas, cms) == ("unknown", {"withheld-at-home"})


def test_allowing_a_did_with_a_withheld_value_is_refused_and_lifts_no_limit(pair):
    atlas, cms = pair
    withheld_value(atlas, cms)
    settings = PublicSettings(atlas.bridge.me, CHARTER, (), {}, EXPRESSION, None, 5.0)
    with (
        patch.object(allowing.config, "read_public", lambda: settings),
        patch.object(allowing, "get_engine", lambda: atlas.engine),
        pytest.raises(ConfigError, match="give it a value that can be shared"),
    ):
        allowing.allow(str(RECORD), allowing.Dialogue())
    assert not atlas.query("SELECT 1 FROM nsync_kept WHERE name LIKE 'allowed%'")


# ---- between the instances


def test_without_a_node_nothing_is_known_of_other_instances(pair):
    atlas, cms = pair
    for at, peer in (pair, pair[::-1]):
        running_nodes.write(at.engine, NodeRecord(running_nodes.this_process(), wall_ms()))
        assert told(at, peer, peer) == ("in effect", set())
        running_nodes.note_end(at.engine, wall_ms())
    assert told(cms, atlas, cms) == told(cms, atlas, atlas) == ("unknown", {"not-received"})
    assert (told(atlas, cms, atlas), told(atlas, cms, cms)) == (("in effect", set()), ("unknown", set()))
    peer_table.PeerTable(cms.engine).save([reports.answer_of(atlas, cms)])
    said = why_unknown(cms, Did(SCOPE, "othr"))
    assert ("no node works" in said, "'other'" in said, "Run this command at" in said) == (True, True, False)


@pytest.mark.parametrize(("age_ms", "effect"), [(0, "in effect"), (60_000, "unknown")])
def test_the_answers_of_a_single_run_count_for_a_minute(pair, monkeypatch, age_ms, effect):
    atlas, cms = pair
    running_nodes.write(cms.engine, NodeRecord(running_nodes.this_process(), wall_ms() - 3_600_000, ended=True))
    monkeypatch.setattr(reasons, "wall_ms", lambda: wall_ms() + age_ms)
    assert told(cms, atlas, cms)[0] == effect


@pytest.mark.parametrize("searched_ops", [1000, 1])
def test_a_change_of_the_content_must_be_applied_at_the_peer(pair, monkeypatch, searched_ops):
    atlas, cms = pair
    monkeypatch.setattr(provenance, "NEWEST_OPS_MAX", searched_ops)
    atlas.set_open_data(*RECORD.names, OpenDataDIDState.SUSPENDED)  # so no inventory shows the change
    settle_and_compare(pair)
    for did in (FILE, Did(SCOPE, "other.f0")):
        set_meta(atlas, did, {"campaign": "mc"})
        atlas.work()
    assert told(atlas, cms, cms)[0] == "unknown"
    cms.fetch(atlas)
    assert told(atlas, cms, cms)[0] == "only stored"
    assert told(cms, atlas, cms) == ("only stored", {"not-applied", "not-received"}), "atlas has yet to compare"
    cms.work()
    assert told(atlas, cms, cms)[0] == "in effect"
    set_meta(atlas, OTHER, {"campaign": "mc"})
    atlas.work()
    assert searched_ops == 1 or told(atlas, cms, cms)[0] == "in effect", "other changes do not count"


# ---- on the way in


def test_a_failing_changeset_is_named_for_what_it_holds_back(pair):
    atlas, cms = pair
    atlas.publish_dataset(*NEW.names)
    atlas.work()
    cms.fetch(atlas)
    failure = "changeset atlas 9-12 fails: the disk is full"
    running_nodes.write(cms.engine, NodeRecord(running_nodes.this_process(), wall_ms(), problem=failure))
    assert failure in why_unknown(cms, NEW)
    assert told(cms, atlas, cms) == ("only stored", {"rolled-back", "not-received"}), "atlas has yet to compare"
    exit_code, text = printed(cms, conflict_list)
    assert (exit_code, failure in text) == (4, True)

    with cms.bridge.database.writing() as tx:
        retries.note(tx.connection, atlas.bridge.me.author, "out of memory")
    assert "out of memory" in why_unknown(cms, NEW)
    assert "retried-changeset" in printed(cms, conflict_list, "--json")[1]
    assert "retried-changeset" in [problem.code for problem in status(cms, pair).problems]


def test_a_twin_in_the_content_is_named(pair):
    atlas, cms = pair
    cms.add_files(SCOPE, ["f1"], 77, "0000004d")
    atlas.add_files(SCOPE, ["f1"])
    atlas.attach(*DATASET.names, [(SCOPE, "f1")])
    settle_and_compare(pair)
    assert cms.children(*DATASET.names) == {"f0"}
    for size in (SMALL, LARGE):
        assert told(cms, atlas, cms, RECORD, size) == ("only stored", {"twin", "waits"})
        assert told(cms, atlas, cms, OTHER, size) == ("in effect", set())
    assert f"'nsync did status {RECORD}' at cms" in report(atlas, cms)["instances"]["cms"]["why"]
    assert "rucio replica remove" in "".join(texts.did_lines(reports.statuses(cms, atlas, [RECORD])[RECORD]))


def test_a_twin_is_explained_once_and_its_erasure_is_not_advised_twice(pair):
    atlas, cms = pair
    cms.add_did(*NEW.names)
    atlas.publish_dataset(*NEW.names)
    settle_and_compare(pair)

    def text():
        return "\n".join(texts.did_lines(reports.statuses(cms, atlas, [NEW])[NEW]))

    assert (text().count("exists here"), text().count("rucio did remove"), f"{NEW}: {NEW} " in text()) == (1, 1, False)
    cms.edit("UPDATE dids SET expired_at = '2099-01-02 03:04:05' WHERE name = 'new'")
    cms.bridge.retry_parked(cms.now_ms + 3_600_000)
    assert ("rucio did remove" in text(), "expires at 2099-01-02 03:04 UTC" in text()) == (False, True)
    with cms.bridge.database.reading() as tx, patch.object(decisions, "plan_merge", lambda _: plan_merge(tx, NEW)):
        shown = CliRunner().invoke(accept, [str(NEW), "--merge", "--dry-run"], catch_exceptions=False)
    assert "expires here at 2099-01-02" in shown.stderr


def test_a_parked_correction_is_said_to_hide_the_record_from_readers(pair):
    atlas, cms = pair
    cms.edit("CREATE TRIGGER veto BEFORE UPDATE OF campaign ON dids BEGIN SELECT RAISE(ABORT, 'no'); END")
    set_meta(atlas, OTHER, {"campaign": "mc"})
    settle_and_compare(pair)
    lines = {did: "\n".join(texts.did_lines(its)) for did, its in reports.statuses(cms, atlas, [OTHER, RECORD]).items()}
    assert [did for did, text in lines.items() if "readers without an account" in text] == [OTHER]
    assert "parked: parked" not in lines[OTHER] + str(status(cms, pair).problems).replace("(parked)", "parked")


def test_what_the_operator_hides_is_listed_and_needs_no_attention(pair):
    _, cms = pair
    assert printed(cms, conflict_list) == (0, "there is no conflict, and nothing is blocked\n")
    cms.bridge.hide(OTHER, cms.now_ms, print)
    exit_code, text = printed(cms, conflict_list)
    assert (exit_code, "parked" in text, f"nsync did unhide {OTHER}" in text) == (0, False, True)


def test_no_part_is_offered_of_a_changeset_that_the_database_refuses(pair):
    atlas, cms = pair
    cms.edit("CREATE TRIGGER veto BEFORE INSERT ON dids WHEN NEW.name = 'new' BEGIN SELECT RAISE(ABORT, 'no'); END")
    atlas.publish_dataset(*NEW.names)
    settle(pair)
    exit_code, text = printed(cms, conflict_list)
    assert (exit_code, "no part of it can be accepted" in text, "--partial" in text) == (4, True, False)
    assert "parked" in told(cms, atlas, cms, NEW)[1]


# ---- large records


def test_a_list_that_is_too_long_to_search_is_not_taken_for_empty(pair, monkeypatch):
    atlas, cms = pair
    withheld_value(atlas, cms)
    monkeypatch.setattr(reasons, "SEARCHED_MAX", 0)
    assert told(atlas, cms, cms, OTHER, LARGE) == ("unknown", {"withheld"})
    assert told(atlas, cms, cms, OTHER, SMALL) == ("in effect", set())


def test_the_report_of_a_large_record_does_not_read_its_content(pair):
    atlas, cms = pair
    costs = []
    for name, files in (("some", 250), ("more", 750)):
        atlas.publish_dataset(SCOPE, name, files)
        settle(pair)
        statements = []

        def note(_connection, _cursor, statement, parameters, *_, statements=statements):
            statements.append(len(repr(parameters)))

        event.listen(atlas.engine, "before_cursor_execute", note)
        assert told(atlas, cms, cms, Did(SCOPE, name), links_max=100)[0] == "in effect"
        event.remove(atlas.engine, "before_cursor_execute", note)
        costs.append((len(statements), sum(statements)))
    assert costs[1][0] <= costs[0][0] + 5
    assert costs[1][1] <= 1.5 * costs[0][1]
