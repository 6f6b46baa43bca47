"""Lets Rucio's server make EOS tokens and signed URLs only for storage that the site vouches for
(R9.6).

With `download_urls=1`, Rucio 41 uses the site's certificate to get a token for each address that it
lists, and gives it to anybody. Another member could so publish whatever that certificate may read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import flask

from nsync.rucio_access.host.vouching import VOUCHED
from nsync.rucio_access.tables import own_instance
from nsync.web.auth.accounts import reading
from nsync.web.error_responses import denial


def sign_if_trusted(sign: Callable[..., str], arguments: dict[str, Any]) -> str:
    """Returns a signed URL. A list of replicas gets the plain one in its place."""
    if is_vouched_for(arguments["rse_id"]):
        return sign(**arguments)
    if flask.request.blueprint == "credentials":
        raise denial(
            "this Rucio signs no URL for an imported RSE or that of another member, unless the RSE has the attribute"
            f" {VOUCHED}"
        )
    return str(arguments["url"])


def note_rses(list_replicas: Callable[..., Any], arguments: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the replicas of a listing, and notes the RSE of each address. Rucio has forgotten it
    when it makes the tokens."""
    rse_ids = flask.g.setdefault("nsync_rse_of_address", {})
    for replica in list_replicas(**arguments):
        rse_ids.update({address: details["rse_id"] for address, details in replica["pfns"].items()})
        yield replica


def make_trusted_urls(with_tokens: Callable[..., list[str]], arguments: dict[str, Any]) -> list[str]:
    """Returns addresses with EOS tokens, but only for the RSEs that this site trusts."""
    rse_ids = flask.g.get("nsync_rse_of_address", {})
    return with_tokens([uri for uri in arguments["uris"] if uri in rse_ids and is_vouched_for(rse_ids[uri])])


def is_vouched_for(rse_id: str) -> bool:
    """Tells whether this site vouches for an RSE. Each request reads that once."""
    known: dict[str, bool] = flask.g.setdefault("nsync_vouched", {})
    if rse_id not in known:
        with reading() as session:
            known[rse_id] = own_instance.vouches_for(session, rse_id)
    return known[rse_id]
