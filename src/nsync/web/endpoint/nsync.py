"""Lets Rucio's server find nsync.

The wheel puts this file beside Rucio's own endpoints. There `[api] endpoints_add = nsync` imports
it. An error here would stop the whole server.
"""

import logging

from flask import Blueprint, request

try:
    from nsync.web.server import blueprint as blueprint
except Exception:
    logging.getLogger("nsync").exception("nsync cannot be imported, so this server runs as Rucio alone")

    def blueprint() -> Blueprint:
        """Returns a blueprint that only closes Rucio's public route, which nothing filters now."""
        error = {"ExceptionClass": "ServiceUnavailable", "ExceptionMessage": "this server could not import nsync"}
        made = Blueprint("nsync", __name__)
        made.before_app_request(lambda: (error, 503, error) if request.blueprint == "opendata_public" else None)
        return made
