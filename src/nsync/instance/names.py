"""Checks the names that operators type against what exists, and says which one they may have meant.

A name that does not exist is

    an error      if the command would change or test something that is not there
    a warning     if it only selects what is listed, or if the thing can still be made or arrive
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import ColumnElement, Connection, select
from sqlalchemy.orm import Session

from nsync.common.wording import choices, hint
from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.records import doi
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.rows import SCOPES, Rows
from nsync.store import schema
from nsync.store.records import index
from nsync.store.transaction import Transaction

NEIGHBOURS = 50
"""Limits the DIDs before and after a mistyped name that are compared with it."""


# ---- names in the charter


def instance(charter: Charter, name: str) -> Instance:
    """Returns the instance `name`. Raises ConfigError."""
    if (named := charter.by_name(name)) is None:
        existing = [instance.name for instance in charter.instances]
        raise ConfigError(f"no manifest lists an instance {name!r}; they list {choices(name, existing)}")
    return named


def no_member(charter: Charter, name: str) -> Optional[str]:
    """Says that the charter has no organisation `name`; None if it has."""
    existing = [organisation.name for organisation in charter.organisations]
    return None if name in existing else f"the charter has no member {name!r}; it has {choices(name, existing)}"


# ---- names in the database


def rucio_scopes(connection: Connection) -> set[str]:
    """Returns the scopes of this Rucio. It needs no nsync tables."""
    return {scope.external for scope in connection.execute(select(SCOPES.c.scope)).scalars()}


def scopes(connection: Connection, charter: Charter) -> set[str]:
    """Returns the scopes of this Rucio, and those of the catalogue."""
    shared = Transaction(connection, charter).catalogue.names.scopes()
    return {*rucio_scopes(connection), *scope_names.stored_map(connection), *shared}


def no_scope(connection: Connection, charter: Charter, scope: str) -> Optional[str]:
    """Says that there is no such scope here; None if there is."""
    existing = scopes(connection, charter)
    return None if scope in existing else f"there is no scope {scope!r} here{hint(scope, existing)}"


def neighbours(connection: Connection, name: ColumnElement[str], among: ColumnElement[bool], typed: str) -> list[str]:
    """Returns the values of the column `name` that come just before and after `typed`."""
    some = select(name).where(among).limit(NEIGHBOURS)
    sides = (some.where(name >= typed).order_by(name), some.where(name < typed).order_by(name.desc()))
    return [neighbour for side in sides for neighbour in connection.execute(side).scalars()]


def no_did(connection: Connection, charter: Charter, did: Did) -> Optional[str]:
    """Says that neither the catalogue nor this Rucio has `did`; None if one of them has."""
    near = neighbours(connection, schema.did.c.name, schema.did.c.scope == did.scope, did.name)
    if did.name in near:
        return None
    if (text := no_scope(connection, charter, did.scope)) is not None:
        return text
    is_local = did in Rows(Session(bind=connection), "").read([did])
    return None if is_local else f"there is no DID {str(did)!r} here{hint(did.name, near)}"


def with_doi(connection: Connection, pasted: str) -> list[Did]:
    """Returns the records that have a DOI, which can be in any form."""
    row = schema.record.c
    for key in doi.keys(pasted):
        query = select(row.scope, row.name).where(row.doi_key == key).order_by(row.scope, row.name)
        if records := connection.execute(query).all():
            return [Did(*record) for record in records]
    return []


def no_doi(connection: Connection, pasted: str) -> str:
    """Says why `with_doi` has found nothing."""
    if index.is_behind(connection):
        return "the node has not indexed the DOIs yet; try again later, and start it if 'nsync status' says so"
    return (
        f"no PUBLIC or SUSPENDED DID has the DOI {doi.parse(pasted) or pasted} here; 'nsync status' shows what has not"
        " arrived yet"
    )
