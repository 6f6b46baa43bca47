"""Tells an error that passes from one that the next try would meet again (R7.6).

The first kind ends the transaction, which is tried again. The second kind parks the changeset, so
that its log goes on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Optional

from rucio.common.exception import RucioException
from sqlalchemy import Connection, exc

from nsync.common.wording import printable
from nsync.core.namespace.keys import Fact
from nsync.errors import CharterChanged, DamagedSegment, NsyncError, work_of
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql import direct, watch
from nsync.store.sql.transactions import StaleSnapshot, TooManyConflicts, is_conflict, is_lock_timeout

REASON_CHARS_MAX = 500
"""How much of the text of an error goes into a reason."""


class RowsInUse(NsyncError):
    """Reports that users of this Rucio are at work on the rows of a batch. Try again later."""


class UnpublishedChanges(RowsInUse):
    """Reports rows that a drain must read before a batch may overwrite them."""

    def __init__(self, facts: Collection[Fact]) -> None:
        others = f" and {len(facts) - 1} more" if len(facts) > 1 else ""
        super().__init__(
            f"a changeset would overwrite changes of users here that are not published yet: {min(facts)}{others}"
        )
        self.facts = facts


_PASSING = (
    RowsInUse,
    StaleSnapshot,
    DamagedSegment,
    CharterChanged,
    InterruptedError,
    exc.TimeoutError,
    exc.DisconnectionError,
)
_PASSING_STATES = ("08", "25006", "25P03", "40", "53", "55", "57", "58", "XX")
"""The SQLSTATEs of PostgreSQL for: no connection, a standby, a session that was idle for too
long, a conflict, no room, a lock, a shutdown or timeout, a failed disk, and a damaged database."""
_LASTING_TEXTS = ("integer overflow", "too big", "too many SQL")
"""The errors about rows that SQLite reports like those of its availability."""

_CHECK_DEFERRED = """
    DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; RAISE SQLSTATE 'NS000';
    EXCEPTION WHEN SQLSTATE 'NS000' THEN NULL; END $$
    """
"""The block undoes itself, so that the constraints are deferred again afterwards."""


def raise_deferred(connection: Connection) -> None:
    """Raises now what a site's deferred constraints and triggers would raise at the COMMIT, where
    nothing can be parked any more. Call it when the rows of a batch are complete, since such a
    constraint may need all of them."""
    writer = watch.of(connection)
    if connection.dialect.name == "postgresql" and (writer is None or writer.may_have_deferred):
        direct.run(connection, _CHECK_DEFERRED)


def is_passing(error: BaseException) -> bool:
    """Tells whether the database was not available, so that the rows are not the cause. Rucio
    wraps such errors in its own."""
    return any(isinstance(cause, _PASSING) or _is_unavailable(cause) for cause in _causes(error))


def is_in_use(error: Exception) -> bool:
    """Tells whether Rucio's own work on the same rows was the cause."""
    return isinstance(error, RowsInUse) or is_conflict(error) or is_lock_timeout(error)


def first_line(error: BaseException) -> str:
    """Returns the first line of the text of an error. The others hold values, such as the time."""
    cause = error.orig if isinstance(error, exc.DBAPIError) else error
    return printable(str(cause).partition("\n")[0][:REASON_CHARS_MAX])


def plain_line(error: BaseException) -> str:
    """Says in one line, without SQL, why a transaction has failed, and at which changeset."""
    causes = list(_causes(error))
    if isinstance(error, RucioException):  # its own text may be a whole statement
        error = next((cause for cause in causes if isinstance(cause, exc.DBAPIError)), error)
    has_advice = isinstance(error, (NsyncError, TooManyConflicts))
    why = " ".join(str(error).split()) if has_advice else first_line(error) or type(error).__name__
    work = next(filter(None, map(work_of, causes)), "")
    return f"{work} cannot be written: {why}" if work else why


def reason_for(error: BaseException) -> Reason:
    """Returns the reason with which an error parks."""
    text = first_line(error)
    if isinstance(error, (exc.DBAPIError, OverflowError, RucioException)):
        return Reason(ReasonCode.ERROR, f"Rucio refused the rows: {text}")
    text = f"an unexpected error ended the writing of the rows: {type(error).__name__}: {text}"
    return Reason(ReasonCode.ERROR, f"{text}; please report it, with the log of the node")


def _is_unavailable(error: BaseException) -> bool:
    if not isinstance(error, exc.DBAPIError):
        return False
    state = getattr(error.orig, "sqlstate", None)
    if state is not None and not error.connection_invalidated:
        return str(state).startswith(_PASSING_STATES)
    is_lasting = isinstance(error, (exc.IntegrityError, exc.DataError, exc.ProgrammingError))
    return error.connection_invalidated or not (is_lasting or any(text in str(error.orig) for text in _LASTING_TEXTS))


def _causes(error: Optional[BaseException]) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
