"""Lets Rucio's server find nsync.

The wheel puts this file beside Rucio's own endpoints. There `[api] endpoints_add = nsync` imports
it. An error here would stop the whole server.
"""

import logging
from typing import Optional

from flask import Blueprint, request

try:
    from nsync.web.server import blueprint as blueprint
except Exception:
    logging.getLogger("nsync").exception("nsync cannot be imported, so this server runs as Rucio alone")

    def blueprint() -> Blueprint:
        """Returns a blueprint that only closes what nothing filters now: Rucio's public route, and
        its `download_urls`."""
        error = {"ExceptionClass": "ServiceUnavailable", "ExceptionMessage": "this server could not import nsync"}
        made = Blueprint("nsync", __name__)

        @made.before_app_request
        def refuse() -> Optional[tuple[dict[str, str], int, dict[str, str]]]:
            is_closed = request.blueprint == "opendata_public" or request.args.get("download_urls") == "1"
            return (error, 503, error) if is_closed else None

        return made
