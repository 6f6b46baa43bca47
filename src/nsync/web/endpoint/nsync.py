"""Lets Rucio's server find nsync.

The wheel puts this file beside Rucio's own endpoints. There `[api] endpoints_add = nsync` imports
it.
"""

from nsync.web.server import blueprint as blueprint
