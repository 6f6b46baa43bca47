"""Tests that a member adds and corrects its prefixes with `nsync init` and `nsync join` (R5.1)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import pytest

from nsync.core.charter.documents import charter_body, new_charter
from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support import cli
from tests.support.federation_commands import charter, member, root_of  # noqa: F401 - a fixture
from tests.support.new_members import NewMember
from tests.support.nodes import Federation, Site, nsync
from tests.support.waiting import wait_until


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def says(site: Site, *arguments: str, code: int = 0) -> str:
    root_of(site)
    done = nsync(site, *arguments)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def pass_documents(source: Site, target: Site) -> None:
    with source.engine.connect() as here, writing(target.engine) as there:
        assert not documents.learn(there, documents.known(here))[1]


def scopes_of(site: Site, name: str) -> tuple[str, ...]:
    with site.engine.connect() as connection:
        organisation = documents.newest(connection).organisation(name)
    assert organisation is not None
    return organisation.scopes


def waiting(site: Site) -> Any:
    return json.loads(says(site, "approve", "--json"))


@pytest.mark.parametrize(
    ("option", "value", "right"),
    [
        ("--scope", "ska.*", "Write: --scope ska."),
        ("--scope", "ska.,dune.", "Write: --scope ska. --scope dune."),
        ("--scope", "ska. ", "Write: --scope ska."),
        ("--scope", "*", "for example: --scope ska."),
        ("--doi", "10.5072/*", "Write: --doi 10.5072/"),
    ],
)
def test_a_pattern_or_a_list_is_refused_with_the_right_form(option: str, value: str, right: str) -> None:
    for command in (["init"], ["join", "INVITATION"]):
        done = cli.run(*command, option, value)
        assert done.returncode == 2, done.stderr
        assert done.stderr.rstrip().endswith(right), done.stderr


def test_a_charter_with_such_a_prefix_is_still_read() -> None:
    signed = new_charter("old", [{"name": "ska", "roots": ["00" * 32], "threshold": 1, "scopes": ["ska.*", "a, b"]}])
    assert charter_body(signed).organisations[0].scopes == ("ska.*", "a, b")


@pytest.mark.long
def test_who_is_alone_corrects_its_prefixes_at_once(member: Callable[[str], NewMember]) -> None:  # noqa: F811
    ska = member("ska")
    ska.add_scope("ska.open")
    ska.publish_dataset("ska.open", "one")
    assert "share: nothing yet" in ska.says("init", "--url", ska.url, "--scope", "SKA.", "--doi", "10.5027/", "--yes")
    ska.says("serve", "--run-once")
    said = ska.says("init", "--scope", "ska.", "--remove-doi", "10.5027/", "--doi", "10.5072/", "--yes")
    assert "ska keeps SKA." in said
    assert "will share: public datasets and containers: 1, files: 3" in said
    assert "version 2 of the charter 'opendata' is in effect" in said
    ska.says("serve", "--run-once")
    assert "ska.open:one" in ska.says("did", "list")

    assert "containers: 1" in ska.says("init", "--scope", "ska.other", "--yes"), "the charter says what is shared"
    assert "ska has no DOI prefix 10.1/; it has 10.5072/" in ska.says("init", "--remove-doi", "10.1/", code=1)
    found = charter(ska)
    (entry,) = found["organisations"]
    assert (found["version"], entry["scopes"], entry["dois"]) == (2, ["SKA.", "ska."], ["10.5072/"])


def test_the_members_approve_a_prefix_and_a_mistyped_proposal_ends(bed: Federation) -> None:
    atlas, cms = bed.site("atlas"), bed.site("cms")
    before = scopes_of(atlas, "atlas")
    atlas.add_scope("mc24.open")
    atlas.publish_dataset("mc24.open", "one")
    assert "Choose another prefix" in says(atlas, "init", "--scope", f"{scopes_of(atlas, 'cms')[0]}x", "--yes", code=1)
    says(atlas, "init", "--scope", "mc42.", "--yes")
    said = says(atlas, "init", "--scope", "mc24.", "--yes")
    assert "will share: nothing yet" in said
    assert "have approved, it will share: public datasets" in said
    assert "still needs" in said
    assert "'nsync approve atlas'" in said
    assert scopes_of(atlas, "atlas") == before

    pass_documents(atlas, cms)
    assert "approval: version 2 of the charter" in says(cms, "status", code=4)
    assert "atlas wants to add the scope prefix mc42.\n" in says(cms, "approve", "atlas", "--yes", code=1)
    (right,) = [one["proposal"] for one in waiting(cms) if "mc24." in one["scopes"]]
    assert "is in effect" in says(cms, "approve", "atlas", "--proposal", right, "--yes")
    pass_documents(cms, atlas)
    assert scopes_of(atlas, "atlas") == (*before, "mc24.")
    assert waiting(cms) == []
    assert "unsigned" not in says(atlas, "status", code=4)


def test_a_proposal_outlives_another_change_of_the_charter(bed: Federation) -> None:
    atlas, cms = bed.site("atlas"), bed.site("cms")
    for site in (atlas, cms):
        says(site, "init", "--scope", f"more{site.name}.", "--yes")
    pass_documents(atlas, cms)
    assert "version 2 of the charter" in says(cms, "approve", "atlas", "--yes")
    pass_documents(cms, atlas)
    assert [one["name"] for one in waiting(atlas)] == ["cms"], "its older entry of atlas is no wish to change that"
    assert "still needs" in says(atlas, "approve", "cms", "--yes")
    pass_documents(atlas, cms)
    assert "is in effect" in says(cms, "approve", "cms", "--yes")
    assert (scopes_of(cms, "atlas")[-1], scopes_of(cms, "cms")[-1], waiting(cms)) == ("moreatlas.", "morecms.", [])


@pytest.mark.long
def test_a_member_that_joins_again_proposes_its_new_prefix(member: Callable[[str], NewMember]) -> None:  # noqa: F811
    ska, dune = member("ska"), member("dune")
    ska.says("init", *ska.described)
    ska.start()
    wait_until(lambda: "listens on" in ska.said(), ska.said)
    line = ska.invitation()
    joining = dune.start("join", line, *dune.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    ska.says("approve", "dune", "--yes")
    assert joining.ended() == 0, joining.said()
    assert "still needs" in dune.says("join", line, "--scope", "protodune.", "--yes")
    dune.start()
    wait_until(lambda: "dune wants to add the scope prefix protodune." in ska.says("approve"), dune.said)
    assert "is in effect" in ska.says("approve", "dune", "--yes")
    wait_until(lambda: charter(dune)["organisations"][1]["scopes"] == ["dune.", "protodune."], dune.said)
