"""Counts the hits of a search, and how many of them have each value of each facet (ADR 43)."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

from sqlalchemy import ColumnElement, Connection, Select, func, select

from nsync.records import facets
from nsync.store import schema

VALUES_MAX = 50
"""How many values of a facet an answer has, the commonest first."""

_ROW = schema.record.c


def count(connection: Connection, query: Select[Any], is_visible: ColumnElement[bool], hits_max: int) -> dict[str, Any]:
    """Returns `counts` of docs/developer/openapi.yaml for a query on `nsync_record`.

    It stops after `hits_max` rows. Only these are checked for `is_visible`, which costs most.
    """
    sample = query.with_only_columns(_ROW.facets, is_visible.label("is_visible")).limit(hits_max)
    columns = sample.subquery().c
    sampled = connection.execute(select(*columns, func.count().label("records")).group_by(*columns)).all()
    groups = [(row.facets, row.records) for row in sampled if row.is_visible]
    counters: dict[str, Counter[str]] = {facet: Counter() for facet in facets.FACETS}
    for written, records in groups:
        for facet, values in json.loads(written).items():
            for value in values:
                counters[facet][value] += records
    return {
        "hits": sum(records for _, records in groups),
        "capped": sum(row.records for row in sampled) == hits_max,
        "facets": [_facet(facet, counter) for facet, counter in counters.items()],
    }


def _facet(name: str, counter: Counter[str]) -> dict[str, Any]:
    """Lists values that differ only in letter case and spaces as one, in the commonest spelling."""
    spellings: dict[str, str] = {}
    merged: Counter[str] = Counter()
    for value, hits in _commonest_first(counter):
        merged[spellings.setdefault(facets.compared(value), value)] += hits
    values = [{"value": value, "hits": hits} for value, hits in _commonest_first(merged)]
    return {"name": name, "values": values[:VALUES_MAX], "more_values": len(values[VALUES_MAX:])}


def _commonest_first(counter: Counter[str]) -> list[tuple[str, int]]:
    return sorted(counter.items(), key=lambda pair: (-pair[1], pair[0]))
