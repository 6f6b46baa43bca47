"""Lists what a node must redo after an upgrade of nsync or of Rucio.

A migration changes only the nsync tables. Work that needs the merge rules or Rucio's rows is a row
of `UPGRADES`. The node does it in the transaction in which it publishes, so it survives a crash.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from sqlalchemy import Connection

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release, rows_release
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.completeness import grantee_removals
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.operations import release_change
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.storage import read_only, released_rows
from nsync.rucio_bridge.sums import table as sums
from nsync.rucio_bridge.upgrades import imported_marks, late_rows
from nsync.store import comparisons, documents
from nsync.store.catalogue import rules_version
from nsync.store.records import index as record_index
from nsync.store.redaction import blanking


class UpgradeMoment(Enum):
    """Says when within the transaction an upgrade is done."""

    BEFORE_PUBLISHING = auto()
    """For rows that a drain would otherwise take for changes of users."""
    AFTER_PUBLISHING = auto()
    """For all others, so that they overwrite no change of a user."""


class Upgrade(NamedTuple):
    """Describes one thing to redo."""

    batch: str
    """The name under which its rows are parked if they do not fit."""
    moment: UpgradeMoment
    is_needed: Callable[[Connection], bool]
    list_changes: Callable[[RucioTransaction, bool], bool]
    """Does the work if it is needed, and records that it is done. Tells whether it has listed
    changes whose rows must be written. Its second argument says whether this Rucio is polled."""
    can_recur: Callable[[], bool] = lambda: False
    """Tells whether to look for it at each step, and not only when the node starts."""


def _mark_foreign_rses(tx: RucioTransaction, _is_polled: bool) -> bool:
    read_only.correct(tx.session)
    return False


def _compare_again(tx: RucioTransaction, _is_polled: bool) -> bool:
    comparisons.renew_if_outdated(tx.connection)
    return False


def _has_unread(connection: Connection) -> bool:
    """Tells whether an earlier nsync has stored statements or redactions that it could not read."""
    is_outdated = rules_version.is_outdated(connection) or record_index.must_be_filled(connection)
    return is_outdated or blanking.is_due(connection, documents.in_effect(connection))


UPGRADES = (
    Upgrade(  # first, since the others may write parked batches
        "late rows",
        UpgradeMoment.BEFORE_PUBLISHING,
        is_needed=late_rows.exist,
        list_changes=lambda tx, _: late_rows.complete(tx),
    ),
    Upgrade(
        release_change.BATCH,
        UpgradeMoment.BEFORE_PUBLISHING,
        is_needed=rows_release.is_another,
        list_changes=release_change.list_again,
        # A node beside Rucio 38 may write on this database at any time. That node itself looks
        # only when it starts, or the two would undo each other's work for ever.
        can_recur=lambda: release.keeps_record_ids(),
    ),
    Upgrade(
        "newer rules",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=_has_unread,
        list_changes=lambda tx, _: tx.upgrade() > 0 or bool(tx.catalogue.changed_withdrawals),
    ),
    Upgrade(
        released_rows.BATCH,
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=released_rows.may_exist,
        list_changes=lambda tx, _: released_rows.list_again(tx),
    ),
    Upgrade(
        "marks of foreign RSEs",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=read_only.is_any_wrong,
        list_changes=_mark_foreign_rses,
    ),
    Upgrade(
        "marks of imported RSEs",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=lambda connection: bool(imported_marks.missing(connection)),
        list_changes=lambda tx, _: imported_marks.add(tx),
    ),
    Upgrade(
        "sums",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=sums.must_begin_again,
        list_changes=lambda tx, _: stale.begin_sums(tx),
    ),
    Upgrade(
        "removals by grantees",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=grantee_removals.must_search_logs,
        list_changes=lambda tx, _: grantee_removals.search_logs(tx),
    ),
    Upgrade(
        "comparisons",
        UpgradeMoment.AFTER_PUBLISHING,
        is_needed=comparisons.may_be_outdated,
        list_changes=_compare_again,
    ),
)


class Upgrader:
    """Does the upgrades for one node."""

    def __init__(self, writer: RowWriter) -> None:
        self._writer = writer
        self._is_starting = True
        """Stays set until a step finds nothing to redo, since `run` may be rolled back."""

    def is_due(self, connection: Connection) -> bool:
        """Tells whether anything must be redone. It only reads."""
        if any(upgrade.is_needed(connection) for upgrade in self._possible()):
            return True
        self._is_starting = False
        return False

    def run(self, tx: RucioTransaction, moment: UpgradeMoment, now_ms: int, is_polled: bool) -> None:
        """Redoes what is needed at this moment, in the order of the list."""
        for upgrade in self._possible():
            if upgrade.moment is moment and upgrade.list_changes(tx, is_polled):
                self._writer.write(tx, Batch(upgrade.batch), now_ms)

    def _possible(self) -> list[Upgrade]:
        return [upgrade for upgrade in UPGRADES if self._is_starting or upgrade.can_recur()]
