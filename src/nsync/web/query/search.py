"""Searches the DIDs of a scope for a user of another instance, in place of Rucio's own `GET
/dids/SCOPE/dids/search`, which also shows private DIDs."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping

from rucio.common.types import InternalScope
from sqlalchemy import select

from nsync.rucio_access.filters import sql
from nsync.rucio_access.tables import private_values
from nsync.rucio_access.tables.metadata import DIDS, supports_json
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.web.guests.rights import Rights, is_on


def search(rights: Rights, scope: str, arguments: Mapping[str, str]) -> Iterator[str]:
    """Yields the lines of the answer, in Rucio's form.

    Raises DIDFilterSyntaxError before the first line.
    """
    is_long = is_on(arguments.get("long"))
    groups = sql.parse_arguments(arguments)
    sql.refuse_private(groups, private_values.hidden_from_guests(rights.session.connection()))
    common = stored_swaps(rights.session.connection()).get(scope, scope)
    meets_filters = sql.where(groups, arguments.get("type", "collection"), common, supports_json(rights.session))
    limit = arguments.get("limit", "")
    query = (
        select(DIDS.c.scope, DIDS.c.name, DIDS.c.did_type, DIDS.c.bytes, DIDS.c.length)
        .where(DIDS.c.scope == InternalScope(scope), rights.is_seen(scope), meets_filters)
        .order_by(DIDS.c.name)
        .limit(int(limit) if limit.isdecimal() and limit != "0" else None)
    )
    for row in rights.session.execute(query.execution_options(yield_per=1000)):
        shown = {**row._mapping, "scope": scope, "did_type": row.did_type.name}
        yield json.dumps(shown if is_long else row.name) + "\n"
