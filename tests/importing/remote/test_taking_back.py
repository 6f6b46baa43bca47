"""Tests that readers get nothing that a source has taken back, whatever keeps its rows here."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest

from nsync.cli.output import Terminal
from nsync.importing.remote import suspensions
from nsync.importing.writer.importer import Importer
from nsync.store.sql.transactions import StaleSnapshot
from tests.support import cli
from tests.support.bridge.remote import cut
from tests.support.bridge.source_changes import FREELY, STRICTLY, attach, detach
from tests.support.bridge.source_losses import necromancer, reaper
from tests.support.plugins.repetitions import sampled
from tests.support.waiting import wait_until

RECORD = {"c", "d", "d.f0", "d.f1"}


def record(site):
    site.dataset("d", 2, None)
    site.container("c", "d")
    site.run()
    assert site.readable() == RECORD


def suspend_file(site, name):
    site.source.add_open_data(site.scope, name)
    for state in ("PUBLIC", "SUSPENDED"):
        site.set_state(name, state)


@pytest.fixture
def ever_readable(site, monkeypatch):
    """Collects what readers get after each transaction that writes items."""
    seen, write = set(), Importer.write

    def write_and_look(*arguments, **options):
        outcomes = write(*arguments, **options)
        seen.update(site.readable())
        return outcomes

    monkeypatch.setattr(Importer, "write", write_and_look)
    return seen


@pytest.fixture
def sidecar(site):
    site.home.edit(
        "INSERT INTO configs (section, opt, value, created_at, updated_at)"
        " VALUES ('nsync', 'sidecar', 'x', now(), now())"
    )
    yield
    site.home.edit("DELETE FROM configs WHERE opt = 'sidecar'")


def forget(site, names):
    """Leaves what a restore leaves: the rows, of which the import knows nothing."""
    for table in ("nsync_imported", "nsync_imported_part", "nsync_source_did"):
        site.home.edit(f"DELETE FROM {table} WHERE scope = '{site.scope}' AND name ~ '{names}'")


@pytest.mark.parametrize("obstacle", sampled(["guard"], ["guard", "no replicas", "no files", "refusal", None]))
def test_a_record_is_never_public_again_with_the_file_that_was_taken_out(site, ever_readable, obstacle):
    record(site)
    site.set_state("c", "SUSPENDED")
    site.run()
    ever_readable.clear()
    detach(site, "d", "d.f0")
    site.set_state("c", "PUBLIC")
    site.server.fault = {"no replicas": site.failing("/replicas/list"), "no files": site.failing("/bulkfiles")}.get(
        obstacle
    )
    if obstacle == "refusal":
        site.add_replicas(["bad name"])
        attach(site, "d", "bad name")
    if obstacle is not None:
        assert cli.run(*site.arguments(*(STRICTLY if obstacle == "guard" else FREELY))).returncode in (3, 4)
        assert site.readable() == set()
    site.server.fault = None
    if obstacle == "refusal":
        detach(site, "d", "bad name")
    site.run(*FREELY)
    assert site.readable() == ever_readable == RECORD - {"d.f0"}


def test_a_record_is_hidden_before_the_operator_is_asked_and_until_the_cause_ends(site, monkeypatch):
    record(site)
    detach(site, "d", "d.f0")
    assert len(site.run("--dry-run", code=4)["hidden"]) == 1
    assert site.readable() == RECORD
    at_the_question = []
    monkeypatch.setattr(Terminal, "offer", lambda *_: at_the_question.append(site.readable()))
    cause = f"the source has taken {site.scope}:d.f0 out of {site.scope}:d"
    assert site.run(code=4)["hidden"] == [{"did": f"{site.scope}:c", "cause": cause}]
    assert (at_the_question, site.at_peer()) == ([set()], RECORD)
    site.server.fault = site.failing("/bulkfiles")
    site.run(code=4)
    assert site.readable() == set(), "silence lifts nothing"
    site.server.fault = None
    attach(site, "d", "d.f0")
    assert (site.run()["hidden"], site.readable()) == ([], RECORD)


def test_a_hidden_record_that_the_source_suspends_stays_so(site):
    record(site)
    detach(site, "d", "d.f0")
    site.run(code=4)
    site.set_state("c", "SUSPENDED")
    site.run(*FREELY)
    assert site.readable() == set()


def test_a_round_that_cannot_plan_still_hides(site):
    record(site)
    detach(site, "c", "d")
    site.server.fault = site.failing("/rses/")
    site.run(code=1)
    assert site.readable() == set()


def test_a_round_that_cannot_write_its_dids_still_hides(site, monkeypatch):
    record(site)
    detach(site, "d", "d.f0")
    site.dataset("new", 1)
    monkeypatch.setattr(Importer, "write", Mock(side_effect=StaleSnapshot("others changed the same rows")))
    site.run(code=1)
    assert site.readable() == set()


def test_data_without_a_state_are_hidden_only_as_drafts(site):
    options = ("--select", "scope", "--publish", *STRICTLY)
    for name in ("a", "b"):
        site.dataset(name, 1, None)
    site.run(*options)
    site.source.add_open_data(site.scope, "a")
    site.run(*options, code=4)
    assert site.readable() == {"b", "b.f0"}
    site.source.edit(f"DELETE FROM dids_opendata WHERE scope = '{site.scope}'")
    site.run(*options)
    assert site.results(code=4) == {"a": "waiting", "b": "waiting"}, "with other options"
    assert site.readable() == {"a", "a.f0", "b", "b.f0"}


@pytest.mark.parametrize("lose", [pytest.param(necromancer, marks=pytest.mark.long), reaper])
def test_a_lost_file_hides_nothing_and_excuses_no_other(site, lose):
    site.dataset("d", 3)
    site.run()
    lose(site, site.scope, "d.f0")
    for site.server.fault in (cut("/bulkfiles", 1), cut("/bulkfiles", 0), None):
        assert json.loads(cli.run(*site.arguments("--json")).stdout)["hidden"] == []
    assert "d.f1" in site.readable()
    detach(site, "d", "d.f1")
    reaper(site, site.scope, "d.f1")
    site.run(code=4)
    assert site.readable() == set()
    site.source.set_open(site.scope, "d", True)
    site.close("d", None)
    cli.run(*site.arguments(*FREELY))
    assert site.readable() - {"d.f0"} == {"d", "d.f2"}


def test_a_renamed_scope_hides_nothing_and_gets_its_suspensions(site):
    record(site)
    renamed = ("--rename", f"{site.scope}={site.scope}x")
    site.run(*renamed, code=4)
    assert site.readable() == RECORD
    suspend_file(site, "d.f0")
    site.run(*renamed, code=4)
    assert site.readable() == RECORD - {"d.f0"}


@pytest.mark.parametrize(
    ("select", "is_first"),
    [
        ("open-data", False),
        pytest.param("scope", True, marks=pytest.mark.long),
        pytest.param("rse", False, marks=pytest.mark.long),
    ],
)
def test_a_suspended_file_is_hidden_until_it_is_public_again(site, ever_readable, select, is_first):
    site.dataset("d")
    site.add_rule("d")
    if not is_first:
        site.run("--select", select)
        ever_readable.clear()
    suspend_file(site, "d.f0")
    for _ in range(2):
        site.run("--select", select)
        assert ever_readable == {"d", "d.f1"}
    site.set_state("d.f0", "PUBLIC")
    site.run("--select", select)
    assert site.readable() == {"d", "d.f0", "d.f1"}


def test_a_suspension_overtakes_the_round_and_no_older_reading_undoes_it(site, monkeypatch):
    site.dataset("d", 1)
    site.run()
    monkeypatch.setattr(suspensions, "LOOK_S", 0.05)
    arrived = []

    def suspend_after_the_reading(request, _):
        if request.path.startswith("/opendata/dids/"):
            site.server.fault = None
            site.set_state("d", "SUSPENDED")
            wait_until(lambda: site.column(site.home, "dids_opendata", "state") == {"d": "S"}, lambda: "it", 30)
            arrived.append(True)

    site.server.fault = suspend_after_the_reading
    site.run("--parallel", "1")
    assert (arrived, site.readable()) == ([True], set())


def test_a_source_suspends_what_it_has_forgotten_and_no_namesake(site):
    site.dataset("theirs", 1)
    site.run()
    forget(site, ".")
    site.set_state("theirs", "SUSPENDED")
    site.dataset("ours", 0, "SUSPENDED")
    site._replace(source=site.home).dataset("ours", 0)
    (warning, *_) = site.run(code=4)["warnings"]
    assert f"{site.scope}:ours is SUSPENDED at the source, but stays" in warning
    assert site.readable() == {"ours"}


def test_a_restored_sidecar_follows_all_that_it_has_got_back(site, sidecar):
    record(site)
    for name in ("suspended", "erased", "same"):
        site.dataset(name, 1)
    site.run()
    site.at_peer()
    forget(site, "^(s|e|d.f0)")
    site.set_state("suspended", "SUSPENDED")
    site.source.delete_did(site.scope, "erased")
    detach(site, "d", "d.f0")
    site.run("--dry-run", code=4)
    site.run(code=4)
    assert site.readable() == {"same", "same.f0"}
    site.set_state("suspended", "PUBLIC")
    site.run(*FREELY)
    assert site.readable() == site.at_peer() == {"same", "same.f0", "suspended", "suspended.f0", "c", "d", "d.f1"}


def test_a_document_that_oracle_sends_as_text_arrives(site):
    def as_text(request, answer):
        if request.path.startswith("/opendata/dids/"):
            answer.data = json.dumps({**json.loads(answer.data), "meta": '{"title": "Sky"}'})

    site.dataset("d", 0)
    site.server.fault = as_text
    site.run()
    assert site.column(site.home, "dids_opendata_meta", "meta") == {"d": {"title": "Sky"}}


def test_an_approval_that_was_too_small_covers_no_later_removal(site):
    site.dataset("d", 3)
    site.run()
    detach(site, "d", "d.f0")
    site.run(code=4)
    assert cli.run("import", "source", "approve", site.scope, "--yes").returncode == 0
    detach(site, "d", "d.f1")
    site.run(code=4)
    attach(site, "d", "d.f0")
    assert site.results(code=4) == {"d": "waiting"}


@pytest.mark.long
def test_a_source_without_states_shows_a_record_again_when_its_file_is_back(site):
    options = ("--no-states", "--select", "scope", "--publish")
    site.dataset("d", 2, None)
    site.run(*options)
    detach(site, "d", "d.f0")
    site.run(*options, code=4)
    assert site.readable() == set()
    attach(site, "d", "d.f0")
    site.run(*options)
    assert site.readable() == {"d", "d.f0", "d.f1"}


def test_a_suspension_that_the_source_does_not_confirm_is_reported_and_tried_again(site):
    record(site)
    site.set_state("c", "SUSPENDED")
    site.server.fault = site.failing(f"/opendata/dids/{site.scope}/c")
    assert site.results(code=3)["c"] == "failed"
    site.server.fault = None
    site.run()
    assert site.readable() == set()
