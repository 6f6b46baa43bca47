"""Tests that a released node follows a withdrawal without reading its field, and reads it after its
upgrade."""

from __future__ import annotations

import pytest

from tests.support.released import RELEASES, mixed, wait_for

pytestmark = pytest.mark.postgres

EARLIER = list(RELEASES)[:3]  # later releases read the field


@pytest.mark.long
@pytest.mark.parametrize("commit", EARLIER)
def test_a_released_node_drops_the_did_and_cannot_tell_until_its_upgrade(
    commit, postgres_server, rucio_on_postgres, tmp_path
):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (commit, None)) as sites:
        old, new = sites

        def old_holds():
            (withdrawal,) = new.json("did", "withdrawn")["withdrawn"]
            return next(holder["holds"] for holder in withdrawal["holders"] if holder["instance"] == old.name)

        old_node, _ = old.serve(), new.serve()
        new.publish_dataset("cms", "mistake", 1)
        wait_for(lambda: "mistake" in old.names("cms"), *sites)
        new.json("did", "withdraw", "cms:mistake")
        new.json("did", "withdraw", "cms:mistake", "--reason", "stated after the DID has left")
        new.publish_dataset("cms", "later", 1)
        wait_for(lambda: "later" in old.names("cms"), *sites)
        assert "mistake" not in old.names("cms")
        assert old.json("conflict", "list") == {"parked": [], "conflicts": []}
        assert old_holds() == "cannot tell"

        old_node.stop()
        old.upgrade()
        old.serve()
        wait_for(lambda: old_holds() == "nothing", *sites)
