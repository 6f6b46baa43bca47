"""Tests that a file which its source has lost stays in its dataset, so that a mirror serves it."""

from __future__ import annotations

from uuid import uuid4

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from werkzeug.wrappers import Response

from tests.support.bridge.source_losses import necromancer, reaper

FREELY = ("--max-removals", "100")


def files_at_peer(site):
    site.at_peer()
    return site.peer.children(site.scope, "d")


@pytest.mark.parametrize("lose", [necromancer, pytest.param(reaper, marks=pytest.mark.long)])
def test_a_lost_file_stays_without_its_replica_until_a_curator_accepts_the_loss(site, lose):
    site.dataset("d", 3)
    with site.source.session() as session:
        for key, value in {"guid": uuid4().hex, "events": 7, "colour": "red"}.items():
            core_did.set_metadata(InternalScope(site.scope), "d.f0", key, value, session=session)
    options = (*FREELY, "--metadata", "all")
    site.run(*options)
    site.at_peer()
    site.peer.add_files(site.scope, ["d.f0"])  # the copy of a mirror
    lose(site, site.scope, "d.f0")

    (outcome,) = site.run(*options, code=4)["dids"]
    assert outcome["changes"] == ["1 replica removed"]
    assert f"has lost 1 file, such as {site.scope}:d.f0" in outcome["problems"][0]["text"]
    assert files_at_peer(site) == {"d.f0", "d.f1", "d.f2"}
    assert len(site.addresses(site.peer, "d", f"ATLAS_{site.rse}", "root")) == 2
    assert site.addresses(site.peer, "d", "DISK"), "the mirror's copy is listed with the dataset"

    site.source.detach(site.scope, "d", [(site.scope, "d.f1")])
    assert site.results(*options, code=4) == {"d": "changed"}
    assert files_at_peer(site) == {"d.f0", "d.f2"}, "a curator's detach is no loss"

    earlier = "deleted_at = deleted_at - interval '1 minute'"  # the API sends whole seconds
    site.source.edit(f"UPDATE contents_history SET {earlier} WHERE scope = '{site.scope}'")
    site.source.set_open(site.scope, "d", True)
    site.close("d", None)
    assert site.results(*options) == {"d": "changed"}
    assert files_at_peer(site) == {"d.f2"}


@pytest.mark.long
def test_the_last_file_of_a_renamed_scope_is_lost_and_restored(site):
    other = site.scope.removeprefix("atlas.") + "x"
    site.source.add_scope(other)
    site.add_replicas(["f"], scope=other)
    site.source.add_did(site.scope, "d")
    site.source.attach(site.scope, "d", [(other, "f")])
    site.close("d", "PUBLIC")
    options = (*FREELY, "--prefix", "atlas.")
    site.run(*options)
    necromancer(site, other, "f")
    found = site.run(*options, code=4)
    assert (found["without_replica"], found["warnings"], files_at_peer(site)) == (1, [], {"f"})

    site.source.edit(f"UPDATE dids SET availability = 'A' WHERE scope = '{other}'")
    site.source.edit(f"UPDATE replicas SET state = 'A' WHERE scope = '{other}'")
    site.source.set_open(site.scope, "d", True)
    site.source.attach(site.scope, "d", [(other, "f")])
    site.close("d", None)
    assert site.run(*options)["replicas"] == 1


def test_a_file_stays_as_it_is_while_the_source_cannot_tell_whether_it_is_lost(site):
    site.dataset("d", 2)
    site.run()
    before = site.home.rows()
    necromancer(site, site.scope, "d.f0")
    site.server.fault = lambda _, answer: Response("") if b'"LOST"' in answer.data else None
    assert site.results(*FREELY, code=3) == {"d": "failed"}
    assert site.home.rows() == before


def test_a_lost_file_that_is_open_data_by_itself_loses_its_replica(site):
    site.add_replicas(["single"])
    site.source.add_open_data(site.scope, "single")
    site.set_state("single", "PUBLIC")
    site.run()
    necromancer(site, site.scope, "single")
    assert site.run(*FREELY, code=4)["without_replica"] == 1
    assert site.at_peer() == {"single"}
