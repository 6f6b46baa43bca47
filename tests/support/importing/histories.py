"""Plays histories: a source changes, `nsync import rucio` reads it through a flaky proxy and is
killed now and then, and a peer is judged after each step of its node.

A seed fixes what happens between the rounds. Which request meets which mishap also depends on the
threads of the import, so a history that fails prints all its events.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import NamedTuple, Optional

from rucio.common.types import InternalAccount
from rucio.core import rse
from rucio.core.account import add_account
from rucio.core.identity import add_account_identity
from rucio.db.sqla.constants import AccountType, IdentityType

from nsync.testbed.fork_server import WarmProcess
from tests.support.bridge.remote import SourceServer, protocol
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.importing.curator import OPEN_RSES, SCOPE, SourceCurator
from tests.support.importing.flaky_proxy import MISHAPS, FlakyProxy, Mishap
from tests.support.importing.oracle import PeerOracle, Seen, has_files, seen_at
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation
from tests.support.programs.postgres import Server
from tests.support.waiting import wait_until

STREAMS = ("/bulkmeta", "/bulkfiles", "/replicas/list", "/dids", "/search", "/history", "/rses/")
DOCUMENTS = ("/status", "/meta", "/protocols", "/attr/", "/userpass")
FAILPOINTS = ("import-dids", "import-attached", "import-detached", "import-written", "import-written:2")
KILLED, ROUND_S_MAX = -9, 240

_PROGRAM = """
from nsync.importing.remote import calls, connection, plan, reading
from nsync.cli.main import main
connection.PAUSES_S = (0, 0, 0)
reading.BATCH_DIDS = 2
{planted}
main()
"""
"""Runs the command without its pauses, and with several transactions for a few datasets."""


class Weather(NamedTuple):
    """Says what goes wrong in one round. Requests are counted from 1."""

    share: float = 0.0
    """Says which share of all answers meets a random mishap."""
    spell: Optional[tuple[str, Mishap]] = None
    """Holds the end of a path, and what happens to each answer to it."""
    silent_at: int = 0
    changed_at: int = 0
    killed_at: int = 0
    failpoint: str = ""


def random_weather(rng: Random, requests: int) -> Weather:
    """Returns the weather of a round that takes about so many requests."""

    def sometimes(chance: float) -> int:
        return rng.randint(1, requests) if rng.random() < chance else 0

    quiet = Mishap(rng.choice(["short-at-line", "short-at-line", "empty"]), rng.random())
    loud = Mishap(rng.choice([one for one in MISHAPS if one != "silent"]), rng.random())
    spell = rng.choice([None, (rng.choice(STREAMS), quiet), (rng.choice(STREAMS + DOCUMENTS), loud)])
    failpoint = rng.choice(FAILPOINTS) if sometimes(0.15) else ""
    return Weather(rng.choice([0, 0.05, 0.15]), spell, sometimes(0.15), sometimes(0.5), sometimes(0.2), failpoint)


class ImportHistory:
    """Holds a source, the instance that imports it, and a peer."""

    def __init__(
        self, source: Instance, home: PostgresSite, peer: Instance, proxy: FlakyProxy, select: str, seed: int
    ) -> None:
        self._home, self._peer, self._proxy, self._select = home, peer, proxy, select
        self.rng, self._luck = Random(seed), Random(seed)
        self.oracle = PeerOracle(select)
        self.curator = SourceCurator(source, self.rng, select == "open-data", self._changed)
        self.planted = ""
        """Holds Python that runs before the command."""
        self.events: list[str] = []
        self.counts: Counter[str] = Counter()
        self._requests = 0

    def play(self, rounds: int) -> None:
        """Plays rounds in random weather. Then the weather is fair, and the peer must be equal."""
        for state in ("PUBLIC", None, "PUBLIC"):
            self.curator.publish(state)
        self.curator.collect("PUBLIC")
        self.round(Weather(share=0.1))
        for _ in range(rounds):
            for _ in range(self.rng.randint(2, 5)):
                self.curator.step()
            self.round(random_weather(self.rng, 35))
        self.curator.close_all()
        # One round ends a pass that was stopped. A DOI that has changed hands can take another one.
        assert any(self.round(Weather()) for _ in range(3)), "the import does not come to an end"
        if self.curator.lift_suspensions():
            assert self.round(Weather())

    def round(self, weather: Weather) -> bool:
        """Runs the command once. Tells whether the peer was found equal to the source."""
        self.events.append(f"round in {weather}")
        self.oracle.round_begins()
        before, self._requests = self.oracle.source, 0
        code, report = self._run(weather)
        self.events.append(f"  code {code}: {report}")
        self.counts[f"code {code}"] += 1
        with self._proxy.turn:
            self._look()
        is_still = before is self.oracle.source and not any(one.is_open for one in before.values())
        # Nothing proves that the list of a scope is whole, or that a container has no empty child.
        is_proven = self._select == "open-data" and all(has_files(before, name) for name in before)
        is_done = code == 0 or (code == 4 and _tells_only_of_lost_files(json.loads(report)))
        if is_done and is_still and (is_proven or weather == Weather()) and not json.loads(report)["read_before"]:
            self.oracle.require_equal()
            return True
        return False

    def _run(self, weather: Weather) -> tuple[int, str]:
        chosen = ["--select", "scope", "--scope", SCOPE, "--publish"] * (self._select == "scope")
        options = ["--user", "reader", "--rse", "|".join(OPEN_RSES), "--max-removals", "100", "--json", *chosen]
        options += ["--timeout", "1"] * bool(weather.silent_at)
        program = [sys.executable, "-c", _PROGRAM.format(planted=self.planted)]
        environment = {**self._home.environment(weather.failpoint), "NSYNC_PASSWORD": "secret"}
        errors: list[Exception] = []

        def decide(path: str) -> Optional[Mishap]:
            try:
                return self._decide(weather, process, path)
            except Exception as error:  # this is a thread of the proxy
                errors.append(error)
                return None

        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            with self._proxy.turn:
                process = WarmProcess([*program, "import", "rucio", self._proxy.url, *options], environment, out, err)
                self._proxy.decide = decide
            try:  # `wait` would keep the proxy from killing it
                wait_until(lambda: process.poll() is not None, lambda: "the end of the import", ROUND_S_MAX)
            finally:
                process.kill()
            code = process.wait()
            with self._proxy.turn:
                self._proxy.decide = lambda _: None
            out.seek(0)
            err.seek(0)
            printed, said = " ".join(out.read().split()), err.read()
        if errors:
            raise errors[0]
        may_be_killed = bool(weather.killed_at or weather.failpoint)
        assert "Traceback" not in said, f"code {code}: {said}"
        assert code in (0, 1, 3, 4, 5, *[KILLED] * may_be_killed), f"code {code}: {said}"
        return code, printed or said

    def _decide(self, weather: Weather, process: WarmProcess, path: str) -> Optional[Mishap]:
        self._requests += 1
        if self._requests == weather.changed_at:
            self.curator.step()
        if self._requests == weather.killed_at:
            process.kill()
        if self._requests % 15 == 0:
            self._look()
        if self._requests == weather.silent_at:
            mishap = Mishap("silent")
        elif weather.spell is not None and path.endswith(weather.spell[0]):
            mishap = weather.spell[1]
        elif self._luck.random() < weather.share:
            mishap = Mishap(self._luck.choice([one for one in MISHAPS if one != "silent"]), self._luck.random())
        else:
            return None
        self.events.append(f"  {self._requests}. {path}: {mishap.kind} {mishap.share:.2f}")
        self.counts[mishap.kind] += 1
        return mishap

    def _changed(self, what: str, seen: Seen) -> None:
        self.events.append(f"source: {what}")
        self.counts["changes"] += 1
        self.oracle.source_is(seen, self.curator.lost_files)

    def _look(self) -> None:
        """Lets the peer take what was imported, and judges it after each step of its node."""
        self._home.work()
        assert not self._peer.fetch(self._home)
        while True:
            self._peer.now_ms = max(self._peer.now_ms + 1000, self._home.now_ms)
            if self._peer.bridge.work(self._peer.now_ms).idle:
                return
            self.counts["looks"] += 1
            self.oracle.peer_is(seen_at(self._peer, SCOPE))


def _tells_only_of_lost_files(report):
    codes = {problem["code"] for outcome in report["dids"] for problem in outcome["problems"]}
    return codes - {"skipped"} == {"lost"}


@contextmanager
def history(server: Server, template: str, directory: Path, select: str, seed: int) -> Iterator[ImportHistory]:
    """Yields a history on new databases. Its events are printed at the end."""
    with ExitStack() as stack:
        urls = [stack.enter_context(server.database(template=template)) for _ in range(3)]
        federation = Federation(directory, directory)
        source = stack.enter_context(closing(PostgresInstance(urls[0], "belle2")))
        home = stack.enter_context(closing(places(federation, urls[1], "atlas", (), 1)[0]))
        peer = stack.enter_context(closing(places(federation, urls[2], "cms", (), 1)[0]))
        for one in (home, peer):
            one.move_disk()
        _furnish(source)
        proxy = stack.enter_context(FlakyProxy(stack.enter_context(SourceServer().listening(source))).running())
        made = ImportHistory(source, home, peer, proxy, select, seed)
        stack.callback(lambda: print(*made.events, dict(made.counts), f"{made.oracle.lost} claims lost", sep="\n"))
        try:
            yield made
        except Exception as error:
            made.events.append(f"failed: {error!r}")
            raise


def _furnish(source: Instance) -> None:
    source.add_scope(SCOPE)
    reader, email = InternalAccount("reader"), "reader@example.org"
    with source.session() as session:
        add_account(reader, AccountType.USER, email, session=session)
        add_account_identity("reader", IdentityType.USERPASS, reader, email, password="secret", session=session)
        for name in OPEN_RSES:
            its = protocol("root", "xrootd", f"//eos/{name}/", 1)
            rse.add_protocol(rse.add_rse(name, session=session), its, session=session)
