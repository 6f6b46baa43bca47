"""Measures how many of the first ten hits are right, among the records of CERN's portal.

    python -m benchmarks.web.precision CHECKOUT_OF_OPENDATA.CERN.CH/data/records QUERIES.jsonl...

docs/developer/benchmarks.md describes the file of queries. Where fewer than ten records are right,
only that many hits count. A missing hit is a wrong one.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import instances
from benchmarks.web.readers import add_records

HITS = 10

_FIELDS = {
    "energy": ("collision_information",),
    "title": ("title", "title_additional"),
    "subject": ("title", "title_additional", "keywords", "categories", "type", "experiment"),
}
"""Names groups of a record's keys."""

Records = Mapping[str, Mapping[str, Any]]


class Query(NamedTuple):
    """Holds what is typed, and the recids of the records that answer it."""

    text: str
    group: str
    right: frozenset[str]


def read_queries(path: Path, records: Records) -> list[Query]:
    """Returns the queries of a file. Raises ValueError for one that cannot be scored."""
    queries = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if line.strip():
            try:
                queries.append(_query(json.loads(line), records))
            except (ValueError, re.error) as error:
                raise ValueError(f"{path}, line {number}: {error}") from error
    if not queries:
        raise ValueError(f"{path} has no queries")
    return queries


def _query(said: Any, records: Records) -> Query:
    if not isinstance(said, dict) or said.keys() - {"group"} != {"query", "right"}:
        raise ValueError("it should have the keys 'query' and 'right', and may have 'group'")
    if isinstance(said["right"], dict):
        keys = {key for record in records.values() for key in record}
        unknown = said["right"].keys() - keys - _FIELDS.keys()
        right = {recid for recid, record in records.items() if _matches(record, said["right"])}
    else:
        right = set(map(str, said["right"]))
        unknown = right - records.keys()
    if unknown:
        raise ValueError(f"no record has {', '.join(sorted(unknown))}")
    if not right:
        raise ValueError("no record is right")
    return Query(said["query"], said.get("group", ""), frozenset(right))


def _matches(record: Mapping[str, Any], patterns: Mapping[str, str]) -> bool:
    for field, pattern in patterns.items():
        values = [record.get(key) for key in _FIELDS.get(field, (field,))]
        if not re.search(pattern, json.dumps(values, ensure_ascii=False), re.IGNORECASE):
            return False
    return True


def score(queries: Sequence[Query], search: Callable[[str, int], list[str]]) -> dict[str, float]:
    """Prints the result of each query, and returns the mean of each group and of "all"."""
    shares = defaultdict(list)
    for query in queries:
        wanted = min(HITS, len(query.right))
        found = len(query.right.intersection(search(query.text, wanted)))
        print(f"{found:2} of {wanted:2}  {query.text}")
        for group in {query.group or "all", "all"}:
            shares[group].append(found / wanted)
    return {group: statistics.mean(values) for group, values in sorted(shares.items())}


def _search(client: Any, text: str, limit: int) -> list[str]:
    answer = client.get("/nsync/public/records", query_string={"text": text, "limit": limit})
    if answer.status_code != 200:
        raise SystemExit(f"{text!r} got the status {answer.status_code}: {answer.text}")
    return [hit["name"].removeprefix("record-") for hit in answer.get_json()["records"]]


def main() -> None:
    parser = argparse.ArgumentParser(description="Measures the precision of the first ten hits.")
    parser.add_argument("records", type=Path, help="a folder of JSON files, each with a list of records")
    parser.add_argument("queries", type=Path, nargs="+")
    parser.add_argument("--check", action="store_true", help="only show the right answers; search nothing")
    args = parser.parse_args()
    listed = (record for path in sorted(args.records.glob("*.json")) for record in json.loads(path.read_bytes()))
    records = {str(record["recid"]): record for record in listed}
    try:
        files = {path: read_queries(path, records) for path in args.queries}
    except ValueError as error:
        parser.error(str(error))
    if args.check:
        for query in (query for queries in files.values() for query in queries):
            titles = [records[recid]["title"][:50] for recid in sorted(query.right)[:3]]
            print(f"{len(query.right):5} right for {query.text!r}, such as {'; '.join(titles)}")
        return

    instances.home()
    from tests.support.web.guest_server import serving

    with instances.on_postgres("atlas") as atlas:
        add_records(atlas, ((f"record-{recid}", dict(record)) for recid, record in records.items()))
        with serving(atlas) as client:
            for path, queries in files.items():
                means = score(queries, partial(_search, client))
                figures = ", ".join(f"{group} {mean:.3f}" for group, mean in means.items())
                print(f"{path.name}: {len(queries)} queries among {len(records)} records: {figures}")


if __name__ == "__main__":
    main()
