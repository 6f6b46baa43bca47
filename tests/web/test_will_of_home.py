"""Tests that only the home of a DID decides whether it is shared and public (R5.9)."""

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.copies import selection
from nsync.preservation.mirrors import refusals
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.outgoing.grants import upkeep
from nsync.rucio_bridge.sums.summing import Sums
from tests.support.bridge.curating import causes, settle_and_compare, signed
from tests.support.bridge.foreign_links import (
    WRITE,
    attach,
    audit,
    collection,
    container,
    dids_in,
    files,
    grant,
    make_public,
    public_files,
    read,
    revoke,
    suspend,
)
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import sampled, times
from tests.support.web.guest_server import guest_token, serving

WORK, RUN, TOP = Did("atlas", "work"), Did("atlas.private", "run9"), Did("atlas.private", "top")
MIX, SKIM = Did("cms", "mix"), Did("cms", "skim")
ONE_HIDDEN = "1 of the files or datasets in it is not public"


def counted(at):
    """Returns the files of each public dataset, as the node has stored them."""
    with at.engine.connect() as connection:
        assert not copies.has_due(connection)
        return {dataset.did: dataset.files for dataset in copies.each(connection)}


@pytest.mark.parametrize("grants_attach", [False, True])
def test_a_foreign_container_makes_the_home_share_nothing(either, grants_attach):
    atlas, cms, _ = either
    box = Did("atlas", "box")
    collection(atlas, WORK, files(atlas, "atlas", "shared") + files(atlas, "atlas.private", "secret1", "secret2"))
    container(atlas, box, [WORK, collection(atlas, Did("atlas.private", "secret-set"), files(atlas, "atlas", "other"))])
    if grants_attach:  # atlas cannot refuse that
        grant(cms, "atlas", "cms", WRITE)
    settle(either)
    make_public(cms, container(cms, MIX, [box]))
    settle(either)
    attach(atlas, WORK, files(atlas, "atlas.private", "secret3", "secret4"))
    settle(either)
    audit(atlas)
    assert causes(either, MIX) == ["not-public"] * 3
    assert "secret" not in signed(atlas)
    assert cms.children(*MIX.names) == {"box"}
    for at in either:
        assert public_files(at, MIX) == set()
        assert read(at, "record", MIX)["incomplete"] == ONE_HIDDEN
        assert read(at, "content", MIX)["content"] == []
        assert counted(at) == {}
    assert "files or datasets in it are not public" in read(atlas, "rucio", MIX)["incomplete"]


def test_a_foreign_dataset_shows_files_only_while_their_home_does(either):
    atlas, cms, _ = either
    embargoed, internal, single = *files(atlas, "atlas.private", "embargoed"), *files(atlas, "atlas", "f", "single")
    make_public(atlas, container(atlas, TOP, [collection(atlas, RUN, [embargoed])]))
    make_public(atlas, single)
    settle(either)
    (own,) = files(cms, "cms", "own")
    make_public(cms, collection(cms, SKIM, [own, embargoed, internal, single]))
    make_public(cms, container(cms, MIX, [RUN]))
    for change, is_public in ((None, True), (suspend, False), (make_public, True)):
        if change is not None:
            change(atlas, TOP)
        settle_and_compare(either)
        at_home = {embargoed} if is_public else set()
        for at in either[: times(2, 3)]:
            assert public_files(at, SKIM) == {own, single} | at_home
            assert public_files(at, MIX) == at_home
            assert bool(read(at, "record", embargoed)) == is_public
            assert read(at, "record", internal) is None
            assert counted(at) == {single: 1, SKIM: 2 + len(at_home), **({RUN: 1} if is_public else {})}
    assert read(cms, "record", SKIM)["incomplete"] == ONE_HIDDEN
    assert read(cms, "record", MIX)["incomplete"] is None
    assert dids_in(read(cms, "record", embargoed)["within"]) == {TOP}


def test_users_with_an_account_are_told_of_the_suspension_at_the_home(federation):
    atlas, cms, _ = federation
    (embargoed,) = files(atlas, "atlas.private", "embargoed")
    make_public(atlas, collection(atlas, RUN, [embargoed]))
    settle(federation)
    make_public(cms, collection(cms, SKIM, [embargoed]))
    suspend(atlas, RUN)
    settle(federation)
    with serving(cms) as client:
        token = {"X-Rucio-Auth-Token": guest_token("belle2", "cms")}
        record = client.get("/nsync/record?scope=cms&name=skim", headers=token).json
    assert record["length"] == 1
    assert dids_in(record["suspended"]) == {RUN}


def test_a_foreign_suspension_says_nothing_about_the_files_in_it(sqlite_pair):
    atlas, cms = sqlite_pair
    (file,) = files(atlas, "atlas", "f")
    settle(sqlite_pair)
    suspend(cms, make_public(cms, collection(cms, SKIM, [file])))
    settle(sqlite_pair)
    with atlas.bridge.database.reading() as tx, pytest.raises(ConfigError, match="is not PUBLIC, and is in nothing"):
        selection.resolve(tx, [str(file)])


@pytest.mark.long
def test_a_dataset_that_is_filled_together_is_public_as_a_whole(either):
    atlas, cms, belle2 = either
    joint = collection(atlas, Did("atlas.shared", "joint"), files(atlas, "atlas.private", "a"))
    settle(either)
    content = {Did("atlas.private", "a"), *files(cms, "cms", "c1", "c2"), *files(belle2, "atlas.shared", "b")}
    attach(cms, joint, [Did("cms", "c1"), Did("cms", "c2")])
    attach(belle2, joint, [Did("atlas.shared", "b")])
    settle(either)
    make_public(atlas, joint)
    settle_and_compare(either)
    for at in either:
        assert public_files(at, joint) == content
        assert counted(at) == {joint: 4}
        assert read(at, "record", joint)["incomplete"] is None


def test_a_home_shares_the_content_of_what_it_has_attached_to_a_foreign_container(sqlite_pair):
    atlas, cms = sqlite_pair
    joint = container(atlas, Did("atlas.shared", "joint"), [])
    settle(sqlite_pair)
    content = files(cms, "cms.private", "c1", "c2")
    attach(cms, joint, [collection(cms, Did("cms", "set"), content)])
    settle(sqlite_pair)
    make_public(atlas, joint)
    settle(sqlite_pair)
    audit(cms)
    settle(sqlite_pair)
    assert public_files(atlas, joint) == set(content)


def test_a_link_passes_while_its_maker_has_a_grant_to_publish_its_child(either):
    atlas, cms, _ = either
    granted, other = files(atlas, "atlas", "mc1", "data1")
    grant(atlas, "belle2", "atlas", ["publish"])
    grant(atlas, "cms", "atlas", WRITE)
    settle(either)
    make_public(cms, collection(cms, SKIM, [granted, other]))
    steps = [
        (lambda: None, set()),
        (lambda: grant(atlas, "cms", "atlas", ["publish"], prefix="mc"), {granted}),
        (lambda: revoke(atlas, "atlas"), set()),
    ]
    for change, expected in steps:
        change()
        settle_and_compare(either)
        for at in either:
            assert public_files(at, SKIM) == expected
            assert counted(at) == {SKIM: len(expected)}


@pytest.mark.parametrize("last", sampled(["state"], ["grant", "link", "state"]))
def test_private_content_is_shared_without_an_audit_whichever_step_comes_last(either, last):
    atlas, cms, _ = either
    content = files(atlas, "atlas", "shared") + files(atlas, "atlas.private", "private")
    box = container(atlas, Did("atlas", "box"), [collection(atlas, WORK, content)])
    cms.add_did(*MIX.names, DIDType.CONTAINER)
    steps = {
        "grant": lambda: grant(atlas, "cms", "atlas", ["publish"]),
        "link": lambda: attach(cms, MIX, [box]),
        "state": lambda: make_public(cms, MIX),
    }
    for name in sorted(steps, key=last.__eq__):
        settle(either)
        assert cms.names("atlas.private") == set()
        if (name, last) == ("link", "link"):
            cms.set_open(*MIX.names, True)
        steps[name]()
        if (name, last) == ("link", "link"):
            cms.set_open(*MIX.names, False)
    settle_and_compare(either)
    assert [public_files(at, MIX) for at in either] == [set(content)] * 3


@pytest.mark.long
def test_the_private_files_of_a_dataset_filled_together_are_shared_when_its_home_publishes_it(either_pair):
    atlas, cms = either_pair
    grant(cms, "atlas", "cms", WRITE)
    theirs, mine = files(cms, "cms", "theirs"), files(atlas, "atlas.private", "mine")
    collection(cms, SKIM, theirs)
    settle(either_pair)
    attach(atlas, SKIM, mine)
    settle(either_pair)
    assert cms.names("atlas.private") == set()
    make_public(cms, container(cms, MIX, [SKIM]))
    settle_and_compare(either_pair)
    assert public_files(cms, MIX) == {*theirs, *mine}


def test_a_suspended_part_is_hidden_also_where_its_link_passes(either_pair):
    atlas, cms = either_pair
    grant(atlas, "cms", "atlas", ["publish"])
    part = make_public(atlas, collection(atlas, WORK, files(atlas, "atlas", "f")))
    make_public(atlas, container(atlas, TOP, [part]))
    settle(either_pair)
    make_public(cms, container(cms, MIX, [part]))
    suspend(atlas, part)
    settle_and_compare(either_pair)
    assert [public_files(at, did) for at in (atlas, cms) for did in (TOP, MIX)] == [set()] * 4


def test_an_attachment_to_a_foreign_collection_without_a_grant_shows_nothing(either_pair):
    atlas, cms = either_pair
    public, (internal,) = files(atlas, "atlas.private", "p1", "p2"), files(atlas, "atlas", "internal")
    make_public(atlas, container(atlas, TOP, [collection(atlas, RUN, public)]))
    collection(atlas, WORK, [internal])
    settle(either_pair)
    cms.set_open(*TOP.names, True)
    attach(cms, TOP, [WORK])
    attach(cms, RUN, [internal])
    settle_and_compare(either_pair)
    assert public_files(cms, TOP) == public_files(cms, RUN) == set(public)
    assert read(cms, "record", internal) is None


def test_a_foreign_collection_does_not_keep_shared_what_its_home_has_detached(sqlite_pair):
    atlas, cms = sqlite_pair
    stays, leaves = files(atlas, "atlas.private", "stays", "leaves")
    make_public(atlas, container(atlas, TOP, [collection(atlas, RUN, [stays, leaves])]))
    settle(sqlite_pair)
    make_public(cms, collection(cms, SKIM, [stays, leaves]))
    settle(sqlite_pair)
    atlas.detach(*RUN.names, [leaves.names])
    settle(sqlite_pair)
    assert leaves not in cms.catalogue()
    assert cms.children(*SKIM.names) == {"stays", "leaves"}
    assert public_files(cms, SKIM) == {stays}
    assert read(cms, "record", SKIM)["incomplete"].startswith(ONE_HIDDEN)


def test_a_search_finds_a_container_only_by_the_names_that_readers_get(either_pair):
    atlas, cms = either_pair
    plain, embargo, internal = Did("atlas", "plainset"), Did("atlas", "embargoset"), Did("atlas", "internalset")
    for did in (plain, embargo, internal):
        collection(atlas, did, [])
    make_public(atlas, container(atlas, TOP, [plain, make_public(atlas, embargo)]))
    settle(either_pair)
    make_public(cms, container(cms, MIX, [embargo, internal]))

    def found(text):
        settle(either_pair)
        at_atlas, at_cms = (dids_in(read(at, "records", text=text)["records"]) for at in (atlas, cms))
        assert at_atlas == at_cms
        return at_atlas

    assert (found("plainset"), found("embargoset"), found("internalset")) == ({TOP}, {embargo, TOP, MIX}, set())
    suspend(atlas, embargo)
    assert found("embargoset") == found("embargo*") == set()
    make_public(atlas, embargo)
    assert found("embargoset") == {embargo, TOP, MIX}


def test_mirrors_get_neither_a_grant_nor_a_rule_for_what_only_a_foreign_dataset_lists(federation):
    atlas, cms, belle2 = federation
    (internal,) = files(atlas, "atlas", "internal")
    settle(federation)
    make_public(cms, collection(cms, SKIM, [internal], DIDType.DATASET))

    def judged():
        settle(federation)
        with atlas.bridge.database.reading() as at_home, belle2.bridge.database.reading() as at_mirror:
            return upkeep.scopes_with_content(at_home, ["atlas"]), refusals.hidden_files(Sums(at_mirror), SKIM)

    scopes, refusal = judged()
    assert scopes == set()
    assert refusal.text == "it lists 1 file of atlas that their owner has not made public"
    grant(atlas, "cms", "atlas", ["publish"])
    assert judged() == ({"atlas"}, None)
