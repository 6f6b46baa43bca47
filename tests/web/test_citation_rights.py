"""Tests that the grant `write` changes no published citation."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import set_metadata
from sqlalchemy import text

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.records.citation import CITED_KEYS, Citation
from nsync.records.description import RecordKeys
from nsync.rucio_bridge.status import parked
from nsync.store.records.rows import as_published, metadata_of
from nsync.store.sql import lock_waits
from tests.support.bridge.curating import authors, causes, columns_of, keys_of, set_meta
from tests.support.bridge.foreign_links import WRITE, attach, collection, container, files, grant, make_public
from tests.support.bridge.restoring import machines
from tests.support.bridge.taking_back import audited, change, withdraw
from tests.support.databases.instances import settle
from tests.support.web.guest_server import serving, tell_of_node

__all__ = ["machines"]  # a fixture

D = Did("atlas", "d")
R = Did("atlas.private", "r")


@pytest.mark.postgres
@pytest.mark.parametrize("either", ["postgresql"], indirect=True)
def test_only_those_who_may_publish_fill_the_gaps_of_a_document(either):
    atlas, cms, belle2 = either
    atlas.publish_dataset(*D.names)
    grants = [
        Grant("cms", "atlas", "", VERB_SETS["write"], None),
        Grant("belle2", "atlas", "", ("meta", "publish"), None),
    ]
    atlas.bridge.publish_ops(list(map(encode_grant, grants)), atlas.now_ms)
    stated = {
        atlas: {"title": "Muons"},
        cms: {"title": "Mine", "author": "A Guest", "version": "7", "colour": "red"},
        belle2: {"year": "2026"},
    }
    for instance, values in stated.items():
        settle(either)
        with instance.session() as session:
            for key, value in values.items():
                set_metadata(InternalScope("atlas"), "d", key, value, session=session)
    settle(either)
    for instance in either:
        with serving(instance) as reader:
            tell_of_node()
            record = reader.get("/nsync/public/record?scope=atlas&name=d").json
            (hit,) = reader.get("/nsync/public/records").json["records"]
        assert (hit["title"], record["metadata"]) == ("Muons", {"title": "Muons", "year": "2026", "colour": "red"})


def test_each_key_that_changes_a_citation_is_protected(monkeypatch):
    asked, values, empty = set(), RecordKeys.values, {"scope": "s", "name": "d"}
    monkeypatch.setattr(RecordKeys, "values", lambda self, *keys: asked.update(keys) or values(self, *keys))
    plain = Citation.of(empty)
    assert "author" in asked
    for value in ("2026", [{"name": "x", "relation": "Cites", "doi": "10.5072/x"}]):
        assert Citation.of({**empty, "metadata": dict.fromkeys(asked - CITED_KEYS, value)}) == plain


# ---- when the home states a record again


def cited(members):
    """Returns the metadata of R that readers get at each member."""
    said = []
    for member in members:
        with member.bridge.database.reading() as tx:
            said.append(metadata_of(as_published(tx.catalogue, tx.catalogue.entries([R]))[R]))
    return said


def overwrite(both, of_home, of_grantee):
    """Sets values of R at its home, and then at a grantee with `write`."""
    atlas, cms = both
    set_meta(atlas, R, of_home)
    grant(atlas, "cms", R.scope, WRITE)
    settle(both)
    set_meta(cms, R, of_grantee)
    settle(both)


@pytest.fixture
def both(federation):
    """Provides the home and the grantee of the record R, whose version the grantee has replaced."""
    federation[0].publish_dataset(*R.names, files=2)
    overwrite(federation[:2], {"version": "of-atlas"}, {"version": "of-cms"})
    return federation[:2]


@pytest.mark.postgres
@pytest.mark.parametrize("either", ["postgresql"], indirect=True)
def test_an_undo_keeps_the_citation_even_while_its_row_is_held(either, caplog, monkeypatch):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    atlas, cms = both = either[:2]
    atlas.publish_dataset(*R.names)
    of_home = {"title": "Muons", "authors": authors(1000)}
    overwrite(both, of_home, {"title": "Mine", "authors": authors(999), "license": "MIT", "colour": "red"})
    expected = {**of_home, "colour": "red"}
    withdraw(atlas, R)
    with atlas.engine.connect() as user:
        user.execute(text("UPDATE did_meta SET updated_at = now()"))
        withdraw(atlas, R, undo=True)
    set_meta(atlas, R, {"shape": "round"})
    expected["shape"] = "round"
    settle(both)
    atlas.bridge.retry_parked(atlas.now_ms)
    audited(both)
    assert cited(both) == [keys_of(atlas, R), keys_of(cms, R)] == [expected] * 2
    assert f"json.license of {R} is removed, also in this Rucio, since cms had set it" in caplog.text
    assert "MIT" not in caplog.text


def test_later_drains_keep_the_citation_and_the_home_can_adopt_the_value(both):
    atlas, cms = both
    atlas.bridge.publisher.links_max = 1  # so the record returns in parts
    set_meta(cms, R, {"version": "concurrent"})
    cms.work()
    withdraw(atlas, R)
    settle(both)
    withdraw(atlas, R, undo=True)
    change(atlas, R, attach=files(atlas, R.scope, "new"))
    audited(both)
    assert cited(both) == [{"version": "of-atlas"}] * 2
    assert causes(both, R) == ["", ""]

    set_meta(atlas, R, {"version": "of-cms"})
    atlas.work()
    for undo in (False, True):
        withdraw(atlas, R, undo)
    assert cited([atlas]) == [{"version": "of-cms"}]


def test_publishing_a_leftover_keeps_the_citation(both, machines):
    atlas = both[0]
    clone = machines.start(machines.back_up(atlas), atlas)
    clone.delete_did(*R.names)
    settle([atlas, clone])
    with atlas.sessions() as session:
        (batch,) = {leftover.batch for leftover in parked.leftovers(session)}
    atlas.bridge.publish_again(batch)
    make_public(atlas, R)
    settle(both)
    assert cited(both) == [{"version": "of-atlas"}] * 2


@pytest.mark.parametrize(("returns", "in_row"), [(True, "of-atlas"), (False, "of-cms")])
def test_a_part_keeps_the_grantees_value_which_is_not_cited_once_it_is_a_record(sqlite_pair, returns, in_row):
    atlas, cms = both = sqlite_pair
    inner = container(atlas, Did(R.scope, "inner"), [collection(atlas, R, [])])
    make_public(atlas, container(atlas, Did(R.scope, "top"), [inner]))
    overwrite(both, {"version": "of-atlas"}, {"version": "of-cms"})
    if returns:
        atlas.detach(*inner.names, [R.names])
        atlas.work()
        attach(atlas, inner, [R])
        settle(both)
    assert columns_of(cms, R)["version"] == "of-cms"
    make_public(atlas, R)
    settle(both)
    assert cited(both) == [{"version": "of-atlas"}] * 2
    assert columns_of(atlas, R)["version"] == in_row


def test_what_users_set_during_a_withdrawal_is_the_homes(both):
    atlas = both[0]
    withdraw(atlas, R)
    set_meta(atlas, R, {"version": "corrected"})
    withdraw(atlas, R, undo=True)
    assert cited([atlas]) == [{"version": "corrected"}]


def test_a_new_record_gets_no_value_of_an_erased_one(both):
    atlas = both[0]
    atlas.delete_did(*R.names)
    atlas.work()
    set_meta(atlas, collection(atlas, R, []), {"version": "of-cms"})
    make_public(atlas, R)
    atlas.work()
    assert cited([atlas]) == [{"version": "of-cms"}]
