"""Tests that a rebuild brings a catalogue up to date that an nsync with other rules has written.

Before the rebuild, no changeset is applied.
"""

from __future__ import annotations

import pytest
from sqlalchemy import delete

from nsync.common.failpoints import watched
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.store import schema
from nsync.store.catalogue.rules_version import RULES_VERSION
from nsync.store.sql import long_keys, named_values
from tests.support.databases.instances import Instance, everything, settle

HIDDEN = Did("cms", "d2")


def hide_by_other_rules(instance: Instance) -> None:
    """Changes the catalogue and the rows as if an nsync whose rules hide d2 had written them."""
    with instance.session() as session:
        session.execute(delete(schema.entry).where(schema.entry.c.key == long_keys.key_column(HIDDEN)))
        named_values.write(session.connection(), RULES_VERSION, b"0")
    assert not instance.query("SELECT id FROM nsync_outbox")
    instance.delete_did("cms", "d2")
    with instance.session() as session:
        session.execute(delete(schema.outbox))


def test_rebuilding_writes_the_rows_of_what_the_rules_show_now(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.add_did("cms", "d1")
    cms.add_did("cms", "d2")
    settle(sqlite_pair)
    hide_by_other_rules(atlas)
    assert atlas.rows() != cms.rows()
    assert atlas.bridge.rebuild(atlas.now_ms) == 1
    assert atlas.rows() == cms.rows()
    assert HIDDEN in atlas.catalogue()
    cms.add_did("cms", "d3")
    settle(sqlite_pair)
    assert atlas.rows() == cms.rows()


def test_nothing_is_applied_before_and_the_error_says_what_to_do(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.add_did("cms", "d2")
    settle(sqlite_pair)
    hide_by_other_rules(atlas)
    cms.add_did("cms", "d3")
    cms.work()
    atlas.fetch(cms)
    with pytest.raises(ConfigError, match="run 'nsync bridge rebuild'"):
        atlas.work()
    assert Did("cms", "d3") not in atlas.catalogue()


def test_what_was_changed_here_meanwhile_is_published_and_not_overwritten(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.add_did("cms", "d2")
    settle(sqlite_pair)
    hide_by_other_rules(atlas)
    atlas.add_did("atlas", "mine")
    atlas.bridge.rebuild(atlas.now_ms)
    settle(sqlite_pair)
    assert Did("atlas", "mine") in cms.catalogue()
    assert atlas.rows() == cms.rows()


def test_a_rebuild_that_ends_in_the_middle_leaves_everything_as_it_was(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.add_did("cms", "d2")
    settle(sqlite_pair)
    hide_by_other_rules(atlas)
    before = everything(atlas)

    def cut(name: str) -> None:
        if name == "rebuild-derived":
            raise InterruptedError

    with pytest.raises(InterruptedError), watched(cut):
        atlas.bridge.rebuild(atlas.now_ms)
    assert everything(atlas) == before
