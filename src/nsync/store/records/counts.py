"""Counts the hits of a search, and how many of them have each value of each facet (ADR 43)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any

from sqlalchemy import ColumnElement, Connection, Select, func, select

from nsync.records import facets
from nsync.store import schema

VALUES_MAX = 50
"""How many values of a facet an answer has, the commonest first."""

_ROW = schema.record.c


def count(
    connection: Connection,
    query: Select[Any],
    is_visible: ColumnElement[bool],
    hits_max: int,
    chosen: Mapping[str, Collection[str]] = MappingProxyType({}),
) -> dict[str, Any]:
    """Returns `counts` of docs/developer/openapi.yaml for a query on `nsync_record`.

    It stops after `hits_max` rows. Only these are checked for `is_visible`, which costs most.
    Each value of a facet in `chosen` also tells whether it `is_below` those chosen values: all its
    hits have one of them, as each simulation is a dataset.
    """
    sample = query.with_only_columns(_ROW.facets, is_visible.label("is_visible")).limit(hits_max)
    columns = sample.subquery().c
    sampled = connection.execute(select(*columns, func.count().label("records")).group_by(*columns)).all()
    groups = [(row.facets, row.records) for row in sampled if row.is_visible]
    counters: dict[str, Counter[str]] = {facet: Counter() for facet in facets.FACETS}
    outside: dict[str, set[str]] = {facet: set() for facet in chosen}
    for written, records in groups:
        for facet, values in json.loads(written).items():
            for value in values:
                counters[facet][value] += records
            if facet in chosen and set(map(facets.compared, values)).isdisjoint(map(facets.compared, chosen[facet])):
                outside[facet].update(map(facets.compared, values))
    counted = {facet: _facet(facet, counter) for facet, counter in counters.items()}
    for facet in chosen:
        for value in counted[facet]["values"]:
            value["is_below"] = facets.compared(value["value"]) not in outside[facet]
    return {
        "hits": sum(records for _, records in groups),
        "capped": sum(row.records for row in sampled) == hits_max,
        "facets": list(counted.values()),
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
