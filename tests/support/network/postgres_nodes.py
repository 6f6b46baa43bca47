"""Runs several nodes of one instance on one PostgreSQL database. Each is an `nsync serve` process
with a Rucio home of its own."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.testbed.layout import free_ports
from tests.support.databases.instances import EXPRESSION
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import KEYS
from tests.support.nodes import LOOPBACK, Federation, Site
from tests.support.programs.postgres import SCHEMA


class PostgresSite(PostgresInstance, Site):
    """Holds the Rucio home of one node. `tests.support.databases.rucio_postgres.build` has made its
    database at `url`."""

    schema = SCHEMA

    def __init__(
        self, federation: Federation, directory: Path, url: str, name: str, shared: Sequence[str], port: int
    ) -> None:
        me = federation.charter.by_name(name)
        assert me is not None
        self.federation = federation
        self.author = me.author
        PostgresInstance.__init__(self, url, name)
        self.database = url
        self.bridge = Bridge(self.engine, federation.charter, me, KEYS[name].sign, verify, EXPRESSION)
        self.bridge.adopt(federation.charter_file.read_text(encoding="utf-8"), self.now_ms)
        self.bridge.share(shared)
        self.home = directory
        self.home.mkdir()
        self.url = f"http://{LOOPBACK}:{port}"
        KEYS[name].save(self.home / "nsync.key")
        self.options = {
            "instance": name,
            "key": str(self.home / "nsync.key"),
            "listen": f"{LOOPBACK}:{port}",
            "shared_scopes": ", ".join(shared),
            "rse_expression": EXPRESSION,
            "gossip_interval": "0.5",
        }

    @property
    def database_url(self) -> str:
        return self.database


def places(federation: Federation, url: str, name: str, shared: Sequence[str], count: int = 2) -> list[PostgresSite]:
    """Returns the places of `count` nodes of the instance `name` on one database. The charter has
    only the URL of the first one."""
    ports = [federation.ports[name], *free_ports(count - 1)]
    return [
        PostgresSite(federation, federation.directory / f"{name}-{i}", url, name, shared, port)
        for i, port in enumerate(ports, 1)
    ]
