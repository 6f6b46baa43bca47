"""Gives the whole addresses of pages. Behind a proxy, only the charter knows them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import flask

from nsync.web.public.view import PublicView


def page_link(did: Mapping[str, Any], **args: str) -> str:
    """Returns the link to the page of a DID."""
    return f"page?{urlencode({'scope': did['scope'], 'name': did['name'], **args}, safe='/')}"


def own_server(view: PublicView) -> str:
    """Returns the address of this server."""
    published = next(instance.rucio for instance in view.charter.instances if instance.name == view.me)
    return (published or flask.request.url_root).rstrip("/")


def canonical(view: PublicView, did: Mapping[str, Any]) -> str:
    """Returns the address that all members give for the page of a DID: that at the first instance
    of its home. If the home has left or admits no readers, the first other member stands in."""
    serving = [
        instance
        for instance in view.charter.instances
        if instance.rucio and not instance.is_closed and instance.name in view.with_readers
    ]
    serving.sort(key=lambda instance: instance.name)
    homes = [instance for instance in serving if view.charter.is_home(instance, did["scope"])]
    server = next((instance.rucio for instance in homes or serving), None) or own_server(view)
    return f"{server.rstrip('/')}/nsync/public/{page_link(did)}"
