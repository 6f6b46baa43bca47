"""Tests what `nsync status` says of changes that are on their way."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.idle_nodes import wait_until_idle
from tests.support.nodes import Federation, nsync
from tests.support.waiting import wait_until


@pytest.mark.long
def test_it_says_what_waits_here_and_why_a_peer_seems_to_lack_its_own_changes(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path)) as bed:
        atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
        for site in (atlas, cms):
            site.add_scope(site.name)
        cms.add_did("cms", "first")
        node = cms.serve()
        wait_until_idle(cms)
        wait_until(lambda: nsync(atlas, "serve", "--run-once") and "first" in atlas.names("cms"), node.said)
        node.stop()
        before = nsync(atlas, "status", "--verbose").stdout
        assert "catching up:" not in before
        assert "published itself" not in before

        cms.add_did("cms", "second")
        nsync(cms, "serve", "--run-once")
        atlas.fetch(cms)
        atlas.add_did("atlas", "own")
        said = nsync(atlas, "status", "--verbose").stdout
    assert "; 1 local change not published yet" in said.partition("\ncatching up: ")[2].splitlines()[0]
    assert "also counts the changes that a peer has published itself" in said
