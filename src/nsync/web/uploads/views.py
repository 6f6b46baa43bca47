"""Handles `/nsync/uploads`. A client describes its files in parts of up to 1000:

    POST /check   before it reads them: each part by names and sizes. Changes nothing
                  With `sizes` in place of files, it asks for the withdrawn files of these sizes
    POST          before it sends them: each part with checksums. Reserves the names for a day
    PUT           at the end: the ids of the parts, or the files of the only one. Registers the
                  dataset, files, replicas, attachments and rules in one transaction

For a record it adds two requests (`record`):

    POST /record  before it reads the files: the document and the DOI. Changes nothing
    PUT  /record  when they are registered: writes these, and closes and publishes the dataset

`/nsync/release` makes many drafts PUBLIC at once (`release`):

    POST          reviews the drafts that names and patterns select. Changes nothing
    PUT           publishes the reviewed ones, unless one of them has changed

A POST is a trial: it does what the PUT will do, and undoes it. So what would be refused at the end
is refused at the start. Of the new files it writes only one, since the rows of the others are
alike. Only the reservation of names stays, which a second transaction makes after the trial. If
everything is registered already, the reserving POST and the PUT answer `{"done": true}`. So a
client that lost an answer sends the request again.

The transaction of an upload waits for the row of its dataset first, while it has no other lock.
After that each transaction waits only briefly for a lock. Then it is rolled back and repeated, so
that it never deadlocks with Rucio's other work (`store.sql.lock_waits`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Callable, Optional, TypeVar

import flask
from rucio.common.exception import (
    AccessDenied,
    DatabaseException,
    DataIdentifierNotFound,
    InvalidObject,
    RSENotFound,
    RucioException,
)
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.web.rest.flaskapi.v1.common import request_auth_env
from sqlalchemy import select
from sqlalchemy.exc import DBAPIError, TimeoutError
from sqlalchemy.orm import Session

from nsync.common.failpoints import failpoint
from nsync.records.doubts import Doubt
from nsync.rucio_access.host.engine import upload_engine
from nsync.store.sql import lock_waits
from nsync.store.sql.queries import using_indexes
from nsync.web.auth import tokens
from nsync.web.auth.rights import DidName
from nsync.web.error_responses import refusal
from nsync.web.uploads import (
    checks,
    context,
    record,
    record_request,
    release,
    request,
    reservations,
    unfinished,
    withdrawn,
)
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.record_content import RecordContent
from nsync.web.uploads.registration import UploadRegistration
from nsync.web.uploads.request import Upload

_DONE = {"done": True}
_STATUS = {
    DatabaseException: 503,  # two users reserve a name at once; the client asks again
    AccessDenied: 403,
    InvalidObject: 400,
    DataIdentifierNotFound: 404,
    RSENotFound: 404,
}
"""The HTTP status for an error; 409 for all others. It is looked up by the exact type, since Rucio
and the code for uploads have no subclasses of these."""

_NOT_FOR_GUESTS = "users of other instances publish one record at a time, with 'nsync upload --publish'"
_LOST = "the server has lost its connection to the database, so the result is unknown; run the command again"

_DID = models.DataIdentifier

T = TypeVar("T")


class _Undo(Exception):
    """Ends a transaction that only shows what would happen."""


def check() -> flask.Response:
    """Refuses what can be refused by the names and sizes of files."""
    return _answered(_check)


def reserve() -> flask.Response:
    """Reserves the names of files that will be uploaded."""
    return _answered(_reserve)


def register() -> flask.Response:
    """Registers files that were uploaded."""
    return _answered(_register)


def try_record() -> flask.Response:
    """Refuses a record that could not be written after its files, and otherwise describes it."""
    return _answered(partial(_record, is_trial=True))


def write_record() -> flask.Response:
    """Makes a dataset whose files are registered a record."""
    return _answered(partial(_record, is_trial=False))


def review_release() -> flask.Response:
    """Describes the drafts of a release, each with what would be refused."""
    return _for_own_users(lambda: _release(release.wanted(), None))


def publish_release() -> flask.Response:
    """Makes the reviewed drafts PUBLIC."""

    def publish() -> flask.Response:
        digests = release.reviewed()
        return _release(list(digests), digests)

    return _for_own_users(publish)


def _for_own_users(work: Callable[[], Any]) -> flask.Response:
    if tokens.is_from_elsewhere(flask.request.headers.get("X-Rucio-Auth-Token", "")):
        return refusal(403, AccessDenied(_NOT_FOR_GUESTS))
    return _answered(work)


def _answered(work: Callable[[], Any]) -> flask.Response:
    try:
        refused = request_auth_env()
        return flask.make_response(work() if refused is None else refused)
    except RucioException as error:
        return refusal(_STATUS.get(type(error), 409), error)


def _check() -> dict[str, Any]:
    """Returns the bytes that a part needs, and its doubts: the reasons against publishing, such as
    a file that seems secret, for which `_reserve` refuses it. The client sends the bytes of the
    earlier parts as `bytes_before`, so that the quota is checked for the whole upload."""
    if "sizes" in request.body():
        return _withdrawn_of_sizes()
    upload = request.upload(request.files(request.NAMED))

    def describe(session: Session) -> Iterator[dict[str, Any]]:
        missing, doubts = _rehearse(session, upload)
        answer = {"bytes": missing.bytes, "doubts": checks.as_json(doubts)}
        # The client checks its local files for private and withdrawn ones. What it needs for that
        # comes with the first part, or for a record with the answer to `POST /record`.
        if not request.bytes_before() and upload.record is None:
            dataset = DidName(upload.scope, upload.dataset)
            answer.update(withdrawn.about(session, dataset), is_shared=RecordContent(session, dataset).is_shared())
        yield answer
        raise _Undo

    *_, answer = _giving_way(upload, describe)
    return answer


def _withdrawn_of_sizes() -> dict[str, Any]:
    """Returns the withdrawn files that have one of the `sizes`. The client compares their checksums
    with those of its files, so that withdrawn bytes are not published again under a new name."""
    upload, sizes = request.upload([]), request.sizes()
    if request.is_guest():
        raise AccessDenied("only the users of this instance are told of the withdrawn files of other datasets")

    def describe(session: Session) -> Iterator[dict[str, Any]]:
        contents = [(size, None, None) for size in sizes]  # with any checksums
        yield {"withdrawn": withdrawn.like(session, DidName(upload.scope, upload.dataset), contents)}
        raise _Undo

    *_, answer = _giving_way(None, describe)
    return answer


def _reserve() -> tuple[dict[str, Any], int]:
    """Tries the upload, and then reserves its names in another transaction, which commits."""
    upload = request.upload(request.files(request.DESCRIBED))

    def rehearse(session: Session) -> Iterator[Missing]:
        missing, doubts = _rehearse(session, upload)
        checks.refuse(upload, doubts)
        yield missing
        raise _Undo

    *_, missing = _giving_way(upload, rehearse)
    if missing.is_nothing:
        return _DONE, 200

    def reserve_names(session: Session) -> Iterator[dict[str, Any]]:
        until_ms = reservations.begin(session, upload, missing)
        # Until this upload ends, nobody is to publish the dataset without its files.
        unfinished.begin(session, DidName(upload.scope, upload.dataset), missing)
        answer = {"until_ms": until_ms, "missing": list(map(request.did_of, missing.to_store))}
        if request.body().get("is_part") is True:
            answer["part"] = reservations.store_part(session, upload, until_ms)
        yield answer

    *_, answer = _giving_way(upload, reserve_names)
    return answer, 201


def _rehearse(session: Session, upload: Upload) -> tuple[Missing, list[Doubt]]:
    """Registers the files of a request, which the caller undoes. So it raises what the real
    registration would. Returns what is missing, and the doubts."""
    registration = UploadRegistration(session, upload, request.bytes_before())
    missing = registration.prepare(upload.files)
    if not missing.is_nothing:
        registration.write(missing, is_trial=True)
        reservations.refuse_taken(session, upload, missing)
    return missing, checks.of_files(session, upload, missing, is_trial=True)


def _record(is_trial: bool) -> dict[str, Any]:
    upload, asked = request.upload([]), record_request.wanted(is_trial)

    def write(session: Session) -> Iterator[dict[str, Any]]:
        yield record.answer(session, upload, asked, is_trial)
        if is_trial:
            raise _Undo

    *_, answer = _giving_way(upload, write)
    return answer


def _release(names: Sequence[DidName], digests: Optional[dict[DidName, str]]) -> flask.Response:
    """Publishes the records with these digests. Without any, it reviews what `names` select."""
    issuer = str(flask.request.environ["issuer"])

    def publish(session: Session) -> Iterator[dict[str, Any]]:
        if digests is None:
            yield from release.Release(session, issuer, *release.matching(session, names)).run()
            raise _Undo
        yield from release.Release(session, issuer, names).run(digests)

    # A repeated transaction sends its lines again. That does no harm: they only keep the connection
    # busy, and the client reads no more than the last step and the result.
    return _streamed(_giving_way(None, publish))


def _register() -> Any:
    if "parts" not in request.body():
        list(_write(request.upload(request.files(request.DESCRIBED)), ()))
        return _DONE
    return _streamed({"files": count} for count in _write(request.upload([]), request.parts()))


def _streamed(steps: Iterator[dict[str, Any]]) -> flask.Response:
    """Sends a line after each step, so that no proxy ends the request as idle."""
    lines = (f"{json.dumps(line)}\n" for line in _with_result(steps))
    headers = {"X-Accel-Buffering": "no"}
    return flask.Response(flask.stream_with_context(lines), content_type="application/x-json-stream", headers=headers)


def _with_result(steps: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yields the steps, and then how their transaction has ended."""
    try:
        yield from steps
    except RucioException as error:
        yield {"ExceptionClass": type(error).__name__, "ExceptionMessage": str(error.args[0] if error.args else error)}
    else:
        yield _DONE


def _write(upload: Upload, parts: Sequence[str]) -> Iterator[int]:
    """Registers the parts, or else the files of the request. Yields the number of files of each.
    Only one part is in memory."""

    def register_all(session: Session) -> Iterator[tuple[int, int]]:
        registration = UploadRegistration(session, upload)
        all_files = (reservations.part(session, upload.owner, part) for part in parts) if parts else [upload.files]
        for number, files in enumerate(all_files):
            context.renew(session)  # reads withdrawals, grants and charter again: earlier parts may have taken long
            missing = registration.prepare(files)
            if not missing.is_nothing:
                reservations.end(session, upload.owner, missing.rse_id, files)
                # The permission for each name was checked at its reservation. That takes some
                # queries, so a large upload repeats it only for one name of each scope.
                registration.write(missing, is_large=len(parts) > 1)
                checks.refuse(upload, checks.of_files(session, upload, missing))
            yield number, len(files)
        # The dataset may be published again. The upload of a record ends later, with `PUT /record`.
        if upload.record is None:
            unfinished.end_plain(session, DidName(upload.scope, upload.dataset))
        failpoint("upload-rows")

    counted = set()  # a transaction that is repeated yields its parts again
    for number, count in _giving_way(upload, register_all):
        yield 0 if number in counted else count  # the client adds them up
        counted.add(number)


def _giving_way(upload: Optional[Upload], work: Callable[[Session], Iterator[T]]) -> Iterator[T]:
    """Runs `work` in a transaction, and again while it does not get a lock. Yields what each try
    yields, so the last value is that of the try that has succeeded."""
    tries = lock_waits.Tries()
    while True:
        try:
            with suppress(_Undo), _writing(upload, tries.wait_ms) as session:
                yield from work(session)
            return
        except RucioException as error:
            if not lock_waits.is_lock_timeout(error):
                raise
            if not tries.pause(error):
                raise DatabaseException(
                    "another task has locked these files or their RSE; run the command again"
                ) from error


@contextmanager
def _writing(upload: Optional[Upload], wait_ms: int) -> Iterator[Session]:
    """Begins a transaction. As in Rucio's own, an error of the database is a DatabaseException."""
    try:
        with Session(upload_engine()) as session, session.begin():
            connection = session.connection()
            if connection.dialect.name == "postgresql":
                if upload is not None:
                    is_dataset = (_DID.scope == InternalScope(upload.scope)) & (_DID.name == upload.dataset)
                    session.execute(select(_DID.name).where(is_dataset).with_for_update())
                # `using_indexes` gives other plans a huge cost. Where one is needed anyway, that
                # would make PostgreSQL compile the query (JIT), which takes longer than running it.
                connection.exec_driver_sql(f"SET LOCAL jit = off; {lock_waits.limit(wait_ms)}")
            with using_indexes(connection):
                yield session
    except (DBAPIError, TimeoutError) as error:
        is_lost = isinstance(error, DBAPIError) and error.connection_invalidated
        raise DatabaseException(_LOST if is_lost else str(error)) from error
