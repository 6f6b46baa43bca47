"""Tests that an upgrade shows the part of a mixed container that a node of 0.5.0 has left out."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from tests.support.bridge.foreign_links import attach, container, make_public
from tests.support.released import RELEASE_0_5, RELEASE_0_8, mixed, wait_for

pytestmark = pytest.mark.postgres


@pytest.mark.long
def test_a_released_node_is_incomplete_until_its_upgrade(postgres_server, rucio_on_postgres, tmp_path):
    with mixed(postgres_server, rucio_on_postgres, tmp_path, (RELEASE_0_5, RELEASE_0_8)) as sites:
        old, new = sites

        def incomplete_at_old():
            return [problem for problem in old.json("status")["problems"] if problem["code"] == "incomplete"]

        for name in ("raw", "y2012"):
            new.publish_dataset("cms", name, 1)
        tree = container(new, Did("cms", "tree"), [Did("cms", "raw")])
        attach(new, tree, [container(new, Did("cms", "sim"), [Did("cms", "y2012")])])
        make_public(new, tree)
        old.serve(), new.serve()
        wait_for(incomplete_at_old, *sites)
        assert len(old.children("cms", "tree")) == 1

        for site in sites:
            site.upgrade()
            site.serve()
        wait_for(lambda: old.children("cms", "tree") == {"raw", "sim"}, *sites)
        wait_for(lambda: not incomplete_at_old(), *sites)
        assert old.json("conflict", "list") == {"parked": [], "conflicts": []}
