"""Tests that a majority replaces the root keys of a member (R5.1, ADR 44)."""

from __future__ import annotations

import re

import pytest

from nsync.core.charter import amendments
from nsync.core.charter.documents import key_entry
from nsync.core.charter.unanchored import UnanchoredDocuments
from tests.support.charters import key, valid_keys
from tests.support.federation_commands import root_of
from tests.support.fixed_keys import ROOTS
from tests.support.nodes import nsync
from tests.support.voting_members import NEW, SPARE, bed  # noqa: F401 - a fixture
from tests.support.waiting import wait_until


def test_a_lost_root_key_is_replaced_and_the_old_one_then_lists_nothing(bed):  # noqa: F811
    before, keys = bed.instances(), valid_keys(bed.known(bed.cms).charter())
    root_of(bed.atlas).unlink()
    assert f"nsync charter roots atlas --root {NEW.public.hex()}" in bed.roots(bed.atlas, bed.new, code=1)
    bed.roots(bed.cms, NEW.public.hex())
    assert "may be mistyped" in bed.says(bed.belle2, "approve", "atlas", code=1)
    assert "still needs" in bed.roots(bed.atlas, bed.new)
    said = bed.says(bed.belle2, "approve", "atlas")
    assert "No present root key of atlas" in said
    assert "gains the vote of atlas" in said
    assert "is in effect" in said
    assert "old-root" in nsync(bed.atlas, "status", "--json").stdout

    assert "manifest 2 of atlas is in effect" in bed.roots(bed.atlas, bed.new)
    assert "manifest 3" not in bed.roots(bed.atlas, bed.new)
    assert bed.instances() == before
    assert "old-root" not in nsync(bed.atlas, "status", "--json").stdout
    bed.list_with_old_root(99)
    assert valid_keys(bed.known(bed.cms).charter()) == keys
    root_of(bed.atlas)
    assert "may have been replaced" in bed.says(bed.atlas, "charter", "expel", "cms", code=1)


def test_a_spare_key_votes_and_never_brings_an_old_manifest_back(bed):  # noqa: F811
    bed.roots(bed.atlas, root_of(bed.atlas), SPARE.public.hex())
    assert "has signed nothing yet" in bed.says(bed.cms, "approve", "atlas")
    bed.says(bed.atlas, "key", "rotate", "--stolen", "--root", bed.spare)
    assert "older manifests of atlas would take effect" in bed.roots(bed.atlas, root_of(bed.atlas), code=1)
    root_of(bed.atlas).unlink()
    bed.roots(bed.atlas, bed.new, bed.spare)
    assert "is in effect" in bed.says(bed.cms, "approve", "atlas")


def test_a_voter_learns_that_the_heir_becomes_a_majority_also_after_another_change(bed):  # noqa: F811
    assert "a root key of cms" in bed.roots(bed.cms, root_of(bed.cms), code=1)
    bed.roots(bed.cms, bed.new)
    bed.says(bed.belle2, "init", "--scope", "kek.")
    bed.says(bed.atlas, "approve", "belle2")
    said = bed.says(bed.belle2, "approve", "atlas")
    assert "cms is the heir" in said
    assert "2 of 3 votes, which is A MAJORITY" in said
    assert "manifest 2 of atlas is in effect" in bed.roots(bed.cms, bed.new)


def test_offline_keys_sign_both_steps(bed, tmp_path):  # noqa: F811
    command, path = ("charter", "roots", "atlas", "--root", NEW.public.hex()), tmp_path / "to_sign.json"

    def sign_offline(*options):
        bed.says(bed.atlas, *command, "--export", path)
        bed.says(bed.atlas, "charter", "sign", path, "--root", bed.new, *options)
        return bed.says(bed.atlas, *command, "--import", path)

    sign_offline("--root", root_of(bed.atlas).rename(tmp_path / "old.key"))
    bed.says(bed.cms, "approve", "atlas")
    assert "manifest 2 of atlas is in effect" in sign_offline()


@pytest.mark.long
def test_all_that_the_thief_of_a_root_key_has_listed_is_undone(bed):  # noqa: F811
    known = bed.known(bed.atlas)
    right, keys = known.manifest("atlas").hash.hex(), valid_keys(known.charter())
    entry = {**amendments.instance_entry(known, "atlas", "atlas"), "url": "http://127.0.0.1:1"}
    amendments.close_keys(entry, {bed.atlas.author: []})
    entry["keys"].append(key_entry(known.federation, "atlas", key("thief")))
    bed.spread([amendments.manifest_with(known, "atlas", entry).with_signature(ROOTS["atlas"])])
    bed.list_with_old_root(2**31 - 1)
    node = bed.cms.serve()
    wait_until(lambda: "listens on" in node.said(), node.said)

    command = ("charter", "roots", "atlas", "--root", bed.new, "--stolen")
    assert nsync(bed.atlas, *command, "--yes").returncode == 0  # no node runs at atlas, so it asks cms itself
    assert nsync(bed.cms, "approve", "atlas", "--yes").returncode == 0
    listed = re.findall(r"^ID (\w+)", bed.says(bed.atlas, *command, code=1), re.MULTILINE)
    assert len(listed) == 3
    assert listed[0] == right
    assert "--trust ID" in bed.roots(bed.atlas, bed.new, code=1)
    assert "may be the thief's" in bed.says(bed.atlas, "key", "rotate", "--stolen", "--root", bed.new, code=1)
    assert "lacks the key of this instance" in bed.says(bed.atlas, *command, "--trust", listed[-1], code=1)
    assert "is in effect" in bed.says(bed.atlas, *command, "--trust", right)
    assert "is in effect" not in bed.says(bed.atlas, *command, "--trust", right)

    for reading in (bed.known(bed.cms), UnanchoredDocuments(bed.known(bed.cms), None)):
        assert valid_keys(reading.charter()) == keys
        assert reading.charter().by_name("atlas").url == bed.atlas.url
