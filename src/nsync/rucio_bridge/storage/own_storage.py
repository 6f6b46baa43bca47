"""Finds the foreign RSEs in this Rucio that could reach the storage of this site (R7.4). Such an
RSE is parked, unless the operator allows that area. `foreign_storage` compares the addresses.

While a server without nsync would make EOS tokens for any listed path, each foreign RSE could reach
that storage (R9.6).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Any, Optional

from rucio.db.sqla import models
from sqlalchemy import Connection, Select, delete, false, select
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Rse
from nsync.core.namespace.storage import StorageProtocol
from nsync.rucio_access.foreign_storage import SiteStorage, overlaps
from nsync.rucio_access.tables.rows import RSES, Rows
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.rse_rows import PROTOCOLS, protocol_of, protocol_rows
from nsync.rucio_bridge.storage import settings
from nsync.store.sql import named_values

BATCH = "foreign RSEs at this site's storage"
"""How the table of parked facts names the RSEs that a later change here has parked."""
FOREIGN_TOKENS = (
    "no server of this Rucio is known to load nsync, so with download_urls=1 it would make EOS tokens for paths that"
    " other members choose; load nsync in each server, or set [opendata] eos_proxy_path to /dev/null"
)
"""Why a foreign RSE is parked while `makes_foreign_tokens`."""

_MAKES_TOKENS = "server makes foreign tokens"


def makes_foreign_tokens(connection: Connection) -> bool:
    """Tells whether the node has found that a server would make EOS tokens for foreign paths."""
    return named_values.read(connection, _MAKES_TOKENS) == b"true"


def note_foreign_tokens(connection: Connection, value: bool) -> None:
    """Stores that finding for all that writes rows."""
    named_values.write(connection, _MAKES_TOKENS, str(value).lower().encode())


class OwnStorage:
    """Knows the storage of this site within one transaction."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._foreign: dict[str, list[StorageProtocol]] = defaultdict(list)
        """The protocols of the foreign RSEs, by their ids."""
        own: dict[str, list[StorageProtocol]] = defaultdict(list)
        allowed = settings.allowed(rows.session.connection())
        # Until a node has stored the settings, nothing is refused. That node then checks all RSEs.
        if allowed is not None:
            for row in rows.session.execute(_protocols_of_all_rses()):
                if row.is_foreign:
                    self._foreign[row.rse_id].append(protocol_of(row))
                else:
                    own[row.rse].append(protocol_of(row))
        self._site = SiteStorage(own, allowed or (), "[nsync] allow_storage")
        self.makes_foreign_tokens = makes_foreign_tokens(rows.session.connection())

    def problem(self, protocol: StorageProtocol) -> Optional[str]:
        """Says how a foreign protocol could reach this site's storage; None if it cannot, or is
        allowed to."""
        return self._site.problem(protocol)

    def reaching(self) -> list[str]:
        """Returns the ids of the foreign RSEs here that have such a protocol."""
        if self.makes_foreign_tokens:
            return list(self._foreign)
        return [rse_id for rse_id, protocols in self._foreign.items() if any(map(self.problem, protocols))]

    def close(self) -> list[Rse]:
        """Deletes the protocols of these RSEs. Returns their facts, which the caller must write
        again: that parks them."""
        ids = self.reaching()
        if ids:
            self._rows.session.execute(delete(PROTOCOLS).where(PROTOCOLS.c.rse_id.in_(ids)))
        return [self._rows.rses(ids)[rse_id].fact for rse_id in ids]


def _protocols_of_all_rses() -> Select[Any]:
    attributes = models.RSEAttrAssociation.__table__.c
    origin = select(attributes.rse_id).where(attributes.rse_id == RSES.c.id, attributes.key == ORIGIN).exists()
    query = select(PROTOCOLS, RSES.c.rse, origin.label("is_foreign")).join(RSES, RSES.c.id == PROTOCOLS.c.rse_id)
    return query.where(RSES.c.deleted == false())


def overlapping_rses(session: Session, rse_ids: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Returns for each of these RSEs the others that may reach the same files."""
    if len(rse_ids) < 2:
        return dict.fromkeys(rse_ids, ())
    protocols = {rse_id: map(protocol_of, rows) for rse_id, rows in protocol_rows(session, rse_ids).items()}
    return {rse_id: tuple(sorted(others)) for rse_id, others in overlaps(protocols).items()}
