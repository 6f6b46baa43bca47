"""Tests that a damaged op of a stored log does not change Rucio's rows for ever.

Usually the damage is found before the op is applied. Otherwise a rebuild takes its effects back
after the log is repaired.
"""

from __future__ import annotations

from sqlalchemy import select, update

from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.signing import verify
from nsync.store import schema
from nsync.store.logs import damage
from nsync.store.logs.damage import Damage
from tests.support.databases.instances import Instance, common_rows, settle


def alter(instance: Instance, said: bytes, to: bytes) -> None:
    """Replaces `said` by `to` in the first op that has it."""
    with instance.session() as session:
        op = next(
            op
            for op in session.execute(select(schema.op).order_by(schema.op.c.branch, schema.op.c.seq))
            if said in op.raw
        )
        at = schema.op.c.branch == op.branch, schema.op.c.seq == op.seq
        session.execute(update(schema.op).where(*at).values(raw=op.raw.replace(said, to)))


def damaged(instance: Instance) -> list[Damage]:
    with instance.engine.connect() as connection:
        return damage.list_damage(connection, instance.bridge.charter)


def test_a_changeset_that_is_damaged_before_it_is_applied_waits_until_it_is_pulled_again(
    either: list[Instance],
) -> None:
    atlas, cms, belle2 = either
    newest = "(SELECT max(arrival) FROM nsync_segment)"
    ways = (
        lambda: alter(atlas, b"d1", b"x1"),
        lambda: atlas.edit(f"UPDATE nsync_segment SET header = signature WHERE arrival = {newest}"),
        lambda: atlas.edit(f"DELETE FROM nsync_segment WHERE arrival = {newest}"),
    )
    for number, damage_it in enumerate(ways, 1):
        cms.add_did("cms", f"d{number}")
        cms.work()
        cms.add_did("cms", f"e{number}")
        atlas.fetch(cms)
        damage_it()
        cms.work()
        atlas.bridge.peer_log.receive(cms.frames()[-1:], "cms")
        belle2.add_did("belle2", f"b{number}")
        belle2.work()
        atlas.fetch(belle2)
        atlas.work()
        atlas.work()
        assert f"d{number}" not in atlas.names("cms"), number
        assert [one.log for one in damaged(atlas)] == ["cms"], number
        assert f"b{number}" in atlas.names("belle2"), "the damaged log does not hold up belle2"
        settle(either)
        assert {f"d{number}", f"e{number}"} <= atlas.names("cms")
        assert damaged(atlas) == []
        assert common_rows(*either)


def test_a_rebuild_takes_back_what_was_derived_from_a_damaged_op(either: list[Instance]) -> None:
    atlas, cms, _ = either
    cms.add_did("cms", "d1")
    settle(either)
    alter(atlas, b"d1", b"d7")
    cms.publish(Assert(Attribute(Did("cms", "d1"), "events"), 5))
    settle(either)
    assert atlas.names("cms") == set(), "nsync looked at d1 again, and the damaged log no longer says that it exists"
    damage.check(atlas.engine, atlas.bridge.charter, verify, lambda read, total: None)
    atlas.fetch(cms)
    assert damaged(atlas) == []
    atlas.bridge.rebuild(atlas.now_ms)
    assert atlas.names("cms") == {"d1"}
    assert common_rows(*either)
