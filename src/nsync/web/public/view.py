"""Decides which DIDs a request for records sees.

    who             sees
    a reader        PUBLIC records of the shared namespace, and what is shared in them
    a guest         all of the shared namespace; SUSPENDED data are marked
    an own user     the same, and all that is in it in this Rucio

A record is PUBLIC only if both the catalogue and Rucio's row say so. So a suspension counts at
once, also while the node is down, and a publication counts only once it is signed.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from functools import cached_property
from typing import Any, NamedTuple, Optional

from rucio.common.exception import DataIdentifierNotFound
from sqlalchemy import Result, text
from sqlalchemy.orm import Session

from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.tables.in_namespace import as_in_nsync, is_shared_sql
from nsync.rucio_bridge.tables.lookup import external, internal
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.transaction import Transaction


class Audience(Enum):
    """Says who asks."""

    READER = "reader"
    GUEST = "guest"
    OWN_USER = "own user"


class Located(NamedTuple):
    """Describes a DID that may be shown."""

    did: Did
    did_type: str
    """Holds Rucio's letter."""
    state: Optional[str]
    """Holds its own state as open data, or else that of the records which hold it."""
    within: list[Did]
    """Holds the nearest records of that state that hold it, if it is no record itself."""


_ROW_STATE = "(SELECT CAST(o.state AS TEXT) FROM dids_opendata o WHERE o.scope = {0} AND o.name = {1})"
_STATED = "(SELECT r.state FROM nsync_record r WHERE r.scope = {0} AND r.name = {1})"


class PublicView:
    """Reads for one request, within one transaction in which the map of scopes is in effect."""

    def __init__(self, session: Session, audience: Audience, charter: Charter, me: str) -> None:
        self.session, self.audience, self.charter, self.me = session, audience, charter, me
        self.is_postgresql = session.connection().dialect.name == "postgresql"

    @cached_property
    def catalogue(self) -> Catalogue:
        """Returns the catalogue, which has only shared values."""
        return Transaction(self.session.connection(), self.charter).catalogue

    def rename(self, scope: str) -> str:
        """Translates a scope between the catalogue and the request, in both directions.

        Readers use the common names, so that each member gives the same answers. Users with an
        account use those of this Rucio.
        """
        return scope if self.audience is Audience.READER else swapped(scope)

    def named(self, did: Did) -> dict[str, Any]:
        """Returns the keys that name a DID in an answer."""
        return {"scope": self.rename(did.scope), "name": did.name}

    def locate(self, scope: str, name: str) -> Located:
        """Finds a DID. Raises DataIdentifierNotFound, the same for a private and an absent one."""
        did = Did(self.rename(scope), name)
        rows = self.query(
            f"""
            WITH RECURSIVE above (scope, name, did_type, state, is_asked) AS (
                SELECT d.scope, d.name, CAST(d.did_type AS TEXT), {self.state("d.scope", "d.name")}, 1 FROM dids d
                WHERE d.scope = :scope AND d.name = :name AND {is_shared_sql(self.session, "d.scope", "d.name")}
                UNION
                SELECT c.scope, c.name, CAST(c.did_type AS TEXT), {self.state("c.scope", "c.name")}, 0
                FROM above a JOIN contents c ON c.child_scope = a.scope AND c.child_name = a.name
                WHERE a.state IS NULL AND {is_shared_sql(self.session, "c.scope", "c.name")}
            ) SELECT * FROM above WHERE is_asked = 1 OR state IS NOT NULL
            """,
            did,
        ).all()
        states = {row.state for row in rows}
        state = next((one for one in (fields.PUBLIC, fields.SUSPENDED) if one in states), None)
        asked = next((row for row in rows if row.is_asked), None)
        if self.audience is Audience.READER and state != fields.PUBLIC:
            raise DataIdentifierNotFound(f"{scope}:{name} is not among the public open data at {self.me}")
        if asked is None:
            raise DataIdentifierNotFound(f"{scope}:{name} is not in the shared namespace at {self.me}")
        within = (Did(external(row.scope), row.name) for row in rows if not row.is_asked and row.state == state)
        return Located(did, asked.did_type, state, sorted(within))

    # ---- SQL. The arguments `scope` and `name` are columns of Rucio.

    def query(self, sql: str, did: Did, values: Optional[Mapping[str, Any]] = None) -> Result[Any]:
        """Runs a query in which `:scope` and `:name` stand for `did` in Rucio's columns."""
        return self.session.execute(text(sql), {"scope": internal(did.scope), "name": did.name, **(values or {})})

    def state(self, scope: str, name: str, stated: str = "") -> str:
        """Returns the SQL for the state of a record; NULL for other DIDs. `stated` is the state in
        the search index, if the query reads that anyway."""
        row, stated = _ROW_STATE.format(scope, name), stated or _STATED.format(*as_in_nsync(self.session, scope, name))
        return f"CAST(CASE {row} WHEN 'S' THEN '{fields.SUSPENDED}' WHEN 'P' THEN {stated} END AS TEXT)"

    def shows(self, scope: str, name: str) -> str:
        """Returns the SQL condition that a DID is shown within a collection that is shown."""
        if self.audience is Audience.OWN_USER:
            return "1 = 1"
        is_shared = is_shared_sql(self.session, scope, name)
        if self.audience is Audience.GUEST:
            return is_shared
        return f"({is_shared} AND coalesce({_ROW_STATE.format(scope, name)}, '') <> 'S')"

    def below(self) -> str:
        """Returns the SQL that begins a query with the table `below`: the DID itself, and the
        collections that are shown in it at any depth."""
        return f"""
            WITH RECURSIVE below (scope, name, did_type) AS (
                SELECT d.scope, d.name, CAST(d.did_type AS TEXT) FROM dids d WHERE d.scope = :scope AND d.name = :name
                UNION
                SELECT c.child_scope, c.child_name, CAST(c.child_type AS TEXT)
                FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
                WHERE b.did_type = 'C' AND {self.shows("c.child_scope", "c.child_name")}
            )"""
