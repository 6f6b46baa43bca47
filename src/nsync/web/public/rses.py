"""Describes the RSEs that readers may know, and makes the addresses there that Rucio's
`list_replicas` gives a client from outside that asks for all schemes.

`list_replicas` itself makes a temporary table and compiles its queries in each call. Without
memcached it also sends a query for each address. The steps here are those of its
`_get_list_replicas_protocols` and `_build_list_replicas_pfn`, in Rucio 38 to 42.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, NamedTuple, Optional

from rucio.common.constants import RseAttr
from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.rucio_access.host import late, release
from nsync.rucio_access.tables.rse_names import ORIGIN, SHARED_NAME, shared_rse
from nsync.rucio_access.tables.rse_rows import ZERO_IS_OFF
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store import schema

LOG = logging.getLogger(__name__)

_OF_TAPE = ("istape", "staging_required")
_RSE, _ATTRIBUTE = models.RSE.__table__.c, models.RSEAttrAssociation.__table__.c
_RSES = select(_RSE.id, _RSE.rse, _RSE.rse_type, _RSE.availability_read).where(~_RSE.deleted)
_ATTRIBUTES = select(_ATTRIBUTE.rse_id, _ATTRIBUTE.key, _ATTRIBUTE.value).where(
    _ATTRIBUTE.key.in_((ORIGIN, SHARED_NAME, *_OF_TAPE))
)


class OpenRse(NamedTuple):
    """Describes an RSE that everybody may know."""

    rse: str
    """Its name at its own instance."""
    instance: str
    is_tape: bool
    is_down: bool


def open_rses(session: Session, me: str) -> dict[str, OpenRse]:
    """Returns the shared RSEs of all instances, by their ids in this Rucio without dashes."""
    attributes = {(row.rse_id, row.key): row.value for row in session.execute(_ATTRIBUTES)}
    shared = set(session.execute(select(schema.lent.c.rse_id)).scalars())
    rses = {}
    for row in session.execute(_RSES):
        is_foreign = (row.id, ORIGIN) in attributes
        if is_foreign or row.id in shared:
            fact = shared_rse(me, row.rse, attributes.get((row.id, ORIGIN)), attributes.get((row.id, SHARED_NAME)))
            is_tape = row.rse_type == RSEType.TAPE or any(attributes.get((row.id, key)) is True for key in _OF_TAPE)
            rses[row.id] = OpenRse(fact.rse, fact.instance, is_tape, is_down=not row.availability_read)
    return rses


class PfnMaker:
    """Makes the addresses at one RSE, one for each scheme. A reader may lack any one protocol."""

    def __init__(self, session: Session, rse_id: str) -> None:
        self._settings = late.rsemanager.get_rse_info(rse_id=rse_id, session=session)
        if late.rse.get_rse_attribute(rse_id, ZERO_IS_OFF, session=session):
            shared = [protocol for protocol in self._settings["protocols"] if protocol["domains"]["wan"]["read"] != 0]
            self._settings = {**self._settings, "protocols": shared}
        self._suffix = _suffix(late.rse.get_rse_attribute(rse_id, RseAttr.SIMULATE_MULTIRANGE, session=session))
        self._has_warned = False
        self._protocols = list(self._readers())

    def of(self, file: Did, path: Optional[str]) -> Iterator[tuple[int, str]]:
        """Yields the priorities and addresses of a replica whose row has this `path`."""
        for priority, protocol in self._protocols:
            try:
                (pfn,) = protocol.lfns2pfns({"scope": swapped(file.scope), "name": file.name, "path": path}).values()
            except Exception as error:  # of a policy package, or a path is missing
                self._leave_out(error)
            else:
                yield priority, pfn + self._suffix

    def _readers(self) -> Iterator[tuple[int, Any]]:
        """Yields Rucio's objects for the protocols, each after the priority of its scheme."""
        priorities = {}
        for protocol in self._settings["protocols"]:
            if (priority := release.priority(protocol["domains"]["wan"]["read"])) is not None:
                priorities[protocol["scheme"]] = priority
        for scheme, priority in priorities.items():
            try:
                yield priority, late.rsemanager.create_protocol(self._settings, "read", scheme, "wan")
            except Exception as error:  # such as a class that is not installed
                self._leave_out(error)

    def _leave_out(self, error: Exception) -> None:
        """Logs once why an address is missing. Rucio lists the other addresses too."""
        if not self._has_warned:
            LOG.warning("Rucio cannot make an address at %s: %r", self._settings["rse"], error)
        self._has_warned = True


def _suffix(simulate_multirange: Any) -> str:
    """Returns what Rucio adds to each address for this attribute of an RSE."""
    if simulate_multirange is None:
        return ""
    try:
        connections = max(1, int(simulate_multirange))
    except ValueError:
        connections = 1
    return f"&#multirange=false&nconnections={connections}"
