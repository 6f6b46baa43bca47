"""Checks that Rucio's conveyor finds foreign sources, and that no daemon acts on a foreign row."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import distance, replica, rse
from rucio.db.sqla.constants import BadFilesStatus

from nsync.monitoring.checks.storage import rses_with_tokens
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.storage.settings import StorageSettings
from tests.support.bridge import storage
from tests.support.bridge.mirroring import run_nodes
from tests.support.bridge.storage import restart
from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.scenarios import daemons

FTS, OTHER_FTS = "https://fts.invalid:8446", "https://other.invalid:8446"


def connections(at: Instance) -> tuple[dict[str, str], dict[tuple[str, str], int]]:
    fts = at.query("SELECT s.rse, a.value FROM rses s JOIN rse_attr_map a ON a.rse_id = s.id AND a.key = 'fts'")
    distances = at.query(
        "SELECT s.rse, t.rse, d.distance FROM distances d"
        " JOIN rses s ON s.id = d.src_rse_id JOIN rses t ON t.id = d.dest_rse_id"
    )
    return dict(fts), {(source, target): value for source, target, value in distances}


@pytest.mark.long
def test_foreign_rses_follow_the_options_and_what_was_set_by_hand_stays(either: list[Instance]) -> None:
    atlas, cms, belle2 = either
    atlas.publish_dataset("atlas", "d")
    settle(either)
    assert connections(cms) == ({}, {})

    restart(cms, StorageSettings(FTS, 7))
    belle2.publish_dataset("belle2", "d")
    with cms.session() as session:
        rse.add_rse("LATER", session=session)
    settle(either)
    foreign = ("ATLAS_DISK", "BELLE2_DISK")
    assert connections(cms) == (dict.fromkeys(foreign, FTS), {(f, to): 7 for f in foreign for to in ("DISK", "LATER")})

    with cms.session() as session:
        ids = {name: rse.get_rse_id(name, session=session) for name in (*foreign, "DISK", "LATER")}
        rse.add_rse_attribute(ids["ATLAS_DISK"], "fts", "https://mine.invalid", session=session)
        distance.update_distances(ids["ATLAS_DISK"], ids["DISK"], 3, session=session)
        distance.delete_distances(ids["ATLAS_DISK"], ids["LATER"], session=session)
        distance.delete_distances(ids["BELLE2_DISK"], ids["DISK"], session=session)
        distance.add_distance(ids["BELLE2_DISK"], ids["DISK"], 7, session=session)
    by_hand = {"ATLAS_DISK": "https://mine.invalid"}, {("ATLAS_DISK", "DISK"): 3, ("BELLE2_DISK", "DISK"): 7}
    restart(cms, StorageSettings(OTHER_FTS, 9))
    assert connections(cms) == ({**by_hand[0], "BELLE2_DISK": OTHER_FTS}, {**by_hand[1], ("BELLE2_DISK", "LATER"): 9})

    restart(cms, StorageSettings())
    assert connections(cms) == by_hand


def test_the_copy_of_another_member_is_no_source_for_an_rse_with_tokens(either: list[Instance]) -> None:
    def doctor() -> str:
        with storage.subject_of(atlas) as subject:
            (fault,) = rses_with_tokens(subject)
        return fault.text

    atlas, cms, _ = either
    restart(atlas, StorageSettings(FTS))
    atlas.bridge.grants.option = ("all",)
    storage.add_rse(atlas, storage.protocol("file"))
    daemons.allow_transfers(atlas)
    atlas.publish_dataset("atlas", "d", files=1)
    run_nodes(either)
    cms.add_files("atlas", ["d.f0"])
    settle(either)
    assert atlas.query("SELECT count(*) FROM replicas") == [(2,)]
    assert ("CMS_DISK", "SE") in connections(atlas)[1]

    storage.set_attribute(atlas, "oidc_support", True)
    settle(either)
    assert [source for source, target in connections(atlas)[1] if target == "SE"] == ["DISK"]
    assert "need X.509 at the destination" in doctor()

    daemons.allow_transfers(atlas)  # by hand
    restart(atlas, StorageSettings(OTHER_FTS))
    assert "foreign RSEs have a distance to SE" in doctor()


def lose_a_replica(instances: list[Instance]) -> None:
    atlas = instances[0]
    atlas.publish_dataset("atlas", "d", files=2)
    settle(instances)
    with atlas.session() as session:
        lost = {"scope": InternalScope("atlas"), "name": "d.f0", "rse_id": rse.get_rse_id("DISK", session=session)}
        assert not replica.declare_bad_file_replicas([lost], "disk died", ROOT, BadFilesStatus.BAD, session=session)
    settle(instances)


def check_no_daemon_has_work(at: Instance) -> None:
    with at.session() as session:
        assert replica.list_bad_replicas(session=session) == []
        assert replica.list_expired_temporary_unavailable_replicas(1, 0, session=session) == []
    assert at.query("SELECT name, state, tombstone FROM replicas ORDER BY name") == [
        ("d.f0", "T", None),
        ("d.f1", "A", None),
    ]
    with at.bridge.database.reading() as tx:
        assert list(Comparison(tx).differences(None)) == []


def test_a_bad_replica_is_no_work_for_the_daemons_of_a_peer(either: list[Instance]) -> None:
    lose_a_replica(either)
    check_no_daemon_has_work(either[1])
    assert either[0].rows() == either[1].rows()


@pytest.mark.long
@pytest.mark.parametrize("row", ["state = 'D'", "state = 'U', tombstone = '1970-01-01 00:00:00'"])
def test_a_bad_replica_that_the_release_wrote_is_put_right(either: list[Instance], row: str) -> None:
    cms = either[1]
    lose_a_replica(either)
    cms.edit(f"UPDATE replicas SET {row} WHERE name = 'd.f0'", storage.FORGET_REPAIRS, unheard=True)
    restart(cms)
    check_no_daemon_has_work(cms)
