"""Measures the public routes on PostgreSQL, with all that a request costs in the server: a search
among few and among many records, and the listing of a large dataset beside Rucio's own.

There is no HTTP and no memcached. A record has 71 words, with frequencies like those of natural
language, and is stored as compared. The eight searches are for one to four words, from the
commonest to rare ones.
"""

from __future__ import annotations

import json
import random
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate, islice
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.results import Goal, Row, say

NAMES = (
    "search_first_page_ms",
    "search_growth_median",
    "search_growth_worst",
    "search_by_filter_ms",
    "public_files_per_s",
)
NAMES_FACETS = ("search_with_facets_growth",)
GOALS = {
    "search_growth_median": Goal(most=2),
    "search_growth_worst": Goal(most=2),
    "search_with_facets_growth": Goal(most=3),
}
RECORDS_MAX, LISTED_MAX, PAGE, ROUNDS, REPEATS, SCOPE = 100_000, 20_000, 20, 7, 5, "portal"

VOCABULARY = [f"w{''.join(chr(98 + int(digit)) for digit in str(n))}q" for n in range(30_000)]
"""Holds the words of the records, the commonest one first."""
_ZIPF = list(accumulate(1 / rank for rank in range(1, len(VOCABULARY) + 1)))
QUERIES = {
    "a word of most titles": (0,),
    "a common word": (20,),
    "an uncommon word": (500,),
    "a rare word": (20_000,),
    "two common words": (5, 20),
    "three common words": (5, 20, 60),
    "a common and a rare word": (1, 5000),
    "four words that no record has together": (300, 301, 302, 303),
}
"""Holds the ranks of the words of each search."""
FACETS = {
    "experiment": ("CMS", "ATLAS", "ALICE", "LHCb", "DELPHI"),
    "type": ("Dataset", "Software", "Documentation"),
    "year": ("2016", "2015", "2012", "2011", "2010"),
    "energy": ("13TeV", "8TeV", "7TeV"),
    "format": ("root", "csv", "pdf"),
}

_ROWS = (
    "SET LOCAL session_replication_role = replica",  # without triggers: the index is written here
    """INSERT INTO dids (scope, name, account, did_type, is_open, bytes, length, availability, created_at, updated_at)
    SELECT scope, name, 'root', 'D', false, 1000, 10, 'A', now(), now() FROM nsync_record ON CONFLICT DO NOTHING""",
    """INSERT INTO dids_opendata (scope, name, state, created_at, updated_at)
    SELECT scope, name, 'P', now(), now() FROM nsync_record ON CONFLICT DO NOTHING""",
    # What the node stores of a compared record. Without it, the server would count each hit.
    """INSERT INTO nsync_comparison (scope, name, due, state, cause, text, fix, files, compared_ms)
    SELECT scope, name, 0, 'complete', '', '', '', 0, 1 FROM nsync_record ON CONFLICT DO NOTHING""",
    """INSERT INTO nsync_sum (scope, name, start_scope, start_name, due, is_changed, saved_ms, rse_ids, sums)
    SELECT scope, name, '', '', 0, false, 1, '', '[0,[],[],[],{},[]]' FROM nsync_record ON CONFLICT DO NOTHING""",
)


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the server has its own
    instances.home()
    with _few_and_many(entries) as sizes:
        yield from _first_pages(sizes)
    yield _listing(min(entries // 100, LISTED_MAX))


def measure_facets(directory: Path, entries: int) -> Iterator[Row]:
    del directory
    instances.home()
    with _few_and_many(entries) as sizes:
        yield _with_facets(sizes)


@contextmanager
def _few_and_many(entries: int) -> Iterator[dict[int, Any]]:
    """Provides two instances by their numbers of records."""
    many = min(entries // 100, RECORDS_MAX)
    with instances.on_postgres("atlas") as small, instances.on_postgres("cms") as large:
        sizes = {many // 10: small, many: large}
        for size, instance in sizes.items():
            add_records(instance, _made_up(size))
        yield sizes


def _by_words() -> dict[str, dict[str, str]]:
    return {name: {"text": " ".join(VOCABULARY[rank] for rank in ranks)} for name, ranks in QUERIES.items()}


def _median_ms(sizes: dict[int, Any], searches: dict[str, dict[str, str]]) -> dict[tuple[str, int], float]:
    """Takes turns between the two databases, so that the load of the machine counts for both."""
    from tests.support.web.guest_server import serving

    spent: dict[tuple[str, int], list[float]] = {}
    for _ in range(ROUNDS):
        for size, instance in sizes.items():
            with serving(instance) as client:
                for name, search in searches.items():
                    asked = {**search, "limit": PAGE}
                    _get(client, "records", asked)  # the connection is new, and has no caches yet
                    times = [_seconds(_get, client, "records", asked) for _ in range(REPEATS)]
                    spent.setdefault((name, size), []).extend(times)
    ms = {key: statistics.median(times) * 1000 for key, times in spent.items()}
    for name in searches:
        say(f"{name}: {ms[name, min(sizes)]:.1f} ms, then {ms[name, max(sizes)]:.1f} ms")
    return ms


def _with_facets(sizes: dict[int, Any]) -> Row:
    searches = {
        **_by_words(),
        "all records": {},
        "one facet": {"facet.experiment": "ALICE"},
        "three facets": {"facet.experiment": "ALICE", "facet.year": "2012", "facet.format": "csv"},
        "a word and a facet": {"text": VOCABULARY[20], "facet.experiment": "ATLAS"},
        "a phrase of common words": {"text": f'"{VOCABULARY[20]} {VOCABULARY[60]}"'},
        "a beginning": {"text": f"{VOCABULARY[500][:-1]}*"},
        "one of two words without a third": {"text": f"{VOCABULARY[60]} OR {VOCABULARY[500]} -{VOCABULARY[20]}"},
    }
    ms = _median_ms(sizes, {name: {**search, "counts": "true"} for name, search in searches.items()})
    growth = {name: ms[name, max(sizes)] / ms[name, min(sizes)] for name in searches}
    worst = max(growth, key=growth.__getitem__)
    what = f"times as long with its facets among ten times the records, for {worst}, which grows most"
    return Row(
        NAMES_FACETS[0], growth[worst], f"{what}; median of {len(growth)}: {statistics.median(growth.values()):.2g}"
    )


def _first_pages(sizes: dict[int, Any]) -> Iterator[Row]:
    from tests.support.web.guest_server import serving

    many, ms = max(sizes), _median_ms(sizes, _by_words())
    with serving(sizes[many]) as client:
        filter_s = min(_seconds(_get, client, "records", {"filters": "keywords=none"}) for _ in range(REPEATS))
    growth = {name: ms[name, many] / ms[name, many // 10] for name in QUERIES}
    worst = max(growth, key=growth.__getitem__)
    typical = [statistics.median(ms[name, size] for name in QUERIES) for size in sizes]
    what = f"ms for the first {PAGE} of {many:,} records, median of {len(QUERIES)} searches"
    yield Row(
        NAMES[0], typical[1], f"{what}; of {many // 10:,}: {typical[0]:.3g}", {"rival": typical[0], "units": many}
    )
    yield Row(NAMES[1], statistics.median(growth.values()), "times as long with ten times the records")
    yield Row(NAMES[2], growth[worst], f"times as long for {worst}, which grows most")
    what = f"ms for a filter that none of {many:,} documents meets; it reads them all"
    yield Row(NAMES[3], filter_s * 1000, what, {"units": many})


def _made_up(count: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields records with 8 words in the title, 3 keywords, 60 in the abstract, and all facets."""
    rng = random.Random(1)
    for number in range(count):
        title, keywords, abstract = (rng.choices(VOCABULARY, cum_weights=_ZIPF, k=k) for k in (8, 3, 60))
        document = {"title": " ".join(title), "keywords": keywords, "abstract": {"description": " ".join(abstract)}}
        facets = {facet: rng.choices(values, cum_weights=_ZIPF[: len(values)]) for facet, values in FACETS.items()}
        yield f"r{number}", document | facets


def add_records(instance: Any, documents: Iterable[tuple[str, dict[str, Any]]]) -> None:
    """Indexes documents by their names, and adds the rows of Rucio that a search reads."""
    from nsync.core.catalogue.entries import DidEntry
    from nsync.core.namespace.fields import Identity
    from nsync.core.namespace.keys import Did
    from nsync.store.records import index
    from nsync.store.transaction import Transaction

    def entry(document: dict[str, Any]) -> DidEntry:
        return DidEntry(Identity("D"), "atlas", True, "PUBLIC", None, opendata_meta=json.dumps(document))

    instance.add_scope(SCOPE)
    began, remaining = time.perf_counter(), iter(documents)
    with instance.engine.begin() as connection:
        catalogue = Transaction(connection, instance.bridge.charter).catalogue
        while part := list(islice(remaining, 1000)):
            index.update(catalogue, {Did(SCOPE, name): entry(document) for name, document in part}, {})
        for sql in _ROWS:
            connection.exec_driver_sql(sql)
    say(f"the records were indexed in {time.perf_counter() - began:.0f} s")
    _analyse(instance)


def _listing(count: int) -> Row:
    from rucio.common.types import InternalScope
    from rucio.core.replica import list_replicas
    from rucio.db.sqla.constants import OpenDataDIDState
    from tests.support.web.guest_server import serving

    did = {"scope": instances.SCOPE, "name": instances.DATASET}
    with instances.on_postgres("atlas", [instances.SCOPE]) as atlas:
        instances.make_seed(atlas)
        atlas.work()
        instances.fill(atlas, instances.files(count))
        atlas.work()
        atlas.add_open_data(**did)
        atlas.set_open_data(**did, state=OpenDataDIDState.PUBLIC)
        atlas.work()
        _analyse(atlas)
        with serving(atlas) as client:

            def ours() -> None:
                listed, after = 0, ""
                while after is not None:
                    page = _get(client, "files", {**did, "after": after})
                    listed, after = listed + len(page["files"]), page["next"]
                assert listed == count

            def rucios() -> None:
                with atlas.session() as session:
                    asked = [{**did, "scope": InternalScope(did["scope"])}]
                    assert sum(1 for _ in list_replicas(asked, session=session)) == count

            record_s, ours_s, rucios_s = _seconds(_get, client, "record", did), _seconds(ours), _seconds(rucios)
    what = f"files a second in pages, of a dataset of {count:,}, whose record takes {record_s:.2g} s"
    what = f"{what}; Rucio's `list_replicas` in one piece: {count / rucios_s:,.0f}"
    return Row(NAMES[4], count / ours_s, what, {"rival": count / rucios_s, "units": count})


def _analyse(instance: Any) -> None:
    with instance.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("VACUUM ANALYZE")


def _get(client: Any, path: str, asked: dict[str, Any]) -> Any:
    answer = client.get(f"/nsync/public/{path}", query_string=asked)
    assert answer.status_code == 200, answer.text
    return answer.json


def _seconds(work: Callable[..., object], *arguments: Any) -> float:
    began = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - began
