"""Tests that nothing is usable beside a Rucio whose rows differ from the catalogue (R7.29)."""

from __future__ import annotations

import pytest
from rucio.core import did as core_did
from sqlalchemy import text

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_bridge.status import parked
from nsync.store.sql import lock_waits
from tests.support.bridge import mirrors
from tests.support.bridge.backlogs import library_beside
from tests.support.bridge.curating import key, settle_and_compare
from tests.support.bridge.foreign_links import collection, container, files, make_public, suspend
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import settle
from tests.support.usable_index import UsableIndex

pytestmark = pytest.mark.usefixtures("untimed_turns")

TOP, MIDDLE, GOOD, SECRET = (Did("atlas", name) for name in ("top", "middle", "good", "secret"))


def with_a_suspended_part(atlas, cms):
    """Shares a record with a suspended dataset two levels down. Returns the index at cms."""
    for did in (GOOD, SECRET):
        collection(atlas, did, files(atlas, "atlas", f"{did.name}.f"))
    suspend(atlas, make_public(atlas, SECRET))
    make_public(atlas, container(atlas, TOP, [container(atlas, MIDDLE, [GOOD, SECRET])]))
    settle([atlas, cms])
    index = UsableIndex(library_beside(cms), "collection")
    assert index.follow() == {"good"}
    return index


def copied_by_a_rule(at, did):
    """Returns the files that Rucio finds in a collection."""
    with at.session() as session:
        return {file["name"] for file in core_did.list_files(**key(did), session=session)}


def test_a_record_waits_while_the_change_that_takes_a_part_out_is_parked(sqlite_pair):
    atlas, cms = sqlite_pair
    index = with_a_suspended_part(atlas, cms)
    atlas.detach(*MIDDLE.names, [SECRET.names])
    other = make_public(atlas, collection(atlas, Did("atlas", "other"), files(atlas, "atlas", "other.f")))
    atlas.edit("UPDATE dids SET project = :long WHERE name = 'other'", long="p" * 60)
    settle([atlas, cms])
    assert other in cms.parked()
    assert copied_by_a_rule(cms, TOP) == {"good.f", "secret.f"}
    assert index.namespace.usable([TOP, MIDDLE, GOOD]) == {str(GOOD)}
    assert index.follow() == {"good"}

    atlas.edit("UPDATE dids SET project = 'short' WHERE name = 'other'")
    settle([atlas, cms])
    assert copied_by_a_rule(cms, TOP) == {"good.f"}
    assert index.follow() == {"top", "middle", "good", "other"}


@pytest.mark.postgres
@pytest.mark.parametrize("end", ["withdrawn", pytest.param("detached", marks=pytest.mark.long)])
def test_a_record_waits_while_a_lock_keeps_a_part_in_it(prepared_postgresql, tmp_path, monkeypatch, end):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        index = with_a_suspended_part(atlas, cms)
        if end == "withdrawn":
            withdraw(atlas, SECRET)
        else:
            atlas.detach(*MIDDLE.names, [SECRET.names])
        atlas.work()
        cms.fetch(atlas)
        with cms.engine.begin() as connection:
            connection.execute(text("SELECT 1 FROM dids WHERE name IN ('middle', 'secret') FOR UPDATE"))
            cms.work()
            assert Attachment(MIDDLE, SECRET) in cms.parked()
            assert copied_by_a_rule(cms, TOP) == {"good.f", "secret.f"}
            assert index.follow() == {"good"}
        cms.bridge.retry_parked(cms.now_ms)
        assert copied_by_a_rule(cms, TOP) == {"good.f"}
        assert index.follow() == {"top", "middle", "good"}


def test_what_a_local_user_attaches_stops_all_above_it_until_it_is_detached(sqlite_pair):
    atlas, cms = sqlite_pair
    index = with_a_suspended_part(atlas, cms)
    change(atlas, TOP, attach=[container(atlas, Did("atlas", "new"), [GOOD])], detach=[MIDDLE])
    make_public(atlas, container(atlas, Did("atlas", "keeps"), [SECRET]))
    settle_and_compare([atlas, cms])
    assert index.follow() == {"top", "new", "good"}

    for added in (*files(cms, "cms", "private"), Did("atlas", "secret.f")):
        cms.attach(*GOOD.names, [added.names])
        assert copied_by_a_rule(cms, TOP) == {"good.f", added.name}
        assert index.namespace.usable([TOP, GOOD]) == set(), "before the node has seen it"
        cms.work()
        assert index.follow() == set()
        cms.detach(*GOOD.names, [added.names])
        cms.work()
        assert index.follow() == {"top", "new", "good"}

    cms.attach(*GOOD.names, [("atlas", "secret.f")])
    cms.work()
    mirrors.add(cms, str(TOP))
    assert mirrors.ruled(cms) == []
    assert "has not published in it" in dict(cms.query("SELECT name, why FROM nsync_mirrored"))["good"]
    cms.detach(*GOOD.names, [("atlas", "secret.f")])
    mirrors.run_node(cms)
    assert mirrors.ruled(cms) == ["good"]


def test_a_dataset_is_offered_again_when_the_operator_accepts_to_lack_a_file(sqlite_pair):
    atlas, cms = sqlite_pair
    index = with_a_suspended_part(atlas, cms)
    atlas.attach(*GOOD.names, [file.names for file in files(atlas, "atlas", "misfit")])
    atlas.edit("UPDATE dids SET project = :long WHERE name = 'misfit'", long="p" * 60)
    settle([atlas, cms])
    assert index.follow() == set()
    with cms.bridge.database.writing() as tx:
        (batch,) = parked.summary(tx.session)
        parked.accept(tx.session, batch)
    cms.bridge.retry_parked(cms.now_ms)
    assert index.follow() == {"good"}


def test_a_home_gets_its_record_again_when_it_detaches_a_withdrawn_part(sqlite_pair):
    atlas, cms = sqlite_pair
    with_a_suspended_part(atlas, cms)
    index = UsableIndex(library_beside(atlas), "collection")
    withdraw(atlas, SECRET)
    atlas.work()
    assert copied_by_a_rule(atlas, TOP) == {"good.f", "secret.f"}
    assert index.follow() == {"good"}
    atlas.detach(*MIDDLE.names, [SECRET.names])
    atlas.work()
    assert index.follow() == {"top", "middle", "good"}
