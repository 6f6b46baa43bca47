"""Reports the own replicas whose rows came back from a log or a backup, and looks for their bytes
(R7.17). `nsync verify` confirms those that it finds intact, too."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import text

from nsync.common.wording import choices, counted
from nsync.errors import ConfigError
from nsync.instance.checks import Fault, Subject
from nsync.instance.dialogue import Dialogue
from nsync.preservation.releasing.outside import AddressedCopy, Outside
from nsync.preservation.verify import local_copies
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host import schema_version
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.replica_marks import MarkedReplica, is_available_sql, plain_id
from nsync.store import restores
from nsync.store.sql.transactions import retried

PAGE_FILES = 1000
COUNT_MAX = 10_000
"""How many are counted for `nsync status`, which must not take longer with a million."""
NAMED_MAX = 20

_FIRST = text(
    f"""
    SELECT count(*) OVER (), u.scope, u.name, (SELECT s.rse FROM rses s WHERE {plain_id("s.id")} = u.rse_id) FROM (
        SELECT t.* FROM nsync_replica_mark t WHERE t.run = '' AND {is_available_sql("t")} LIMIT {COUNT_MAX}
    ) u LIMIT 1
    """
)


def faults(subject: Subject) -> Iterator[Fault]:
    """Reports the unconfirmed replicas to `nsync status`."""
    if not replica_marks.has_unconfirmed(subject.connection):
        return
    for count, scope, name, rse in subject.connection.execute(_FIRST):
        amount = f"{'at least ' if count == COUNT_MAX else ''}{counted(count, 'own replica')}"
        yield Fault(
            f"this Rucio and the log of this instance have disagreed about {amount}, such as {scope}:{name} at {rse},"
            " as they do after a restore. These replicas do not count as copies until their files are found on storage",
            things=count,
        )


class Confirmation(NamedTuple):
    """Counts what has become of the unconfirmed replicas."""

    confirmed: int = 0
    unconfirmed: int = 0


def confirm(
    database: RucioDatabase, dialogue: Dialogue, tapes: Collection[str] = (), outside: Optional[Outside] = None
) -> Confirmation:
    """Opens each unconfirmed replica, and lets the intact ones count. Those at the RSEs `tapes`
    count because the operator says so. Raises ConfigError, also if readers still wait."""
    with database.reading() as tx:
        database.require_known(tx, "nothing is confirmed")
        _require_tapes(tx, tapes)
        is_waiting = tx.may_be_restored
    if is_waiting:
        _accept_backup(database, dialogue)
    confirmed = unconfirmed = 0
    with (outside or Outside(database)).storages(lambda: None) as ask:
        for files in _pages(database):
            intact = []
            for file, fault in zip(files, ask(files, False)):
                if not fault or file.rse.name in tapes:
                    intact.append(file)
                    continue
                unconfirmed += 1
                if unconfirmed <= NAMED_MAX:
                    dialogue.warn(f"{file.copy.did}: {fault}")
            _store(database, intact)
            confirmed += len(intact)
            if len(files) == PAGE_FILES:
                dialogue.note(f"{confirmed + unconfirmed} replicas done")
    with database.reading() as tx:  # there may have been another failover meanwhile
        if tx.may_be_restored or schema_version.may_miss_suspensions(tx.connection):
            raise ConfigError("readers still wait; make sure that the node runs, and see 'nsync status'")
    return Confirmation(confirmed, unconfirmed)


def _accept_backup(database: RucioDatabase, dialogue: Dialogue) -> None:
    """Ends the wait of a restored database on the operator's word (R7.30)."""
    dialogue.warn(
        "this database may have been restored, and its node has not caught up. Readers here and at other restored "
        "members would get all data that were suspended or withdrawn since the backup. Go on only if no other peer "
        "will answer again"
    )
    dialogue.confirm("Serve the data of the backup?")
    _stamp(database)


@retried
def _stamp(database: RucioDatabase) -> None:
    with database.writing() as tx:
        restores.stamp(tx.connection)


def _require_tapes(tx: RucioTransaction, names: Collection[str]) -> None:
    own = (rse for rse in tx.rows.all_rses() if rse.fact.instance == tx.me.name)
    tapes = [rse.name for rse in own if local_copies.never_asked(rse) == local_copies.TAPE]
    for name in names:
        if name not in tapes:
            raise ConfigError(f"{name!r} is not a tape RSE of this instance; it has {choices(name, tapes)}")


def _pages(database: RucioDatabase) -> Iterator[list[AddressedCopy]]:
    """Yields the unconfirmed replicas with their addresses, one transaction for each page."""
    after: Optional[MarkedReplica] = None
    while True:
        with database.reading() as tx:
            page = replica_marks.page(tx.connection, "", after, PAGE_FILES, is_available_sql("t"))
            rows = local_copies.of_files(tx.session, {replica.did for replica in page})
            marked = [rows[rse_id, did]._replace(is_available=True) for did, rse_id in page if (rse_id, did) in rows]
            rses = tx.rows.rses({copy.rse_id for copy in marked})
            files = [AddressedCopy(rses[copy.rse_id], copy) for copy in local_copies.with_addresses(tx.session, marked)]
        if not page:
            return
        yield files
        after = page[-1]


@retried
def _store(database: RucioDatabase, intact: Sequence[AddressedCopy]) -> None:
    with database.writing_rucio() as tx:
        for rse_id in {file.rse.id for file in intact}:
            replica_marks.confirm(tx.connection, rse_id, [file.copy.did for file in intact if file.rse.id == rse_id])
