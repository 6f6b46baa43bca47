"""Clears what is outdated in this server's memcached, before Rucio lists the files of open data.

Rucio caches such a listing for two hours, and does not clear it when files change or leave. The
node cannot reach a memcached that belongs to one server, so the server does it itself.
"""

from __future__ import annotations

import logging

import flask
from rucio.common.exception import InvalidObject

from nsync.core.namespace.keys import Did
from nsync.rucio_access import listing_cache
from nsync.web import did_paths
from nsync.web.auth.accounts import reading

LOG = logging.getLogger(__name__)


def refresh() -> None:
    """Runs before each request. It never ends one: if it fails, Rucio's view still answers, perhaps
    from its cache."""
    request, named = flask.request, flask.request.view_args or {}
    is_listing = request.blueprint in ("opendata", "opendata_public") and request.args.get("files") == "1"
    if not (is_listing and "name" in named and listing_cache.is_in_use()):
        return
    try:
        # The arguments may be only a placeholder. `did_in` returns the DID that the client wrote.
        did = Did(*did_paths.did_in(f"{named['scope']}/{named['name']}"))
    except InvalidObject:
        return  # Rucio refuses this name
    try:
        with reading() as session:
            listing_cache.refresh(session.connection(), [did])
    except Exception as error:
        LOG.warning("the listing of %r may be up to two hours old: %s", str(did), error)
