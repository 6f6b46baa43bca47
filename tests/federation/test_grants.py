"""Tests that an instance with a grant can write in the scope of another organisation until the
grant ends (R5.2).

The nodes are real ones. Operators make grants with `nsync grant`, and users write with the usual
tools of Rucio.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path

import pytest

from tests.support.nodes import Federation, Site, ask, nsync
from tests.support.waiting import wait_until

JOINT = "atlas.joint"


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def said(site: Site, *arguments: str, code: int = 0) -> str:
    done = nsync(site, "grant", *arguments)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code == 1 else done.stdout


def names(site: Site) -> set[str]:
    return {str(name) for (name,) in ask(site.path, "SELECT name FROM dids WHERE scope = ?", JOINT)}


def test_who_was_granted_a_scope_writes_in_it_until_it_is_revoked(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", [JOINT]), bed.site("cms", ["cms"])
    for site in (atlas, cms):
        site.options["gossip_interval"] = "0.5"
    atlas.add_scope(JOINT)
    atlas.add_did(JOINT, "first")
    nodes = [site.serve() for site in (atlas, cms)]
    wait_until(lambda: names(cms) == {"first"}, nodes[1].said)
    answer = said(cms, "test", "cms", f"{JOINT}:second", "create", code=4)
    assert answer == "no: atlas has not granted cms the verb create there\n"
    assert "is atlas's; only the owner of a scope" in said(cms, "add", "belle2", JOINT, "write", code=1)
    given = json.loads(said(atlas, "add", "cms", JOINT, "write", "--json"))["grant"]
    wait_until(lambda: nsync(cms, "grant", "test", "cms", f"{JOINT}:second", "create").returncode == 0, nodes[1].said)
    assert said(cms, "test", "cms", JOINT, "publish", code=4).startswith("no: ")
    wait_until(
        lambda: ask(cms.path, "SELECT count(*) FROM nsync_shared_scope WHERE scope = ?", JOINT) == [(1,)], nodes[1].said
    )
    cms.add_did(JOINT, "second")
    wait_until(lambda: names(atlas) == {"first", "second"}, lambda: nodes[0].said() + nodes[1].said())
    assert f"grant {given} is revoked" in said(atlas, "revoke", given)
    assert "has made no grant" in said(atlas, "revoke", given, code=1)
    wait_until(
        lambda: ask(cms.path, "SELECT count(*) FROM nsync_shared_scope WHERE scope = ?", JOINT) == [(0,)], nodes[1].said
    )
    cms.add_did(JOINT, "third")
    cms.add_scope("cms")
    wait_until(lambda: ask(atlas.path, "SELECT count(*) FROM scopes WHERE scope = 'cms'") == [(1,)], nodes[0].said)
    assert names(atlas) == {"first", "second"}, "what cms wrote before stays, and nothing new comes"
    for node in nodes:
        node.stop()


def test_the_option_keeps_grants_and_the_commands_say_so(bed: Federation) -> None:
    atlas = bed.site("atlas", [])
    atlas.add_scope(JOINT)
    atlas.publish_dataset(JOINT, "first")
    atlas.options["mirrors"] = "cms, bele2"
    assert "Did you mean 'belle2'?" in nsync(atlas, "serve", "--run-once").stderr
    atlas.options["mirrors"] = "all"
    nsync(atlas, "serve", "--run-once")
    kept = {one["to"]: one["grant"] for one in json.loads(said(atlas, "list", "--json")) if one["kept_by"] == "atlas"}
    assert kept.keys() == {"cms", "belle2"}

    written = json.loads(said(atlas, "add", "cms", JOINT, "write", "--json"))["grant"]
    assert (
        f"{kept['cms']}, which the option [nsync] mirrors at atlas maintains"
        in nsync(atlas, "grant", "revoke", written).stderr
    )
    way_back = f"nsync grant add cms {JOINT} replica"
    told = nsync(atlas, "grant", "revoke", kept["cms"]).stderr
    assert way_back in told
    assert "cannot remove" in told
    listed = said(atlas, "list")
    assert way_back in listed
    assert "automatic: made by [nsync] mirrors at atlas" in listed
    said(atlas, *way_back.split()[2:])
    assert way_back not in said(atlas, "list")


def test_a_grant_ends_in_time(bed: Federation) -> None:
    atlas = bed.site("atlas", [JOINT])
    atlas.add_scope(JOINT)
    said(atlas, "list")  # the first command of a process takes seconds
    soon = datetime.fromtimestamp(time.time() + 8, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S")
    said(atlas, "add", "cms", JOINT, "read", "publish", "--until", soon)
    (listed,) = json.loads(said(atlas, "list", "--json"))
    assert (listed["to"], listed["verbs"], listed["revoked"]) == (
        "cms",
        ["download", "publish", "query", "suspend"],
        False,
    )
    wait_until(lambda: "ended" in said(atlas, "list"), lambda: said(atlas, "list"))
    assert "has ended" in said(atlas, "test", "cms", JOINT, "publish", code=4), "also while no node runs"
    node = atlas.serve()
    wait_until(lambda: json.loads(said(atlas, "list", "--json"))[0]["revoked"], node.said)
    assert "revoked" in said(atlas, "list")
    node.stop()
