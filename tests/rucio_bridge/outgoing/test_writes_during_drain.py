"""Tests that what users write to a DID arrives, if they write it while a drain shares that DID.

In a scope that is not shared, no trigger knows the DID until the drain has committed (R7.1). Each
kind of write has a dataset of its own, so that the audit for one cannot find another.
"""

from __future__ import annotations

import copy
from contextlib import nullcontext

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import attach_dids
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.common import failpoints
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.outgoing import new_files, publish_limit
from tests.support.bridge.foreign_links import attach, collection, container, grant, make_public, suspend
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import ROOT, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.scenarios.steps import add_tape
from tests.support.scenarios.user_actions import ACTIONS

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
WRITES = {
    "set": ("meta", "file", ("campaign", "new")),
    "clear": ("meta", "file", ("campaign", None)),
    "json": ("meta", "file", ("colour", "red")),
    "forget": ("forget", "dataset", "colour"),
    "replicate": ("tape", "file", 10),
    "unreplicate": ("untape", "file", None),
    "bad": ("bad", "file", None),
    "attach": ("attach", "dataset", Did(SCOPE, "extra")),
    "detach": ("detach", "dataset", Did(SCOPE, "detach.file")),
    "delete": ("delete rows", "file", None),
    "erase": ("delete rows", "dataset", None),
    "close": ("close", "dataset", None),
}
"""For each kind of write: the action, its DID, and its argument."""
TOP, INNER = Did(SCOPE, "top"), Did(SCOPE, "inner")
DATASETS = [Did(SCOPE, f"{write}.dataset") for write in WRITES]
UNSHARED = {"detach.file", "erase.file", "erase.other"}
"""What these writes take out of the public container, although its rows stay."""


def delete_rows(at, did, _):
    """Deletes a DID at once. Rucio's daemons take several rounds, and detach its ancestors too."""
    with at.session() as session:
        session.execute(text("DELETE FROM contents WHERE :name IN (name, child_name)"), {"name": did.name})
        for table in ("replicas", "dids"):
            session.execute(text(f"DELETE FROM {table} WHERE name = :name"), {"name": did.name})


def act(at, action, name, argument):
    (step,) = {**ACTIONS, "delete rows": [delete_rows]}[action]
    step(at, Did(SCOPE, name), argument)


def content(dataset):
    return [Did(SCOPE, dataset.name.replace("dataset", end)) for end in ("file", "other")]


@pytest.fixture
def pair(prepared_postgresql, tmp_path):
    """Provides atlas and cms. At atlas, INNER has the datasets, and all is private."""
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        add_tape(atlas)
        names = ["extra", *(file.name for dataset in DATASETS for file in content(dataset))]
        atlas.add_files(SCOPE, names, adler32="00000010")
        container(atlas, INNER, [collection(atlas, dataset, content(dataset)) for dataset in DATASETS])
        act(atlas, "meta", "clear.file", ("campaign", "old"))
        act(atlas, "meta", "forget.dataset", ("colour", "red"))
        act(atlas, "tape", "unreplicate.file", 10)
        yield atlas, cms


# ---- the ways to enter. Each returns the call that drains.


def by_publication(atlas, cms):
    make_public(atlas, INNER)
    return atlas.work


def by_attachment(atlas, cms):
    middle = container(atlas, Did(SCOPE, "middle"), [])
    make_public(atlas, container(atlas, TOP, [middle]))
    atlas.work()
    attach(atlas, middle, [INNER])
    return atlas.work


def by_attachment_of_files(atlas, cms):
    for dataset in DATASETS:
        atlas.detach(*dataset.names, [file.names for file in content(dataset)])
    by_publication(atlas, cms)()
    for dataset in DATASETS:
        attach(atlas, dataset, content(dataset))
    return atlas.work


def by_close(atlas, cms):
    make_public(atlas, container(atlas, TOP, []))
    atlas.set_open(*TOP.names, True)
    attach(atlas, TOP, [INNER])
    atlas.work()
    atlas.set_open(*TOP.names, False)
    return atlas.work


def by_end_of_suspension(atlas, cms):
    by_close(atlas, cms)
    suspend(atlas, TOP)
    atlas.work()
    make_public(atlas, TOP)
    return atlas.work


def by_undo(atlas, cms):
    by_publication(atlas, cms)()
    withdraw(atlas, INNER)
    return lambda: withdraw(atlas, INNER, undo=True)


def by_undo_in_parts(atlas, cms):
    undo = by_undo(atlas, cms)
    atlas.bridge.publisher.links_max = 20
    return undo


def by_undo_link_by_link(atlas, cms):
    undo = by_undo(atlas, cms)
    atlas.bridge.publisher.links_max = 1
    return undo


def by_audit(atlas, cms):
    make_public(atlas, INNER)
    atlas.edit("DELETE FROM nsync_outbox")
    ask_for_audit(atlas)
    return atlas.work


def by_allowance(atlas, cms):
    atlas.bridge.publisher.options.publish_max = 3
    by_publication(atlas, cms)()
    with atlas.bridge.database.writing_rucio() as tx:
        assert publish_limit.allow(tx, INNER)
    return atlas.work


def by_publication_of_a_grantee(atlas, cms):
    shared = container(atlas, Did("atlas", "top"), [INNER])
    atlas.set_open(*shared.names, False)
    grant(atlas, "cms", "atlas", ["publish"])
    settle([atlas, cms])
    make_public(cms, shared)
    cms.work()
    atlas.fetch(cms)
    return atlas.work


COMMON_WAYS = [by_publication, by_attachment_of_files, by_close]
OTHER_WAYS = [
    by_attachment,
    by_end_of_suspension,
    by_undo,
    by_undo_in_parts,
    by_undo_link_by_link,
    by_audit,
    by_allowance,
    by_publication_of_a_grantee,
]
CASES = [
    pytest.param(way, commits, encoding, marks=() if way in COMMON_WAYS and is_sample else pytest.mark.long)
    for way in COMMON_WAYS + OTHER_WAYS
    for commits, encoding, is_sample in (
        ("during", "sheets", True),
        ("after", "singly", True),
        ("during", "singly", False),
        ("after", "sheets", False),
    )
]


def rows(at):
    queries = (
        "SELECT name, is_open, campaign FROM dids WHERE scope = :scope AND did_type <> 'F'",
        "SELECT name, campaign FROM dids WHERE scope = :scope",
        "SELECT name, child_name FROM contents WHERE scope = :scope",
        "SELECT name, meta ->> 'colour' FROM did_meta WHERE scope = :scope AND meta ->> 'colour' IS NOT NULL",
        "SELECT name, right(rse, 4) FROM replicas JOIN rses ON id = rse_id WHERE scope = :scope AND state = 'A'",
    )
    return {row for query in queries for row in at.query(query, scope=SCOPE)}


@pytest.mark.parametrize(("way", "commits", "encoding"), CASES)
def test_each_write_arrives_however_its_did_enters(pair, way, commits, encoding, monkeypatch):
    atlas, cms = pair
    monkeypatch.setattr(new_files, "FILES_MIN", 2 if encoding == "sheets" else 1000)
    drain, written = way(atlas, cms), []

    with Session(atlas.engine) as session:
        user = copy.copy(atlas)
        user.session = lambda: nullcontext(session)

        def write(point):
            if point == "publish-drained" and not written:
                assert Did(SCOPE, "set.file") not in atlas.catalogue()
                for kind, (action, end, argument) in WRITES.items():
                    act(user, action, f"{kind}.{end}", argument)
                    written.append(kind)
                session.flush()
                if commits == "during":
                    session.commit()

        with failpoints.watched(write):
            drain()
        assert written == list(WRITES)
        assert Did(SCOPE, "set.file") in atlas.catalogue()
        session.commit()
    settle(pair)

    assert rows(cms) == {row for row in rows(atlas) if row[0] not in UNSHARED}
    assert {("set.file", "new"), ("clear.file", None), ("attach.dataset", "extra")} <= rows(cms)


def test_the_audit_after_a_large_undo_finds_its_links_and_reads_no_other_record(pair):
    """The files that come and go here are public anyway, so they get no audit of their own."""
    atlas, cms = pair
    large, unrelated = Did(SCOPE, "set.dataset"), Did(SCOPE, "json.file")
    coming, going = content(Did(SCOPE, "bad.dataset"))
    attach(atlas, large, [going])
    by_publication(atlas, cms)()
    withdraw(atlas, large)
    settle(pair)
    act(atlas, "meta", unrelated.name, ("campaign", "unheard"))
    atlas.edit("DELETE FROM nsync_outbox")
    atlas.bridge.publisher.links_max = 1

    with Session(atlas.engine) as session:
        user = copy.copy(atlas)
        user.session = lambda: nullcontext(session)
        act(user, "attach", large.name, coming)
        act(user, "detach", large.name, going)
        act(user, "meta", large.name, ("campaign", "new"))
        session.flush()
        withdraw(atlas, large, undo=True)
        session.commit()
    settle(pair)

    assert {(large.name, coming.name), (large.name, "new")} <= rows(cms)
    assert rows(cms) - rows(atlas) == {(unrelated.name, None)}


@pytest.mark.long
def test_the_audit_after_the_undo_of_a_large_archive_finds_its_replicas_and_constituents(pair):
    atlas, cms = pair
    archive = Did(SCOPE, "all.zip")
    constituents = "SELECT child_name FROM archive_contents ORDER BY child_name"
    atlas.add_files(SCOPE, [archive.name], adler32="00000010")
    with atlas.session() as session:
        files = [{"scope": InternalScope(SCOPE), "name": name, "bytes": 1, "adler32": "00000010"} for name in "abc"]
        attach_dids(InternalScope(SCOPE), archive.name, files, ROOT, session=session)
    act(atlas, "tape", archive.name, 10)
    attach(atlas, DATASETS[0], [archive])
    by_publication(atlas, cms)()
    settle(pair)
    assert (archive.name, "TAPE") in rows(cms)
    withdraw(atlas, archive)
    settle(pair)
    atlas.bridge.publisher.links_max = 1

    with Session(atlas.engine) as session:
        user = copy.copy(atlas)
        user.session = lambda: nullcontext(session)
        act(user, "untape", archive.name, None)
        session.execute(text("DELETE FROM archive_contents WHERE child_name = 'c'"))
        session.flush()
        withdraw(atlas, archive, undo=True)
        session.commit()
    settle(pair)

    assert {row for row in rows(cms) if row[0] == archive.name} == {(archive.name, None), (archive.name, "DISK")}
    assert cms.query(constituents) == [("a",), ("b",)]
