"""Checks that no member can aim this site's credentials at this site's storage."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import pytest

from nsync.core.namespace.keys import Rse
from nsync.core.namespace.storage import StorageProtocol
from nsync.instance import rucio_server
from nsync.node.public_route import PublicRoute
from nsync.rucio_access.foreign_storage import is_path_below, protocol_problem
from nsync.rucio_access.host import release
from nsync.rucio_bridge.storage.own_storage import OwnStorage
from nsync.rucio_bridge.storage.settings import StorageSettings
from tests.support.bridge.storage import add_rse, addresses, copy, foreign_names, protocol, restart
from tests.support.databases.instances import Instance, settle

EOS = {"hostname": "eos.cern.invalid", "port": 1094}
SE = Rse("atlas", "SE")


def at(scheme: str, hostname: str, prefix: str, port: int = 443, **more: Any) -> StorageProtocol:
    return StorageProtocol(scheme, hostname, port, prefix, "rucio.rse.protocols.gfal.Default", 1, 1, 1)._replace(**more)


REACHING = [
    *(at("https", host, "/eos/cms/a") for host in ("eos.cern.invalid", "EOS.Cern.invalid.", "eos.cern.invalid:8443")),
    *(at("root", "eos.cern.invalid", prefix) for prefix in ("", "/", "eos", "///eos//cms", "/EOS/CMS/", "/eos/./cms/")),
    *(at("https", "eos.cern.invalid", f"/eos/atlas/{up}/cms") for up in ("..", "%2e%2E", "../../../../eos")),
    *(at("https", "eos.cern.invalid", f"/eos/cms{end}/eos/atlas") for end in ("?x=", "#", "/f?SFN=")),
    at("https", "eos.cern.invalid", "/a", web_service_path="/eos/cms"),
    at("srm", "eos.cern.invalid", "/eos/cms/", web_service_path="/srm/v2?SFN="),
    *(at("https", host, "/eos/cms/") for host in ("192.0.2.7", "0xc0000207", "[::ffff:192.0.2.7]")),
    *(at("https", host, "/local/", 8443) for host in ("localhost", "127.1", "[::1]", "0.0.0.0", "")),
    *(at("file", "anywhere.invalid", prefix, 0) for prefix in ("/", "/eos/cms/a", "/lustre/x/../cms")),
    at("https", "anywhere.invalid", "/lustre/cms", impl="rucio.rse.protocols.posix.Default"),
]
APART = [
    *(at("root", "eos.cern.invalid", prefix) for prefix in ("/eos/atlas/", "/eos/cms2/", "/eos/cms/../atlas")),
    at("srm", "eos.cern.invalid", "/eos/atlas/", web_service_path="/srm/v2?SFN="),
    at("root", "eos.other.invalid", "/eos/cms/"),
    at("https", "127.0.0.1", "/local/", 8444),
    at("file", "localhost", "/lustre/atlas/", 0),
    at("root", "eos.cern.invalid", "/eos/cms/open/atlas"),
]


def test_each_spelling_of_the_own_storage_is_found(sqlite_pair: list[Instance]) -> None:
    cms = sqlite_pair[1]
    inner = protocol("https", None, lan=1, hostname="192.0.2.7", prefix="/lustre/cms/")
    add_rse(cms, protocol("root", prefix="//eos/cms/", **EOS), inner, is_shared=False)
    add_rse(cms, protocol("https", hostname="127.0.0.1", port=8443, prefix="/local"), name="NEAR", is_shared=False)
    restart(cms, StorageSettings(allowed=["root://eos.cern.invalid/eos/cms/open/"]))
    with cms.bridge.database.reading() as tx:
        own = OwnStorage(tx.rows)
    assert [one for one in REACHING if own.problem(one) is None] == []
    assert [own.problem(one) for one in APART if own.problem(one)] == []


def test_neither_a_path_nor_an_extended_attribute_leads_elsewhere() -> None:
    assert is_path_below("a/50%25/%2e.b")
    assert not any(map(is_path_below, ("%2e%2e/cms/f", "a/..%2F..%2Fcms/f")))
    for wrong in ({"web_service_path": "@eos.cern.invalid/"}, {"web_service_path": ".cern.invalid"}, {"user": "-oX"}):
        assert protocol_problem(at("srm", "eos", "/", **wrong)) is not None


def listed(peer: Instance) -> list[str]:
    found = addresses(peer, foreign_names(peer)).get("d.f0", ({}, []))[1]
    return [pfn for pfn, *_ in found if "eos" in pfn]


def share_storage(instances: list[Instance]) -> None:
    instances[0].publish_dataset("atlas", "d")
    settle(instances)
    add_rse(instances[0], protocol("https", prefix="/eos/cms/private/", **EOS))
    copy(instances[0])
    settle(instances)


def test_an_rse_at_the_own_storage_is_parked_until_it_is_allowed(sqlite_pair: list[Instance]) -> None:
    cms = sqlite_pair[1]
    add_rse(cms, protocol("root", prefix="//eos/cms/", **EOS), name="EOS", is_shared=False)
    restart(cms, StorageSettings())
    share_storage(sqlite_pair)
    url = "https://eos.cern.invalid/eos/cms/private/"
    assert f"{url}, which could reach the storage of EOS" in cms.parked().get(SE, "")
    assert listed(cms) == []
    restart(cms, StorageSettings(allowed=[url]))
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.parked() == {}
    assert len(listed(cms)) == 1
    restart(cms, StorageSettings())
    assert SE in cms.parked()
    assert listed(cms) == []


def test_a_local_rse_that_comes_later_parks_the_foreign_one(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    restart(cms, StorageSettings())
    share_storage([atlas, cms])
    assert len(listed(cms)) == 1
    add_rse(cms, protocol("root", prefix="//eos/cms/", **EOS), name="EOS", is_shared=False)
    atlas.publish_dataset("atlas", "later")
    settle([atlas, cms])
    assert set(cms.parked()) == {SE}
    assert listed(cms) == []
    assert "later" in cms.names("atlas")


@pytest.mark.skipif(not release.makes_eos_tokens(), reason="this Rucio has no download_urls")
def test_no_foreign_address_is_listed_while_a_server_would_make_tokens_for_it(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = sqlite_pair

    async def call(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    def addresses_with(**options: str) -> int:
        monkeypatch.setattr("nsync.instance.config.rucio_option", lambda _section, name: options.get(name))
        asyncio.run(PublicRoute(cms.bridge, SimpleNamespace(run=call, write=call)).follow_servers())
        settle([atlas, cms])
        cms.bridge.retry_parked(cms.now_ms)
        return len(listed(cms))

    monkeypatch.setattr(rucio_server, "serves", lambda endpoint: False)  # accounts get tokens at the other route
    restart(cms, StorageSettings())
    share_storage([atlas, cms])
    assert addresses_with(eos_proxy_path="/proxy") == 0
    assert set(cms.parked()) == {SE, Rse("atlas", "DISK")}
    assert addresses_with(eos_proxy_path="/dev/null") == 1
    assert addresses_with(eos_proxy_path="/proxy", rse_expression="OpenData=True\\nsync_foreign") == 1
    assert addresses_with(eos_proxy_path="/proxy", rse_expression="OpenData=True") == 0
    with cms.bridge.database.writing() as tx:
        rucio_server.note_seen(tx.connection, time.time_ns() // 1_000_000)
    assert addresses_with(eos_proxy_path="/proxy") == 1
