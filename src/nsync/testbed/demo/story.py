"""Runs the demonstration: independent Rucio instances publish open data, and each shows and serves
the data of all.

It has one chapter for each thing that nsync is for. Stock clients and the command `nsync` do the
work, and each result is checked in the instances' own databases, or on the disk.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import time
from collections.abc import Iterable
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from sqlalchemy import Engine, create_engine, func, select, text

from nsync.common import exit_codes
from nsync.producer.profiles import Release, profile_of
from nsync.producer.release import Made, ReleaseOrder, make, prepare
from nsync.store.schema import conflict
from nsync.testbed import control, stock
from nsync.testbed.demo.preservation import Preservation
from nsync.testbed.demo.waiting import PUBLIC, DemoFailed, ReleaseWatch, agree, open_files, rows_of, wait
from nsync.testbed.instance import producer_site
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.process import die_with
from nsync.testbed.site import lent_rse
from nsync.testbed.supervisor import Say

CHAPTERS = (
    "Instances",
    "Generated data",
    "Synchronisation",
    "Authorisation",
    "Query",
    "Upload and download",
    "Readers",
    "Copies",
    "Taking data back",
)

EVENTS_A_FILE = 1000

MASSES_GEV = range(66, 118, 4)
BAR_CHARACTERS = 60

_COUNTS = text(
    "WITH open AS (SELECT scope FROM dids_opendata) SELECT"
    " (SELECT count(*) FROM dids WHERE scope IN (SELECT scope FROM open) AND did_type = 'D'),"
    " (SELECT count(*) FROM dids WHERE scope IN (SELECT scope FROM open) AND did_type = 'F'),"
    " (SELECT count(*) FROM replicas WHERE scope IN (SELECT scope FROM open) AND state = 'A')"
)
"""Counts datasets, files and available replicas in the scopes that hold open data."""

TITLE_WORD = "double"
"""A word that only the titles of the second instance have."""

_STREAM = """
import json, sys, uproot
from nsync.client import Reader

with Reader() as reader:
    url = "nsync://{scope}:{name}".format(**next(reader.files(sys.argv[1])))
with uproot.open(url) as file:
    print(json.dumps([url, len(file["Events"]["Muon_pt"].array())]))
"""
"""The reader's analysis. It reads one branch of the first file of a DOI."""

SCOPE = "atlas.common"
TOGETHER = f"{SCOPE}:together"
SHARE = f"atlas={SCOPE}"
"""The scope that the testbed must share, in the form of 'nsync testbed up --share'."""


@dataclass(frozen=True)
class InstanceResult:
    """Holds what one instance has in the end, and how long its releases took to be complete
    everywhere."""

    instance: str
    datasets: int
    files: int
    replicas: int
    conflicts: int
    visible_s: float
    """The time from PUBLIC in its own database until the release is complete at the last
    peer. This is the slowest release, without the time of the partition."""


@dataclass(frozen=True)
class Report:
    rows: tuple[InstanceResult, ...]
    downloaded_files: int
    """How many files of other instances were downloaded with the correct SHA-256."""
    healed_s: float
    """The time from the end of the partition until the rows are equal everywhere."""
    streamed_events: int
    """How many events the reader has read. Their home was down, unless it is a container."""
    repaired_files: int
    """How many files were lost at their home, and came back from the mirror."""
    repaired_s: float
    """The time from the end of `nsync verify` until they were right again."""


def run(layout: Layout, file_count: int, say: Say) -> Report:
    """Runs the demonstration on a running testbed of two or more instances with daemons. Raises
    DemoFailed, CommandFailed, and what the client of Rucio raises."""
    with ExitStack() as opened:
        engines = {i.name: create_engine(i.database_url) for i in layout.instances}
        for engine in engines.values():
            opened.callback(engine.dispose)
        pool = opened.enter_context(ProcessPoolExecutor(1, get_context("spawn"), _follow, (os.getpid(),)))
        opened.callback(pool.shutdown, cancel_futures=True)
        return _Demonstration(layout, engines, pool, file_count, say).run()


def _follow(parent: int) -> None:
    """Lets the producer's process end with the demonstration, which alone handles Ctrl-C."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with(parent)


class _Demonstration:
    def __init__(
        self, layout: Layout, engines: dict[str, Engine], producer: Executor, file_count: int, say: Say
    ) -> None:
        self._layout = layout
        self._instances = layout.instances
        self._engines = engines
        self._producer = producer
        self._file_count = file_count
        self._print = say
        self._visible_s = dict.fromkeys(engines, 0.0)

    def run(self) -> Report:
        """Plays the chapters. Each works on the data of those before it."""
        self._begin("Instances")
        self._introduce()

        self._begin("Generated data")
        self._say(f"each instance publishes a record of {self._file_count} files, named as its experiment does")
        for ready in [self._producer.submit(prepare, producer_site(i), profile_of(i.name)) for i in self._instances]:
            ready.result()
        first = self._publish(1, [list(self._instances)])

        self._begin("Synchronisation")
        agree(self._engines, first)
        self._say("the shared rows are equal at all instances")
        second = self._diverge(first)
        healed_s = self._heal(first, second)
        self._say(f"healed: the shared rows are equal at all instances after {healed_s:.1f} s")

        self._begin("Authorisation")
        result = self._instances[1].home / "result.txt"
        result.write_text(f"a result of alice at {self._instances[1].name}\n")
        self._authorise(result)

        self._begin("Query")
        self._query(first[1:] + second)

        self._begin("Upload and download")
        self._work_together(result)
        downloaded = self._download_foreign(second)
        self._say(f"{downloaded} foreign files downloaded with the stock client; every SHA-256 is right")
        self._show_z_peak(second)

        self._begin("Readers")
        events = self._read_without_account(first[1])

        self._begin("Copies")
        home, mirror, *_ = self._instances
        recovery = Preservation(home, mirror, second[0], self._engines, self._say).run()

        self._begin("Taking data back")
        self._withdraw(first[0])
        agree(self._engines, first[1:] + second)
        self._say(f"{home.name} keeps it for its own users; all other records are still complete everywhere")
        return Report(tuple(self._count(i) for i in self._instances), downloaded, healed_s, events, *recovery)

    def _begin(self, chapter: str) -> None:
        self._print(f"\n{CHAPTERS.index(chapter) + 1}/{len(CHAPTERS)} {chapter}")

    def _say(self, line: str) -> None:
        self._print(f"  {line}".rstrip())

    def _introduce(self) -> None:
        database = "SQLite" if self._layout.db == "sqlite" else "PostgreSQL"
        self._say(f"each has its own Rucio server, daemons, storage, {database} database and nsync node")
        for instance in self._instances:
            self._say(f"{instance.name:7} {instance.server_url}  open data at {lent_rse(instance)}")

    def _publish(self, number: int, sides: list[list[RucioInstance]]) -> list[Release]:
        """Publishes one release at each instance, and waits until each is complete everywhere on
        its side of the network."""
        orders = {
            i.name: ReleaseOrder(producer_site(i), profile_of(i.name), 1, number, self._file_count, EVENTS_A_FILE)
            for i in self._instances
        }
        watches = [ReleaseWatch(i, orders[i.name].release, side, self._engines) for side in sides for i in side]
        futures = [self._producer.submit(make, order) for order in orders.values()]

        def missing() -> list[str]:
            _raise_failures(futures)
            return [watch.missing() for watch in watches if not watch.complete()]

        wait(missing)
        for watch in watches:
            self._visible_s[watch.origin] = max(self._visible_s[watch.origin], watch.seconds)
            self._say(f"{watch.origin}: {watch.release.did} is complete {watch.reach} after {watch.seconds:.1f} s")
        for future in futures:
            future.result()
        return [order.release for order in orders.values()]

    def _show_z_peak(self, releases: list[Release]) -> None:
        """Draws what a physicist finds in the files that the second instance made and the first one
        has downloaded: pairs of muons from Z bosons."""
        from nsync.producer.content import dimuon_masses

        here, (_, release, *_) = self._instances[0], releases
        masses = [mass for path in stock.downloaded(here, release) for mass in dimuon_masses(path)]
        counts = [len([mass for mass in masses if low <= mass < low + MASSES_GEV.step]) for low in MASSES_GEV]
        self._say(f"{here.name} opens {release.did}; the mass of its {len(masses)} pairs of muons, in GeV:")
        for low, count in zip(MASSES_GEV, counts):
            bar = "█" * round(BAR_CHARACTERS * count / max(counts))
            self._say(f"  {low:3}-{low + MASSES_GEV.step:<3} {bar} {count}")

    def _diverge(self, first: list[Release]) -> list[Release]:
        """Cuts one instance off, changes both sides, and checks that no change crosses the cut."""
        home, lone = self._instances[0], self._instances[1]
        control.cut(self._layout, [lone.name])
        self._say(f"{lone.name} is cut off; everybody publishes, and {home.name} suspends its first record")
        rest = [i for i in self._instances if i is not lone]
        stock.suspend(home, first[0])
        second = self._publish(2, [rest, [lone]])
        for origin, release in zip(self._instances, second):
            for instance in rest if origin is lone else [lone]:
                if self._files(instance, release, PUBLIC):
                    raise DemoFailed(f"{release.did} crossed the cut network to {instance.name}")
        if not self._files(lone, first[0], PUBLIC):
            raise DemoFailed(f"the suspension of {first[0].did} crossed the cut network to {lone.name}")
        self._say(f"{lone.name} has seen none of it, and nobody has seen its record")
        return second

    def _heal(self, first: list[Release], second: list[Release]) -> float:
        """Connects all instances again. Returns the seconds until all rows are equal, including the
        suspension."""
        started = time.monotonic()
        control.heal(self._layout)
        agree(self._engines, first[1:] + second, suspended=first[:1])
        return round(time.monotonic() - started, 3)

    def _authorise(self, file: Path) -> None:
        """Shows that alice, who has an account at the second instance only, may not write at the
        first one. Then its operator allows it."""
        host, home, *_ = self._instances
        stock.rucio(host, "scope", "add", SCOPE, "--account", "root")
        stock.rucio(host, "did", "add", "--type", "dataset", TOGETHER)
        self._say(f"alice has an account at {home.name} only, and tries to upload into {TOGETHER} of {host.name}")
        refusal = stock.shown(home, *self._upload(file), account="alice", code=exit_codes.FAILED)
        for line in refusal.splitlines():
            self._say(f"  {line}")
        grant = ("grant", "add", home.name, SCOPE, "write")
        quota = ("account", "limit", "set", f"guest-{home.name}", "--rse", lent_rse(host), "--bytes", "1000000")
        self._say(f"{host.name}$ nsync {shlex.join(grant)}")
        stock.nsync(host, None, *grant)
        self._say(f"{host.name}$ rucio {shlex.join(quota)}")
        stock.rucio(host, *quota)

    def _upload(self, file: Path) -> list[str]:
        host = self._instances[0]
        return ["upload", "--rse", lent_rse(host), "--instance", host.name, TOGETHER, str(file)]

    def _query(self, public: list[Release]) -> None:
        """Lets alice ask all instances with one command."""
        home = self._instances[1]
        asked = ("query", "*opendata-*", "--type", "container", "--instance", "all", "--json")
        self._say(f"alice@{home.name}$ nsync {shlex.join(asked)}")
        answer = json.loads(stock.nsync(home, "alice", *asked))
        records = {f"{did['scope']}:{did['name']}" for did in answer["dids"]}
        if missed := [release.did for release in public if release.did not in records]:
            raise DemoFailed(f"her query does not find {', '.join(missed)}")
        self._say(f"  {len(records)} records from {', '.join(answer['instances'])}")

    def _work_together(self, file: Path) -> None:
        """Lets alice upload her file. Somebody at the last instance downloads it."""
        host, home, last = self._instances[0], self._instances[1], self._instances[-1]
        stock.nsync(home, "alice", *self._upload(file))
        query = partial(stock.nsync, last, "root", "query", f"{SCOPE}:{file.name}", "--json")
        wait(lambda: [] if json.loads(query())["dids"] else [f"{last.name} does not see {SCOPE}:{file.name}"])
        stock.nsync(last, "root", "download", TOGETHER, "--dir", str(last.home / "downloaded"))
        if (last.home / "downloaded" / "together" / file.name).read_text() != file.read_text():
            raise DemoFailed(f"{last.name} has downloaded another {file.name} than alice has uploaded")
        self._say(f"now alice uploads {file.name} into {TOGETHER} of {host.name}, and {last.name} downloads it")

    def _read_without_account(self, release: Release) -> int:
        """Lets a reader who knows only the second instance find its record and read a file, after
        its Rucio server was killed. Returns how many events she has read.

        One container cannot kill another, so there the server keeps running."""
        home, directory = self._instances[1], self._layout.directory / "reader"
        directory.mkdir()
        read = partial(stock.reader, home, directory)
        public = json.loads(read("-m", "nsync", "query", "--json"))["dids"]
        self._say(f"a reader has no account and no rucio.cfg; {home.name} shows her {len(public)} public DIDs")
        word, field = TITLE_WORD, "title"
        if home.database is None:
            word, field = release.record, "name (Rucio on SQLite stores no titles)"
        with ExitStack() as outage:
            if not home.in_containers:
                control.kill(self._layout, home.name, "server")
                outage.callback(control.start, self._layout, home.name, "server")
                self._say(f"the Rucio server of {home.name} is killed; her client turns to another member")
            hits = json.loads(read("-m", "nsync", "query", "--text", word, "--json"))["dids"]
            titles = {f"{hit['scope']}:{hit['name']}": hit["title"] for hit in hits}
            if release.did not in titles:
                raise DemoFailed(f"the reader's search for {word!r} finds {sorted(titles)}, and not {release.did}")
            self._say(f"she finds {release.did} by {word!r} in its {field}: {titles[release.did] or release.doi}")
            url, events = json.loads(read("-c", _STREAM, release.doi))
        if events != EVENTS_A_FILE:
            raise DemoFailed(f"the reader has read {events} events of {url}, which has {EVENTS_A_FILE}")
        self._say(f'she reads the muons of {events} events with uproot.open("{url}")')
        return int(events)

    def _withdraw(self, release: Release) -> None:
        """Lets the first instance withdraw its suspended release, and waits until the Rucio of each
        other instance has deleted it. Their users could download it as long as it has rows."""
        home, *others = self._engines
        for other in others:
            rows = rows_of(self._engines[other], release)
            self._say(f"{release.did} is suspended, but {other} still has its {rows} DIDs and replicas")
        command = ("did", "withdraw", release.did, "--with-content", "--reason", "published too early")
        self._say(f"{home}$ nsync {shlex.join(command)}")
        for line in stock.shown(self._instances[0], *command).splitlines():
            self._say(f"  {line}")
        wait(lambda: [f"{other} keeps {release.did}" for other in others if rows_of(self._engines[other], release)])
        self._say(f"it is gone from the Rucio of {' and '.join(others)}: no DID and no replica is left")

    def _download_foreign(self, releases: list[Release]) -> int:
        """Downloads at every instance the release of the next one. Returns the number of files."""

        def check(index: int) -> int:
            here, next_ = self._instances[index], (index + 1) % len(self._instances)
            release, expected = releases[next_], stock.stored(self._instances[next_], releases[next_])
            stock.download(here, release)
            digests = stock.digests(stock.downloaded(here, release))
            if digests != expected:
                wrong = sorted(name for name in expected if digests.get(name) != expected[name])
                raise DemoFailed(f"{here.name}: of {release.did} these files are missing or differ: {', '.join(wrong)}")
            return len(digests)

        with ThreadPoolExecutor(len(self._instances)) as pool:
            return sum(pool.map(check, range(len(self._instances))))

    def _files(self, instance: RucioInstance, release: Release, state: str) -> int:
        return open_files(self._engines[instance.name], release, state)

    def _count(self, instance: RucioInstance) -> InstanceResult:
        with self._engines[instance.name].connect() as connection:
            datasets, files, replicas = connection.execute(_COUNTS).one()
            conflicts = connection.execute(select(func.count()).select_from(conflict)).scalar_one()
        return InstanceResult(instance.name, datasets, files, replicas, conflicts, self._visible_s[instance.name])


def _raise_failures(futures: Iterable[Future[Made]]) -> None:
    """Raises the error of a failed publication, without waiting for the others."""
    for future in futures:
        if future.done():
            future.result()
