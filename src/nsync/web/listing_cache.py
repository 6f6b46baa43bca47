"""Clears what is outdated in this server's memcached, before Rucio lists the files of open data."""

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
    """Runs before each request. Rucio answers whatever goes wrong here."""
    request, named = flask.request, flask.request.view_args or {}
    is_listing = request.blueprint in ("opendata", "opendata_public") and request.args.get("files") == "1"
    if not (is_listing and "name" in named and listing_cache.is_in_use()):
        return
    try:
        did = Did(*did_paths.did_in(f"{named['scope']}/{named['name']}"))
    except InvalidObject:
        return  # Rucio refuses this name
    try:
        with reading() as session:
            listing_cache.refresh(session.connection(), [did])
    except Exception as error:
        LOG.warning("the listing of %r may be up to two hours old: %s", str(did), error)
