"""Tests the commands that show drift and who said what: `nsync diff`, `log`, `explain` and `did
status`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.fixed_keys import GRANTS
from tests.support.nodes import Federation, Site, nsync

BEGAN_MS = 1_790_000_000_000
"""A time in the past. What the tests publish must not be in the future for the commands, which use
the real time."""


@pytest.fixture
def sites(template_database: Path, tmp_path: Path) -> Iterator[list[Site]]:
    """Provides atlas and cms. Each has shared a dataset with the other."""
    bed = Federation(template_database, tmp_path)
    made = [bed.site("atlas", ["atlas", "atlas.shared"]), bed.site("cms", ["cms", "atlas.shared"])]
    for site in made:
        site.now_ms = BEGAN_MS
    atlas, cms = made
    for scope in ("atlas", "atlas.shared"):
        atlas.add_scope(scope)
    atlas.publish_dataset("atlas", "d1", doi="10.5072/ATLAS.D1")
    atlas.add_did("atlas.shared", "open")
    cms.add_scope("cms")
    cms.publish_dataset("cms", "c1")
    atlas.bridge.publish_ops(GRANTS, atlas.now_ms)
    settle(made)
    yield made
    bed.close()


def said(site: Site, *arguments: str, code: int = 0) -> Any:
    done = nsync(site, *arguments, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def effects(status: Any) -> dict[str, str]:
    """Takes the effects out of the output of `did status`, so that the numbers remain."""
    for instance in status["instances"].values():
        assert bool(instance.pop("why")) == (instance["effect"] != "in effect")
    return {name: instance.pop("effect") for name, instance in status["instances"].items()}


def test_a_repair_keeps_the_keys_of_users_unless_it_is_told_otherwise(sites: list[Site]) -> None:
    _, cms = sites
    at = "WHERE scope = 'atlas' AND name = 'd1'"
    cms.edit(f"UPDATE dids SET project = 'note', is_open = TRUE {at}")
    assert said(cms, "diff", "atlas", "--repair", "--yes")["repaired"]["written"] == ["atlas:d1"]
    assert cms.query(f"SELECT project, is_open FROM dids {at}") == [("note", False)]
    said(cms, "diff", "atlas", "--repair", "--yes", "--delete-local-keys")
    assert cms.query(f"SELECT project FROM dids {at}") == [(None,)]


@pytest.mark.long
def test_diff_finds_drift_repairs_it_when_it_is_told_to_and_says_so_by_its_exit_code(sites: list[Site]) -> None:
    _, cms = sites
    clean = said(cms, "diff")
    assert clean["compared"] > 10
    assert clean["differences"] == []
    assert not any(clean["counts"].values())
    cms.edit("UPDATE dids SET project = 'p' WHERE scope = 'atlas' AND name = 'd1'")
    cms.edit("UPDATE dids SET campaign = 'c' WHERE scope = 'cms' AND name = 'c1'", unheard=True)
    found = said(cms, "diff", "--delete-local-keys", code=4)
    by_owner = {one["owner"]: one for one in found["differences"]}
    atlas = by_owner["atlas"]
    assert (atlas["about"], atlas["field"], atlas["catalogue"], atlas["row"]) == ("atlas:d1", "project", None, "p")
    assert "--repair --delete-local-keys" in atlas["resolve"]
    assert "nsync bridge audit" in by_owner["cms"]["resolve"]
    assert said(cms, "diff", "atlas", "--repair", "--yes", "--keep-local-keys")["differences"] == []
    declined = nsync(cms, "diff", "--repair", "--delete-local-keys")
    assert "also deletes" in declined.stdout + declined.stderr
    assert declined.returncode == 1
    assert "atlas:d1: project differs (drift; atlas decides)" in declined.stdout
    repaired = said(cms, "diff", "--repair", "--yes", "--delete-local-keys", code=4)
    assert repaired["repaired"] == {"written": ["atlas:d1"], "left": [], "more": False}
    assert [one["owner"] for one in repaired["differences"]] == ["cms"]
    assert nsync(cms, "bridge", "audit").returncode == 0
    waiting = nsync(cms, "status", "--verbose")
    assert waiting.returncode == 4
    assert "waiting audit: asked for by an operator" in waiting.stdout
    cms.now_ms += 10**7
    assert cms.work() == 1
    assert "no difference" in nsync(cms, "diff").stdout
    assert "nothing in scope 'none'" in nsync(cms, "diff", "none").stderr

    assert nsync(cms, "bridge", "remove", "--data").returncode == 1, "nobody answers its question"
    removed = said(cms, "bridge", "remove", "--data", "--tables", "--yes")
    assert removed["removed"]["dids"] >= 4
    assert removed["left"] == {}
    assert cms.names("atlas") == set()
    assert "c1" in cms.names("cms"), removed
    assert {"rses", "accounts"} <= removed["removed"].keys(), removed


def test_a_did_tells_who_said_what_why_it_shows_so_and_how_far_it_has_come(sites: list[Site]) -> None:
    atlas, cms = sites
    atlas.edit("UPDATE dids SET project = 'first' WHERE scope = 'atlas' AND name = 'd1'")
    atlas.work()
    atlas.edit("UPDATE dids SET project = 'second' WHERE scope = 'atlas' AND name = 'd1'")
    settle(sites)
    cms.set_open("atlas.shared", "open", False)
    assert cms.work() == 1
    heads = tuple(cms.bridge.peer_log.heads())
    PeerTable(cms.engine).save(
        [PeerRecord("atlas", contact_ms=1, heads=tuple(h for h in heads if h.author != cms.bridge.me.author))]
    )

    log = said(cms, "log", "atlas:d1")["statements"]
    projects = [(one["said"], one["standing"]) for one in log if one["about"] == "project of atlas:d1"]
    assert projects == [("first", "superseded"), ("second", "effective")]
    assert {one["about"] for one in log} >= {"atlas:d1", "atlas:d1.f0 in atlas:d1", "doi of atlas:d1"}
    assert [one["time"] for one in log] == sorted(one["time"] for one in log)
    newest = said(cms, "log", "atlas:d1", "--limit", "1")
    assert [one["said"] for one in newest["statements"]] == ["second"]
    assert newest["cut"]

    (project,) = said(cms, "explain", "atlas:d1", "project")["explanations"]
    assert project["shows"] == "second"
    assert [line["said"] for line in project["lines"]] == ["first", "second"]
    waiting = nsync(cms, "explain", "atlas.shared:open", "closed")
    assert "(waits: it removes, closes or publishes, so it takes effect once atlas acknowledges it" in waiting.stdout

    listed = nsync(cms, "did", "list", "--home", "atlas")
    assert listed.stdout == "atlas:d1  dataset  public  atlas  not compared\n", listed.stderr
    (only,) = said(cms, "did", "list", "--scope", "cms", "--state", "public")["dids"]
    assert (only["did"], only["type"], only["opendata"], only["home"]) == ("cms:c1", "DATASET", "PUBLIC", "cms")

    whole = said(cms, "did", "status", "atlas:d1")
    assert effects(whole) == dict.fromkeys(("atlas", "cms", "belle2"), "unknown"), "no node runs here"
    count = whole["changesets"]
    assert count == whole["acknowledged"] == 3
    assert whole["here"]["row"]
    assert whole["here"]["differences"] == []
    assert whole["instances"]["atlas"] == {"said": 3, "has": 3, "saw": 3}
    assert whole["instances"]["belle2"] == {
        "said": 0,
        "has": None,
        "saw": 0,
    }
    assert whole["instances"]["cms"]["saw"] == 3
    fresh = said(cms, "did", "status", "atlas.shared:open")
    assert effects(fresh)["atlas"] == "unknown"
    assert (fresh["changesets"], fresh["acknowledged"]) == (2, 1)
    assert fresh["instances"]["atlas"] == {
        "said": 1,
        "has": 1,
        "saw": 1,
    }
    assert fresh["here"]["differences"] == [{"about": "atlas.shared:open", "field": "closed", "standing": "outruled"}]

    unknown = nsync(cms, "log", "atlas:nothing")
    assert unknown.returncode == 1
    assert "atlas:nothing is not in the shared namespace here; its home is atlas" in unknown.stderr
    assert nsync(cms, "log", "nothing").returncode == 2
    assert "these were: closed, doi, opendata, project" in nsync(cms, "explain", "atlas:d1", "campaign").stderr


def test_an_own_did_that_was_never_shared_says_its_state(sites: list[Site]) -> None:
    atlas, _ = sites
    atlas.add_scope("atlas.private")
    for name in ("draft", "suspended"):
        atlas.publish_dataset("atlas.private", name, files=1)
    atlas.edit("UPDATE dids_opendata SET state = 'D' WHERE name = 'draft'")
    atlas.set_open_data("atlas.private", "suspended", state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    assert "it is DRAFT" in nsync(atlas, "did", "status", "atlas.private:draft").stderr
    assert "it is SUSPENDED in this Rucio" in nsync(atlas, "did", "status", "atlas.private:suspended").stderr


def test_the_status_names_a_missing_segment_that_the_node_has_not_met_yet(sites: list[Site]) -> None:
    atlas, cms = sites
    for name in ("d2", "d3"):
        atlas.publish_dataset("atlas", name)
        atlas.work()
    cms.fetch(atlas)
    cms.edit(
        "DELETE FROM nsync_segment WHERE (branch, first) IN (SELECT id, applied + 1 FROM nsync_branch)", unheard=True
    )
    assert "damaged-segment" in [problem["code"] for problem in said(cms, "status", code=4)["problems"]]
    assert any("damaged-segment" in check["codes"] for check in said(cms, "doctor", code=4))


def test_a_withdrawal_is_in_words_for_people_and_unchanged_for_programs(sites: list[Site]) -> None:
    atlas, _ = sites
    withdraw(atlas, Did("atlas", "d1"), reason="a slip")
    assert "atlas has withdrawn atlas:d1 (reason: a slip)" in nsync(atlas, "did", "status", "atlas:d1").stdout
    withdraw(atlas, Did("atlas", "d1"), undo=True)
    text = nsync(atlas, "log", "atlas:d1").stdout
    for words in ("withdrew it, with the reason: a slip", "removed it", "undid the withdrawal"):
        assert f" atlas {words} (" in text
    log = said(atlas, "log", "atlas:d1")["statements"]
    assert [row["said"] for row in log if row["about"] == "withdrawn of atlas:d1"] == ["('a slip', True)", "withdrawn"]
    assert list(log[0]) == ["author", "seq", "time", "about", "said", "standing", "why", "value"]
