"""Provides sites as production has them (tests.system.sites.site)."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from nsync.testbed.programs import postgresql
from tests.support.plugins import left_out
from tests.support.programs import postgres
from tests.system.sites import servers
from tests.system.sites.servers import Certificates
from tests.system.sites.site import ProductionSite, make_template, wait_for

NewSite = Callable[[str], ProductionSite]
PACKAGES = {**servers.PACKAGES, "memcached": "memcached"}


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[postgres.Server]:
    """Provides the PostgreSQL server of the sites. A test may restart it."""
    try:
        postgresql.find_binaries()
    except postgres.NoServer:  # no test gets as far as the other programs, so they are named here
        missing = [package for name, package in PACKAGES.items() if left_out.find(name) is None]
        left_out.without("PostgreSQL", f"apt: {' '.join(['postgresql', *missing])}")
    with postgres.serve(settings={"max_connections": "80", "max_prepared_transactions": "2"}) as server:
        make_template(server, tmp_path_factory.mktemp("template"))
        yield server


@pytest.fixture(scope="session")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return servers.certificates(tmp_path_factory.mktemp("tls"))


@contextmanager
def _sites(cluster: postgres.Server, tls: Certificates) -> Iterator[NewSite]:
    with ExitStack() as made:
        directory = Path(made.enter_context(tempfile.TemporaryDirectory(prefix="nsync-")))  # short, for sockets

        def new(name: str) -> ProductionSite:
            site = made.enter_context(closing(ProductionSite(name, cluster, directory, tls)))
            site.start_pooler()
            site.start_nginx()
            return site

        yield new


@pytest.fixture
def new_site(cluster: postgres.Server, tls: Certificates) -> Iterator[NewSite]:
    """Provides a function that makes a site for one test: without nsync, and without Apache."""
    with _sites(cluster, tls) as new:
        yield new


@pytest.fixture(scope="module")
def sites(cluster: postgres.Server, tls: Certificates) -> Iterator[tuple[ProductionSite, ProductionSite]]:
    """Provides ska and dune in one federation, with all their programs, for one module."""
    with _sites(cluster, tls) as new:
        ska, dune = new("ska"), new("dune")
        ska.found()
        ska.start_apache()
        dune.join(ska)
        dune.start_apache()
        wait_for(lambda: "1 of 1 peer" in ska.json("status")["summary"], ska, dune)
        for site in (ska, dune):
            assert site.get("/ping").ok, site.logs()
        yield ska, dune
