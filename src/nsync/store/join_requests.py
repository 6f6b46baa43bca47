"""Stores invitations, and the requests of those who want to join by them (`nsync invite`, `nsync
join`, `nsync approve`).

They are stored in this database only. A request has no effect: a member who approves it signs the
next charter.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any

from sqlalchemy import Connection

from nsync.core.charter.documents import config_error_if_malformed, digest
from nsync.core.charter.requests import JoinRequest, check_applicant
from nsync.errors import ConfigError, NotAuthorised
from nsync.store import documents
from nsync.store.sql import named_values

_INVITATIONS = "invitations"
VALID_MS = 7 * 86_400_000
"""How long an invitation is valid."""
INVITATIONS_MAX = 20
REQUESTS_MAX = 16
"""How many different requests one invitation may store."""


def invite(connection: Connection, secret: bytes, now_ms: int) -> None:
    """Lets organisations ask with `secret` for seven days. Raises ConfigError if there are too many
    invitations."""
    invitations = _read(connection, now_ms)
    if len(invitations) >= INVITATIONS_MAX:
        raise ConfigError(
            f"{len(invitations)} invitations are valid already; each one can be used by several organisations"
        )
    invitations[_name(secret)] = {"until_ms": now_ms + VALID_MS, "requests": {}}
    _write(connection, invitations)


def encode(secret: bytes, request: JoinRequest) -> bytes:
    """Returns a request as a newcomer sends it."""
    return json.dumps({"secret": secret.hex(), **request._asdict()}).encode("ascii")


def ask(connection: Connection, data: bytes, now_ms: int) -> str:
    """Stores a request, and returns the name of its organisation. Raises NotAuthorised without an
    invitation, and ConfigError if this organisation cannot join.

    An earlier request under that name stays. Otherwise anybody with the invitation could replace
    it after an operator has compared its key.
    """
    invitations = _read(connection, now_ms)
    with config_error_if_malformed("the request"):
        asked = json.loads(data)
        invitation = invitations.get(_name(bytes.fromhex(asked["secret"])))
        request = JoinRequest({**asked["organisation"]}, str(asked["url"]))
        name = str(request.organisation["name"])
    if invitation is None:
        raise NotAuthorised("the invitation is unknown here, or older than seven days")
    known_documents = documents.known(connection)
    if known_documents.member(name) is not None:
        raise ConfigError(
            f"{name} is in the charter already; another organisation needs another name. If it is yours, ask for a"
            " new invitation"
        )
    check_applicant(known_documents, request)
    content = digest(json.dumps(request.organisation, sort_keys=True).encode("ascii"))
    invitation["requests"][content.hex()] = [*request]
    if len(invitation["requests"]) > REQUESTS_MAX:
        raise ConfigError(f"this invitation was used for {REQUESTS_MAX} requests already; ask for a new one")
    _write(connection, invitations)
    return name


def waiting(connection: Connection, now_ms: int) -> list[JoinRequest]:
    """Returns the requests of those who are no members yet. An older release may have stored them
    with fewer checks."""
    known_documents, invitations = documents.known(connection), _read(connection, now_ms).values()
    stored = (JoinRequest(*request) for invitation in invitations for request in invitation["requests"].values())
    return [request for request in stored if known_documents.member(request.organisation["name"]) is None]


def _name(secret: bytes) -> str:
    return hashlib.blake2b(secret, digest_size=16, person=b"nsync invitation").hexdigest()


def _read(connection: Connection, now_ms: int) -> dict[str, Any]:
    invitations = json.loads(named_values.read(connection, _INVITATIONS) or b"{}")
    return {name: invitation for name, invitation in invitations.items() if invitation["until_ms"] > now_ms}


def _write(connection: Connection, invitations: dict[str, Any]) -> None:
    named_values.write(connection, _INVITATIONS, json.dumps(invitations).encode())
