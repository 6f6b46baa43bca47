"""Tests that a container with both datasets and containers arrives whole (R6.1).

`rucio upload --recursive` makes one of a folder with raw/ and sim/2012/.
"""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did

from nsync.core.catalogue.collections import MIXED_RULE
from nsync.core.namespace.keys import Attachment, Did
from tests.support.bridge.curating import status
from tests.support.bridge.foreign_links import (
    attach,
    audit,
    collection,
    container,
    files,
    make_public,
    public_files,
    read,
)
from tests.support.databases.instances import settle

SCOPE, GRANTED = "atlas.private", "atlas.shared"


def tree_in(at, scope):
    """Returns a container with the dataset raw, and the container sim, which is not in it yet."""
    raw, y2012 = (collection(at, Did(scope, name), files(at, scope, f"{name}.root")) for name in ("raw", "y2012"))
    return container(at, Did(scope, "tree"), [raw]), container(at, Did(scope, "sim"), [y2012])


def listed_by_rucio(at, did):
    with at.session() as session:
        return {file["name"] for file in core_did.list_files(InternalScope(did.scope), did.name, session=session)}


def test_users_and_readers_of_a_peer_get_all_files(either):
    atlas, cms, _ = either
    tree, sim = tree_in(atlas, SCOPE)
    attach(atlas, tree, [sim])
    make_public(atlas, tree)
    settle(either)
    assert listed_by_rucio(cms, tree) == {"raw.root", "y2012.root"}
    assert {file.name for file in public_files(cms, tree)} == {"raw.root", "y2012.root"}
    assert cms.query("SELECT length, bytes FROM dids WHERE name = 'tree'") == [(2, 20)]
    assert cms.conflicts() == {}
    assert [problem.code for problem in status(cms, either).problems if "complete" in problem.code] == []


def test_a_grantee_adds_the_other_type_only_after_the_home_has(federation):
    atlas, cms, belle2 = federation
    tree, sim = tree_in(atlas, GRANTED)
    settle(federation)
    theirs = container(cms, Did(GRANTED, "theirs"), [])
    attach(cms, tree, [theirs])
    settle(federation)
    assert belle2.children(*tree.names) == {"raw"}
    assert [conflict.rule for conflict in belle2.conflicts()[Attachment(tree, theirs)]] == [MIXED_RULE]

    attach(atlas, tree, [sim])
    settle(federation)
    assert atlas.children(*tree.names) == belle2.children(*tree.names) == {"raw", "sim", "theirs"}


def test_readers_are_told_that_a_grantees_container_lacks_one_type(sqlite_pair):
    atlas, cms = sqlite_pair
    tree, sim = tree_in(cms, GRANTED)
    attach(cms, tree, [sim])
    settle(sqlite_pair)
    make_public(atlas, tree)
    settle(sqlite_pair)
    record = read(atlas, "record", tree)
    assert record["length"] == 1
    assert record["incomplete"]


@pytest.mark.parametrize("runs_between", [True, False])
def test_a_container_with_the_name_of_an_erased_dataset_is_withheld(sqlite_pair, runs_between):
    atlas, cms = sqlite_pair
    atlas.publish_dataset(SCOPE, "tree")
    settle(sqlite_pair)
    atlas.delete_did(SCOPE, "tree")
    if runs_between:
        settle(sqlite_pair)
    make_public(atlas, tree_in(atlas, SCOPE)[0])
    settle(sqlite_pair)
    audit(atlas)
    settle(sqlite_pair)
    assert not {name for name in cms.names(SCOPE) if name.startswith("tree")}
    assert atlas.query("SELECT code FROM nsync_withheld") == [("name",)]
    assert atlas.parked() == {}
    assert atlas.children(SCOPE, "tree") == {"raw"}
