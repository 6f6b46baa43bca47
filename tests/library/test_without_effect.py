"""Tests that a statement without effect never acts, and that one that waits says so."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import event

import nsync
from nsync import NoEffectWarning, attach, close, container, dataset, detach, file, opendata, remove, replica
from tests.support.stores.two_programs import C, D, E, F, atlas, cms, content, quietly, release, shown

__all__ = ["atlas", "cms"]
pytestmark = [pytest.mark.filterwarnings("error::nsync.NoEffectWarning")]

NEW, INNER = "atlas.o:new", "atlas.o:inner"
TREE = [container(C), container(INNER), attach(C, INNER)]

OVERRULED = {
    "a DOI": ([dataset(E)], opendata(E, doi="10.5072/d"), remove(D), lambda at: at[E].doi),
    "a cycle": (TREE, attach(INNER, C), detach(C, INNER), lambda at: content(at, INNER)),
    "another type": (TREE, attach(C, D), detach(C, INNER), lambda at: content(at, C)),
    "other content": ([remove(F)], [file(F, 2), replica(F, "DISK", "new")], file(F, 1), lambda at: at.urls(F)),
}
"""What comes before a statement, the statement, what ends its obstacle, and how it would show."""


@pytest.mark.parametrize("case", OVERRULED)
def test_a_statement_without_effect_does_not_act_when_its_obstacle_goes(atlas, case):
    first, statement, later, effect = OVERRULED[case]
    atlas.publish(release(), first)
    before = shown(atlas)
    with pytest.warns(NoEffectWarning, match="Without effect") as told:
        atlas.publish(statement, strict=False)
    assert "rucio " not in str(told[0].message)
    assert (shown(atlas), atlas.conflicts()) == (before, [])
    atlas.publish(later)
    assert not effect(atlas)


@pytest.mark.parametrize("case", ["a DOI", "a cycle", "another type"])
def test_the_rest_of_a_call_can_end_the_obstacle(atlas, case):
    first, statement, later, effect = OVERRULED[case]
    atlas.publish(release(), first, dataset(NEW))
    atlas.publish(statement, remove(NEW, recursive=True), later)
    assert effect(atlas)


@pytest.mark.parametrize("count", [1, 9], ids=["single statements", "a sheet"])
@pytest.mark.parametrize("paths", [[], ["a", "b"]], ids=["one path", "three paths"])
def test_other_content_within_one_call_is_left_out_with_its_replicas(atlas, count, paths):
    atlas.publish(release())
    files = [(file(name, 1), replica(name, "DISK")) for name in [NEW, *(f"{NEW}{n}" for n in range(1, count))]]
    said = [file(NEW, 2), files, [replica(NEW, "DISK", path) for path in paths]]
    with pytest.raises(nsync.NoEffect, match="never change"):
        atlas.publish(said)
    with pytest.warns(NoEffectWarning, match=f"Without effect: {NEW}: .* never change") as told:
        atlas.publish(said, strict=False)
    assert f"replica of {NEW} " in str(told[0].message.reasons)
    assert (atlas[NEW].identity.size, atlas.urls(NEW), atlas.conflicts()) == (2, [], [])


def test_no_text_passes_for_a_statement_that_waits(atlas):
    with pytest.warns(NoEffectWarning, match="published.\nWithout effect: .*\n  Ask cms .*$"):
        atlas.publish(nsync.set_metadata("cms:d", "note: it waits", 1), strict=False)


def test_a_void_statement_is_not_in_the_log(atlas):
    quietly(atlas, dataset("cms:secret"), nsync.grant("cms", "lhcb", "read"), dataset(D))
    assert atlas.progress().applied == 1


WAITING = {
    "for a close": ([file(NEW, 1), attach(D, NEW)], close(D), lambda at: NEW in content(at)),
    "for a parent": (attach(E, F), dataset(E), lambda at: content(at, E)),
    "for a DID": (nsync.set_metadata(E, "a", 1), dataset(E), lambda at: at[E].metadata),
    "for an RSE": (replica(F, "FAR"), nsync.rse("FAR", "https://far.example.org/"), lambda at: at.urls(F)[1:]),
}


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("case", WAITING)
def test_a_statement_that_waits_acts_later_unless_its_advice_is_followed(atlas, case, is_cancelled):
    statement, awaited, effect = WAITING[case]
    atlas.publish(release())
    with pytest.warns(NoEffectWarning, match="Not yet in effect: .*: it has no effect") as told:
        atlas.publish(statement, strict=False)
    if is_cancelled:
        advice = re.search("To cancel it, publish (.*)", told[0].message.reasons[0])[1]
        atlas.publish(eval(advice, {name: getattr(nsync, name) for name in re.findall(r"(\w+)\(", advice)}))
    atlas.publish(awaited)
    assert bool(effect(atlas)) != is_cancelled


@pytest.mark.parametrize("strict", [False, True])
def test_a_close_names_the_attachment_that_it_lets_in(atlas, caplog, strict):
    atlas.publish(release())
    quietly(atlas, file(NEW, 1), attach(D, NEW))
    for _ in range(2):
        atlas.publish(release(), close(D), strict=strict)
    assert caplog.messages == [f"this close or reopening lets {NEW} into {D}; it was attached while that was closed"]


def test_no_statement_signs_nothing(atlas):
    assert (atlas.publish([], iter(())), atlas.log.heads()) == ("", [])


@pytest.mark.parametrize("recursive", [None, True])
def test_many_removals_take_as_many_queries_as_a_few(atlas, recursive):
    names = [f"atlas.o:g{number}" for number in range(220)]
    atlas.publish(dataset(D), [(file(name, 1), attach(D, name)) for name in names])
    sent, counts = [], []
    event.listen(atlas.log.engine, "before_cursor_execute", lambda *_: sent.append(1))
    for some in (names[:20], names[20:]):
        sent.clear()
        atlas.publish(([] if recursive else detach(D, name), remove(name, recursive=recursive)) for name in some)
        counts.append(len(sent))
    assert list(map(str, atlas)) == [D]
    assert counts[1] < 2 * counts[0]


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_grantee_cancels_its_close_and_not_that_of_the_home(atlas, cms, is_closed):
    atlas.publish(dataset(D), [nsync.close(D)] if is_closed else [], nsync.grant("cms", "atlas", "write"))
    cms.pull(atlas)
    with pytest.warns(nsync.NoEffectWarning) as told:
        cms.publish(nsync.close(D))
    advice = str(told[0].message).partition("To cancel it, publish ")[2]
    with pytest.warns(nsync.NoEffectWarning, match="waits for the owner"):
        cms.publish(eval(advice, {name: getattr(nsync, name) for name in ("Retract", "Attribute", "Did")}))
    atlas.pull(cms)
    atlas.publish(dataset(NEW))
    assert atlas[D].closed == is_closed


def test_a_removal_that_cancels_something_is_not_called_without_effect(atlas):
    quietly(atlas, nsync.set_metadata(D, "k", 1))
    atlas.publish(remove(D))
    atlas.publish(dataset(D))
    assert atlas[D].metadata == {}


@pytest.mark.parametrize("later", [nsync.delete_metadata(D, "a"), nsync.set_metadata(D, "a", 1)], ids=["none", "small"])
def test_a_large_value_that_the_same_call_replaces_is_not_called_without_effect(atlas, later):
    atlas.publish(dataset(D), nsync.set_metadata(D, "a", "x" * 70_000), later)
    assert atlas[D].metadata == ({"a": 1} if isinstance(later, list) else {})


def test_many_records_that_are_closed_and_published_are_applied_once(atlas):
    names, savepoints = [f"{D}{number}" for number in range(20)], []
    event.listen(atlas.log.engine, "savepoint", lambda *_: savepoints.append(1))
    atlas.publish((dataset(name), close(name), opendata(name, "PUBLIC")) for name in names)
    assert {(atlas[name].closed, atlas[name].opendata) for name in names} == {(True, "PUBLIC")}
    assert 1 <= len(savepoints) <= 2


def test_many_records_that_are_reopened_and_published_again_are_applied_once(atlas):
    names, savepoints = [f"{D}{number}" for number in range(20)], []
    atlas.publish(file(F, 1), ((dataset(name), opendata(name, "PUBLIC")) for name in names))
    event.listen(atlas.log.engine, "savepoint", lambda *_: savepoints.append(1))
    atlas.publish((nsync.reopen(name), attach(name, F), opendata(name, "PUBLIC")) for name in names)
    assert 1 <= len(savepoints) <= 2
    assert [content(atlas, name) for name in names] == [[F]] * 20


BAD, NO_DISK = nsync.replica_state(NEW, "DISK", "BAD"), nsync.remove_rse("DISK")


@pytest.mark.parametrize("count", [1, 9], ids=["single statements", "a sheet"])
def test_a_replica_can_get_its_state_in_the_call_that_states_it(atlas, count):
    atlas.publish(release())
    files = [(file(name, 1), replica(name, "DISK")) for name in [NEW, *(f"{NEW}{n}" for n in range(1, count))]]
    for _ in range(2):
        atlas.publish(files, BAD)
        assert [found.state for found in atlas.replicas(NEW)] == ["BAD"]
    with pytest.raises(nsync.NoEffect, match=r"stays BAD\n  Publish replica_state\(.*'AVAILABLE'\)"):
        atlas.publish(replica(NEW, "DISK", "other"))
    atlas.publish(BAD, replica(NEW, "DISK", "other"))
    assert [(found.path, found.state) for found in atlas.replicas(NEW)] == [("other", "BAD")]


def test_an_rse_can_be_removed_after_what_is_said_of_it_but_not_before(atlas):
    atlas.publish(release(), file(NEW, 1))
    with pytest.raises(nsync.NoEffect, match="has no RSE DISK"):
        atlas.publish(NO_DISK, replica(NEW, "DISK"))
    atlas.publish(nsync.rse("DISK", "https://example.org/new"), replica(NEW, "DISK"), BAD, NO_DISK)
    assert not atlas.rses()


def test_what_a_grantee_says_of_a_missing_did_does_not_pass_as_waiting_for_the_home(atlas, cms):
    with pytest.raises(nsync.NoEffect, match=f"has no {NEW}"):
        cms.publish(dataset(D), opendata(NEW, "PUBLIC"))
    assert D not in cms


def test_a_grantee_adds_to_open_data_by_reopening_them(atlas, cms):
    atlas.publish(release(1))
    cms.pull(atlas)
    with pytest.raises(nsync.NoEffect, match="until the owner of the scope publishes close"):
        cms.publish(file(NEW, 1), attach(D, NEW), close(D))
    with pytest.warns(NoEffectWarning, match=f"{NEW} in {D}: it waits for the owner"):
        cms.publish(nsync.reopen(D), file(NEW, 1), attach(D, NEW), close(D))
    atlas.pull(cms)
    atlas.publish(dataset(E))
    assert content(atlas) == [F, NEW]
