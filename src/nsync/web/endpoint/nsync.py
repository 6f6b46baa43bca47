"""Lets Rucio's server find nsync.

The wheel puts this file beside Rucio's own endpoints. There `[api] endpoints_add = nsync` imports
it. An error here would stop the whole server.
"""

import logging

from flask import Blueprint

try:
    from nsync.web.server import blueprint as blueprint
except Exception:
    logging.getLogger("nsync").exception("nsync cannot be imported, so this server runs as Rucio alone")

    def blueprint() -> Blueprint:
        """Returns a blueprint without paths."""
        return Blueprint("nsync", __name__)
