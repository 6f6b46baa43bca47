"""Tests that the replicas at an RSE are published when it is shared, and withdrawn when it is no
longer shared.

Nobody has to ask for it, and Rucio's cache of RSE expressions has no influence.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256

import pytest
from dogpile.cache.api import NO_VALUE
from rucio.common.types import InternalScope
from rucio.core import rse as core_rse
from rucio.core import rse_expression_parser
from rucio.core.replica import add_replicas

from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Replica, Rse
from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_bridge.capture.shared_rses import misnamed, selected
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support.databases.instances import EXPRESSION, ROOT, Instance, settle
from tests.support.databases.killed_processes import DatabaseCopier, KillableInstance, failpoint, run, run_and_kill
from tests.support.databases.polled import poll
from tests.support.databases.polled import work as work_now
from tests.support.fixed_keys import CHARTER, KEYS

FILES = ["f1", "f2", "f3"]
TAPE = Rse("atlas", "TAPE")


def add_rse(at: Instance, names: Sequence[str] = FILES, **attributes: object) -> None:
    """Adds an RSE called TAPE with files of the shared scope atlas."""
    with at.session() as session:
        rse_id = core_rse.add_rse("TAPE", session=session)
        for key, value in attributes.items():
            core_rse.add_rse_attribute(rse_id, key, value, session=session)
        files = [{"scope": InternalScope("atlas"), "name": name, "bytes": 10, "adler32": "00000001"} for name in names]
        add_replicas(rse_id, files, ROOT, session=session)


def share_rse(at: Instance, is_shared: bool) -> None:
    """Sets the attribute that the RSE expression asks for, or removes it."""
    with at.session() as session:
        rse_id = core_rse.get_rse_id("TAPE", include_deleted=False, session=session)
        if is_shared:
            core_rse.add_rse_attribute(rse_id, "OpenData", True, session=session)
        else:
            core_rse.del_rse_attribute(rse_id, "OpenData", session=session)


def restart(at: Instance, expression: str, bulk: int = 1000) -> None:
    """Starts the bridge again with another RSE expression."""
    me = at.bridge.me
    at.bridge = Bridge(at.engine, CHARTER, me, KEYS[me.name].sign, verify, expression, bulk=bulk)
    at.bridge.share(["atlas", "atlas.shared"])


def in_rucio(at: Instance) -> set[str]:
    """Returns the files that have a replica at TAPE of atlas, in Rucio's tables at this
    instance."""
    name = "TAPE" if at.name == "atlas" else "ATLAS_TAPE"
    return {
        str(file)
        for (file,) in at.query("SELECT name FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE rse = :rse", rse=name)
    }


def in_catalogue(at: Instance) -> set[str]:
    """Returns the files that have a replica at TAPE of atlas, in the catalogue."""
    return {fact.did.name for fact in at.catalogue() if isinstance(fact, Replica) and fact.rse == TAPE}


def test_an_rse_whose_name_is_not_allowed_is_not_shared_until_it_is_renamed(
    instances: list[Instance], caplog: pytest.LogCaptureFixture
) -> None:
    """Others could not give it a name in their Rucio either."""
    atlas, cms, _ = instances
    atlas.add_scope("atlas")
    atlas.add_files("atlas", FILES)
    add_rse(atlas, OpenData=True)
    atlas.edit("UPDATE rses SET rse = 'my tape' WHERE rse = 'TAPE'")
    settle([atlas, cms])
    assert {fact.rse for fact in atlas.catalogue() if isinstance(fact, Replica)} == {Rse("atlas", "DISK")}
    assert "selects 'my tape'; Rucio's schema does not allow this name" in caplog.text
    assert cms.parked() == {}
    with atlas.session() as session:
        assert "rename it: 'rucio rse update" in str(misnamed(selected(session, EXPRESSION)))
    atlas.edit("UPDATE rses SET rse = 'TAPE' WHERE rse = 'my tape'")
    settle([atlas, cms])
    with atlas.session() as session:
        assert misnamed(selected(session, EXPRESSION)) is None
    assert in_catalogue(atlas) == in_rucio(cms) == {*FILES}


def test_a_part_of_an_audit_does_not_end_between_the_replicas_of_a_file(instances: list[Instance]) -> None:
    atlas, _, _ = instances
    restart(atlas, "nothing=True")
    atlas.add_scope("atlas")
    atlas.add_files("atlas", FILES)
    add_rse(atlas, OpenData=True)
    atlas.work()
    restart(atlas, EXPRESSION, bulk=3)
    atlas.work()
    assert sum(isinstance(fact, Replica) for fact in atlas.catalogue()) == 2 * len(FILES)


def test_a_drain_reads_only_the_rses_that_it_needs(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, _ = sqlite_pair
    add_rse(atlas)
    atlas.work()
    read, local_rse = set[str](), Rows._local_rse
    monkeypatch.setattr(Rows, "_local_rse", lambda self, row, more: read.add(row.rse) or local_rse(self, row, more))
    atlas.publish_dataset("atlas", "d1")
    assert atlas.work()
    assert read == {"DISK"}


def test_an_rse_that_is_younger_than_rucios_cached_answer(either_pair: list[Instance]) -> None:
    """Rucio caches for ten minutes which RSEs an expression finds. nsync does not read this cache,
    and writes nothing into it."""
    atlas, cms = either_pair
    with atlas.session() as session:
        rse_expression_parser.parse_expression(EXPRESSION, session=session)
    add_rse(atlas, OpenData=True)
    settle(either_pair)
    assert in_rucio(cms) == set(FILES)
    restart(atlas, f"({EXPRESSION})|NOSUCHRSE")
    settle(either_pair)
    assert in_rucio(cms) == set(FILES)
    assert rse_expression_parser.REGION.get(sha256(f"({EXPRESSION})|NOSUCHRSE".encode()).hexdigest()) is NO_VALUE


def test_an_rse_that_is_shared_later_and_then_no_longer(either: list[Instance]) -> None:
    atlas, cms, belle2 = either
    add_rse(atlas)
    settle(either)
    assert in_catalogue(atlas) == in_rucio(cms) == set()
    for is_shared, expected in ((True, set(FILES)), (False, set()), (True, set(FILES))):
        share_rse(atlas, is_shared)
        settle(either)
        assert in_catalogue(atlas) == in_rucio(cms) == in_rucio(belle2) == expected
        assert in_rucio(atlas) == set(FILES), "atlas keeps its own replicas"
        assert (
            atlas.query("SELECT count(*) FROM nsync_audit")
            == atlas.query("SELECT count(*) FROM nsync_outbox")
            == [(0,)]
        )


def test_a_column_of_the_rse_counts_as_an_attribute_does(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    add_rse(atlas, OpenData=True)
    restart(atlas, f"{EXPRESSION}&availability_read=True")
    settle(either_pair)
    assert in_rucio(cms) == set(FILES)
    with atlas.session() as session:
        rse_id = core_rse.get_rse_id("TAPE", include_deleted=False, session=session)
        core_rse.update_rse(rse_id, {"availability_read": False}, session=session)
    settle(either_pair)
    assert in_rucio(cms) == set()


def test_the_setting_takes_effect_at_the_next_start(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    add_rse(atlas, tier="2")
    settle(either_pair)
    assert in_rucio(cms) == set()
    for expression, expected in ((f"{EXPRESSION}|tier<3", set(FILES)), ("tier<2", set()), ("tier>1", set(FILES))):
        restart(atlas, expression)
        settle(either_pair)
        assert in_rucio(cms) == expected, expression


@pytest.mark.parametrize("expression", ["(OpenData=True", "rse_type=NONE", "availability=7"])
def test_an_expression_that_is_none_withdraws_nothing(
    sqlite_pair: list[Instance], expression: str, caplog: pytest.LogCaptureFixture
) -> None:
    atlas, cms = sqlite_pair
    add_rse(atlas, OpenData=True)
    settle(sqlite_pair)
    restart(atlas, expression)
    settle(sqlite_pair)
    assert in_rucio(cms) == set(FILES)
    assert f"rse_expression = {expression}" in caplog.text


def test_without_triggers_too(either_pair: list[Instance]) -> None:
    """A poll finds changes by their stamps, but a deleted attribute leaves no stamp."""
    atlas = poll(either_pair[0])
    add_rse(atlas)
    work_now(atlas)
    for is_shared, expected in ((True, set(FILES)), (False, set())):
        share_rse(atlas, is_shared)
        work_now(atlas)
        assert in_catalogue(atlas) == expected


# ---- processes that are killed


def work_in_parts(instance: KillableInstance) -> None:
    instance.bridge.publisher._audit_rows = 7
    instance.work()


@pytest.mark.long
@pytest.mark.parametrize("is_shared", [True, pytest.param(False, marks=pytest.mark.long)])
def test_killed_amid_the_replicas_of_an_rse(ground: DatabaseCopier, is_shared: bool) -> None:
    """All replicas are published or withdrawn, each of them once."""
    names = [f"g{i:02d}" for i in range(30)]
    atlas = ground.instance("atlas")
    atlas.join(["atlas"])
    atlas.add_scope("atlas")
    add_rse(atlas, names, **({} if is_shared else {"OpenData": True}))
    atlas.work()
    before = len(atlas.frames())
    share_rse(atlas, is_shared)
    for place in (failpoint("work-after-commit", 2), failpoint("publish-logged"), failpoint("work-before-commit", 2)):
        run_and_kill(atlas, place, work_in_parts)
    assert 0 < len(in_catalogue(atlas)) < len(names)
    run(atlas, work_in_parts)
    assert in_catalogue(atlas) == (set(names) if is_shared else set())
    ops = [op for frame in atlas.frames()[before:] for op in decode_frame(frame).ops]
    said = Counter((type(s), s.key.did.name) for op in ops for s in decode_op(op) if isinstance(s.key, Replica))
    assert said == Counter((Assert if is_shared else Retract, name) for name in names)


def test_replicas_at_an_rse_that_is_not_shared_stay_private(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    atlas.add_scope("atlas")
    with atlas.session() as session:
        secret = core_rse.add_rse("SECRET", session=session)
        add_replicas(
            secret,
            [{"scope": InternalScope("atlas"), "name": "f1", "bytes": 1, "adler32": "00000001"}],
            ROOT,
            session=session,
        )
    settle(instances)
    assert cms.names("atlas") == {"f1"}
    assert not any(isinstance(fact, (Rse, Replica)) for fact in cms.catalogue())


def test_replicas_that_went_with_their_rse_are_offered_no_more(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    atlas.add_scope("atlas")
    atlas.add_files("atlas", ["f1"])
    settle(instances)
    assert len(cms.rows()["replicas"]) == 1
    atlas.delete_replicas("atlas", ["f1"])
    with atlas.session() as session:
        core_rse.del_rse(core_rse.get_rse_id("DISK", session=session), session=session)
    settle(instances)
    assert cms.rows()["replicas"] == frozenset()
