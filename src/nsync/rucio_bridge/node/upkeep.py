"""Adapts the stored data after an upgrade of nsync, of Rucio or of the database server.

Any of these can change at any restart, so a node checks these things whenever it starts. It does
the work in the transaction in which it publishes, so that it survives a crash. Repairs that are
needed only once are in `upgrades`.
"""

from __future__ import annotations

from sqlalchemy import Connection

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release, rows_release
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.incoming.keeping import containers
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.operations import release_change
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.storage import attribute_list, read_only
from nsync.rucio_bridge.sums import table as sums
from nsync.store import documents
from nsync.store.catalogue import rules_version
from nsync.store.records import index as record_index
from nsync.store.redaction import blanking


class Upkeep:
    """Does the upkeep for one node."""

    def __init__(self, writer: RowWriter) -> None:
        self._writer = writer
        self._is_starting = True
        """Stays set until a step finds nothing to do, since the work may be rolled back."""

    def is_due(self, connection: Connection) -> bool:
        """Tells whether there is work. It only reads."""
        if self._watches_release() and rows_release.is_another(connection):
            return True
        self._is_starting = self._is_starting and (
            _has_unread(connection)
            or read_only.is_any_wrong(connection)
            or attribute_list.has_changed(connection)
            or sums.must_begin_again(connection)
            or bool(containers.forgotten(connection))
        )
        return self._is_starting

    def before_drain(self, tx: RucioTransaction, now_ms: int, is_polled: bool) -> None:
        """Adapts the rows that a drain would otherwise take for changes of users."""
        if self._watches_release() and release_change.adapt_rows(tx, is_polled):
            self._writer.write(tx, Batch(release_change.BATCH), now_ms)

    def after_drain(self, tx: RucioTransaction, now_ms: int) -> None:
        """Does the upkeep that would overwrite changes of users if it ran before the drain."""
        if not self._is_starting:
            return
        if tx.upgrade() > 0 or tx.catalogue.changed_withdrawals:
            self._writer.write(tx, Batch("newer rules"), now_ms)
        read_only.correct(tx.session)
        containers.recover(tx.connection)
        if attribute_list.adapt_rses(tx):
            self._writer.write(tx, Batch(attribute_list.BATCH), now_ms)
        stale.begin_sums(tx)

    def _watches_release(self) -> bool:
        # A node beside Rucio 38 may write on this database at any time. That node itself looks only
        # when it starts, or the two would undo each other's work for ever.
        return self._is_starting or release.keeps_record_ids()


def _has_unread(connection: Connection) -> bool:
    """Tells whether the logs have statements or redactions that the installed version has yet to
    read."""
    is_outdated = rules_version.is_outdated(connection) or record_index.must_be_filled(connection)
    return is_outdated or blanking.is_due(connection, documents.in_effect(connection))
