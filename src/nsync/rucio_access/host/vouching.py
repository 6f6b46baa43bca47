"""Decides for which storage a site vouches (R9.6), by the attributes of its RSE.

Only such storage gets a token, or has a token or a signed URL made for it. Clients, routes and jobs
all ask here, so this module needs nothing of Rucio's server.

    the RSE is                                      vouched for
    one with `nsync_vouched`                        as that says
    imported, here or by its instance               no: a record or another Rucio has named it
    that of another instance                        if the instance is of the own organisation
    the site's own                                  yes
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Optional

from nsync.core.charter.charter import organisation_of

ORIGIN = "nsync_origin"
"""The attribute of a foreign RSE that names its instance."""
SOURCE = "nsync_source"
"""The attribute of an imported RSE that names the source which has made it."""
FOREIGN = "nsync_foreign"
"""The attribute that is True for each foreign or imported RSE. An expression cannot ask whether
ORIGIN is set. It is never shared."""
IMPORTED = "nsync_imported"
"""The attribute of a foreign RSE that its instance has imported. It is shared."""
VOUCHED = "nsync_vouched"
"""The attribute by which the operator decides. It is never shared."""


def is_vouched_for(attributes: Mapping[str, Any], own_organisation: Callable[[], Optional[str]]) -> bool:
    """Decides by the table. `own_organisation` is called only for the RSE of another instance."""
    if VOUCHED in attributes:
        return str(attributes[VOUCHED]).lower() in ("true", "1")
    if SOURCE in attributes or IMPORTED in attributes:
        return False
    if ORIGIN in attributes:
        return organisation_of(str(attributes[ORIGIN])) == own_organisation()
    return FOREIGN not in attributes
