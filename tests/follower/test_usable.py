"""Tests that the follower and the library agree on what is public (R7.29)."""

from __future__ import annotations

import pytest

import nsync
from tests.support.bridge import backups
from tests.support.follower.site import files, following, public

NAMES = ("old", "top", "inner", "draft", "mistake", "good")


def test_the_follower_publishes_exactly_the_usable_records(site):
    def published():
        site.follow()
        usable = site.sidecar.usable((f"atlas.open:{name}" for name in NAMES), with_content=False)
        assert {did.name for did in usable} == {name for name in NAMES if site.state(name) == "PUBLIC"}
        return {did.name for did in usable}

    top = [nsync.container("atlas.open:top"), nsync.attach("atlas.open:top", "atlas.open:inner")]
    site.publish(public("old"), files("draft"), public("inner"), top, nsync.opendata("atlas.open:top", "PUBLIC"))
    site.publish(nsync.opendata("atlas.open:inner", "SUSPENDED"))
    assert published() == {"old", "top"}

    site.atlas.publish(public("mistake"), public("good"))
    behind = {head.author: site.sidecar.log.locator(head.author) for head in site.atlas.log.heads()}
    site.sidecar.log.receive([segment.frame for segment in site.atlas.log.segments_after(behind, 1 << 20)], "atlas")
    site.atlas.publish(nsync.opendata("atlas.open:mistake", "SUSPENDED"))
    site.sidecar._database.lag_watch.announced = site.atlas.log.heads()
    assert site.sidecar._database.apply_some() == 1
    assert published() == {"old", "top"}

    site.sidecar.pull(site.atlas)
    assert published() == {"old", "top", "good"}


@pytest.mark.postgres
def test_until_a_restored_sidecar_has_caught_up_the_follower_only_suspends(
    engine, postgres_server, monkeypatch, tmp_path
):
    with postgres_server.database() as url, following(engine, monkeypatch, tmp_path, url) as site:
        backups.stamp(site.sidecar.log)
        site.follow(public("old"))
        backups.from_a_dump(site.sidecar.log)
        site.follow(public("good"), nsync.opendata("atlas.open:old", "SUSPENDED"))
        assert (site.state("old"), site.state("good")) == ("SUSPENDED", None)
        backups.stamp(site.sidecar.log)
        site.follow()
        assert site.state("good") == "PUBLIC"
