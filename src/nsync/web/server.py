"""Adds nsync to Rucio's REST server, if its `rucio.cfg` has `[api] endpoints_add = nsync`.

A server whose guards cannot be installed does not start (R9.6). Its tables already have the storage
of other members, so it would send login tokens there, and list data that are not public. This
module imports the rest of nsync only where an error is caught, so that each ends with the advice.
"""

from __future__ import annotations

from flask import Blueprint, Flask
from rucio.common.exception import ConfigurationError

_NOT_LOADED = (
    "nsync cannot install its guards, so this server does not start: {cause!r}. Install releases of nsync and Rucio"
    " that fit together (docs/operator/installing.md), and start it again. Or take nsync out of [api] in rucio.cfg."
    " The server then runs without these guards: 'rucio download' sends OIDC tokens to the storage of other"
    " organisations, the public route can list files that are not public, and any account can change granted scopes"
    " and, before Rucio 41.5, open data. Guests and nsync's readers are refused (docs/operator/guests.md)"
)


def blueprint() -> Blueprint:
    """Installs the guards, and returns the Flask blueprint that Rucio's server registers. It needs
    no database. Raises ConfigurationError, as Rucio does for any endpoint that it cannot load."""
    try:
        from nsync.web import replacements, routes

        made = routes.blueprint()
        Flask(__name__).register_blueprint(made)  # Flask finds a wrong rule only here
        replacements.install()
    except Exception as cause:
        raise ConfigurationError(_NOT_LOADED.format(cause=cause)) from cause
    return made
