"""Tests that readers get no attachment to reopened open data before the next close, and none that
the catalogue hides, at its maker as at a peer (R6.5, R9.4)."""

import pytest
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.store.sql import lock_waits
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.foreign_links import (
    WRITE,
    answer_to,
    attach,
    collection,
    container,
    dids_in,
    files,
    grant,
    make_public,
    public_files,
    read,
    suspend,
)
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import times
from tests.support.web.guest_server import serving

SCOPE = "atlas.private"
TOP, FIRST, SECOND, EMBARGOED = (Did(SCOPE, name) for name in ("top", "d1", "d2", "embargoed"))
SKIM = Did("cms", "skim")


def answers(at, dids):
    """Returns what each route without a login says about the content and the size of these DIDs."""
    said = {}
    with serving(at) as client:
        for did in dids:
            if record := answer_to(client, "record", did):
                said[did] = {key: record[key] for key in ("length", "bytes", "copies", "holders", "within")}
                said[did].update({path: dids_in(answer_to(client, path, did)[path]) for path in ("files", "content")})
            if listing := answer_to(client, "rucio", did):
                said[did]["rucio"] = dids_in(listing["files"]), listing["files_summary"]["bytes"]
                said[did]["incomplete"] = listing.get("incomplete")
        said["search"] = {hit["name"]: hit["length"] for hit in answer_to(client, "records")["records"]}
    return said


def test_a_late_link_changes_no_answer_until_the_close(either_pair):
    atlas, cms = both = either_pair
    old, public, suspended, private = files(atlas, SCOPE, "old", "public", "suspended", "private")
    shared, nested = files(atlas, "atlas", "shared", "nested")
    work = collection(atlas, Did("atlas", "work"), [nested])
    for dataset, file in ((FIRST, old), (SECOND, public), (EMBARGOED, suspended)):
        make_public(atlas, collection(atlas, dataset, [file]))
    outside = make_public(atlas, collection(atlas, Did(SCOPE, "outside"), [old]))
    make_public(atlas, container(atlas, TOP, [FIRST, SECOND]))
    settle_and_compare(both)
    suspend(atlas, EMBARGOED)
    make_public(cms, collection(cms, SKIM, [old, shared, nested]))
    settle_and_compare(both)
    dids = [TOP, FIRST, private, suspended, shared, SKIM, work, SECOND, outside, old, public, nested][: times(6, 12)]
    at_home, at_peer = answers(atlas, dids), answers(cms, dids)

    for did, children in ((FIRST, [public, suspended, private, shared]), (TOP, [work, outside])):
        atlas.set_open(*did.names, True)
        attach(atlas, did, children)
    assert answers(atlas, dids) == at_home, "before the node has run"
    settle_and_compare(both)
    assert answers(atlas, dids) == at_home
    # The home's inventory counts what it withholds, so a peer learns that something is missing.
    for did in (FIRST, TOP):
        at_peer[did]["incomplete"] = "this Rucio lacks a part of it"
    assert answers(cms, dids) == at_peer

    for did in (FIRST, TOP):
        atlas.set_open(*did.names, False)
    settle_and_compare(both)
    for at in both:
        assert public_files(at, FIRST) == {old, public, suspended, private, shared}
        assert public_files(at, SKIM) == {old, shared, nested}


def test_rucio_lists_no_late_file_of_a_record_that_is_not_signed_yet(either_pair):
    atlas = either_pair[0]
    old, late = files(atlas, SCOPE, "old", "late")
    make_public(atlas, collection(atlas, FIRST, [old]))
    atlas.set_open(*FIRST.names, True)
    attach(atlas, FIRST, [late])
    assert dids_in(read(atlas, "rucio", FIRST)["files"]) == {old}


@pytest.mark.postgres
@pytest.mark.parametrize("either_pair", ["postgresql"], indirect=True)
@pytest.mark.parametrize("attaching", ["grantee", "home"])
def test_a_link_that_a_parked_close_hides_is_not_public_at_its_maker(either_pair, attaching, monkeypatch):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    atlas, cms = both = either_pair
    closer, maker = (atlas, cms) if attaching == "grantee" else (cms, atlas)
    old, new, public = files(atlas, "atlas", "old", "new", "public")
    record = collection(atlas, Did("atlas", "record"), [old])
    make_public(atlas, collection(atlas, SECOND, [public]))
    grant(atlas, "cms", "atlas", (*WRITE, "publish"))
    settle(both)
    make_public(closer, record)
    with maker.engine.connect() as user:
        user.execute(text("UPDATE dids SET accessed_at = now() WHERE name = 'record'"))
        settle(both)
    attach(maker, record, [new, public])
    settle(both)
    maker.bridge.retry_parked(maker.now_ms)
    settle_and_compare(both)

    assert maker.children(*record.names) == {"old", "new", "public"}
    said = answers(maker, [record, new, public])
    assert (said[record]["files"], said[record]["rucio"][0], said[record]["length"]) == ({old}, {old}, 1)
    assert new not in said
    assert said["search"]["record"] == 1
    assert dids_in(said[public]["within"]) == {SECOND}
    assert "lost" not in str(read(maker, "record", record)["incomplete"])

    for is_open in (True, False):
        atlas.set_open(*record.names, is_open)
        settle(both)
    assert public_files(maker, record) == {old, new, public}


def test_a_link_that_stays_local_in_a_foreign_record_changes_no_answer(sqlite_pair):
    atlas, cms = both = sqlite_pair
    first, second, third = files(atlas, SCOPE, "f1", "f2", "f3")
    parts = [collection(atlas, FIRST, [first]), collection(atlas, SECOND, [second])]
    inner = container(atlas, Did(SCOPE, "inner"), parts)
    make_public(atlas, container(atlas, TOP, [inner]))
    outside = make_public(atlas, collection(atlas, Did(SCOPE, "outside"), [third]))
    settle_and_compare(both)
    before = answers(cms, [TOP, FIRST])

    attach(cms, FIRST, [second, third])
    attach(cms, inner, [outside])
    assert answers(cms, [TOP, FIRST]) == before, "before the node has run"
    settle_and_compare(both)
    assert answers(cms, [TOP, FIRST]) == before
