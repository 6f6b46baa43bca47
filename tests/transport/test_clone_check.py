"""Tests what an answer at an instance's own URL proves (R4.5), on real databases and sockets."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack

import pytest
from aiohttp import web
from sqlalchemy import Engine

import nsync
from nsync import Namespace, SigningKey
from nsync.testbed.layout import free_ports
from nsync.transport import clone_check
from nsync.transport.clone_check import CloneCheck

Backend = Callable[[str], Awaitable[Mapping[str, object]]]


class Url:
    """Stands for the proxy at the URL of atlas. It asks its `backends` in turn."""

    def __init__(self, opened: ExitStack) -> None:
        self.key, (self.port,) = SigningKey.generate(), free_ports(1)
        self.charter = nsync.trial_charter({"atlas": self.key}, {"atlas": f"http://127.0.0.1:{self.port}"})
        self._opened = opened
        self.lead_to()

    def database(self, url: str) -> Engine:
        return self._opened.enter_context(Namespace.open(url, self.charter, self.key)).log.engine

    def check(self, engine: Engine) -> CloneCheck:
        return CloneCheck(engine, self.charter, self.charter.instances[0])

    def node(self, engine: Engine, key: SigningKey | None = None) -> Backend:
        check = self.check(engine)
        return lambda challenge: check.answer(key or self.key, challenge)

    def lead_to(self, *backends: Backend) -> None:
        self._backends = itertools.cycle(backends)

    async def ping(self, request: web.Request) -> web.Response:
        backend = next(self._backends, None)
        if backend is None:
            return web.Response(status=502, text="<h1>Bad Gateway</h1>")
        return web.json_response({"version": "0.4.0", **await backend(request.query["challenge"])})


@pytest.fixture
def url() -> Iterator[Url]:
    with ExitStack() as opened:
        made, app, loop = Url(opened), web.Application(), asyncio.new_event_loop()
        app.router.add_get("/ping", made.ping)
        runner = web.AppRunner(app)
        loop.run_until_complete(runner.setup())
        loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", made.port).start())
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        yield made
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(runner.cleanup())
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


@pytest.fixture
def always_asking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clone_check, "FRESH_S_MAX", 0)


def test_only_a_node_with_the_own_key_and_another_database_is_a_proof(url: Url, store_url: str) -> None:
    here, same, other = url.database(store_url), url.database(store_url), url.database("sqlite://")
    recorded = asyncio.run(url.node(other)("00" * clone_check.CHALLENGE_BYTES))

    async def released(_: str) -> Mapping[str, object]:
        return {}

    async def cache(_: str) -> Mapping[str, object]:
        return recorded

    cases = {
        "another database": [url.node(other)],
        "another database, and a released node": [url.node(other), released],
        "nobody": [],
        "a released node": [released],
        "an old answer": [cache],
        "another key": [url.node(other, SigningKey.generate())],
        "two nodes on this database": [url.node(same), url.node(here)],
        "a clone that has joined the balancer": [*[url.node(other)] * 3, url.node(same)],
    }
    proofs = set()
    for name, backends in cases.items():
        url.lead_to(*backends)
        if url.check(here).reason() is not None:
            proofs.add(name)
    assert proofs == {"another database", "another database, and a released node"}
    url.lead_to(url.node(here))
    assert "this is a copy of atlas" in str(url.check(other).reason())


@pytest.mark.usefixtures("always_asking")
def test_a_proof_outlasts_a_restart_of_the_original_but_not_its_end(url: Url, monkeypatch: pytest.MonkeyPatch) -> None:
    here, other = url.database("sqlite://"), url.database("sqlite://")
    check = url.check(here)
    assert check.reason() is None
    url.lead_to(url.node(other))
    assert check.reason() is not None, "the original is back"
    url.lead_to()
    assert check.reason() is not None
    with monkeypatch.context() as later:
        later.setattr(clone_check, "PROOF_MS", 0)
        assert check.reason() is None
    url.lead_to(url.node(here))
    assert check.reason() is None, "a failover has moved the URL"


def test_a_node_that_the_url_leads_to_never_stops(url: Url) -> None:
    """A balancer that chooses by address can lead each of two machines to the other."""
    first, second = url.check(url.database("sqlite://")), url.check(url.database("sqlite://"))
    url.lead_to(lambda challenge: second.answer(url.key, challenge))
    assert first.reason() is not None
    url.lead_to(lambda challenge: first.answer(url.key, challenge))
    assert second.reason() is None
