"""Tests what readers are told of the versions of a record (R9.11). The links are derived, so these
tests write only what an upload stores."""

from __future__ import annotations

from contextlib import closing

import pytest
from playwright.sync_api import expect, sync_playwright
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.instance.dialogue import Dialogue
from nsync.records.citation import Citation
from nsync.store.records import index
from nsync.web.auth.rights import DidName
from nsync.web.query.open_data import OpenData
from tests.support import cli
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.taking_back import publish, taking, withdraw
from tests.support.databases.instances import settle
from tests.support.plugins import left_out
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

SCOPE = "atlas"
NEWER, OLDER = "IsPreviousVersionOf", "IsNewVersionOf"


def version(at, name, after=None, scope=SCOPE, **document):
    at.publish_dataset(scope, name, files=1, doi=f"10.5072/{name}")
    link = {} if after is None else {"_nsync": {"predecessor": f"{SCOPE}:{after}"}}
    set_open_data(at, Did(scope, name), meta={"title": "Jets", **link, **document})


def suspend(at, name, **document):
    (stored,) = at.query("SELECT meta FROM dids_opendata_meta WHERE name = :name", name=name)[0]
    set_open_data(at, Did(SCOPE, name), meta={**stored, **document}, state=OpenDataDIDState.SUSPENDED)


def told(server, name):
    return server.get(f"/nsync/public/record?scope={SCOPE}&name={name}")


def links(server, name):
    """Returns the newest version of a record, and the relations of its citation."""
    citation = Citation.of(told(server, name).json)
    return citation.superseded_by, [(relation, identifier) for relation, _, identifier in citation.related]


def hits(server, **asked):
    """Returns the name and the newest version of each hit. Each has a page of its own."""
    found, after = [], ""
    while after is not None:
        page = server.get("/nsync/public/records", query_string={**asked, "limit": 1, "after": after}).json
        found += [(hit["name"], hit.get("superseded_by", {}).get("name")) for hit in page["records"]]
        after = page["next"]
    return found


def test_the_links_follow_each_correction_retraction_and_withdrawal(pair):
    atlas = pair[0]
    version(atlas, "v1")
    version(atlas, "v2", after="v1")
    version(atlas, "v3", after="v2", title="The third try", abstract="Jets")
    set_open_data(atlas, Did(SCOPE, "v2"), doi="10.5072/corrected")
    atlas.work()
    with serving(atlas) as server, listening() as url:
        assert links(server, "v1") == ("atlas:v3", [(NEWER, "10.5072/corrected")])
        assert links(server, "v2") == ("atlas:v3", [(OLDER, "10.5072/v1"), (NEWER, "10.5072/v3")])
        assert hits(server, text="jets") == hits(server, order="newest") == [("v3", None), ("v2", "v3"), ("v1", "v3")]
        assert "atlas:v1 has a newer version: atlas:v3" in cli.run("cite", "--from", url, "atlas:v1").stderr
        assert "superseded by atlas:v3" in cli.run("query", "--from", url, "atlas:v1").stdout
        with atlas.bridge.database.reading() as tx:  # as users with an account are told
            (mark,) = OpenData(tx.session, tx.charter, {}).marks([DidName(SCOPE, "v1")]).values()
        assert mark["superseded_by"]["name"] == "v3"

        suspend(atlas, "v2")
        atlas.work()
        assert (links(server, "v1"), links(server, "v3")) == (("atlas:v3", []), ("", []))
        assert "v2" not in told(server, "v1").text + told(server, "v3").text
        for name in ("v1", "v2"):
            suspend(atlas, name, tombstone="Wrong")
        atlas.work()
        assert [newer["name"] for newer in told(server, "v1").json["tombstone"]["newer"]] == ["v2", "v3"]
        assert links(server, "v3") == ("", [(OLDER, "10.5072/corrected")])

        notes, dialogue = [], Dialogue()
        dialogue.note = notes.append
        taking(atlas, Did(SCOPE, "v2"), dialogue=dialogue).withdraw("", with_content=False)
        assert any(note.endswith("nsync upload --publish --predecessor atlas:v1 atlas:v3") for note in notes)
        assert told(server, "v1").json["tombstone"]["newer"] == []
        assert "v2" not in told(server, "v3").text


def test_a_link_that_an_earlier_release_has_copied_is_shown_until_its_target_is_withdrawn(pair):
    atlas = pair[0]
    version(atlas, "v1", relations=[{"type": NEWER, "did": "atlas:v2", "doi": "10.5072/slip"}])
    version(atlas, "v2", relations=[{"type": OLDER, "did": "atlas:v1", "doi": "10.5072/v1"}])
    version(atlas, "taus", title="Taus", relations=[{"type": OLDER, "did": "atlas:v1", "doi": "10.5072/v1"}])
    atlas.work()
    atlas.edit("UPDATE nsync_record SET title_words = key_words")  # as that release has indexed them
    with atlas.bridge.database.writing() as tx:
        index.catch_up(tx.catalogue)
        assert not index.must_be_filled(tx.connection)
    with serving(atlas) as server:
        assert links(server, "v1") == ("atlas:v2", [(NEWER, "10.5072/v2")])
        assert hits(server, text="jets") == [("v2", None), ("v1", "v2")]
        suspend(atlas, "v2")
        atlas.work()
        withdraw(atlas, Did(SCOPE, "v2"))
        assert (links(server, "v1"), "v2" in told(server, "v1").text) == (("", []), False)


def test_only_a_publisher_of_a_record_supersedes_it(pair):
    atlas, cms = pair
    version(atlas, "v1")
    version(atlas, "granted.v1")
    for name in ("granted.v2", "granted.other"):
        version(atlas, name)
    grant = Grant("cms", SCOPE, "granted.", ("meta", "publish"), None)
    atlas.bridge.publish_ops([encode_grant(grant)], atlas.now_ms)
    settle(pair)
    version(cms, "theirs", after="granted.v1", scope="cms")
    for name, after in (("granted.v2", "granted.v1"), ("granted.other", "v1")):
        set_open_data(cms, Did(SCOPE, name), meta={"_nsync": {"predecessor": f"{SCOPE}:{after}"}})
    settle(pair)
    with serving(atlas) as server:
        assert (links(server, "v1"), links(server, "granted.other")) == (("", []), ("", [(OLDER, "10.5072/v1")]))
        assert links(server, "granted.v1") == ("atlas:granted.v2", [(NEWER, "10.5072/granted.v2")])


def test_a_browser_gets_to_the_newest_version_and_back_shows_no_retracted_one(pair):
    atlas, program = pair[0], left_out.program("chromium", "chromium")
    atlas.add_files(SCOPE, ["v1--a.csv"])
    for name, link in (("v1", {}), ("v2", {"predecessor": "atlas:v1"})):
        publish(atlas, Did(SCOPE, name), [Did(SCOPE, "v1--a.csv")])
        set_open_data(atlas, Did(SCOPE, name), meta={"title": "Jets", "_nsync": {"folder": "v1/", **link}})
    publish(atlas, Did(SCOPE, "both"), [Did(SCOPE, "v1"), Did(SCOPE, "v2")], DIDType.CONTAINER)
    atlas.work()
    as_people_have_it = {"executable_path": program, "ignore_default_args": ["--disable-back-forward-cache"]}
    with (
        serving(atlas),
        listening() as url,
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(**as_people_have_it)) as browser,
    ):
        page = browser.new_page(base_url=f"{url}/nsync/public/")
        page.goto("page?scope=atlas&name=both")
        expect(page.locator("#files td").first).to_contain_text("v1/a.csv v2/a.csv")
        page.goto("./?text=jets")
        expect(page.locator(".results li").last).to_contain_text("Superseded by atlas:v2")
        page.locator(".results h3 a").last.click()
        expect(page.locator("#superseded")).to_be_in_viewport()
        page.locator("#superseded a").click()
        expect(page.locator(".did")).to_have_text("atlas:v2")

        suspend(atlas, "v1", tombstone="Wrong")
        atlas.work()
        page.evaluate("history.back()")
        expect(page.get_by_role("note")).to_contain_text("has retracted this record")
        page.evaluate("history.back()")
        expect(page.locator(".results li")).to_have_count(1)
