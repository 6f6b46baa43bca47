"""Translates the names of RSEs: those of other instances have other names in this Rucio.

nsync calls the RSE `DISK` of atlas `ATLAS_DISK`. An operator can choose another name, for example
because the policy package of this Rucio does not allow that one. The attributes say which RSE it
is, so the name alone decides nothing.
"""

from __future__ import annotations

from typing import Any, Union

from nsync.core.namespace import names
from nsync.core.namespace.keys import Rse
from nsync.rucio_access.host.vouching import FOREIGN as FOREIGN
from nsync.rucio_access.host.vouching import ORIGIN as ORIGIN
from nsync.rucio_access.host.vouching import SOURCE as SOURCE

SHARED_NAME = "nsync_rse"
"""The attribute with the shared name of a foreign RSE, if the operator chose its name
here."""
FORMER = "former:"
"""Comes before a name that no RSE of this instance has any more, in place of an id in the
outbox."""


def rse_name(rse: Union[Rse, names.Rse]) -> str:
    """Returns the name that nsync gives to a foreign RSE in this Rucio."""
    return f"{rse.instance.upper()}_{rse.rse}"


def shared_rse(instance: str, name: str, origin: Any, shared_name: Any) -> Rse:
    """Returns which RSE of the shared namespace the RSE `name` of this Rucio is. `origin` and
    `shared_name` are its attributes, or None."""
    if origin is None:
        return Rse(instance, name)
    return Rse(str(origin), str(shared_name or name[len(str(origin)) + 1 :]))


def only_own(expression: str) -> str:
    """Returns an RSE expression that selects the same, without the foreign and imported RSEs."""
    return f"({expression})\\{FOREIGN}"
