"""Handles `/nsync/uploads`. A client sends the same description of its files twice:

    POST    before the upload: reserves the names. Nobody else can use them for a day
    PUT     after it: registers files, replicas, attachments and rules in one transaction

A POST does all that the PUT will do, and undoes it. So what would be refused at the end is refused
before any byte is sent. If everything is registered already, both answer `{"done": true}`. So a
client that lost an answer sends the request again.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Callable, NamedTuple
from uuid import UUID

import flask
from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import (
    AccessDenied,
    DatabaseException,
    DataIdentifierAlreadyExists,
    DataIdentifierNotFound,
    InvalidObject,
    RSENotFound,
    RucioException,
)
from rucio.common.schema import validate_schema
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import attach_dids
from rucio.core.replica import add_replicas
from rucio.core.rse_expression_parser import parse_expression
from rucio.core.rse_selector import RSESelector
from rucio.core.rule import add_rule
from rucio.db.sqla import models
from rucio.db.sqla.constants import DatabaseOperationType, ReplicaState
from rucio.db.sqla.session import db_session
from rucio.gateway.permission import has_permission
from rucio.web.rest.flaskapi.v1.common import request_auth_env
from sqlalchemy import bindparam, delete, insert, select
from sqlalchemy.orm import Session

from nsync.failpoints import failpoint
from nsync.rucio_bridge.host.engine import searching_schema
from nsync.rucio_bridge.tables import left_uploads
from nsync.rucio_bridge.tables.lookup import look_up
from nsync.store import schema
from nsync.store.sql.queries import chunks
from nsync.web.request_filter import refusal
from nsync.web.rights import DidName
from nsync.web.uploads import grants, places

FILES_MAX = 1000
RESERVED_S = 24 * 3600
"""Says how long a name stays reserved."""

FIELDS = {"scope": str, "name": str, "bytes": int, "adler32": str, "md5": str}
_CHECKSUMS = re.compile(r"[0-9a-f]{8} [0-9a-f]{32}")

AVAILABLE = ReplicaState.AVAILABLE.value

_UPLOAD = schema.upload.c


class Upload(NamedTuple):
    """Holds what a client wants to upload, and who it is."""

    rse: str
    scope: str
    dataset: str
    files: Sequence[Mapping[str, Any]]
    issuer: str
    owner: str
    """Holds the user: the account here, or ACCOUNT@INSTANCE for a user of another instance."""


class _Undo(Exception):
    """Ends a transaction that only shows what would happen."""


class Missing(NamedTuple):
    """Tells what is missing in Rucio's tables for an upload."""

    rse_id: str
    new: Sequence[Mapping[str, Any]]
    """Holds the files that are not known yet."""
    stored: Sequence[Mapping[str, Any]]
    """Holds the files without a replica at the RSE."""
    loose: Sequence[Mapping[str, Any]]
    """Holds the files that are not in the dataset."""


def reserve() -> flask.Response:
    """Reserves the names of files that will be uploaded."""
    return _answered(_reserve)


def register() -> flask.Response:
    """Registers files that were uploaded."""
    return _answered(_register)


def _answered(work: Callable[[Upload], tuple[dict[str, Any], int]]) -> flask.Response:
    refused = request_auth_env()
    if refused is not None:
        return flask.make_response(refused)
    try:
        answer, status = work(_read())
        return flask.make_response(answer, status)
    except RucioException as error:
        return refusal(_STATUS.get(type(error), 409), error)


def _reserve(upload: Upload) -> tuple[dict[str, Any], int]:
    with suppress(_Undo), _writing() as session:
        missing = _missing(session, upload)
        if not missing.stored and not missing.loose:
            return {"done": True}, 200
        _carry_out(session, upload, missing, rules_max=1)  # a rule takes longer than all else
        _check_quota(session, upload, missing)
        raise _Undo
    until_ms = int(time.time() + RESERVED_S) * 1000
    with _writing() as session:
        before = list(_reserved(session, upload))
        for row in before:
            if row.owner != upload.owner and row.until_ms > time.time() * 1000:
                raise DataIdentifierAlreadyExists(f"another user is uploading {row.scope}:{row.name}")
        left_uploads.hand_over(session, [row for row in before if row.rse_id != missing.rse_id])
        for one in missing.stored:
            name = {"at": missing.rse_id, "of": InternalScope(one["scope"]), "called": one["name"]}
            if session.execute(_IS_DARK, name).first() is not None:
                raise DataIdentifierAlreadyExists(
                    f"what is left of an earlier upload of {one['scope']}:{one['name']} is being deleted; try later"
                )
        _end_reservation(session, upload)
        shared = {"rse_id": missing.rse_id, "owner": upload.owner, "until_ms": until_ms}
        rows = [{name: file[name] for name in ("scope", "name", "adler32", "md5")} for file in upload.files]
        session.execute(insert(schema.upload), [{**row, **shared} for row in rows])
    return {"until_ms": until_ms, "missing": [_did(one) for one in missing.stored]}, 201


def _register(upload: Upload) -> tuple[dict[str, Any], int]:
    with _writing() as session:
        missing = _missing(session, upload)
        if missing.stored or missing.loose:
            mine = {
                (row.scope, row.name, row.adler32, row.md5)
                for row in _reserved(session, upload)
                if (row.owner, row.rse_id) == (upload.owner, missing.rse_id)
            }
            for one in upload.files:
                if (one["scope"], one["name"], one["adler32"], one["md5"]) not in mine:
                    raise InvalidObject(f"{one['scope']}:{one['name']} is not reserved for you; upload it again")
            _end_reservation(session, upload)
            _carry_out(session, upload, missing)
            failpoint("upload-rows")
    return {"done": True}, 200


@contextmanager
def _writing() -> Iterator[Session]:
    with db_session(DatabaseOperationType.WRITE) as session, searching_schema(session.connection()):
        yield session


def _read() -> Upload:
    """Returns what the request describes. Raises InvalidObject."""
    body: Any = flask.request.get_json(force=True, silent=True)
    given = body if isinstance(body, dict) else {}
    rse, dataset, files = given.get("rse"), given.get("dataset"), given.get("files")
    if not isinstance(rse, str) or not isinstance(dataset, dict) or not isinstance(files, list):
        raise InvalidObject("the request should have an RSE, a dataset and files")
    # The dataset exists, and may have a name that only the schema of another instance allows.
    if not all(isinstance(text := dataset.get(key), str) and text and text.isprintable() for key in ("scope", "name")):
        raise InvalidObject("the dataset should have a scope and a name")
    if not 0 < len(files) <= FILES_MAX:
        raise InvalidObject(f"one upload has 1 to {FILES_MAX} files")
    for file in files:
        is_whole = isinstance(file, dict) and {name: type(value) for name, value in file.items()} == FIELDS
        if not is_whole or file["bytes"] < 0 or not _CHECKSUMS.fullmatch(f"{file['adler32']} {file['md5']}"):
            raise InvalidObject(f"each file should have {', '.join(FIELDS)}")
    dids = [{"scope": one["scope"], "name": one["name"], "type": "FILE"} for one in files]
    for part in chunks(dids):
        validate_schema("dids", part, vo=DEFAULT_VO)
    if len({(one["scope"], one["name"]) for one in files}) < len(files):
        raise InvalidObject("two files have the same name")
    environ, visit = flask.request.environ, flask.g.get("nsync_visit")
    issuer = str(environ["issuer"])
    owner = issuer if visit is None else visit.guest.visitor.name
    return Upload(rse, dataset["scope"], dataset["name"], files, issuer, owner)


# ---- Rucio's tables


def _missing(session: Session, upload: Upload) -> Missing:
    """Compares the upload with Rucio's tables. Raises DataIdentifierAlreadyExists if a name has
    other content, and AccessDenied if a grant is missing."""
    rse_id = places.id_of(session, upload.rse)
    names = [(one["scope"], one["name"]) for one in upload.files]
    dids = {
        (row.scope, row.name): (row.bytes, row.adler32, row.md5)
        for row in look_up(session, "scope, name, bytes, adler32, md5", "dids", ("scope", "name"), names)
    }
    replicas = {
        (row.scope, row.name): row.state
        for row in look_up(session, "scope, name, rse_id, state", "replicas", ("scope", "name"), names)
        if UUID(str(row.rse_id)).hex == UUID(rse_id).hex
    }
    attached = {
        (row.child_scope, row.child_name)
        for row in look_up(
            session,
            "child_scope, child_name",
            "contents",
            ("scope", "name", "child_scope", "child_name"),
            [(upload.scope, upload.dataset, *name) for name in names],
        )
    }
    for one, name in zip(upload.files, names):
        held, content = dids.get(name), (one["bytes"], one["adler32"], one["md5"])
        if held is not None and any(a is not None and a != b for a, b in zip(held, content)):
            raise DataIdentifierAlreadyExists(f"{':'.join(name)} exists with other content")
        if replicas.get(name, AVAILABLE) != AVAILABLE:
            raise DataIdentifierAlreadyExists(f"{':'.join(name)} is just being copied to {upload.rse}")
    if "nsync_visit" not in flask.g:  # the request filter checks the grants of guests
        grants.check(
            session, DidName(upload.scope, upload.dataset), [DidName(*one) for one in names if one not in dids]
        )
    named = list(zip(names, upload.files))
    return Missing(
        rse_id,
        [one for name, one in named if name not in dids],
        [one for name, one in named if name not in replicas],
        [one for name, one in named if name not in attached],
    )


def _check_quota(session: Session, upload: Upload, missing: Missing) -> None:
    """Raises InsufficientAccountLimit if the user has not enough space for all files together."""
    rses = parse_expression(upload.rse, session=session)
    RSESelector(InternalAccount(upload.issuer), rses, None, 1, session=session).select_rse(
        sum(one["bytes"] for one in missing.stored), []
    )


def _carry_out(session: Session, upload: Upload, missing: Missing, rules_max: int = FILES_MAX) -> None:
    """Writes all rows. Asks for each permission that Rucio's own paths ask for."""
    rse, me = {"rse": upload.rse, "rse_id": missing.rse_id}, InternalAccount(upload.issuer)
    if missing.stored:
        places.refuse_foreign(session, upload.rse)
        _need(session, upload, "add_replicas", rse)
        if missing.new:
            _need(session, upload, "add_dids", {**rse, "dids": [_did(one) for one in missing.new]})
        add_replicas(missing.rse_id, [_internal(one) for one in missing.stored], me, False, session=session)
    if missing.loose:
        attachment = {"dids": [_did(one) for one in missing.loose]}
        _need(session, upload, "attach_dids", {"scope": upload.scope, "name": upload.dataset, "attachment": attachment})
        loose = [_internal(one) for one in missing.loose]
        attach_dids(InternalScope(upload.scope), upload.dataset, loose, me, session=session)
    if missing.stored:
        rule = {"account": upload.issuer, "copies": 1, "rse_expression": upload.rse, "grouping": "NONE"}
        given = {"weight": None, "lifetime": None, "locked": False, "subscription_id": None}
        _need(session, upload, "add_rule", {**rule, **given, "dids": [_did(one) for one in missing.stored]})
        stored = [_internal(one) for one in missing.stored[:rules_max]]
        add_rule(**{**rule, **given, "account": me, "dids": stored}, session=session)


def _need(session: Session, upload: Upload, action: str, kwargs: dict[str, Any]) -> None:
    found = has_permission(upload.issuer, action, kwargs, session=session)
    if not found.allowed:
        what = _ACTIONS[action].format(rse=upload.rse, dataset=f"{upload.scope}:{upload.dataset}")
        why = f" ({found.message})" if found.message else ""
        raise AccessDenied(
            f"account {upload.issuer} has no permission to {what}{why}; ask the operator of this Rucio for {action}"
            + (", or choose another RSE, or store the files elsewhere with --instance" * (action == "add_replicas"))
        )


def _did(file: Mapping[str, Any]) -> dict[str, Any]:
    return {"scope": file["scope"], "name": file["name"], "type": "FILE"}


def _internal(file: Mapping[str, Any]) -> dict[str, Any]:
    return {**file, "scope": InternalScope(file["scope"])}


# ---- reserved names


def _reserved(session: Session, upload: Upload) -> Iterator[Any]:
    names = [(one["scope"], one["name"]) for one in upload.files]
    columns = "scope, name, rse_id, owner, adler32, md5, until_ms"
    return look_up(session, columns, schema.upload.name, ("scope", "name"), names)


def _end_reservation(session: Session, upload: Upload) -> None:
    session.execute(_END, [{"of": one["scope"], "called": one["name"]} for one in upload.files])


_END = delete(schema.upload).where(_UPLOAD.scope == bindparam("of"), _UPLOAD.name == bindparam("called"))
_DARK = models.QuarantinedReplica
_IS_DARK = select(_DARK.path).where(
    _DARK.rse_id == bindparam("at"), _DARK.scope == bindparam("of"), _DARK.name == bindparam("called")
)
_ACTIONS = {
    "add_replicas": "store files at {rse}",
    "add_dids": "make these files in their scope",
    "attach_dids": "add files to {dataset}",
    "add_rule": "make rules at {rse}",
}
"""Words the actions of Rucio's permission policy."""
_STATUS = {
    DatabaseException: 503,  # two users reserve a name at once; the client asks again
    AccessDenied: 403,
    InvalidObject: 400,
    DataIdentifierNotFound: 404,
    RSENotFound: 404,
}
