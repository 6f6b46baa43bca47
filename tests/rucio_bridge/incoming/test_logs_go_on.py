"""Tests that no changeset stops a log, and that both sides are told (R7.6)."""

from __future__ import annotations

import pytest
from sqlalchemy.exc import OperationalError

from nsync.core.namespace.keys import Did, Replica, Rse
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.prerequisites import Prerequisites
from tests.support.bridge.curating import causes, says
from tests.support.bridge.kept_copies import found
from tests.support.databases.instances import settle

BAD, GOOD = Did("atlas", "bad"), Did("atlas", "good")


def failing(patch, at, owner, name, fails):
    """Lets a method raise an error in the database of `at`, if `fails` holds for its arguments."""
    method = getattr(owner, name)

    def patched(self, *arguments):
        if self.session.get_bind().engine is at.engine and fails(*arguments):
            raise TypeError("nobody has thought of this")
        return method(self, *arguments)

    patch.setattr(owner, name, patched)


PLACES = {"while writing": (Inserts, "dids"), "while parking too": (Rows, "read")}
ALONE = {name: (name,) for name in PLACES}


@pytest.mark.parametrize("place", PLACES)
def test_an_unexpected_error_parks_the_changeset_and_later_ones_go_on(place, either_pair):
    pair = atlas, cms = either_pair
    atlas.publish_dataset(*BAD[1:])
    atlas.work()
    atlas.publish_dataset(*GOOD[1:])
    with pytest.MonkeyPatch.context() as patch:
        failing(patch, cms, *PLACES[place], lambda facts, *_: BAD in facts)
        try:
            settle(pair)
            cms.bridge.retry_parked(cms.now_ms)
        except TypeError as error:
            raise AssertionError("the log has stopped") from error
    assert len(cms.children(*GOOD[1:])) == 3
    assert not any(name.startswith("bad") for name in cms.names("atlas"))
    reason = "TypeError: nobody has thought of this"
    assert reason in found(cms, pair)["parked"]
    assert reason in found(atlas, pair)["parked-at-peer"]
    assert "complete everywhere" not in says(atlas, pair)
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 1
    assert causes(pair, BAD) == ["", ""]
    assert "all complete everywhere · nothing to do" in says(atlas, pair)


@pytest.mark.postgres
def test_an_error_of_a_trigger_of_the_site_parks(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        with cms.engine.begin() as connection:
            connection.exec_driver_sql(
                "CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not here'; END $$;"
                " CREATE TRIGGER veto BEFORE INSERT ON dids FOR EACH ROW"
                " WHEN (NEW.name = 'bad') EXECUTE FUNCTION veto()"
            )
        for did in (BAD, GOOD):
            atlas.publish_dataset(*did[1:])
            settle([atlas, cms])
        assert causes([atlas, cms], GOOD) == ["", ""]
        assert causes([atlas, cms], BAD) == ["", "parked"]
        assert "Rucio refused the rows: not here" in found(atlas, [atlas, cms])["parked-at-peer"]


@pytest.mark.postgres
def test_a_suspension_that_the_site_refuses_holds_back_no_other(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):

        def public():
            return cms.query("SELECT name FROM dids_opendata WHERE state = 'P'")

        def alter(how):
            with cms.engine.begin() as connection:
                connection.exec_driver_sql(f"ALTER TABLE dids_opendata {how}")

        for name in ("a", "bad", "c"):
            atlas.publish_dataset("atlas", name, 1)
        settle([atlas, cms])
        alter("ADD CONSTRAINT veto CHECK (name <> 'bad' OR state = 'P')")
        atlas.edit("UPDATE dids_opendata SET state = 'S'")
        settle([atlas, cms])
        assert public() == [("bad",)]
        assert "veto" in found(cms, [atlas, cms])["parked"]
        alter("DROP CONSTRAINT veto")
        cms.bridge.retry_parked(cms.now_ms)
        assert (public(), cms.parked()) == ([], {})


def test_a_database_that_is_not_available_parks_nothing(either_pair):
    pair = atlas, cms = either_pair
    atlas.publish_dataset(*GOOD[1:])
    atlas.work()
    cms.fetch(atlas)

    def unavailable(*_):
        try:
            raise OperationalError("INSERT", {}, Exception("database is locked"))
        except OperationalError as error:
            raise RuntimeError("as Rucio wraps it") from error

    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError):
        patch.setattr(Inserts, "dids", unavailable)
        cms.work()
    assert cms.parked() == {}
    assert causes(pair, GOOD) == ["", ""]


def name_is_taken(patch, cms):
    cms.edit("UPDATE rses SET rse = 'ATLAS_DISK' WHERE rse = 'DISK'")
    return lambda: cms.edit("UPDATE rses SET rse = 'DISK' WHERE rse = 'ATLAS_DISK'")


def rucio_fails(patch, cms):
    failing(patch, cms, Prerequisites, "create", lambda wanted, _: Rse("atlas", "DISK") in wanted)
    return patch.undo


ALONE.update({one.__name__: (one,) for one in (name_is_taken, rucio_fails)})


@pytest.mark.parametrize("misfit", [name_is_taken, rucio_fails])
def test_an_rse_that_does_not_fit_waits_alone_with_its_replicas(misfit, either_pair):
    pair = atlas, cms = either_pair
    with pytest.MonkeyPatch.context() as patch:
        mend = misfit(patch, cms)
        for did in (BAD, GOOD):
            atlas.publish_dataset(*did[1:])
            settle(pair)
        cms.bridge.retry_parked(cms.now_ms)
        assert len(cms.children(*BAD[1:])) == len(cms.children(*GOOD[1:])) == 3
        assert causes(pair, GOOD) == ["", "unreadable"]
        assert sorted(type(fact).__name__ for fact in cms.parked()) == [*[Replica.__name__] * 6, Rse.__name__]
        told = found(atlas, pair)["parked-at-peer"]
        assert "atlas RSE DISK" in told
        assert "ATLAS_DISK" not in told, "the names of private RSEs stay at home"
        mend()
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 1
    assert causes(pair, BAD) == causes(pair, GOOD) == ["", ""]
    assert cms.parked() == {}


def test_the_warning_counts_each_parked_fact_once(sqlite_pair, caplog):
    """The RSE waits alone in an attempt that then fails, and is parked again with the rest."""
    pair = atlas, cms = sqlite_pair
    with pytest.MonkeyPatch.context() as patch:
        name_is_taken(patch, cms)
        failing(patch, cms, Inserts, "dids", lambda facts, *_: BAD in facts)
        atlas.publish_dataset(*BAD[1:])
        settle(pair)
    counts = [record.args[0] for record in caplog.records if record.msg.startswith("parked %d rows")]
    assert counts == [len(cms.parked())]
