"""Checks the names that operators type against what exists, and says which one they may have meant.

A name that does not exist is

    an error      if the command would change or test something that is not there
    a warning     if it only selects what is listed, or if the thing can still be made or arrive

Warnings go to standard error, and change no exit code. SQLAlchemy and Rucio are imported only by
the functions that read the database.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Optional

from nsync.cli.output import warn
from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy import Connection

LISTED_MAX = 12
"""Up to how many names a message lists."""
ALIKE, MISTYPED = 0.7, 0.9
"""From which likeness (difflib) a name is suggested, and from which a new one is taken for a slip:
one letter in ten."""
NEIGHBOURS = 50
"""Limits the DIDs before and after a mistyped name that are compared with it."""


def meant(typed: str, known: Iterable[str], likeness: float = ALIKE) -> Optional[str]:
    """Returns the known name that is most like `typed`, whatever the case; None if none is."""
    folded = {one.casefold(): one for one in known}
    return next((folded[one] for one in difflib.get_close_matches(typed.casefold(), folded, 1, likeness)), None)


def slip_of(typed: str, known: Iterable[str]) -> Optional[str]:
    """Returns the known name of which `typed` is probably a slip. Names that differ only in their
    digits are a series, such as run1 and run2."""
    series = re.sub("[0-9]", "", typed)
    return meant(typed, (one for one in known if re.sub("[0-9]", "", one) != series), MISTYPED)


def hint(typed: str, known: Iterable[str]) -> str:
    """Returns the end of a message that suggests a name; empty if none is alike."""
    return "" if (found := meant(typed, known)) is None else f". Did you mean {found!r}?"


def choices(typed: str, known: Collection[str]) -> str:
    """Lists the first names that exist, and suggests one."""
    more = f" and {len(known) - LISTED_MAX} more" if len(known) > LISTED_MAX else ""
    return f"{', '.join([*known][:LISTED_MAX]) or 'none'}{more}{hint(typed, known)}"


# ---- names in the charter


def instance(charter: Charter, name: str) -> Instance:
    """Returns the instance `name`. Raises ConfigError."""
    if (found := charter.by_name(name)) is None:
        known = [one.name for one in charter.instances]
        raise ConfigError(f"no manifest lists an instance {name!r}; they list {choices(name, known)}")
    return found


def no_member(charter: Charter, name: str) -> Optional[str]:
    """Says that the charter has no organisation `name`; None if it has."""
    known = [one.name for one in charter.organisations]
    return None if name in known else f"the charter has no member {name!r}; it has {choices(name, known)}"


# ---- names in the database


def rucio_scopes(connection: Connection) -> set[str]:
    """Returns the scopes of this Rucio. It needs no nsync tables."""
    from sqlalchemy import select

    from nsync.rucio_bridge.tables.rows import SCOPES

    return {one.external for one in connection.execute(select(SCOPES.c.scope)).scalars()}


def scopes(connection: Connection, charter: Charter) -> set[str]:
    """Returns the scopes of this Rucio, and those of the catalogue."""
    from nsync.rucio_bridge.tables import scope_names
    from nsync.store.transaction import Transaction

    shared = Transaction(connection, charter).catalogue.names.scopes()
    return {*rucio_scopes(connection), *scope_names.stored_map(connection), *shared}


def no_scope(connection: Connection, charter: Charter, scope: str) -> Optional[str]:
    """Says that there is no such scope here; None if there is."""
    known = scopes(connection, charter)
    return None if scope in known else f"there is no scope {scope!r} here{hint(scope, known)}"


def no_did(connection: Connection, charter: Charter, did: Did) -> Optional[str]:
    """Says that neither the catalogue nor this Rucio has `did`; None if one of them has."""
    from sqlalchemy import select
    from sqlalchemy.orm import Session

    from nsync.rucio_bridge.tables.rows import Rows
    from nsync.store import schema

    name = schema.did.c.name
    in_scope = select(name).where(schema.did.c.scope == did.scope).limit(NEIGHBOURS)
    sides = (in_scope.where(name >= did.name).order_by(name), in_scope.where(name < did.name).order_by(name.desc()))
    near = [one for side in sides for one in connection.execute(side).scalars()]
    if did.name in near:
        return None
    if (text := no_scope(connection, charter, did.scope)) is not None:
        return text
    is_local = did in Rows(Session(bind=connection), "").read([did])
    return None if is_local else f"there is no DID {str(did)!r} here{hint(did.name, near)}"


def warn_of_dids(charter: Charter, *dids: Did) -> None:
    """Warns of each DID that is not here. The command then says what follows from that."""
    from nsync.rucio_bridge.host.engine import get_engine

    with get_engine().connect() as connection:
        for did in dids:
            warn(no_did(connection, charter, did))
