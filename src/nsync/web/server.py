"""Adds nsync to Rucio's REST server, if its `rucio.cfg` has `[api] endpoints_add = nsync`.

Rucio does not start if an endpoint raises an error. So this module imports nothing of Rucio, and
the rest of nsync only where an error is caught. Without nsync, Rucio knows no guest's token
(web.guests.accounts).
"""

from __future__ import annotations

import logging
import traceback

from flask import Blueprint, Flask, Response, jsonify, request

LOG = logging.getLogger(__name__)

_NOT_LOADED = {
    "ExceptionClass": "ServiceUnavailable",
    "ExceptionMessage": "this Rucio server could not load nsync; its log says why",
}


def blueprint() -> Blueprint:
    """Returns the Flask blueprint that Rucio's server registers. If nsync cannot be set up, this
    logs why, and leaves Rucio as it was, apart from its public route."""
    try:
        from nsync.web import routes

        made = routes.blueprint()
        Flask(__name__).register_blueprint(made)  # Flask finds a wrong rule only here
        routes.hook_into_rucio()  # last, since it is not undone
    except Exception as cause:
        # With `exception`, Python 3.15 would import a broken package again, and raise.
        LOG.error(
            "nsync cannot be loaded, so this server runs as Rucio alone: it refuses users of other instances, and the"
            " paths below /nsync and /opendata/public answer 503. Install releases of nsync and Rucio that fit"
            " together, and restart it: %r\n%s",
            cause,
            "".join(traceback.format_tb(cause.__traceback__)),
        )
        return _unavailable()
    return made


def _needs_nsync() -> bool:
    return request.blueprint == "opendata_public" or request.args.get("download_urls") == "1"


def _unavailable() -> Blueprint:
    """Returns a blueprint that answers nsync's paths with 503. After 404, a client would say that
    the data do not exist, or that nsync is not configured. Rucio's public route and its
    `download_urls` answer so too, since nothing filters them."""

    def answer(rest: str) -> tuple[Response, int, dict[str, str]]:
        return jsonify(_NOT_LOADED), 503, {**_NOT_LOADED, "Cache-Control": "no-store"}

    made = Blueprint("nsync", __name__, url_prefix="/nsync")
    made.add_url_rule("/<path:rest>", methods=["GET", "POST", "PUT"], view_func=answer)
    made.before_app_request(lambda: answer("") if _needs_nsync() else None)
    return made
