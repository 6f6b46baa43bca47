"""Lets a `Namespace` serve its peers and exchange with them, by the transport of a node.

The gossip has a thread and an event loop of its own. So plain and async programs use it alike, and
neither can hold it up. When another charter takes effect, a new `_Session` begins.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import ssl
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, ThreadPoolExecutor, wait
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Optional, Union
from urllib.parse import urlsplit

from nsync.common.clocks import outcome_of, wait_for_event
from nsync.core.log.heads import Head
from nsync.errors import CharterChanged, ConfigError, NsyncError
from nsync.library import duties, guards
from nsync.library.database import LibraryDatabase
from nsync.signing import verify
from nsync.store import backlog, documents, feed
from nsync.store.logs import progress
from nsync.store.peer_log import PeerLog
from nsync.store.peers.peer_table import PeerTable
from nsync.transport.clone_check import CloneCheck
from nsync.transport.gossip import Gossip, SyncReport
from nsync.transport.http import tls
from nsync.transport.http.client import over_http
from nsync.transport.http.listener import Listener
from nsync.transport.http.server import server_of
from nsync.transport.peer_table_writer import PeerTableWriter
from nsync.transport.ports import AsyncLog
from nsync.transport.restarts import RestartWait

LOG = logging.getLogger(__name__)

STEP_S = 1.0
"""How often the duties are checked while nothing wakes them."""
MEET_S_MAX = 5.0
"""How long the start waits for the peers, whose clocks show whether the local one is right."""
RESTART_S = 1.5
"""How long a new session asks again. A peer does not listen while it adopts the new manifest."""
CLOSE_S = 0.05
"""How long the loop runs on, since asyncio closes the socket of a TLS connection later."""
LAST_SYNC_S_MAX = 10.0
"""How long the end waits for the peers to take what was published."""


class GossipOptions(NamedTuple):
    """The arguments of `Namespace.gossip`."""

    listen: Optional[str]
    interval_s: float
    tls: Optional[ssl.SSLContext]


def prepare(
    database: LibraryDatabase,
    listen: Optional[str],
    interval_s: float,
    tls_cert: Union[str, Path, None],
    tls_key: Union[str, Path, None],
) -> Gossiping:
    """Checks the arguments of `Namespace.gossip`, and returns a gossip that has not started yet."""
    me, _ = database.signer()
    if not isinstance(interval_s, (int, float)) or not 0 < interval_s < math.inf:
        raise ValueError(f"interval={interval_s!r} is not a positive number of seconds")
    if tls_cert is None and database.directory is not None and me.tls:
        tls_cert, tls_key = database.directory / "tls.pem", database.directory / "tls.key"
    context = tls.listener_context(me, Path(tls_cert) if tls_cert else None, Path(tls_key) if tls_key else None)
    return Gossiping(database, GossipOptions(listen, interval_s, context))


class Gossiping:
    """Gossips during a `with` or an `async with` block. Get it from `Namespace.gossip`."""

    def __init__(self, database: LibraryDatabase, options: GossipOptions) -> None:
        self._database, self._options = database, options
        self._thread = threading.Thread(target=self._run, name="nsync-gossip", daemon=True)
        self._started: Future[None] = Future()
        self._loop: Optional[asyncio.AbstractEventLoop] = None
        self._requests: asyncio.Queue[Optional[Future[list[SyncReport]]]]
        """The calls of `sync`, and None for the end."""
        self._current: list[Optional[Future[list[SyncReport]]]] = []
        """The request that is being served. It outlives a session."""
        self._ended: Future[list[SyncReport]] = Future()
        self._given_up: Future[None] = Future()
        """Done when the caller no longer waits for the start or the end."""
        self._process = os.getpid()

    def __repr__(self) -> str:
        return f"<Gossiping of {self._database.instance!r}, {'running' if self._thread.is_alive() else 'not running'}>"

    def __enter__(self) -> Gossiping:
        """Listens, and tries each peer once. Raises ConfigError."""
        self._start()
        with self._ending_on_error():
            self._started.result()
        self._database.process.gossip = self
        return self

    def __exit__(self, *_: object) -> None:
        """Hands the peers what they lack, and stops. Raises what has ended the gossip before."""
        if self._request(None):
            with self._ending_on_error():
                self._ended.result()
            self._finish()

    async def __aenter__(self) -> Gossiping:
        self._start()
        async with self._ending_on_cancellation():
            await outcome_of(self._started)
        self._database.process.gossip = self
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._request(None):
            async with self._ending_on_cancellation():
                await outcome_of(self._ended)
            self._finish()

    def _start(self) -> None:
        with self._database.guard(writes=True):
            if self._thread.ident is not None:
                raise ConfigError("this gossip has run already; call namespace.gossip() again")
            self._process = os.getpid()
            self._thread.start()

    @contextmanager
    def _ending_on_error(self) -> Iterator[None]:
        """Stops at once after an error or Ctrl-C, and returns only when the port is free."""
        try:
            yield
        except BaseException:
            self._give_up()
            self._ended.result()
            raise

    @asynccontextmanager
    async def _ending_on_cancellation(self) -> AsyncIterator[None]:
        """Does the same without blocking the caller's event loop."""
        try:
            yield
        except BaseException:
            self._give_up()
            await outcome_of(self._ended)
            raise

    def _give_up(self) -> None:
        if self._database.process.gossip is self:
            self._database.process.gossip = None
            LOG.warning("the gossip was stopped before its last exchange, so peers may lack what was published here")
        with suppress(InvalidStateError):
            self._given_up.set_result(None)

    def _finish(self) -> None:
        self._thread.join()
        failure = self._database.process.gossip_failure
        self._database.process.gossip = self._database.process.gossip_failure = None
        if failure is not None:
            raise failure

    def sync(self) -> list[SyncReport]:
        """Exchanges with every peer now, and applies what came. Returns a report for each peer,
        with an `error` if it failed."""
        answer: Future[list[SyncReport]] = Future()
        if self._request(answer):
            wait([answer, self._ended], return_when=FIRST_COMPLETED)
        if not answer.done():
            raise self._database.process.gossip_failure or ConfigError(
                "the gossip runs only within 'with namespace.gossip() as gossip:'"
            )
        return answer.result()

    async def sync_async(self) -> list[SyncReport]:
        """Does the same without blocking the caller's event loop."""
        return await asyncio.to_thread(self.sync)

    def _request(self, answer: Optional[Future[list[SyncReport]]]) -> bool:
        """Tells whether the gossip was started in this process. A fork copies no thread."""
        if self._loop is None or self._process != os.getpid():
            return False
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._requests.put_nowait, answer)
        return True

    # ---- in its own thread

    def _run(self) -> None:
        try:
            with guards.public_errors(self._database.log.engine):
                asyncio.run(self._run_until_given_up())
        except Exception as error:
            if self._started.done():
                LOG.error("the gossip has ended: %s", error, exc_info=not isinstance(error, NsyncError))
                self._database.process.gossip_failure = error
            else:
                self._started.set_exception(error)
        finally:
            self._ended.set_result([])

    async def _run_until_given_up(self) -> None:
        sessions = asyncio.ensure_future(self._run_sessions())
        await asyncio.wait([sessions, asyncio.ensure_future(outcome_of(self._given_up))], return_when=FIRST_COMPLETED)
        sessions.cancel()
        with suppress(asyncio.CancelledError):
            await sessions

    async def _run_sessions(self) -> None:
        self._requests = asyncio.Queue()  # on Python 3.9, it must be made in its loop
        self._loop = asyncio.get_running_loop()
        while True:
            with suppress(CharterChanged):
                session = _Session(self._database, self._options)
                return await session.run(self._serve_requests)

    async def _serve_requests(self, session: _Session) -> None:
        if not self._started.done():
            self._started.set_result(None)
        while True:
            self._current = self._current or [await self._requests.get()]
            (answer,) = self._current
            if answer is None:
                return await session.sync_at_end()
            try:
                with guards.public_errors(self._database.log.engine):
                    answer.set_result(await session.sync())
            except CharterChanged:
                raise
            except NsyncError as error:
                answer.set_exception(error)
            self._current = []


class _GivenCharterLog(PeerLog):
    """Takes no documents from peers. Without an invitation, nothing says which are genuine."""

    _has_warned = False

    def learn(self, texts: Sequence[str]) -> bool:
        if not self._has_warned:
            self._has_warned = True
            LOG.warning("this namespace keeps its given charter; to follow new members and keys, use Namespace.join")
        return False


class _Session:
    """Serves, exchanges, applies and does a home's duties under one charter."""

    def __init__(self, database: LibraryDatabase, options: GossipOptions) -> None:
        self._database, self._options = database, options
        with database.reading() as tx:
            self._charter = charter = tx.charter
            self._follows_documents = documents.hash_in_effect(tx.connection) is not None
        self._me, key = database.signer()
        self._clone_check = CloneCheck(database.log.engine, charter, self._me, database.proxy)
        with database.reading() as tx:
            database.clone_check = self._clone_check.recall(tx.connection)
        self._answer_challenge = partial(self._clone_check.answer, key)
        # As in a node, requests of peers have threads of their own, so that they block no step.
        self._reader, self._receiver = ThreadPoolExecutor(2, "nsync-peers"), ThreadPoolExecutor(2, "nsync-receive")
        self._writer = ThreadPoolExecutor(1, "nsync-write")
        self._woken, self._began_s = asyncio.Event(), time.monotonic()
        self._told: object = None
        """The state of the database that `Gossip.status_report` describes."""
        self._own_heads: Optional[list[Head]] = None
        self._problems: set[str] = set()
        log = (PeerLog if self._follows_documents else _GivenCharterLog)(database.log.engine, charter, verify)
        self._gossip = Gossip(
            charter,
            self._me,
            AsyncLog(log, self._reader, self._woken.set, storing=self._receiver),
            over_http(charter, self._me, key, proxy=database.proxy),
            random.Random(),  # noqa: S311 - jitter, not a secret
            options.interval_s,
        )
        self._peer_table = PeerTableWriter(
            self._gossip, PeerTable(log.engine), self._reader, self._writer, options.interval_s
        )

    async def run(self, serve: Callable[[_Session], Awaitable[None]]) -> None:
        """Runs until `serve` returns. Raises CharterChanged, and ConfigError if it cannot
        listen."""
        listener = await self._listen()
        self._database.process.on_published = partial(asyncio.get_running_loop().call_soon_threadsafe, self._woken.set)
        tasks = [
            asyncio.ensure_future(work)
            for work in (self._gossip.run(), self._peer_table.run(), self._clone_check.run())
        ]
        try:
            if self._gossip.status():
                await wait_for_event(self._gossip.all_met, MEET_S_MAX)
            self._database.clock.note(self._gossip.clock_ahead_ms())
            tasks += [asyncio.ensure_future(self._repeat_steps()), asyncio.ensure_future(serve(self))]
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()  # raises the error that has ended it
        finally:
            self._database.process.on_published = None
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await listener.stop()
            await asyncio.sleep(CLOSE_S)
            for executor in (self._reader, self._receiver, self._writer):
                executor.shutdown(cancel_futures=True)

    async def _listen(self) -> Listener:
        host, port = _address(self._me.url, self._options)
        is_proxied = self._me.url.startswith("https:") and self._options.tls is None
        listener = Listener(
            server_of(self._gossip, answer_challenge=self._answer_challenge).app(), behind_proxy=is_proxied
        )
        try:
            await listener.start(host, port, self._options.tls)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {host}:{port}: {error.strerror}; is this namespace gossiping already?"
            ) from error
        except asyncio.CancelledError:
            await listener.stop()
            raise
        return listener

    # ---- steps

    async def _repeat_steps(self) -> None:
        logged = ""
        while True:
            self._woken.clear()  # first, so that a change during the step leads to another one
            try:
                await self._work()
                logged = ""
            except CharterChanged:
                raise
            except NsyncError as error:
                self._gossip.status_report = self._told = None
                if str(error) != logged:
                    LOG.error("nothing is applied; retrying until it succeeds: %s", logged := str(error))
            await wait_for_event(self._woken, STEP_S)

    async def _work(self) -> None:
        """Applies all that waits, does the duties, and sends the peers what was published."""
        in_writer = partial(asyncio.get_running_loop().run_in_executor, self._writer)
        self._database.clock.note(self._gossip.clock_ahead_ms())
        while await in_writer(self._apply_some, self._heads_of_peers(), progress.offers(self._gossip.records())):
            self._gossip.applied()
        own_heads = await in_writer(self._do_duties)
        if own_heads != self._own_heads:
            self._own_heads = own_heads
            self._gossip.wake()

    def _heads_of_peers(self) -> list[Head]:
        return [*progress.believed_heads(self._gossip.records(), self._charter), *self._gossip.announced()]

    def _apply_some(self, announced: Sequence[Head], offers: Sequence[Sequence[Head]]) -> bool:
        self._database.lag_watch.announced, self._database.lag_watch.offers = announced, offers
        if self._follows_documents:  # first, since they decide which statements are valid
            self._database.adopt_documents(self._me.organisation)
        with self._database.reading() as tx:
            if tx.charter.hash != self._charter.hash:
                raise CharterChanged("another charter or manifest is in effect")
            has_work = any(branch.applied < branch.last for branch in tx.branches.by_id.values())
            has_work = has_work or not backlog.load(tx.connection).is_empty  # the wait for a log must end
        return has_work and self._database.apply_some() > 0

    def _do_duties(self) -> list[Head]:
        """Returns the heads of the own log after them."""
        if self._database.clock_problem is None:
            duties.answer_grantees(self._database)
            duties.describe_own_data(self._database)
        with self._database.reading() as tx:
            heads, report = tx.stored_heads(), self._gossip.status_report
            state = (heads, feed.newest(tx.connection))
            if state != self._told or report is None or report.pending:
                self._told, self._gossip.status_report = state, duties.status_report(tx)
            before, self._problems = self._problems, set(duties.problems(self._database, tx))
        for problem in sorted(self._problems - before):
            LOG.warning("%s", problem)
        return [head for head in heads if head.author == self._me.author]

    # ---- whole exchanges

    async def sync(self) -> list[SyncReport]:
        """Exchanges until all that the peers have reported is applied, and they have the answers of
        this home."""
        reports = await self._gossip.sync_once()
        waiting = RestartWait(RESTART_S if self._follows_documents else 0)
        while True:
            await self._work()
            latest = await self._gossip.sync_once()
            reports = [total.then(report) for total, report in zip(reports, latest)]
            is_young = time.monotonic() - self._began_s < MEET_S_MAX
            if is_young and any(report.error for report in latest) and await waiting.pause():
                continue
            if not any(report.pulled for report in latest) or not await self._gossip.count_missing_ops():
                break
        await self._work()
        await self._peer_table.write()
        return reports

    async def sync_at_end(self) -> None:
        """Exchanges once more, and warns of the peers that may lack something."""
        await self._work()
        failures = [f"the last exchange took over {LAST_SYNC_S_MAX:g} s"]
        end_s = time.monotonic() + LAST_SYNC_S_MAX
        waiting = RestartWait(LAST_SYNC_S_MAX)
        with suppress(asyncio.TimeoutError):
            while True:
                reports = await asyncio.wait_for(self._gossip.sync_once(), end_s - time.monotonic())
                failures = [f"{report.peer}: {report.error}" for report in reports if report.error]
                if not self._waits_for_a_peer(reports) or not await waiting.pause():
                    break
        await self._peer_table.write()
        await self._work()
        if failures:
            LOG.warning("the gossip ends, and peers may lack what was published here: %s", "; ".join(failures))

    def _waits_for_a_peer(self, reports: Sequence[SyncReport]) -> bool:
        """Tells whether the end asks again, since no peer is known to have all that was published
        here. New documents, such as those of a join, restart all peers at the same time. One peer
        is enough, because it passes the log on."""
        if not self._follows_documents or not reports or not all(report.error for report in reports):
            return False
        own_heads = set(self._own_heads or ())
        return not any(own_heads.issubset(meter.heads or ()) for meter in self._gossip.meters.values())


def _address(url: str, options: GossipOptions) -> tuple[str, int]:
    """Returns the host and port to listen on. Raises ConfigError."""
    if options.listen is not None:
        host, _, port = str(options.listen).rpartition(":")
        if not host or not port.isdecimal() or int(port) >= 1 << 16:
            raise ConfigError(f"listen={options.listen!r} is not HOST:PORT")
        return host.strip("[]"), int(port)
    own = urlsplit(url)
    if own.scheme == "https" and options.tls is None:
        raise ConfigError(f"peers call {url}: give tls_cert and tls_key, or listen if a proxy terminates TLS")
    if own.scheme == "http" and own.port is None:
        raise ConfigError(f"{url} has no port; give trial_charter the urls of the instances")
    is_local = own.scheme == "http" or tls.is_loopback(own.hostname)
    return str(own.hostname) if is_local else "0.0.0.0", own.port or 443  # noqa: S104 - peers call it
