"""Plays histories: a source changes, `nsync import rucio` reads it through a flaky proxy and is
stopped now and then, and a peer is judged after each step of its node.

A seed fixes what happens between the rounds. Which request meets which mishap also depends on the
threads of the import, so a history that fails prints all its events.
"""

from __future__ import annotations

import json
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import IO, NamedTuple, Optional

from rucio.common.types import InternalAccount
from rucio.core import rse
from rucio.core.account import add_account
from rucio.core.identity import add_account_identity
from rucio.db.sqla.constants import AccountType, IdentityType

from nsync.store import migrations
from nsync.testbed.fork_server import WarmProcess
from tests.support import released
from tests.support.bridge.remote import SourceServer, protocol
from tests.support.databases.instances import Instance, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.importing.curator import OPEN_RSES, SCOPE, SourceCurator
from tests.support.importing.flaky_proxy import MISHAPS, FlakyProxy, Mishap
from tests.support.importing.oracle import PeerOracle, Seen, has_files, seen_at
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation, nsync
from tests.support.programs.postgres import Server
from tests.support.waiting import wait_until

STREAMS = ("/bulkmeta", "/bulkfiles", "/replicas/list", "/dids", "/search", "/history", "/rses/")
DOCUMENTS = ("/status", "/meta", "/protocols", "/attr/", "/userpass")
FAILPOINTS = ("import-dids", "import-attached", "import-detached", "import-written", "import-written:2")
KILLED, INTERRUPTED, ROUND_S_MAX = -9, 130, 240

_SELECTIONS = {
    "open-data": [],
    "scope": ["--select", "scope", "--scope", SCOPE, "--publish"],
    "rse": ["--select", "rse", "--publish"],
    "no-states": ["--select", "scope", "--scope", SCOPE, "--publish", "--no-states"],
}

_SET_REVISION = "UPDATE nsync_alembic_version SET version_num = :revision"
_PROGRAM = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job would ignore it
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
    interrupted_at: int = 0
    is_strict: bool = False
    """Tells whether each removal waits for an approval."""
    has_second: bool = False
    """Tells whether a second import runs at the same time."""


def random_weather(rng: Random, requests: int) -> Weather:
    """Returns the weather of a round that takes about so many requests."""

    def sometimes(chance: float) -> int:
        return rng.randint(1, requests) if rng.random() < chance else 0

    quiet = Mishap(rng.choice(["short-at-line", "short-at-line", "empty"]), rng.random())
    loud = Mishap(rng.choice([one for one in MISHAPS if one != "silent"]), rng.random())
    spell = rng.choice([None, (rng.choice(STREAMS), quiet), (rng.choice(STREAMS + DOCUMENTS), loud)])
    failpoint = rng.choice(FAILPOINTS) if sometimes(0.15) else ""
    operated = Weather(is_strict=rng.random() < 0.4, has_second=rng.random() < 0.3)
    if rng.random() < 0.4:  # only a round without mishaps can be judged strictly
        return operated._replace(interrupted_at=2 * sometimes(0.3))
    mishaps = (rng.choice([0, 0.05, 0.15]), spell, sometimes(0.15), sometimes(0.5), sometimes(0.2), failpoint)
    return Weather(*mishaps, is_strict=operated.is_strict, has_second=operated.has_second)


class _Import(NamedTuple):
    """Holds one command that imports the source, and the oracle of the scope that it fills."""

    name: str
    scope: str
    select: str
    oracle: PeerOracle

    def options(self) -> list[str]:
        chosen = ["--name", self.name, "--rse", "|".join(OPEN_RSES), *_SELECTIONS[self.select]]
        if self.scope == SCOPE:
            return chosen
        return [*chosen, f"--rename={SCOPE}={self.scope}", *(f"--rename={rse}={rse}2" for rse in OPEN_RSES)]


class ImportHistory:
    """Holds a source, the instance that imports it, and a peer. A second import gives the same data
    another scope. It asks for no states, so that the two do not compete for DOIs."""

    def __init__(
        self, source: Instance, home: PostgresSite, peer: Instance, proxy: FlakyProxy, select: str, seed: int
    ) -> None:
        self._home, self._peer, self._proxy = home, peer, proxy
        self.rng, self._luck = Random(seed), Random(seed)
        self.oracle = PeerOracle(select)
        self._imports = [
            _Import("first", SCOPE, select, self.oracle),
            _Import("second", "atlas.second", "no-states", PeerOracle("no-states")),
        ]
        self.curator = SourceCurator(source, self.rng, select, self._changed)
        self.planted = ""
        """Holds Python that runs before the command."""
        self.events: list[str] = []
        self.counts: Counter[str] = Counter()
        self._requests = 0

    def play(self, rounds: int) -> None:
        """Plays rounds in random weather. Then the weather is fair, and the peer must be equal."""
        for state in ("PUBLIC", None, "PUBLIC" if self._imports[0].select == "open-data" else None):
            self.curator.publish(state)
        self.round(Weather(share=0.1))
        self.curator.collect("PUBLIC")
        for _ in range(rounds):
            for _ in range(self.rng.randint(2, 5)):
                self.curator.step()
            self.round(random_weather(self.rng, 35))
        self.curator.close_all()
        # One round ends a pass that was stopped, and one waits for an approval. A DOI that has
        # changed hands can take another one.
        assert any(self.round(Weather(has_second=True)) for _ in range(4)), "the import does not come to an end"
        if self.curator.lift_suspensions():
            assert any(self.round(Weather()) for _ in range(2))

    def round(self, weather: Weather) -> bool:
        """Runs the command once, or both at once. Tells whether the peer was found equal to the
        source."""
        self.events.append(f"round in {weather}")
        imports = self._imports if weather.has_second else self._imports[:1]
        for each in imports:
            each.oracle.round_begins()
        before, self._requests = self.oracle.source, 0
        endings = self._run(imports, weather)
        for each, (code, report) in zip(imports, endings):
            self.events.append(f"  {each.name}, code {code}: {report}")
            self.counts[f"code {code}"] += 1
        with self._proxy.turn:
            self._look()
        is_still = before is self.oracle.source
        verdicts = [is_still and self._judge(each, weather, *ending) for each, ending in zip(imports, endings)]
        return all(verdicts)

    def round_of(self, commit: str) -> None:
        """Runs the command of a release with tables 0018, which is not judged. The peer takes the
        result. Call `upgrade` after the last of these rounds."""
        arguments = ["import", "rucio", self._proxy.url, "--user", "reader", *self._imports[0].options()]
        environment = {**self._home.environment(), "NSYNC_PASSWORD": "secret"}
        ((revision,),) = self._home.query("SELECT version_num FROM nsync_alembic_version")
        self._home.edit(_SET_REVISION, revision="0018")
        released.python(commit, _PROGRAM.format(planted=""), *arguments, environment=environment)
        self._home.edit(_SET_REVISION, revision=revision)
        settle([self._home, self._peer])
        self.oracle.peer = seen_at(self._peer, SCOPE)

    def upgrade(self) -> None:
        """Migrates what `round_of` has stored."""
        self._home.edit("DROP TABLE nsync_redacted")
        self._home.edit("ALTER TABLE nsync_unwritten DROP COLUMN is_postponed")
        self._home.edit("ALTER TABLE nsync_conflict DROP COLUMN loser_id")
        self._home.edit(_SET_REVISION, revision="0018")
        migrations.upgrade(self._home.engine)

    def ops(self) -> int:
        """Counts the ops that the importing instance has."""
        return int(self._home.query("SELECT count(*) FROM nsync_op")[0][0])

    def _judge(self, ended: _Import, weather: Weather, code: int, printed: str) -> bool:
        """Judges a round in which the source has not changed. Tells whether the peer is equal."""
        if code not in (0, 3, 4):
            return False
        report, source = json.loads(printed), ended.oracle.source
        if code == 3 and report["failed"]:
            return False
        if not report["failed"]:
            ended.oracle.require_corrected()
            self.counts["corrected"] += len(report["corrected"])
        if report["needs_consent"] and not weather.is_strict:
            assert nsync(self._home, "import", "source", "approve", ended.name, "--yes").returncode == 0
        # Nothing proves that the list of a scope is whole, or that a container has no empty child.
        is_proven = ended.select == "open-data" and all(has_files(source, name) for name in source)
        is_fair = weather == Weather(has_second=weather.has_second)
        is_done = (code == 0 or _tells_only_of_lost_files(report)) and not report["read_before"]
        if not (is_done and (is_proven or is_fair)) or any(one.is_open for one in source.values()):
            return False
        ended.oracle.require_equal(
            [one["did"].partition(":")[2] for one in report["dids"] if one["result"] == "skipped"]
        )
        return True

    def _run(self, imports: Sequence[_Import], weather: Weather) -> list[tuple[int, str]]:
        """Returns the exit code and the output of each import. Only the first one is stopped."""
        options = ["--user", "reader", "--max-removals", "0" if weather.is_strict else "100", "--json"]
        options += ["--timeout", "1"] * bool(weather.silent_at)
        program = [sys.executable, "-c", _PROGRAM.format(planted=self.planted), "import", "rucio", self._proxy.url]
        errors: list[Exception] = []
        processes, outputs = [], []

        def decide(path: str) -> Optional[Mishap]:
            try:
                return self._decide(weather, processes[0], path)
            except Exception as error:  # this is a thread of the proxy
                errors.append(error)
                return None

        with ExitStack() as stack:
            with self._proxy.turn:
                for each, failpoint in zip(imports, (weather.failpoint, "")):
                    environment = {**self._home.environment(failpoint), "NSYNC_PASSWORD": "secret"}
                    outputs.append([stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2)])
                    processes.append(WarmProcess([*program, *options, *each.options()], environment, *outputs[-1]))
                    stack.callback(processes[-1].kill)
                self._proxy.decide = decide
            # `wait` would keep the proxy from killing one.
            wait_until(lambda: None not in [one.poll() for one in processes], lambda: "the import's end", ROUND_S_MAX)
            with self._proxy.turn:
                self._proxy.decide = lambda _: None
            endings = [(process.wait(), *map(_text, files)) for process, files in zip(processes, outputs)]
        if errors:
            raise errors[0]
        stopped = [KILLED] * bool(weather.killed_at or weather.failpoint) + [INTERRUPTED] * bool(weather.interrupted_at)
        for code, _, said in endings:
            assert "Traceback" not in said, f"code {code}: {said}"
            assert code in (0, 1, 3, 4, 5, *stopped), f"code {code}: {said}"
        return [(code, " ".join(printed.split()) or said) for code, printed, said in endings]

    def _decide(self, weather: Weather, process: WarmProcess, path: str) -> Optional[Mishap]:
        self._requests += 1
        if self._requests == weather.changed_at:
            self.curator.step()
        if self._requests == weather.killed_at:
            process.kill()
        if self._requests == weather.interrupted_at:
            process.send_signal(signal.SIGINT)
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
        for each in self._imports:
            each.oracle.source_is(seen, self.curator.lost_files)

    def _look(self) -> None:
        """Lets the peer take what was imported, and judges it after each step of its node."""
        self._home.work()
        assert not self._peer.fetch(self._home)
        while True:
            self._peer.now_ms = max(self._peer.now_ms + 1000, self._home.now_ms)
            if self._peer.bridge.work(self._peer.now_ms).idle:
                return
            self.counts["looks"] += 1
            for each in self._imports:
                each.oracle.peer_is(seen_at(self._peer, each.scope))


def _text(file: IO[str]) -> str:
    file.seek(0)
    return file.read()


def _tells_only_of_lost_files(report):
    codes = {problem["code"] for outcome in report["dids"] for problem in outcome["problems"]}
    if report["without_replica"] and not (report["hidden"] or report["needs_consent"]):
        codes.add("lost")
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
