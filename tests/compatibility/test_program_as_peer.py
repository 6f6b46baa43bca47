"""Tests that the status of a released node settles beside a program without Rucio."""

from __future__ import annotations

import pytest

import nsync
from tests.support import nodes, released

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.timeout(300),
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]


@pytest.mark.long
@pytest.mark.parametrize("commit", ["f882d60", "7a2bc27c"])
def test_a_released_node_finds_the_data_of_a_program_complete(commit, postgres_server, rucio_on_postgres, tmp_path):
    with released.mixed(postgres_server, rucio_on_postgres, tmp_path, (commit, None)) as (atlas, _):
        atlas.serve()
        charter, key = atlas.federation.charter, atlas.federation.keys["cms"]
        with nsync.Namespace.open("sqlite://", charter, key) as cms, cms.gossip():
            files = [
                (nsync.file(did, 1, "1"), nsync.attach("cms:d", did), nsync.replica(did, "DISK"))
                for did in map("cms:f{}".format, range(10))
            ]
            disk = nsync.rse("DISK", "https://127.0.0.1:1/data")
            cms.publish(disk, nsync.dataset("cms:d"), files, nsync.opendata("cms:d", "PUBLIC"), strict=True)
            settled = "complete here, not compared at cms"
            released.wait_for(lambda: settled in nodes.nsync(atlas, "status").stdout, atlas)
