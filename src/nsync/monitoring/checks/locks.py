"""Checks which transactions of Rucio's database keep the node from writing changes."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.exc import DBAPIError

from nsync.common.wording import age
from nsync.instance.checks import NAMED_MAX, Fault, Subject
from nsync.rucio_access.failures import first_line
from nsync.rucio_bridge.diagnosis import lock_holders
from nsync.rucio_bridge.diagnosis.lock_holders import LockHolder
from nsync.rucio_bridge.status import parked


def held_locks(subject: Subject) -> Iterator[Fault]:
    """Names the processes whose locks delay changes. While nothing waits, no lock is a problem."""
    connection, settings = subject.connection, subject.settings
    if connection.dialect.name != "postgresql":
        return
    batches = sorted(parked.locked_batches(connection))
    if batches or subject.summary.waiting:
        for table_holder in lock_holders.of_unwritable_tables(connection):
            yield _fault(table_holder, f"the table {table_holder.table}, so the node cannot write to it")
    for batch in batches[:NAMED_MAX]:
        try:
            holder = lock_holders.of_rows(connection, settings.charter, settings.me, batch)
        except DBAPIError as error:  # as with a role that may only read
            yield Fault(
                f"cannot tell who locks rows of {batch}, since this check cannot lock them: {first_line(error)}"
            )
            return
        if holder is not None:
            yield _fault(holder, f"a row of {holder.table} that the changeset {batch} needs")


def unreadable_tables(subject: Subject) -> Iterator[Fault]:
    """Names the processes whose locks keep the other checks from running."""
    for holder in lock_holders.of_unreadable_tables(subject.connection):
        yield _fault(holder, f"the table {holder.table} against readers too, so nothing else was checked")


def _fault(holder: LockHolder, what: str) -> Fault:
    if holder.pid is None:
        return Fault(f"a prepared transaction locks {what}; pg_prepared_xacts lists it")
    details = [f"user {holder.user or 'unknown'}"]
    if holder.application:
        details.append(f"application {holder.application!r}")
    if holder.age_s is not None:
        details.append(f"in a transaction for {age(holder.age_s)}")
    return Fault.advising(
        f"process {holder.pid} of PostgreSQL ({', '.join(details)}) locks {what}",
        f"Let it finish, or roll its work back with SELECT pg_terminate_backend({holder.pid})",
    )
