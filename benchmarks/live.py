"""Measures real nodes on PostgreSQL: how soon a change is visible, what an idle node asks of its
database, and whether eight members that write steadily leave a node behind.

All nodes are `nsync serve` with its default options, on the loopback address and without TLS. They
share one durable server. Users write by SQL, so no Rucio server runs.

For the latency, nsync and logical replication take turns. The node polls more often only for a
second after a change, so a turn can wait 150 ms for the poll. Statements are counted in the
server's log. All scopes are shared. Of 20 small changes, one is a public dataset, and each other
one a file in an open dataset. The lag is the age of the oldest commit that some node does not show.
"""

from __future__ import annotations

import random
import re
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional

from benchmarks import clocks, instances
from benchmarks.life import logical, rows
from benchmarks.life.rows import Connection
from benchmarks.results import Goal, Row, say

NAMES = (
    "commit_to_visible_ms",
    "commit_to_visible_vs_released",
    "idle_statements_per_s",
    "eight_members_lag_s",
    "eight_members_lag_after_s",
)
GOALS = {"idle_statements_per_s": Goal(most=15)}

EIGHT = ("atlas", "cms", "belle2", "dune", "ska", "ligo", "icecube", "juno")
RSE, FILES, CHANGES_PER_S = "DISK", 5, 20
PUBLIC_EACH = 20
"""Says that of so many small changes one is a public dataset of one file. The others add a file to
an open dataset."""
WARM_TURNS = 2
"""Counts the first turns, which are left out: in them the nodes compile their SQL."""
PAUSE_S = (0.3, 0.5)
"""Lies after each turn. It is random, so that no turn keeps step with a poll."""
SETTLE_S, ARRIVAL_S_MAX = 15, 240
IS_PUBLIC = "SELECT EXISTS (SELECT FROM dids_opendata WHERE scope = %s AND name = %s AND state = 'P')"


class Size(NamedTuple):
    """Says how much is measured."""

    turns: int
    idle_s: int
    """Is 60 in a whole run, in which each job of an idle node comes once or more."""
    writing_s: int
    """Is long enough to show whether the lag levels off."""


FULL, QUICK = Size(20, 60, 400), Size(10, 30, 15)


class Member(NamedTuple):
    """Holds the scope of a member, and a connection to its database."""

    scope: str
    connection: Connection
    pid: int = 0
    """Holds the process of its node."""


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Measures the same for any number of `entries`. If there are few, it takes less time."""
    size = FULL if entries > 100_000 else QUICK
    with server_with_rucio() as (server, template):
        yield from _latency(server, template, directory, size)
        with federation_of(
            server, template, directory / "eight", EIGHT, FILES + CHANGES_PER_S * size.writing_s
        ) as eight:
            yield _idle(server, eight, size.idle_s)
            yield from _lag(server, eight, size.writing_s)


# ---- the nodes


@contextmanager
def server_with_rucio() -> Iterator[tuple[Any, str]]:
    """Yields a server with room for eight nodes, and the name of a Rucio database to copy."""
    instances.home()
    from tests.support.databases.rucio_postgres import build
    from tests.support.programs.postgres import serve

    with serve(durable=True, settings={"max_connections": "150"}) as server:
        server.execute("CREATE DATABASE rucio")
        build(server.url("rucio"), instances.home())
        yield server, "rucio"


@contextmanager
def federation_of(
    server: Any, template: str, directory: Path, names: Sequence[str], files: int, commit: Optional[str] = None
) -> Iterator[list[Member]]:
    """Runs a node of `commit`, or of the present code, for each of `names`. Each member shares the
    scope of its name, and has `files` files to write."""
    from tests.support.nodes import Federation
    from tests.support.released import ReleaseSite

    class Site(ReleaseSite):
        schema = ""

    directory.mkdir()
    federation, connections = Federation(Path(), directory, names), []
    with ExitStack() as opened:
        sites = []
        for name in names:
            site = Site(federation, opened.enter_context(server.database(template)), name, commit)
            opened.callback(site.close)
            del site.options["gossip_interval"]
            site.options["shared_scopes"] = name
            sites.append(site)
            connections.append(opened.enter_context(closing(rows.connect(site.database))))
            rows.stage(connections[-1], files)
        nodes = [site.start() for site in sites]
        for node in nodes:
            opened.callback(node.kill)
        for node in nodes:
            node.wait_for_ping()
        members = [Member(*one) for one in zip(names, connections, (node.pid for node in nodes))]
        for one in members:
            wait(one.connection, f"SELECT count(*) >= {len(names)} FROM scopes WHERE scope = ANY(%s)", list(names))
        yield members


def wait(connection: Connection, condition: str, *values: object) -> float:
    """Returns after how many seconds the condition holds. It errs by 2 % or half a millisecond."""
    began = time.perf_counter()
    while connection.execute(condition.encode(), values).fetchall() != [(True,)]:
        waited_s = time.perf_counter() - began
        assert waited_s < ARRIVAL_S_MAX, f"not within {ARRIVAL_S_MAX} s: {condition}, {values}"
        time.sleep(max(0.0005, waited_s / 50))
    return time.perf_counter() - began


def publish(source: Member, targets: Sequence[Member], turn: int) -> float:
    """Returns the seconds from the COMMIT of a public dataset until all `targets` show it."""
    name = f"record.{turn}"
    source.connection.execute(rows.dataset(source.scope, name, RSE, range(FILES * turn, FILES * (turn + 1))).encode())
    return sum(wait(one.connection, IS_PUBLIC, source.scope, name) for one in targets)


# ---- COMMIT to visible


def _latency(server: Any, template: str, directory: Path, size: Size) -> Iterator[Row]:
    """Lets the present code, the release and logical replication take turns."""
    from tests.support.released import LAST_RELEASE

    files, rng = FILES * (WARM_TURNS + size.turns), random.Random(1)
    with ExitStack() as opened:
        pairs = [
            opened.enter_context(federation_of(server, template, directory / name, EIGHT[:2], files, commit))
            for name, commit in (("present", None), ("released", LAST_RELEASE))
        ]
        pairs.append(opened.enter_context(_replicated(server, pairs[0][0])))
        spent: list[list[float]] = [[] for _ in pairs]
        for turn in range(WARM_TURNS + size.turns):
            for (source, target), its in zip(pairs, spent):
                its.append(publish(source, [target], turn) * 1000)
                time.sleep(rng.uniform(*PAUSE_S))
    ours, released, rival = (statistics.median(its[WARM_TURNS:]) for its in spent)
    slowest = max(spent[0][WARM_TURNS:])
    extremes = f"{min(spent[0][WARM_TURNS:]):.0f} to {slowest:.0f} in {size.turns} turns"
    what = f"ms from the COMMIT of a public dataset of {FILES} files until a peer shows it, median; {extremes}"
    yield Row(NAMES[0], ours, f"{what}; logical replication {rival:.2g} ms", {"rival": rival, "slowest": slowest})
    yield Row(NAMES[1], ours / released, f"of the {released:.0f} ms of the last release")


@contextmanager
def _replicated(server: Any, like: Member) -> Iterator[list[Member]]:
    """Yields two copies of a member's database. The second follows the first by logical
    replication."""
    from tests.support.programs.postgres import serve

    with ExitStack() as opened:
        pair = []
        for level in ("logical", "replica"):
            own = opened.enter_context(serve(durable=True, settings={"wal_level": level}))
            url = logical.copy_database(server.plan.directory, like.connection.info.dbname, own)
            pair.append(Member(like.scope, opened.enter_context(closing(rows.connect(url)))))
        logical.Publication(pair[0].connection).subscribe(pair[1].connection, "live")
        yield pair


# ---- an idle node


def _idle(server: Any, members: Sequence[Member], seconds: int) -> Row:
    """Counts the statements in the server's log, after each member has published a dataset."""
    for one in members:
        publish(one, members, 0)
    time.sleep(SETTLE_S)
    log = Path(server.plan.directory, "log")
    _log_statements(members[0].connection, "all")
    before, began = log.stat().st_size, time.monotonic()
    time.sleep(seconds)
    text, took_s = log.read_bytes()[before:], time.monotonic() - began
    _log_statements(members[0].connection, "none")
    sent = re.findall(rb"LOG:  (?:statement|execute [^:]*): (.*(?:\n\t.*)*)", text)
    count = sum(one.count(b"; ") + 1 for one in sent)  # several can travel together
    what = f"SQL statements a second of an idle node with {len(members) - 1} peers, with BEGIN, SET and COMMIT"
    return Row(NAMES[2], count / took_s / len(members), f"{what}; mean of {seconds} s")


def _log_statements(connection: Connection, which: str) -> None:
    connection.execute(f"ALTER SYSTEM SET log_statement = '{which}'".encode())
    connection.execute("SELECT pg_reload_conf()")


# ---- eight members that write

_NEWEST = "SELECT s, (SELECT max(child_name) FROM contents WHERE child_scope = s) FROM unnest(%s::text[]) s"
"""Asks for the newest file of each scope by an index, so that looking costs the same all the
time."""
SHOWN = "SELECT count(*) FROM contents WHERE name LIKE 'steady%'"


def _lag(server: Any, members: Sequence[Member], seconds: int) -> Iterator[Row]:
    """Lets each member commit small changes. The lag is the age of the oldest commit
    that some node does not show."""
    commits: dict[str, list[float]] = {one.scope: [] for one in members}
    changesets, lags, stop = _changesets(members[0]), [], threading.Event()
    cpu_s = _cpu_s(server, members)
    with ThreadPoolExecutor(len(members)) as users:
        writing = [users.submit(_write, one, seconds, commits[one.scope], stop) for one in members]
        try:
            while not all(one.done() for one in writing):
                time.sleep(1)
                lags.append(oldest_unshown_s(members, commits))
        finally:
            stop.set()
    for one in writing:
        one.result()
    ended, rate = max(its[-1] for its in commits.values()), sum(map(len, commits.values())) / len(members) / seconds
    while oldest_unshown_s(members, commits):
        assert time.monotonic() - ended < ARRIVAL_S_MAX, "a node does not catch up"
        time.sleep(0.2)
    after_s, made = time.monotonic() - ended, _changesets(members[0]) - changesets
    share = (_cpu_s(server, members) - cpu_s) / len(members) / (seconds + after_s)
    for one in members:
        assert one.connection.execute(SHOWN).fetchall() == [(sum(map(len, commits.values())),)], "a file is missing"
    say(f"lag in each second: {' '.join(f'{one:.1f}' for one in lags)}")
    quarters = [statistics.median(lags[len(lags) * at // 4 : len(lags) * (at + 1) // 4]) for at in range(4)]
    what = f"s, the longest lag of a node while {len(members)} members each commit {rate:.0f} small changes a second"
    medians = ", ".join(f"{one:.1f}" for one in quarters)
    yield Row(NAMES[3], max(lags), f"{what} for {seconds} s; the median of each quarter: {medians} s", {"rate": rate})
    what = (
        f"s after the last commit until all show all; {sum(map(len, commits.values()))} commits made {made} changesets"
    )
    yield Row(NAMES[4], after_s, f"{what}; a node with its database and users took {share:.0%} of a core")


def _write(member: Member, seconds: int, commits: list[float], stop: threading.Event) -> None:
    info, began = member.connection.info, time.monotonic()
    with closing(rows.connect(f"postgresql://postgres@/{info.dbname}?host={info.host}")) as connection:
        for number in range(CHANGES_PER_S * seconds):
            if stop.wait(began + number / CHANGES_PER_S - time.monotonic()) or time.monotonic() > began + seconds:
                return
            connection.execute(small_change(member.scope, number))
            commits.append(time.monotonic())


def small_change(scope: str, number: int) -> bytes:
    """Returns the SQL of a member's change with this number. Each adds one file."""
    numbers = range(FILES + number, FILES + number + 1)
    if number % PUBLIC_EACH == PUBLIC_EACH - 1:
        return rows.dataset(scope, f"steady.{number}", RSE, numbers).encode()
    if number:
        return rows.files(scope, "steady", RSE, numbers).encode()
    return rows.dataset(scope, "steady", RSE, numbers, closed=False, public=False).encode()


def oldest_unshown_s(members: Sequence[Member], commits: dict[str, list[float]]) -> float:
    """Returns the age of the oldest commit that some node does not show, or 0."""
    lag_s = 0.0
    for one in members:
        now_s = time.monotonic()
        for scope, newest in one.connection.execute(_NEWEST, [list(commits)]).fetchall():
            shown = rows.file_number(newest) + 1 - FILES
            lag_s = max([lag_s, *(now_s - at for at in commits[scope][shown : shown + 1])])
    return lag_s


def _cpu_s(server: Any, members: Sequence[Member]) -> float:
    return clocks.server_cpu_s(server.plan.directory) + sum(clocks.process_cpu_s(one.pid) for one in members)


def _changesets(member: Member) -> int:
    return int(member.connection.execute("SELECT count(*) FROM nsync_segment WHERE commits").fetchall()[0][0])
