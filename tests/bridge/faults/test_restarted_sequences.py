"""Tests that the changes of users are published although nsync's sequences have restarted."""

from __future__ import annotations

import pytest

from tests.support.databases.instances import common_rows, settle

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("either", ["postgresql"], indirect=True)]


def restart_sequences(instance):
    names = instance.query("SELECT oid::regclass::text FROM pg_class WHERE relkind = 'S'")
    instance.edit(*(f"ALTER SEQUENCE {name} RESTART" for (name,) in names))
    instance.engine.dispose()


def test_changes_from_before_and_after_the_restart_arrive(either):
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "published")
    settle(either)
    atlas.edit("SELECT setval('nsync_outbox_id_seq', 1000)")
    atlas.publish_dataset("atlas", "waiting")
    for instance in (atlas, cms):
        restart_sequences(instance)
    atlas.publish_dataset("atlas", "with_low_numbers")
    settle(either)
    assert cms.names("atlas") >= {"published", "waiting", "with_low_numbers"} and common_rows(*either)
    assert atlas.query("SELECT nextval('nsync_outbox_id_seq') > 1000") == [(True,)]
