"""Tests that readers get no attachment to reopened open data before the next close, at the home as
at a peer (R6.5, R9.4)."""

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.foreign_links import (
    answer_to,
    attach,
    collection,
    container,
    dids_in,
    files,
    make_public,
    public_files,
    read,
    suspend,
)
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


def test_a_late_link_changes_no_answer_until_the_close(either):
    atlas, cms = both = either[:2]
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
    assert answers(cms, dids) == at_peer

    for did in (FIRST, TOP):
        atlas.set_open(*did.names, False)
    settle_and_compare(both)
    for at in both:
        assert public_files(at, FIRST) == {old, public, suspended, private, shared}
        assert public_files(at, SKIM) == {old, shared, nested}


def test_rucio_lists_no_late_file_of_a_record_that_is_not_signed_yet(either):
    atlas = either[0]
    old, late = files(atlas, SCOPE, "old", "late")
    make_public(atlas, collection(atlas, FIRST, [old]))
    atlas.set_open(*FIRST.names, True)
    attach(atlas, FIRST, [late])
    assert dids_in(read(atlas, "rucio", FIRST)["files"]) == {old}
