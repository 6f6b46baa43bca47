"""Puts the operator's options into effect that say which scopes, RSEs and metadata are shared.

The options come from rucio.cfg, but triggers and other processes read only the database. So this
module stores them there when the bridge starts, and requests an audit if rows must be judged again.
The `publisher` calls `before_drain` each time it publishes, since RSEs change while the node runs.

A *renewal* is a new evaluation of the expression that selects the shared RSEs.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Optional

from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import istape, private_values
from nsync.rucio_bridge.capture import audit, granted_scopes, shared_rses, stale, triggers
from nsync.rucio_bridge.incoming import prerequisites
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.outgoing import before_grant, predecessors, publish_limit
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.storage import own_storage, read_only, settings, transfers
from nsync.rucio_bridge.storage.own_storage import OwnStorage
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.store import misread_options, restores

LOG = logging.getLogger(__name__)


class SharingOptions:
    """Holds the options of one instance. An option that is None leaves the stored value alone."""

    def __init__(
        self,
        database: RucioDatabase,
        writer: RowWriter,
        rse_expression: str,
        *,
        private_metadata: Optional[Sequence[str]],
        storage: Optional[StorageSettings],
        publish_max: int,
        misread: Optional[Mapping[str, str]],
        derive_istape: Optional[bool],
    ) -> None:
        self._database = database
        self._writer = writer
        self._rse_expression = rse_expression
        self._private_metadata = private_metadata
        self._storage = storage
        self._derive_istape = derive_istape
        self.publish_max = publish_max
        """How many new files may be shared at once; 0 for any number (`publish_limit`)."""
        self.misread = misread or {}
        self.shared_scopes: Sequence[str] = ()
        """The scopes that the operator has listed, and that are within `publish_max`."""
        self.expression_problem: Optional[str] = None
        """The fault of the expression for RSEs, as last logged."""

    def why_only_taking_back(self, tx: RucioTransaction) -> Optional[str]:
        """Says why drains publish nothing new: an option is misread (R7.24), or the database may be
        restored (R7.30). None if they publish all."""
        if self.misread:
            return misread_options.describe(self.misread)
        return restores.WHY_WAIT if tx.may_be_restored else None

    def require_publishing_all(self, tx: RucioTransaction, otherwise: str) -> None:
        """Raises ConfigError while drains only take back. Its text begins with `otherwise`."""
        if reason := self.why_only_taking_back(tx):
            raise ConfigError(f"{otherwise}: {reason}")

    def share(self, tx: RucioTransaction, shared_scopes: Sequence[str]) -> None:
        """Puts the options into effect, as far as that needs no foreign rows (`Bridge.share`)."""
        self.share_scopes(tx, shared_scopes)
        self.apply_private_keys(tx)
        is_known = self._database.is_known(tx)  # whether nsync knows this schema of Rucio
        if is_known:
            if not self.misread:
                publish_limit.follow_option(tx, self.publish_max)
            self.renew_shared_rses(tx)
        # The rest needs a transaction that may write Rucio's rows, so `before_drain` does it.
        if not is_known or OwnStorage(tx.rows).reaching() or self._has_istape_changed(tx):
            shared_rses.request_renewal(tx.connection)

    def before_drain(self, tx: RucioTransaction, now_ms: int) -> None:
        """Applies the private metadata keys, and the options of RSEs if a renewal is requested."""
        self.apply_private_keys(tx)
        if shared_rses.is_renewal_requested(tx.connection):
            self.renew_shared_rses(tx)
            self._close_foreign_rses(tx, now_ms)
            self._switch_istape(tx, now_ms)

    # ---- scopes and metadata

    def share_scopes(self, tx: RucioTransaction, shared_scopes: Sequence[str]) -> None:
        """Sets the scopes that are shared as a whole: the granted ones, and `shared_scopes`.

        The operator of atlas lists a scope with more files than `publish_max`. That may be a
        mistake which cannot be undone, so the scope is left out, and is listed as withheld.
        """
        if self.misread:
            return
        within_limit = publish_limit.passing_scopes(tx, shared_scopes, self.publish_max)
        triggers.share(tx.connection, within_limit | granted_scopes.shared(tx))
        before_grant.allow_made_in(tx, within_limit)
        self.shared_scopes = sorted(within_limit)

    def map_scopes(self, tx: RucioTransaction, scope_map: Mapping[str, str]) -> None:
        """Puts `[nsync] scope_map` into effect. Raises ConfigError."""
        if "scope_map" not in self.misread:
            prerequisites.map_scopes(tx, scope_map)

    def apply_private_keys(self, tx: RucioTransaction) -> None:
        """Stores which options are misread, and which metadata keys are private.

        The operator of atlas adds `owner` to the private fields. No row changes, so an audit is
        requested, which takes the shared values back. In the same way, an audit publishes what is
        not private any more, or has waited for the correction of a misread option.
        """
        has_misread_changed = misread_options.store(tx.connection, self.misread)
        if has_misread_changed and not self.misread:
            audit.request(tx.connection, "a misread option was corrected")
        is_misread = "private_metadata" in self.misread
        patterns = self._private_metadata
        if patterns is not None and private_values.store(tx.connection, patterns, is_misread):
            audit.request(tx.connection, "[nsync] private_metadata has changed")
        predecessors.follow(tx)

    # ---- RSEs

    def renew_shared_rses(self, tx: RucioTransaction) -> None:
        """Evaluates the operator's expression for RSEs again, and connects foreign RSEs to the
        local ones."""
        if self._storage is not None:
            settings.store(tx.connection, self._storage)
        transfers.connect(tx.session)
        tx.rows.forget_rses()
        problem = shared_rses.renew(tx.rows, None if "rse_expression" in self.misread else self._rse_expression)
        if problem is not None and problem != self.expression_problem:
            LOG.warning("%s", problem)
        self.expression_problem = problem
        tx.rows.forget_rses()
        stale.note_rses(tx)

    def _close_foreign_rses(self, tx: RucioTransaction, now_ms: int) -> None:
        """Makes the foreign RSEs read-only again, and parks those that reach local storage.

        The operator of cms adds an RSE at an address that an RSE of atlas names too. Through that
        foreign RSE, atlas could point readers to private files of cms, so it is parked.
        """
        read_only.correct(tx.session)
        closed = OwnStorage(tx.rows).close()
        if closed:
            tx.catalogue.changes.add(closed)
            self._writer.write(tx, Batch(own_storage.BATCH), now_ms)

    def _has_istape_changed(self, tx: RucioTransaction) -> bool:
        return self._derive_istape is not None and self._derive_istape != istape.is_derived(tx.connection)

    def _switch_istape(self, tx: RucioTransaction, now_ms: int) -> None:
        """Adds or removes the attributes `istape` if `[nsync] derive_istape` has changed."""
        if not self._has_istape_changed(tx):
            return
        rses = istape.switch(tx.rows, tx.catalogue, bool(self._derive_istape))
        if rses:
            tx.catalogue.changes.add(rses)
            self._writer.write(tx, Batch("the option derive_istape"), now_ms)
