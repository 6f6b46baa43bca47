"""Tests programs that gossip with each other over HTTP."""

from __future__ import annotations

import asyncio
import math
import sqlite3
from contextlib import closing
from datetime import datetime, timezone

import pytest

import nsync
from nsync import ConfigError, Namespace, NoEffectWarning, SigningKey, attach, dataset, file
from nsync.core.namespace.keys import Scope
from nsync.library import duties
from nsync.testbed.layout import free_ports
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]

D = "atlas.o:d"


@pytest.fixture
def pair(store_url):
    keys = {name: SigningKey.generate() for name in ("atlas", "cms")}
    charter = nsync.trial_charter(keys, {name: f"http://127.0.0.1:{port}" for name, port in zip(keys, free_ports(2))})
    with (
        Namespace.open(store_url, charter, keys["atlas"]) as atlas,
        Namespace.open("sqlite://", charter, keys["cms"]) as cms,
    ):
        yield atlas, cms


def test_a_program_does_the_duties_of_a_home(pair):
    atlas, cms = pair
    lasting = nsync.grant("cms", "atlas.o", "write", "publish")
    with atlas.gossip(), cms.gossip():
        atlas.publish(dataset(D), lasting, nsync.grant("cms", "atlas.x", "read", until=datetime.now(timezone.utc)))
        wait_until(lambda: cms.grants() == [lasting], "the revocation")
        with pytest.warns(NoEffectWarning, match="once atlas acknowledges it"):
            cms.publish(file("cms:f", 1), attach(D, "cms:f"), nsync.opendata(D, "PUBLIC"))
        wait_until(lambda: cms[D].inventory, "the inventory")
        first = cms[D]
        assert (first.opendata, first.closed, first.inventory.files) == ("PUBLIC", True, 1)
        cms.publish(nsync.set_metadata("cms:f", "events", 5))
        wait_until(lambda: cms[D].inventory.metadata != first.inventory.metadata, "the next inventory")


def test_async_code_gossips_and_learns_who_was_not_reached(pair, caplog):
    atlas, cms = pair

    async def main():
        async with cms.gossip() as gossip:
            (report,) = await gossip.sync_async()
            assert report.peer == "atlas"
            assert report.error
            with pytest.raises(ConfigError, match="cannot listen"), cms.gossip():
                pass
            async with atlas.gossip():
                atlas.publish(dataset(D))  # the end of the block sends it
            await gossip.sync_async()
            assert D in cms
        with pytest.raises(ConfigError, match="only within"):
            gossip.sync()

    asyncio.run(main())
    assert "peers may lack what was published here: atlas" in caplog.text


def test_a_waiting_reader_learns_that_the_gossip_has_ended(pair, monkeypatch):
    _, cms = pair
    cms.gossip().__enter__()
    monkeypatch.setattr(duties, "answer_grantees", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        list(cms.changes(wait=math.inf))
    with pytest.raises(ZeroDivisionError):
        cms.close()


def test_a_copy_of_a_program_signs_nothing_while_the_original_gossips(tmp_path):
    keys = {name: SigningKey.generate() for name in ("atlas", "cms")}
    *ports, spare = free_ports(3)
    charter = nsync.trial_charter(keys, {name: f"http://127.0.0.1:{port}" for name, port in zip(keys, ports)})
    with Namespace.open(f"sqlite:///{tmp_path / 'original.db'}", charter, keys["atlas"]) as atlas:
        with atlas.gossip() as gossip:
            gossip.sync()
        with closing(sqlite3.connect(tmp_path / "original.db")) as source:
            source.execute("VACUUM INTO ?", (str(tmp_path / "copy.db"),))
        with atlas.gossip(), Namespace.open(f"sqlite:///{tmp_path / 'copy.db'}", charter, keys["atlas"]) as copy:
            with pytest.raises(ConfigError, match="this is a copy of atlas"):
                copy.publish(dataset(D))
            with (
                copy.gossip(listen=f"127.0.0.1:{spare}"),
                pytest.raises(ConfigError, match="this is a copy of atlas"),
            ):
                copy.publish(dataset(D))
            atlas.publish(dataset(D))
            assert D in atlas
            assert D not in copy


def test_a_program_takes_back_a_scope_with_its_last_did(pair):
    atlas, cms = pair

    def scopes():
        with cms._database.reading() as tx:
            return {fact.scope for fact in tx.catalogue.entries([Scope("atlas.typo"), Scope("atlas.right")])}

    with atlas.gossip(), cms.gossip():
        atlas.publish(dataset("atlas.typo:d"), dataset("atlas.right:d"))
        wait_until(lambda: scopes() == {"atlas.typo", "atlas.right"}, scopes)
        atlas.publish(nsync.remove("atlas.typo:d"))
        wait_until(lambda: "atlas.typo" not in scopes(), scopes)
        assert scopes() == {"atlas.right"}
