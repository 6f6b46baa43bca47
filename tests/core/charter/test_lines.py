"""Tests which line of charters a node follows, and whose keys count there (R5.1)."""

from __future__ import annotations

import pytest

from nsync.core.charter import amendments
from nsync.core.charter.charter import author_id
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.core.charter.unanchored import UnanchoredDocuments, first_anchor
from nsync.signing import verify
from tests.support.charters import after, false_line, founded, key, listed, naming, valid_keys
from tests.support.fixed_keys import known

pytestmark = pytest.mark.quick


ATLAS, CMS, DUNE, SKA, NODE, NEW = map(key, ("atlas", "cms", "dune", "ska", "node of cms", "new root"))
ONE = founded("atlas")
TWO = after(ONE, listed("cms"), by=[ATLAS])
THREE = after(TWO, listed("dune"), by=[ATLAS, CMS])
FOUR = after(THREE, listed("ska"), by=[ATLAS, CMS])


def node(name: str, *documents: Document) -> KnownDocuments:
    """Returns what a node of `name` knows that has followed version 2, and then `documents`."""
    return known([ONE, TWO, naming(ONE, "cms", NODE, CMS), *documents]).anchored(Anchor(TWO.hash, name))


def winning(rival: Document, before: Document, *by: str) -> Document:
    """Returns another version after `before`, whose hash wins against `rival`."""
    versions = (after(before, listed(f"ligo{number}"), by=map(key, by)) for number in range(9999))
    return next(version for version in versions if version.hash < rival.hash)


@pytest.mark.parametrize("length", [2, 3, 6])
@pytest.mark.parametrize("name", ["atlas", "cms"])
def test_the_founder_alone_cannot_act_as_the_other_member_of_two(name: str, length: int) -> None:
    found = known(false_line(ONE, ATLAS, "cms", length), node(name))
    assert found.charter_chain() == [ONE.hash, TWO.hash]
    assert valid_keys(found.charter()) == {NODE.public}
    false = found.charter().by_name("cms-x")
    assert false.is_closed, "it is known, so that no log waits for its segments"
    assert false.rucio is None, "no user is sent there"
    assert found.rivals() or length == 2


@pytest.mark.parametrize("name", ["atlas", "cms", "dune", "ska"])
def test_a_majority_of_the_version_before_is_not_enough(name: str) -> None:
    other = after(THREE, listed("dune", NEW), by=[ATLAS, CMS])
    found = known([other, after(other, by=[ATLAS, CMS, NEW])], node(name, THREE, FOUR))
    assert found.charter_chain()[-1] == FOUR.hash


def test_a_node_follows_a_competing_line_once_most_of_its_members_have_signed_there() -> None:
    other = winning(FOUR, THREE, "cms", "dune")
    waiting = known([other], node("cms", THREE, FOUR))
    assert waiting.rivals() == [other.hash]
    moved = known([other.with_signature(ATLAS)], waiting)
    assert moved.charter_chain()[-1] == other.hash
    assert not moved.rivals()
    assert known(moved, node("ska", THREE, FOUR)).rivals(), "who is not in it stays"


def test_an_expelled_member_cannot_come_back_by_completing_an_old_proposal() -> None:
    expelling = after(FOUR, listed("ska", left=[]), by=[ATLAS, CMS, DUNE])
    proposal = winning(expelling, FOUR, "atlas", "cms")
    found = known([proposal.with_signature(SKA)], node("cms", THREE, FOUR, proposal, expelling))
    assert found.member("ska").has_left


def test_a_replaced_root_lists_no_key_once_the_new_one_has_signed() -> None:
    second = key("listed at the same time")
    found = node("atlas", naming(ONE, "cms-two", second, CMS), after(TWO, listed("cms", NEW), by=[ATLAS, CMS]))
    assert valid_keys(found.charter()) == {NODE.public, second.public}
    renewed = amendments.manifest_with(found, "cms").with_signature(NEW)
    found = known([renewed, naming(ONE, "cms", key("stray"), CMS, 99)], found)
    assert valid_keys(found.charter()) == {NODE.public, second.public}


def test_a_replaced_root_cannot_use_up_the_room_of_the_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nsync.core.charter.known_documents.MANIFESTS_BYTES_MAX", 2000)
    found = node("atlas", after(TWO, listed("cms", NEW), by=[ATLAS, CMS]))
    found, refused = found.with_documents([naming(ONE, "cms", NODE, CMS, n) for n in range(2, 9)], verify, tuple)
    assert refused
    assert found.with_documents([naming(ONE, "cms", NODE, NEW, 9)], verify, tuple)[1] == []


def test_a_manifest_of_another_line_takes_no_key_away() -> None:
    other = after(ONE, listed("zeus"), by=[ATLAS])
    found = known([other, naming(ONE, "zeus", NODE, key("zeus"))], node("cms"))
    assert found.charter().name_of(author_id(NODE.public)) == "cms"


def test_commands_build_on_nothing_of_another_line() -> None:
    *line, manifest = false_line(ONE, ATLAS, "dune", 5)
    proposal = after(line[-1], listed("zeus"), by=[ATLAS])
    found = known([*line, manifest, proposal], node("cms"))
    assert amendments.charter_with(found, []).body["previous"] == TWO.hash.hex()
    assert amendments.open_proposals(found) == []
    assert amendments.changed_in(THREE, found) == {"dune"}, "the name is still free"
    assert amendments.instance_entries(known([THREE], found), "dune") == {}


def test_only_an_invitation_from_after_the_lines_parted_ends_the_report() -> None:
    found = known(false_line(ONE, ATLAS, "cms", 5), node("cms", THREE))
    assert found.lines.invited(found.anchor, ONE.hash, 7) == found.anchor
    found = found.anchored(found.lines.invited(found.anchor, TWO.hash, 7))
    assert found.anchor.version == THREE.hash
    assert not found.rivals()
    assert known(false_line(ONE, ATLAS, "cms", 6), found).rivals(), "the key is misused again"


def test_neither_an_old_database_nor_an_old_file_takes_the_anchor_back() -> None:
    false = false_line(ONE, ATLAS, "cms", 5)
    lines = known(false, node("atlas")).lines
    first, true, misled = (Anchor(version.hash, "atlas") for version in (ONE, TWO, false[-2]))
    assert lines.restored(first, true) == lines.restored(true, first) == lines.restored(misled, true) == true
    invited = lines.invited(misled, TWO.hash, 7)
    assert lines.restored(invited, misled) == lines.restored(misled, invited) == invited


def test_the_first_anchor_of_an_upgraded_node_is_not_before_its_admission() -> None:
    found, joined = known(false_line(ONE, ATLAS, "cms", 5), node("cms")), Anchor(TWO.hash, "cms")
    assert UnanchoredDocuments(found, joined).charter().version == 5
    assert first_anchor(found, joined) == joined
    assert first_anchor(node("atlas"), Anchor(ONE.hash, "atlas")).version == TWO.hash
