"""Tests that a running node guards Rucio's public route until a server has nsync (R9.4)."""

import time
from contextlib import closing

from nsync.core.namespace.keys import Did
from nsync.instance import rucio_server
from tests.support.bridge.foreign_links import container, make_public, suspend
from tests.support.databases.instances import settle
from tests.support.nodes import Federation
from tests.support.waiting import wait_until

RECORD, MIX = Did("atlas", "record"), Did("cms", "mix")


def test_the_node_holds_a_record_after_a_suspension_and_frees_it_for_a_guarded_server(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path)) as bed:
        atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])

        def state():
            return atlas.query("SELECT state FROM dids_opendata WHERE name = 'mix'")

        atlas.add_scope("atlas")
        cms.add_scope("cms")
        atlas.publish_dataset(*RECORD.names)
        settle([atlas, cms])
        make_public(cms, container(cms, MIX, [RECORD]))
        settle([atlas, cms])
        atlas.serve()
        assert state() == [("P",)]

        suspend(atlas, RECORD)
        wait_until(lambda: state() == [("S",)], "the record of cms is held")
        with atlas.bridge.database.writing() as tx:
            rucio_server.note_seen(tx.connection, time.time_ns() // 1_000_000)
        wait_until(lambda: state() == [("P",)], "it is PUBLIC again")
