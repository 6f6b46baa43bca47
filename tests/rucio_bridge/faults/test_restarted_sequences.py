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
    assert cms.names("atlas") >= {"published", "waiting", "with_low_numbers"}
    assert common_rows(*either)
    assert atlas.query("SELECT nextval('nsync_outbox_id_seq') > 1000") == [(True,)]


def test_a_trigger_steps_over_the_rows_that_wait_in_the_outbox(either):
    """Without a node nobody else corrects the sequences. An audit would come only after a pause."""
    atlas, cms, _ = either
    settle(either)
    restart_sequences(atlas)
    atlas.publish_dataset("atlas", "waiting")
    restart_sequences(atlas)
    atlas.publish_dataset("atlas", "colliding")
    assert atlas.query("SELECT reason FROM nsync_audit") == []
    settle(either)
    assert cms.names("atlas") >= {"waiting", "colliding"}
    assert common_rows(*either)


def test_a_trigger_steps_over_the_audits_that_wait(either):
    atlas, _, _ = either
    settle(either)
    for _ in range(2):
        restart_sequences(atlas)
        atlas.edit("TRUNCATE dids_opendata_meta")
    assert atlas.query("SELECT reason FROM nsync_audit") == [("dids_opendata_meta was emptied by TRUNCATE",)] * 2
