"""Measures how a peer takes data back, and receives them, while a user holds one of its rows.

On a testbed of two members, the home changes the record whose row is held, and suspends another one
in its next changeset. The time runs from that commit to a 404 on Rucio's public route, and is the
median of three rounds.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import requests

from benchmarks.real_size import shape
from benchmarks.real_size.pair import Pair, pair
from benchmarks.results import Goal, Row, number

NAMES = ("locks_hidden_later_s", "locks_parked_mib")
GOALS = {"locks_hidden_later_s": Goal(most=10), "locks_parked_mib": Goal(most=512)}

SCOPE, HELD, LARGE = shape.SCOPES["atlas"], "held", "large"
ROUNDS, ENTRIES_PER_FILE, WAIT_S_MAX = 3, 100, 3600
_IS_PARKED = "SELECT EXISTS (SELECT FROM nsync_parked)"


def measure(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.site import lent_rse

    files = entries // ENTRIES_PER_FILE
    mistakes = [f"mistake{index}" for index in range(2 * ROUNDS)]
    with pair(directory) as both:
        home, user = both.layout.instance("atlas"), both.users["atlas"]
        stock.rucio(home, "scope", "add", SCOPE, "--account", "root")
        shape.add_datasets(user, SCOPE, {**dict.fromkeys([*mistakes, HELD], 5), LARGE: files}, lent_rse(home))
        user.execute("ANALYZE dids, contents, replicas")
        shape.publish(user, SCOPE, [*mistakes, HELD])
        both.settle()

        idle, behind = [], []
        for _ in range(ROUNDS):
            idle.append(_until_hidden_s(both, mistakes.pop()))
            with _held_row(both):
                behind.append(_until_hidden_s(both, mistakes.pop()))
            _wait_s(lambda: not both.value("cms", _IS_PARKED))
            time.sleep(10)  # so that the node waits for the next lock again
        ours, rival = statistics.median(behind), statistics.median(idle)
        what = f"s later a peer hides a record behind a held row: {number(ours)} s, and {number(rival)} s when idle"
        yield Row("locks_hidden_later_s", ours - rival, what, {"ours": ours, "rival": rival})

        with _held_row(both):
            with user.transaction():
                shape.change_title(user, SCOPE, HELD)
                shape.publish(user, SCOPE, [LARGE])
            parked_s = _wait_s(lambda: both.value("cms", _IS_PARKED))
        written_s = _wait_s(lambda: not both.value("cms", _IS_PARKED))
        assert both.value("cms", f"SELECT count(*) FROM contents WHERE name = '{LARGE}'") == files
        what = f"MiB at most for a node, while {files:,} files are parked for a lock ({parked_s:.0f} s) and written ({written_s:.0f} s)"
        yield Row("locks_parked_mib", both.peak_mib(), what, {"units": files, "wall_s": parked_s})


@contextmanager
def _held_row(both: Pair) -> Iterator[None]:
    with psycopg.connect(both.layout.instance("cms").database_url.replace("+psycopg", "")) as holder:
        assert holder.execute("UPDATE dids SET accessed_at = now() WHERE name = %s", (HELD,)).rowcount
        yield


def _until_hidden_s(both: Pair, name: str) -> float:
    """Changes the record HELD, and suspends another one in the next changeset."""
    user, url = both.users["atlas"], f"{both.layout.instance('cms').server_url}/opendata/public/dids/{SCOPE}/{name}"
    assert requests.get(url, timeout=60).status_code == 200
    shape.change_title(user, SCOPE, HELD)
    _wait_s(lambda: not both.value("atlas", "SELECT EXISTS (SELECT FROM nsync_outbox)"))
    user.execute("UPDATE dids_opendata SET state = 'S' WHERE name = %s", (name,))
    return _wait_s(lambda: requests.get(url, timeout=60).status_code == 404)


def _wait_s(has_happened: Callable[[], bool]) -> float:
    began_s = time.monotonic()
    while not has_happened():
        assert time.monotonic() - began_s < WAIT_S_MAX, "the nodes have stalled"
        time.sleep(0.05)
    return time.monotonic() - began_s
