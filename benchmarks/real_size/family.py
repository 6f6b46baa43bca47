"""Loads the shape, and measures events in it, each against a small one of the same run.

Two real nodes share one PostgreSQL with 64 MB of buffers. The rows are made up (`shape`). An event
is the CPU of nodes, commands and PostgreSQL until all is compared and counted, less that of idle
nodes; small ones are the median of three. A request is the fastest of six, without the page cache.
"""

from __future__ import annotations

import http.client
import json
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from benchmarks.real_size import shape
from benchmarks.real_size.pair import Pair, pair
from benchmarks.real_size.shape import CHANGED, LARGEST, PRIVATE_RSE, SCOPES, SECOND_RSE, TINY, TOP, Shape
from benchmarks.results import Goal, Row, say, timed

_GOALS = {
    "load_minutes": None,
    "disk_bytes": None,
    "unit_ms": None,
    **dict.fromkeys(("replica_largest", "replica_container", "title_largest", "title_container"), Goal(most=3)),
    "mirror": Goal(most=60),
    "private_downtime": Goal(most=2),
    "shared_downtime": Goal(most=10),
    **dict.fromkeys(("page_largest", "citation", "page_container"), Goal(most=2)),
    "listing_growth": Goal(most=1.5),
    "students": Goal(least=95),
    "json": Goal(most=3),
    "withdraw": None,
    "undo": None,
    "memory_mib": Goal(most=512),
}
NAMES = tuple(f"real_{name}" for name in _GOALS)
GOALS = {f"real_{name}": goal for name, goal in _GOALS.items() if goal is not None}
FILES_MIN, ROUNDS = 5000, 3
ATLAS, CMS = SCOPES["atlas"], SCOPES["cms"]


def measure(directory: Path, entries: int) -> Iterator[Row]:
    data = shape.shape_of(max(FILES_MIN, shape.PORTAL_FILES * entries // 10_000_000))
    with pair(directory) as both:
        yield from _load(both, data)
        yield from _small_events(both, data)
        yield from _readers(both, data)
        yield from _each_file(both, data)
        yield Row("real_memory_mib", both.peak_mib(), "MiB at most for a node, in all of this")


def _load(both: Pair, data: Shape) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.site import lent_rse

    def add_private(name: str, datasets: dict[str, int]) -> None:
        instance, user = both.layout.instance(name), both.users[name]
        stock.rucio(instance, "scope", "add", SCOPES[name], "--account", "root")
        shape.add_rses(user, lent_rse(instance), [SECOND_RSE], is_shared=True)
        if name == "cms":
            shape.add_rses(user, lent_rse(instance), [f"T3_{number}" for number in range(200)], is_shared=False)
        for part in shape.in_parts(datasets):
            shape.add_datasets(user, SCOPES[name], part, lent_rse(instance))
        user.execute("ANALYZE dids, contents, replicas")

    def publish() -> None:
        for part in shape.in_parts(data.records):
            shape.publish(both.users["atlas"], ATLAS, list(part))
            while both.value("atlas", "SELECT EXISTS (SELECT FROM nsync_outbox)"):
                time.sleep(0.2)
        shape.publish(both.users["cms"], CMS, shape.add_containers(both.users["cms"], CMS, list(data.blocks)))

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(add_private, SCOPES, (data.records, {**data.blocks, **data.private})))
    both.nsync("atlas", "grant", "add", "cms", ATLAS, "replica")
    say(f"{data.files:,} files are written, and are published now")
    began_s = time.monotonic()
    cpu_s = both.cost_s(publish)
    for name in SCOPES:
        assert both.value(name, "SELECT sum(files) FROM nsync_dataset WHERE copies = 1") == data.files
        assert both.value(name, "SELECT bool_and(state = 'complete') FROM nsync_comparison")
    what = f"CPU minutes until {data.files:,} public files are complete and counted at both members"
    yield Row(
        "real_load_minutes",
        cpu_s / 60,
        f"{what}; {(time.monotonic() - began_s) / 60:.0f} by the clock",
        {"units": data.files},
    )
    both.calm_down()
    size = "SELECT sum(pg_total_relation_size(relid))::bigint FROM pg_stat_user_tables WHERE relname"
    ours, theirs, sums = (
        both.value("atlas", f"{size} {names}") for names in ("~ '^nsync'", "!~ '^nsync'", "= 'nsync_sum'")
    )
    what = f"bytes for a file in nsync's tables, of which {sums / data.files:.0f} are sums; {theirs / data.files:,.0f} in Rucio's"
    yield Row("real_disk_bytes", ours / data.files, what, {"nsync_bytes": ours, "rucio_bytes": theirs})


def _small_events(both: Pair, data: Shape) -> Iterator[Row]:
    from nsync.testbed.site import lent_rse

    atlas, cms = both.users["atlas"], both.users["cms"]

    def median_s(event: Callable[..., object], *arguments: object) -> float:
        return statistics.median(both.cost_s(event, *arguments) for _ in range(ROUNDS))

    def mirror() -> None:
        for _ in range(40):
            shape.add_replica(cms, ATLAS, LARGEST, lent_rse(both.layout.instance("cms")))
            time.sleep(1)

    def downtime_s(rse: str) -> float:
        return max(both.cost_s(shape.set_readable, cms, rse, is_readable) for is_readable in (False, True))

    for user in (atlas, cms):  # with its first replica, the peer makes the RSE
        both.cost_s(shape.add_replica, user, ATLAS, TINY, SECOND_RSE)
    unit_s, title_s = (
        median_s(shape.add_replica, atlas, ATLAS, TINY, SECOND_RSE),
        median_s(shape.change_title, atlas, ATLAS, TINY),
    )
    yield Row(
        "real_unit_ms",
        unit_s * 1000,
        f"CPU ms for the unit: one replica in a record of 5 files; {title_s * 1000:.0f} for its title",
    )
    spent_s = median_s(shape.add_replica, atlas, ATLAS, LARGEST, SECOND_RSE)
    largest, below_top = data.records[LARGEST], sum(data.blocks.values())
    what = f"units for one replica in a record of {largest:,} files"
    yield _beside("real_replica_largest", spent_s, unit_s, what, largest)
    spent_s = median_s(shape.add_replica, cms, CMS, min(data.blocks), SECOND_RSE)
    yield _beside(
        "real_replica_container", spent_s, unit_s, f"units below a container of {below_top:,} files", below_top
    )
    spent_s = median_s(shape.change_title, atlas, ATLAS, LARGEST)
    what = "times the CPU for the title of a small record, for the title of that record"
    yield _beside("real_title_largest", spent_s, title_s, what, largest)
    yield Row(
        "real_title_container",
        median_s(shape.change_title, cms, CMS, TOP) / title_s,
        "times that CPU for the title of the container",
    )
    yield Row(
        "real_mirror", both.cost_s(mirror) / unit_s, "units for 40 replicas of that record at a mirror, one a second"
    )
    yield Row(
        "real_private_downtime",
        downtime_s(PRIVATE_RSE) / unit_s,
        "units for the start or end of a private RSE's downtime",
    )
    yield Row(
        "real_shared_downtime",
        downtime_s(SECOND_RSE) / unit_s,
        f"units for that of a shared RSE with {ROUNDS + 1} files",
    )


def _readers(both: Pair, data: Shape) -> Iterator[Row]:
    def get(path: str, wait_s: float = 0) -> tuple[int, bytes]:
        time.sleep(wait_s)
        with closing(http.client.HTTPConnection("127.0.0.1", both.layout.instance("cms").server_port)) as connection:
            connection.request("GET", f"/nsync/public/{path}")
            answer = connection.getresponse()
            return answer.status, answer.read()

    def least_s(path: str) -> float:
        """Times requests within the limits, so no answer is a copy."""
        spent, statuses = [], set()
        for _ in range(2 * ROUNDS):
            time.sleep(1)
            spent.append(timed(lambda: statuses.add(get(path)[0])).wall_s)
        assert statuses == {200}, statuses
        return min(spent)

    def second_page_s(name: str) -> float:
        path = f"files?scope={ATLAS}&name={name}&limit=100"
        return least_s(f"{path}&after={quote(json.loads(get(path)[1])['next'] or '')}")

    page, list_s = f"page?scope={ATLAS}&name={LARGEST}", second_page_s(LARGEST)
    what = f"lists of 100 files for the page of that record; a list takes {list_s * 1000:.0f} ms"
    yield _beside("real_page_largest", least_s(page), list_s, what, data.records[LARGEST])
    yield Row("real_citation", least_s(f"{page}&cite=bibtex") / list_s, "such lists for its citation")
    spent_s, what = least_s(f"page?scope={CMS}&name={TOP}"), "such lists for the page of the container"
    yield _beside("real_page_container", spent_s, list_s, what, sum(data.blocks.values()))
    smaller = min(data.records, key=lambda name: abs(data.records[name] - max(300, data.records[LARGEST] // 20)))
    yield Row(
        "real_listing_growth",
        list_s / second_page_s(smaller),
        f"times as long for such a list as in {data.records[smaller]:,} files",
    )
    with ThreadPoolExecutor(100) as threads:
        rng = random.Random(1)
        answers = list(threads.map(get, [page] * 100, [rng.uniform(0, 20) for _ in range(100)]))
    served = [status for status, _ in answers].count(200)
    yield Row(
        "real_students", served, "of 100 readers at one address get that record's page within 20 s, at their first try"
    )


def _each_file(both: Pair, data: Shape) -> Iterator[Row]:
    execute, did = both.users["atlas"].execute, f"{ATLAS}:{CHANGED}"
    files = f"SELECT child_scope, child_name FROM contents WHERE scope = '{ATLAS}' AND name = '{CHANGED}'"
    column_s = both.cost_s(execute, f"UPDATE dids SET campaign = 'mc23' WHERE (scope, name) IN ({files})")
    json_s = both.cost_s(
        execute,
        f"""INSERT INTO did_meta (scope, name, meta, did_type, created_at, updated_at)
        SELECT f.*, jsonb_build_object('lumi', hashtext(child_name)), 'F', now(), now() FROM ({files}) f""",
    )
    what = f"times the CPU of a column on each of {data.records[CHANGED]:,} files ({column_s:.1f} s) for JSON on each"
    yield _beside("real_json", json_s, column_s, what, data.records[CHANGED])
    spent_s = both.cost_s(both.nsync, "atlas", "did", "withdraw", did)
    yield _beside("real_withdraw", spent_s, column_s, "times for their withdrawal", data.records[CHANGED])
    spent_s = both.cost_s(both.nsync, "atlas", "did", "withdraw", did, "--undo")
    yield _beside("real_undo", spent_s, column_s, "times for its undo", data.records[CHANGED])


def _beside(name: str, spent_s: float, baseline_s: float, what: str, files: int) -> Row:
    return Row(name, spent_s / baseline_s, what, {"ours": spent_s, "rival": baseline_s, "units": files})
