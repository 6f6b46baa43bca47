"""Searches DIDs for a user of another instance: in place of Rucio's own `GET
/dids/SCOPE/dids/search`, which also shows private DIDs, and for `GET /nsync/dids`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import islice
from operator import itemgetter
from typing import Any

from more_itertools import map_reduce
from rucio.common.types import InternalScope
from sqlalchemy import select

from nsync.rucio_access.filters import sql
from nsync.rucio_access.tables.metadata import DIDS, supports_json
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.web.auth.rights import DidName, Rights, is_on
from nsync.web.hidden_values import HiddenValues, filtered_keys
from nsync.web.query.replies import Line
from nsync.web.query.shared_dids import DIDS_MAX, DidSearch, page


def search(rights: Rights, scope: str, arguments: Mapping[str, str]) -> Iterator[str]:
    """Yields the lines of the answer, in Rucio's form.

    Raises DIDFilterSyntaxError before the first line.
    """
    is_long = is_on(arguments.get("long"))
    groups = sql.parse_arguments(arguments)
    hidden, keys = HiddenValues(rights.session), filtered_keys(groups)
    sql.refuse_private(groups, hidden.private)
    common = stored_swaps(rights.session.connection()).get(scope, scope)
    type_, has_json = arguments.get("type", "collection"), supports_json(rights.session)
    meets_filters = sql.where(groups, type_, common, has_json, rights.totals.column)
    asked = arguments.get("limit", "")
    limit = int(asked) if asked.isdecimal() and asked != "0" else None
    query = (
        select(DIDS.c.scope, DIDS.c.name, DIDS.c.did_type, DIDS.c.bytes, DIDS.c.length)
        .where(DIDS.c.scope == InternalScope(scope), rights.is_seen(scope), meets_filters)
        .order_by(DIDS.c.name)
        .limit(None if keys else limit)
    )

    def found() -> Iterator[dict[str, Any]]:
        with rights.session.execute(query.execution_options(yield_per=1000)) as result:
            for rows in result.partitions():
                left_out = hidden.with_hidden(scope, [row.name for row in rows], keys)
                shown = (row for row in rows if row.name not in left_out)
                lines = [{**row._mapping, "scope": scope, "did_type": row.did_type.name} for row in shown]
                if is_long:
                    rights.totals.correct(lines)
                yield from lines

    for line in islice(found(), limit):
        yield json.dumps(line if is_long else line["name"]) + "\n"


def page_for_guest(rights: Rights, search: DidSearch, names: Mapping[str, str]) -> list[Line]:
    """Returns a `page` without the DIDs that have a doubtful or barred value in a filtered key."""
    hidden, keys, lines, rest = HiddenValues(rights.session), filtered_keys(search.filters), list[Line](), search
    while found := page(rights.session, rest, names, rights):
        for scope, of_scope in map_reduce(found, itemgetter("scope")).items():
            left_out = hidden.with_hidden(names.get(scope, scope), [line["name"] for line in of_scope], keys)
            lines += [line for line in of_scope if line["name"] not in left_out]
        if len(found) < rest.limit or len(lines) >= search.limit:
            break
        rest = search._replace(after=DidName(found[-1]["scope"], found[-1]["name"]), limit=DIDS_MAX)
    return lines[: search.limit]
