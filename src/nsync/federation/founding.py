"""Makes the first documents of a federation, and invitations, for commands and programs alike."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from typing import Any, Optional

from sqlalchemy import Connection

from nsync.common.clocks import wall_ms
from nsync.core.charter import documents
from nsync.core.charter.charter import FederationId, Instance
from nsync.core.charter.documents import Document
from nsync.core.charter.invitation import SECRET_BYTES, Invitation
from nsync.store import documents as stored
from nsync.store import join_requests

FEDERATION = "opendata"
"""Names a new federation if its founder does not."""
AFTER = "after"


def organisation_entry(name: str, roots: Sequence[str], scopes: Sequence[str], dois: Sequence[str]) -> dict[str, Any]:
    """Returns the charter's entry for a new member."""
    return {"name": name, "roots": [*roots], "threshold": 1, "scopes": [*scopes], "dois": [*dois]}


def first_charter(name: Optional[str], organisation: dict[str, Any], after: Optional[str]) -> Document:
    """Returns version 1, whose hash is the id of the federation. `after` is the id of the founder's
    earlier federation: without it, the same root key and prefixes would give that id again."""
    charter = documents.new_charter(name or FEDERATION, [organisation])
    return charter if after is None else Document(charter.kind, {**charter.body, AFTER: after}, {})


def first_documents(
    name: Optional[str],
    organisation: dict[str, Any],
    instance_in: Callable[[FederationId], dict[str, Any]],
    after: Optional[str] = None,
) -> list[Document]:
    """Returns the first charter and its founder's manifest, without signatures. Raises ConfigError
    if they could never be valid."""
    charter = first_charter(name, organisation, after)
    federation = documents.charter_body(charter).federation
    manifest = documents.new_manifest(federation, organisation["name"], 1, [instance_in(federation)])
    documents.manifest_body(manifest)
    return [charter, manifest]


def invite(connection: Connection, me: Instance) -> Invitation:
    """Stores and returns a new invitation, with which others can ask this instance to join."""
    known = stored.known(connection)
    # `me` has an old address and old pins until the newest manifest is in effect.
    me = known.charter().by_name(me.name) or me
    invitation = Invitation(me.url, known.charter_chain()[-1], secrets.token_bytes(SECRET_BYTES), me.tls)
    join_requests.invite(connection, invitation.secret, wall_ms())
    return invitation
