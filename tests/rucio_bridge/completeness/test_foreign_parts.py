"""Tests that a container is incomplete while a collection in it is, and that the advice for a loss
works (R7.9)."""

from __future__ import annotations

import ast
import re

import pytest
from rucio.core import replica, rse
from rucio.db.sqla.constants import ReplicaState

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import PUBLIC, causes, compare, key, set_open_data, settle_and_compare, verdict
from tests.support.bridge.foreign_links import collection, container, files, make_public, read, suspend
from tests.support.bridge.taking_back import withdraw
from tests.support.plugins.repetitions import sampled

pytestmark = [pytest.mark.postgres]

RECORD, OTHER, TOP = Did("atlas", "d"), Did("atlas", "e"), Did("cms", "top")


def hold(pair, *children):
    """Lets a PUBLIC container of cms hold collections of atlas, one level down."""
    settle_and_compare(pair)
    cms = pair[1]
    # Without a second part, the reaper of atlas would erase the whole container there.
    beside = container(cms, Did("cms", "beside"), [collection(cms, Did("cms", "x"), files(cms, "cms", "x.f0"))])
    make_public(cms, container(cms, TOP, [container(cms, Did("cms", "middle"), children), beside]))
    assert causes(pair, TOP) == ["", ""]


def for_readers(pair, did=TOP):
    return [read(at, "record", did)["incomplete"] for at in pair]


def lose(atlas, name="d.f0"):
    atlas.edit(f"DELETE FROM contents WHERE child_name = '{name}'")


def accept(atlas, did):
    atlas.set_open(*did.names, True)
    atlas.set_open(*did.names, False)


def test_a_container_has_the_loss_of_another_home_until_that_home_accepts_it(pair):
    atlas, cms = pair
    atlas.publish_dataset(*RECORD.names)
    hold(pair, RECORD)
    lose(atlas)
    atlas.work()
    cms.fetch(atlas)
    cms.work()
    compare(cms)
    assert verdict(cms, TOP).cause == "unstated", "atlas has yet to say whether it is a loss"
    assert str(RECORD) in read(cms, "record", TOP)["incomplete"]

    accept(cms, TOP)
    assert causes(pair, TOP) == ["lost", "lost"]
    assert all(for_readers(pair))
    for at in pair:
        assert verdict(at, TOP).who == "atlas"
        assert verdict(at, TOP).fix.startswith(f"atlas reopens {RECORD},")
    with cms.bridge.database.reading() as tx:
        assert tx.catalogue.entries([TOP])[TOP].inventory.lacks == "lost"

    accept(atlas, RECORD)
    assert causes(pair, TOP) == ["", ""]
    assert for_readers(pair) == [None, None]


FAULTS = {
    "erased": (lambda atlas, cms: atlas.delete_replicas("atlas", ["d.f0", "d.f1", "d.f2"]), "lost"),
    "withheld": (lambda atlas, cms: withdraw(atlas, Did("atlas", "d.f0")), "withheld"),
    "removed": (lambda atlas, cms: cms.detach("atlas", "d", [("atlas", "d.f0")]), "removed"),
}


@pytest.mark.parametrize("fault", sampled(["erased"], list(FAULTS)))
def test_the_home_of_a_container_does_not_state_a_gap_away(pair, fault):
    atlas, cms = pair
    for did in (RECORD, OTHER):
        atlas.publish_dataset(*did.names)
    hold(pair, RECORD, OTHER)
    happen, cause = FAULTS[fault]
    happen(atlas, cms)
    at_atlas, at_cms = causes(pair, TOP)
    assert at_cms == cause
    assert str(RECORD) in verdict(cms, TOP).text
    assert read(cms, "record", TOP)["incomplete"]
    if fault != "removed":  # then atlas still has all files
        assert at_atlas == cause
        assert read(atlas, "record", TOP)["incomplete"]


@pytest.mark.long
def test_a_part_without_an_inventory_is_judged_by_the_record_around_it(pair):
    atlas, _ = pair
    part = collection(atlas, Did("atlas", "part"), files(atlas, "atlas", "p.f0", "p.f1"))
    atlas.set_open(*part.names, False)
    make_public(atlas, container(atlas, Did("atlas", "around"), [part]))
    hold(pair, part)
    lose(atlas, "p.f0")
    assert causes(pair, TOP) == ["lost", "lost"]
    assert all(for_readers(pair))
    accept(atlas, part)
    assert causes(pair, TOP) == ["", ""]
    assert for_readers(pair) == [None, None]


@pytest.mark.long
def test_a_container_that_has_less_than_its_document_states_is_not_hidden_by_another(pair):
    atlas, _ = pair
    atlas.publish_dataset(*RECORD.names)
    inner = make_public(atlas, container(atlas, Did("atlas", "inner"), [RECORD]))
    hold(pair, inner)
    set_open_data(atlas, inner, meta={"distribution": {"number_files": 9, "size": 9000}})
    assert causes(pair, TOP) == ["short", "short"]
    assert all(str(inner) in why for why in for_readers(pair))


def test_the_advice_for_an_erased_dataset_names_it_and_mends_its_container(pair):
    atlas, _ = pair
    for did in (RECORD, OTHER):
        atlas.publish_dataset(*did.names, files=1)
    own = make_public(atlas, container(atlas, Did("atlas", "own"), [RECORD, OTHER]))
    hold(pair, own)
    atlas.delete_replicas("atlas", ["d.f0"])
    assert causes(pair, TOP) == ["lost", "lost"]
    assert all(for_readers(pair))
    assert verdict(pair[1], TOP).fix.startswith(f"'nsync did status {own}' at atlas")
    fix = verdict(atlas, own).fix
    assert fix.startswith(f"{RECORD} was erased")
    assert fix.endswith(f"reopening and closing {own}")
    accept(atlas, own)
    assert causes(pair, own) == ["", ""]
    assert causes(pair, TOP) == ["removed", ""], "the reaper has also taken links out of the rows at atlas"


def test_the_advice_for_an_unavailable_replica_makes_the_record_complete(pair):
    atlas, _ = pair
    atlas.publish_dataset(*RECORD.names)
    settle_and_compare(pair)
    atlas.edit("UPDATE replicas SET state = 'U', tombstone = NULL WHERE name = 'd.f0'")
    assert causes(pair, RECORD)[0] == "lost"
    at, (file,) = ast.literal_eval(re.search(r"update_replicas_states(\(.*\]\))", verdict(atlas, RECORD).fix)[1])
    with atlas.session() as session:
        state = {"rse_id": rse.get_rse_id(at, session=session), "state": ReplicaState(file["state"])}
        replica.update_replicas_states([{**key(Did(file["scope"], file["name"])), **state}], session=session)
    assert causes(pair, RECORD) == ["", ""]


def test_a_collection_is_incomplete_exactly_while_readers_lack_a_part(pair):
    """The collections of cms hold a dataset and a file that are public only through a container of
    atlas."""
    atlas, cms = pair
    part = collection(atlas, RECORD, files(atlas, "atlas", "d.f0", "d.f1"))
    release = make_public(atlas, container(atlas, Did("atlas", "release"), [part]))
    hold(pair, part)
    skim = make_public(cms, collection(cms, Did("cms", "skim"), [Did("atlas", "d.f0")]))

    def lacking():
        settle_and_compare(pair)
        found = {}
        for did in (release, TOP, skim):
            if verdict(atlas, did) is not None:
                verdicts = [verdict(at, did) for at in pair]
                assert [one.cause for one in verdicts] == [
                    "not-public" if why else "" for why in for_readers(pair, did)
                ]
                found.update((did.name, one.who) for one in verdicts if one.cause)
        return found

    assert lacking() == {}
    suspend(atlas, release)
    assert lacking() == {"top": "cms", "skim": "cms"}
    assert "rucio did content remove --from-did cms:middle atlas:d " in verdict(cms, TOP).fix
    set_open_data(atlas, release, state=PUBLIC)
    assert lacking() == {}
    suspend(atlas, make_public(atlas, Did("atlas", "d.f1")))
    assert lacking() == {"release": "atlas", "top": "atlas"}
    assert "rucio did content remove --from-did atlas:d atlas:d.f1 " in verdict(atlas, release).fix
