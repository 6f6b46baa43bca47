"""Keeps Rucio's listing of open data up to date in spite of memcached.

Rucio caches the RSEs of `[opendata] rse_expression` for 10 minutes, their protocols for 15, and the
files of a listing for two hours. It clears none of them when they change. A dataset at a new RSE
would be listed without addresses.

So a stamp beside these entries says from which rows they were made. Where it differs, they are
deleted. The node does that after each change. Rucio's images each have a memcached of their own,
which the node cannot reach, so the server does it too, before it answers (web.listing_cache).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any, Union

from rucio import rse
from rucio.common import cache as memcached
from rucio.common.config import config_get
from rucio.core import rse_expression_parser
from rucio.db.sqla import models
from sqlalchemy import Connection, select, text
from sqlalchemy.orm import Session

from nsync.core.namespace import names as public
from nsync.core.namespace.keys import Did
from nsync.rucio_access.host import release
from nsync.rucio_access.tables.scope_names import stored_swaps

STAMP_S = 86_400
"""Limits the life of a stamp. Without one, the entries are deleted once more."""

_KEY = re.compile("[!-~]{1,250}")
"""The keys that memcached takes. Nothing is stored under others."""

_RSES = text(
    " UNION ALL ".join(
        f"SELECT count(*), max(updated_at) FROM {table}" for table in ("rses", "rse_attr_map", "rse_protocols")
    )
)
_CHANGES = text(
    """
    SELECT due, CAST(compared_ms AS TEXT) FROM nsync_comparison WHERE scope = :common AND name = :name
    UNION ALL
    SELECT count(*), CAST(max(updated_at) AS TEXT) FROM replicas WHERE scope = :scope AND name = :name
    """
)
"""Reads values that change with each change in a public collection, or of a file's replicas."""


def is_in_use() -> bool:
    """Tells whether this process has reached a memcached."""
    return bool(memcached.ENABLE_CACHING)


def refresh(connection: Connection, dids: Iterable[Did]) -> None:
    """Deletes what is outdated in the cache: about RSEs, and the listings of `dids`, by their names
    in this Rucio. Raises the errors of the database and of memcached."""
    rses, swaps = repr(connection.execute(_RSES).all()), stored_swaps(connection)
    _unless_stamped("rses", rses, partial(_forget_rses, connection))
    for did in dids:
        names = {"common": swaps.get(did.scope, did.scope), "scope": did.scope, "name": did.name}
        _unless_stamped(str(did), f"{rses}{connection.execute(_CHANGES, names).all()}", partial(forget_listing, did))


def _unless_stamped(what: str, stamp: str, forget: Callable[[], None]) -> None:
    key = f"nsync_2_{_sha256(what)}"  # a listing with the first kind of stamp may have foreign tokens
    if _stamps().get(key) != stamp:
        forget()
        _stamps().set(key, stamp)


def _forget_rses(connection: Connection) -> None:
    with Session(connection) as session:  # without it, Rucio takes an outage for a missing option
        expression = config_get("opendata", "rse_expression", raise_exception=False, default=None, session=session)
    if expression:
        rse_expression_parser.REGION.delete(_sha256(expression))
    rse.RSE_REGION.delete_multi(
        [f"rse_info_{rse_id}" for rse_id in connection.execute(select(models.RSE.id)).scalars()]
    )


def forget_listing(did: Union[Did, public.Did]) -> None:
    """Deletes the files of an open-data DID from Rucio's cache. Raises the errors of memcached."""
    if (region := release.listing_region()) is not None:
        region.delete_multi([key for key in release.listing_keys(did.scope, did.name) if _KEY.fullmatch(key)])


@cache
def _stamps() -> Any:
    return memcached.MemcacheRegion(expiration_time=STAMP_S)


def _sha256(value: str) -> str:
    return hashlib.sha256(value.encode()).hexdigest()
