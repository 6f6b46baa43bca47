"""Tells at which site a user works. She reaches the storage of that site through the LAN."""

from __future__ import annotations

import os
from typing import Optional

NO_SITE = "ROAMING"
"""Rucio's name for the place of a user who names no site."""
_VARIABLES = ("SITE_NAME", "ATLAS_SITE_NAME", "OSG_SITE_NAME")


def user_site() -> Optional[str]:
    """Returns the site as Rucio's `detect_client_location` finds it. That function is slow, since
    it also looks up this machine's name and address."""
    return next(filter(None, map(os.environ.get, _VARIABLES)), None)
