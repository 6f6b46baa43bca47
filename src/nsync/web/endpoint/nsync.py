"""Lets Rucio's server find nsync.

The wheel puts this file beside Rucio's own endpoints. There `[api] endpoints_add = nsync` imports
it. An error here would stop the whole server.
"""

import logging
import traceback
from typing import Optional

from flask import Blueprint, request

try:
    from nsync.web.server import blueprint as blueprint
except Exception as cause:
    # With `exception`, Python 3.15 would import a broken package again, and raise.
    logging.getLogger("nsync").error(
        "nsync cannot be imported, so this server runs as Rucio alone: %r\n%s",
        cause,
        "".join(traceback.format_tb(cause.__traceback__)),
    )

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
