"""Tests that a node up to 0.7.0, which a redaction of 0.8.0 has stalled, goes on after its upgrade
(R5.10)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import keys_of, set_meta
from tests.support.databases.instances import everything
from tests.support.federation_commands import root_of
from tests.support.nodes import nsync
from tests.support.released import RELEASE_0_7, RELEASE_0_8, RELEASED, mixed, wait_for

pytestmark = pytest.mark.postgres


@pytest.mark.long
@pytest.mark.parametrize("commit", [RELEASED, RELEASE_0_7])
def test_a_released_node_waits_at_a_redacted_segment_until_its_upgrade(
    commit, postgres_server, rucio_on_postgres, tmp_path
):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (RELEASE_0_8, RELEASE_0_8, commit)) as sites:
        atlas, cms, old = sites

        def publish_and_correct(name, at):
            did = Did("atlas", name)
            atlas.publish_dataset(*did.names, 1)
            wait_for(lambda: name in at.names("atlas"), *sites)
            for value in (f"person-of-{name}", "desk"):
                set_meta(atlas, did, {"contact": value})
                wait_for(lambda: keys_of(at, did) == {"contact": value}, *sites)  # noqa: B023

        def states():
            instances = atlas.json("did", "status", "atlas:held")["redaction"]["instances"]
            return [instances[site.name]["state"] for site in sites if instances]

        def holders():
            return [site.name for site in sites if "person-of" in repr(everything(site))]

        for site in sites:
            root_of(site)
            site.serve()
        publish_and_correct("held", old)
        wait_for(lambda: nsync(atlas, "did", "redact", "atlas:held", "--yes").returncode == 0, *sites)
        wait_for(lambda: nsync(cms, "approve", "atlas", "--yes").returncode == 0, *sites)
        wait_for(lambda: states() == ["done", "done", "not yet"], *sites)

        old.node.stop()
        publish_and_correct("missed", cms)
        atlas.says("did", "redact", "atlas:missed", "--yes", "--stall-older")
        wait_for(lambda: "--stall-older" in nsync(cms, "approve", "atlas", "--yes").stderr, *sites)
        cms.says("approve", "atlas", "--yes", "--stall-older")
        wait_for(lambda: holders() == ["belle2"], *sites)
        old.serve()
        wait_for(lambda: "not those that its header signs" in old.node.said(), *sites)

        for site in sites:
            site.upgrade()
            site.serve()
        wait_for(lambda: "missed" in old.names("atlas") and keys_of(old, Did("atlas", "missed")), *sites)
        wait_for(lambda: states() == ["done"] * 3, *sites)
        assert holders() == []
        old.says("doctor", "--segments", codes=(0, 3, 4, 5))
        assert old.query("SELECT * FROM nsync_damaged") == []
