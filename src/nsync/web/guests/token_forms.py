"""Chooses the form in which a user gets her token for another instance (R9.1).

Rucio's clients hand a token to every storage if it looks like a JWT. So users get the opaque form
(web.tokens). But a server of release 0.2.0 reads only JWTs. So the other server is asked at each
login. Its last answer is kept in the database, and is used while it does not answer. Otherwise a
login that the client repeats by itself could get a JWT, and nobody would be warned.
"""

from __future__ import annotations

import logging
from hashlib import blake2b
from typing import Optional

from rucio.common.exception import DatabaseException
from rucio.db.sqla.constants import DatabaseOperationType
from rucio.db.sqla.session import db_session
from sqlalchemy.exc import DBAPIError

from nsync.core.charter.charter import Instance
from nsync.rucio_bridge.host.engine import searching_schema
from nsync.store.sql import named_values
from nsync.web.guests.accounts import reading
from nsync.web.limits.shares import OverLimit
from nsync.web.query import other_instances
from nsync.web.query.other_instances import Received

LOG = logging.getLogger(__name__)

FORMS = "Nsync-Token-Forms"
"""Holds the header of `/nsync/instances` that lists the forms that a server reads."""
JWT, OPAQUE = "jwt", "opaque"


def why_jwt(host: Instance) -> Optional[str]:
    """Returns why a token for `host` must be a JWT, and who can change that; or None. Raises
    OverLimit."""
    if host.rucio is None:
        return f"{host.name} has not published the address of its Rucio server"
    name = f"token form {blake2b(host.name.encode(), digest_size=8).hexdigest()}"  # at most 32 characters
    with reading() as session:
        known = named_values.read(session.connection(), name)
    try:
        received = other_instances.ask_instances(host.rucio)
    except OverLimit as error:
        if known is None:
            raise  # a busy server is no reason for a JWT
        received = Received(problem=str(error))
    if received.problem is None:
        form = OPAQUE if OPAQUE in received.headers.get(FORMS, "").replace(",", " ").split() else JWT
        if form.encode() != known:
            _remember(name, form)
    elif known is not None:
        form = known.decode()
    else:
        return (
            f"your own instance cannot ask {host.name} which tokens it reads ({received.problem}); tell your operator"
        )
    return None if form == OPAQUE else f"{host.name} runs nsync 0.2.0; ask its operator to update"


def _remember(name: str, form: str) -> None:
    try:
        with db_session(DatabaseOperationType.WRITE) as session, searching_schema(session.connection()):
            named_values.write(session.connection(), name, form.encode())
    except (DatabaseException, DBAPIError) as error:  # as when another process has just stored it
        LOG.warning("%r was not stored; the next login tries again: %s", name, error)
