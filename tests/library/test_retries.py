"""Tests that a repeated `publish` is harmless, and that each statement sees those before it."""

from __future__ import annotations

import pickle
import shutil

import pytest

import nsync
from nsync import Namespace, NoEffect, NoEffectWarning, attach, close, dataset, file, opendata, remove
from nsync.core.catalogue.collections import CLOSED_RULE
from tests.support.merge_rules import DOI_RULE, IDENTITY_RULE, RECORD_RULE
from tests.support.stores.two_programs import (
    CHARTER,
    FILES,
    KEYS,
    C,
    D,
    E,
    F,
    content,
    quietly,
    release,
    shown,
)
from tests.support.stores.two_programs import atlas as atlas
from tests.support.stores.two_programs import cms as cms

pytestmark = [pytest.mark.filterwarnings("error::nsync.NoEffectWarning")]


def settle(atlas, cms):
    atlas.pull(cms)
    atlas.publish(dataset("atlas.o:acknowledges"))
    cms.pull(atlas)


@pytest.mark.parametrize("count", [3, 10], ids=["single ops", "a sheet"])
@pytest.mark.parametrize("strict", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_release_stays_whole_when_its_job_runs_again(store_url, count, strict):
    with Namespace.open(store_url, CHARTER, KEYS["atlas"]) as atlas:
        atlas.publish(dataset(E))
        names = {atlas.publish(release(count), strict=strict)}
        once = shown(atlas)
        names.add(atlas.publish(release(count), strict=strict))
        atlas.publish(dataset(E))
        names.add(atlas.publish(release(count), release(count), strict=strict))
        assert shown(atlas) == once
        assert content(atlas) == FILES[:count]
        assert len(names) == 3
        assert atlas.conflicts() == []


@pytest.mark.parametrize("home_has", ["seen nothing", "closed", "closed, and the grantee knows"])
@pytest.mark.parametrize("something_between", [False, True])
def test_a_grantee_can_run_its_job_again(atlas, cms, home_has, something_between):
    quietly(cms, release(), strict=True)
    if home_has != "seen nothing":
        atlas.pull(cms)
        atlas.publish(dataset(E))
    if home_has == "closed, and the grantee knows":
        cms.pull(atlas)
    if something_between:
        cms.publish(dataset("cms:other"))
    quietly(cms, release(), strict=True)
    settle(atlas, cms)
    assert content(atlas) == content(cms) == FILES
    assert atlas[D].opendata == "PUBLIC"


def test_a_retry_of_a_grantee_does_not_undo_a_close_that_it_has_not_seen(atlas, cms):
    job = [dataset(D), file(F, 1), attach(D, F)]
    cms.publish(job)
    atlas.pull(cms)
    atlas.publish(opendata(D, "PUBLIC"))
    cms.publish(job)
    settle(atlas, cms)
    assert content(atlas) == [F]


def test_a_grantee_can_replace_its_dataset_again_and_again(atlas, cms):
    atlas.publish(dataset(D), dataset(E), nsync.grant("cms", "atlas.o", "remove"))
    cms.pull(atlas)
    for _ in range(3):
        quietly(cms, remove(D, recursive=True), remove(E, recursive=True), release(), strict=True)
        settle(atlas, cms)
        assert content(atlas) == FILES
        assert (atlas[D].opendata, atlas[D].doi) == ("PUBLIC", "10.5072/d")


def test_an_attachment_does_not_pass_for_shown_while_its_removal_waits(atlas, cms):
    quietly(cms, release())
    settle(atlas, cms)
    quietly(cms, nsync.detach(D, F))
    with pytest.raises(NoEffect, match="until the owner of the scope publishes close"):
        cms.publish(attach(D, F))


JOBS = {
    "a removal": [remove(D, recursive=True)],
    "a new version": [
        dataset(E),
        [attach(E, name) for name in FILES],
        opendata(E, "PUBLIC"),
        remove(D, recursive=True),
    ],
    "small removals": [nsync.detach(D, F), nsync.remove_replica(F, "DISK"), nsync.remove_rse("DISK")],
    "a removed key": [nsync.delete_metadata(D, "a")],
    "a revocation": [nsync.revoke("cms", "atlas.o")],
    "other rights": [nsync.revoke("cms", "atlas.o"), nsync.grant("cms", "atlas.o", "read")],
}


@pytest.mark.long
@pytest.mark.parametrize("job", JOBS)
def test_a_job_can_run_again_later(atlas, cms, job):
    atlas.publish(release(), nsync.set_metadata(D, "a", "x" * 2000))
    atlas.publish(JOBS[job])
    atlas.publish(dataset("atlas.o:between"))
    once = shown(atlas)
    atlas.publish(JOBS[job])
    assert shown(atlas) == once


def test_a_retry_does_not_act_on_what_its_own_last_statements_did(atlas):
    atlas.publish(dataset(D), file(F, 1))
    replace = [remove(D, recursive=True), dataset(D), attach(D, F)]
    for _ in range(3):
        atlas.publish(replace)
        assert content(atlas) == [F]
    for _ in range(2):
        with pytest.warns(NoEffectWarning, match="until the owner of the scope publishes close"):
            atlas.publish(dataset(E), close(E), attach(E, F), strict=False)
        assert content(atlas, E) == []
    with pytest.raises(NoEffect):
        atlas.publish(dataset(E), close(E), attach(E, F))


def test_what_a_repetition_means_in_the_merge_stays(atlas, cms):
    atlas.publish(dataset(D), dataset(E), file(F, 1), attach(E, F))
    job = [nsync.set_metadata(D, "a", 1), opendata(D, "SUSPENDED"), attach(E, F)]
    atlas.publish(job)
    cms.pull(atlas)
    quietly(cms, nsync.set_metadata(D, "a", 2), opendata(D, "PUBLIC", republish=True))
    atlas.publish(job)
    settle(atlas, cms)
    assert (atlas[D].metadata, atlas[D].opendata) == ({"a": 1}, "SUSPENDED")


def test_the_home_can_state_an_attachment_of_a_grantee_itself(atlas, cms):
    quietly(cms, dataset(D), file(F, 1), attach(D, F), close(D))
    settle(atlas, cms)
    atlas.publish(attach(D, F), close(D))
    quietly(cms, nsync.detach(D, F))
    settle(atlas, cms)
    assert content(atlas) == [F]


def test_a_repeated_record_id_does_not_lose_to_a_concurrent_later_one(atlas, cms):
    atlas.publish(dataset(D), opendata(D, record_id=1))
    cms.publish(dataset("cms:d"), opendata("cms:d", record_id=1))
    atlas.publish(dataset(D), opendata(D, record_id=1))
    atlas.pull(cms)
    assert str(atlas.by_record_id(1)) == D


TAKES_NOTHING = {
    DOI_RULE: ([dataset(E), opendata(E, doi="10.5072/e")], opendata(E, doi="10.5072/d")),
    RECORD_RULE: ([dataset(E), opendata(E, record_id=2)], opendata(E, record_id=1)),
    IDENTITY_RULE: ([dataset(E)], [file(F, 10), nsync.replica(F, "DISK")]),
    "at most 1000 metadata fields": (
        [nsync.set_metadata(D, {"a": "x" * 600_000, "b": "x" * 2000})],
        nsync.set_metadata(D, "b", "x" * 600_000),
    ),
}


@pytest.mark.parametrize("reason", TAKES_NOTHING)
def test_a_statement_without_effect_takes_nothing_away(atlas, reason):
    first, then = TAKES_NOTHING[reason]
    atlas.publish(release(), first)
    before = shown(atlas)
    with pytest.raises(NoEffect):
        atlas.publish(then)
    with pytest.warns(NoEffectWarning) as told:
        atlas.publish(then, strict=False)
    assert shown(atlas) == before
    assert reason in str(told[0].message.reasons)


def test_other_content_does_not_become_a_replica_of_the_old_one(atlas):
    atlas.publish(release())
    before = shown(atlas)
    with pytest.raises(NoEffect, match=IDENTITY_RULE):
        atlas.publish(file(F, 10), nsync.replica(F, "DISK", "other"), strict=False)
    assert shown(atlas) == before
    quietly(atlas, file("atlas.o:g", 1), nsync.replica("atlas.o:g", "DISK"), file("atlas.o:g", 2))
    assert atlas.urls("atlas.o:g")


@pytest.mark.parametrize("rival", [attach(C, D), attach("atlas.o:inner", C)], ids=["another type", "a cycle"])
def test_a_repeated_attachment_does_not_lose_to_a_hidden_one(atlas, rival):
    atlas.publish(dataset(D), nsync.container(C), nsync.container("atlas.o:inner"), attach(C, "atlas.o:inner"))
    quietly(atlas, rival)
    atlas.publish(attach(C, "atlas.o:inner"))
    assert content(atlas, C) == ["atlas.o:inner"]
    assert content(atlas, "atlas.o:inner") == []


def test_two_datasets_can_exchange_their_dois(atlas):
    atlas.publish(release(), dataset(E), opendata(E, doi="10.5072/e"))
    atlas.publish(opendata(D, doi="10.5072/e"), opendata(E, doi="10.5072/d"))
    assert (atlas[D].doi, atlas[E].doi) == ("10.5072/e", "10.5072/d")


def test_a_dataset_that_an_earlier_release_has_emptied_is_found_and_mended(atlas):
    atlas.publish(release())
    quietly(atlas, [(nsync.detach(D, name), attach(D, name)) for name in FILES])
    assert content(atlas) == []
    assert {str(key.parent) for key, conflict in atlas.conflicts() if conflict.rule == CLOSED_RULE} == {D}
    atlas.publish(close(D))
    assert content(atlas) == FILES


# ---- after a suspension

LIFTING = {
    "a release": release(3),
    "a replacement": [remove(D, recursive=True), release(3)],
    "a replacement without a state": [remove(D, recursive=True), release(3)[:-1], close(D)],
    "a plain statement": nsync.Assert(nsync.Attribute(nsync.Did("atlas.o", "d"), "opendata"), "PUBLIC"),
}


@pytest.mark.parametrize("job", LIFTING)
def test_a_job_that_runs_again_lifts_no_suspension(atlas, cms, job):
    atlas.publish(release(3))
    cms.pull(atlas)
    cms.publish(opendata(D, "SUSPENDED"))
    atlas.pull(cms)
    heads = atlas.log.heads()
    with pytest.raises(NoEffect, match=r"stays SUSPENDED\n.* republish=True"):
        atlas.publish(LIFTING[job], dataset(E))
    assert atlas.log.heads() == heads
    for _ in range(2):
        with pytest.warns(NoEffectWarning, match="stays SUSPENDED"):
            atlas.publish(LIFTING[job], dataset(E), strict=False)
    cms.pull(atlas)
    assert (cms[D].opendata, content(cms), E in cms) == ("SUSPENDED", FILES[:3], True)


def test_a_job_that_runs_again_does_not_publish_what_was_suspended_and_removed(atlas):
    atlas.publish(release(3))
    atlas.publish(opendata(D, "SUSPENDED"))
    atlas.publish(remove(D, recursive=True))
    with pytest.raises(NoEffect, match="republish=True"):
        atlas.publish(release(3))
    assert D not in atlas
    atlas.publish(release(3), opendata(D, "PUBLIC", republish=True))
    assert atlas[D].opendata == "PUBLIC"


@pytest.mark.parametrize("padding", ["", "x" * 50_000], ids=["small", "large"])
@pytest.mark.parametrize("strict", [False, True])
def test_a_record_under_an_embargo_is_not_published(atlas, strict, padding):
    embargoed = opendata(D, meta={"embargo_until": "2999-01-01", "abstract": padding})
    for said in (embargoed, nsync.set_metadata(D, "access_right", "restricted")):
        with pytest.raises(ValueError, match="embargo or restricted access"):
            atlas.publish(release(3), said, strict=strict)
    assert atlas.log.heads() == []
    atlas.publish(release(3), opendata(D, meta={"embargo_until": "2001-01-01"}))
    with pytest.raises(ValueError, match="embargo_until = '2999-01-01'"):
        atlas.publish(embargoed, strict=strict)
    atlas.publish(embargoed, opendata(D, "SUSPENDED"))  # taking back is never refused


def test_a_grantee_lifts_a_suspension_only_by_saying_so(atlas, cms):
    atlas.publish(release(3), opendata(D, "SUSPENDED"), dataset(E), opendata(E, "SUSPENDED"))
    cms.pull(atlas)
    with pytest.raises(NoEffect, match=f"state of {E}: it stays SUSPENDED"):
        cms.publish(opendata(D, "PUBLIC", republish=True), opendata(E, "PUBLIC"))
    for republish, state in [(False, "SUSPENDED"), (True, "PUBLIC")]:
        quietly(cms, opendata(D, "PUBLIC", republish=republish))
        settle(atlas, cms)
        assert atlas[D].opendata == state
    with pytest.raises(ValueError, match="needs the state 'PUBLIC'"):
        opendata(D, doi="10.5072/d", republish=True)


# ---- in order


@pytest.mark.parametrize("strict", [False, True])
def test_files_move_to_a_new_version_while_the_old_one_is_removed(store_url, strict):
    with Namespace.open(store_url, CHARTER, KEYS["atlas"]) as atlas:
        atlas.publish(release())
        cursor = atlas.cursor()
        moved = [attach(E, name) for name in FILES[1:]]
        atlas.publish(dataset(E), moved, opendata(E, "PUBLIC"), remove(D, recursive=True), strict=strict)
        assert content(atlas, E) == FILES[1:]
        assert all(map(atlas.urls, FILES[1:]))
        assert D not in atlas
        assert F not in atlas
        assert len(list(atlas.changes(cursor))) == 1


@pytest.mark.parametrize("before", [close(D), opendata(D, "PUBLIC")], ids=["closed", "public"])
def test_a_reopened_dataset_is_published_with_its_new_file(atlas, before):
    atlas.publish(dataset(D), file(F, 1), before)
    atlas.publish(nsync.reopen(D), attach(D, F), opendata(D, "PUBLIC"))
    assert content(atlas) == [F]
    assert atlas[D].closed


def test_a_removal_takes_what_the_same_changeset_has_stated(atlas):
    bad = nsync.replica_state(F, "DISK", "BAD")
    quietly(atlas, release(), bad, nsync.remove_replica(F, "DISK"), nsync.replica(F, "DISK"), remove(D), dataset(D))
    assert (atlas[D].opendata, atlas[D].doi, content(atlas)) == (None, None, [])
    assert atlas.urls(F)


def test_a_suspension_in_the_same_changeset_guards_a_removal(atlas):
    with pytest.raises(ValueError, match="recursive=True"):
        atlas.publish(release(), opendata(D, "SUSPENDED"), remove(D))
    assert atlas.log.heads() == []


def test_a_revocation_takes_back_a_grant_of_the_same_changeset(atlas):
    rights = [nsync.grant("cms", "atlas.o", verb) for verb in ("meta", "attach")]
    atlas.publish(rights[0], nsync.revoke("cms", "atlas.o"), rights[1])
    assert atlas.grants() == rights[1:]


def test_a_large_value_outlasts_its_did_being_stated_again(atlas):
    atlas.publish(dataset(D), nsync.set_metadata(D, "a", "x" * 2000), dataset(D))
    assert atlas[D].metadata == {"a": "x" * 2000}


def test_workers_can_make_statements_and_get_the_charter(atlas):
    charter, said = pickle.loads(pickle.dumps((CHARTER, [release(), remove(F)])))
    atlas.publish(said)
    assert charter == CHARTER
    assert charter.home("atlas.o").name == "atlas"
    assert content(atlas) == FILES[1:]


def test_a_restored_program_brings_back_a_file_once_it_has_its_lost_branch(tmp_path):
    def opened(name):
        return Namespace.open(f"sqlite:///{tmp_path}/{name}", CHARTER, KEYS["atlas"])

    with opened("lost") as lost:
        lost.publish(release())
    shutil.copyfile(tmp_path / "lost", tmp_path / "backup")
    with opened("lost") as lost, opened("backup") as restored:
        lost.publish(nsync.remove(F))
        restored.publish(release())
        restored.pull(lost)
        restored.publish(release(), close(D))
        assert F in content(restored)
