"""Keeps one Rucio database and the shared namespace the same: all that a node and its operator can
do with them.

The methods begin the transactions (`database`). `worker` has the node's step, and
`operations.commands` what an operator asks for.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Optional

from sqlalchemy import Engine

from nsync.core.charter.charter import Charter, Instance, Verify
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.heads import Head
from nsync.core.log.segment import Sign
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.capture import audit, outbox, polling, stale, triggers
from nsync.rucio_bridge.diagnosis.drift import repair
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.diagnosis.drift.repair import Repair, RepairResult
from nsync.rucio_bridge.incoming import route_guard
from nsync.rucio_bridge.incoming.applier import Applier
from nsync.rucio_bridge.incoming.catching_up import BATCH as WAITED_BATCH
from nsync.rucio_bridge.incoming.catching_up import RELEASED_MAX
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.node import comparer
from nsync.rucio_bridge.node.comparer import Compared
from nsync.rucio_bridge.node.retry_schedule import RetrySchedule
from nsync.rucio_bridge.node.retrying import Retrying
from nsync.rucio_bridge.node.worker import HOLD_MS_MAX, IDLE, Turn, Worker, WorkReport, count_ops
from nsync.rucio_bridge.operations import commands, hidden_dids, merging_twins
from nsync.rucio_bridge.operations.commands import Accepted, Commands
from nsync.rucio_bridge.outgoing import forgetting, missed_suspensions
from nsync.rucio_bridge.outgoing.grants.upkeep import GrantUpkeep
from nsync.rucio_bridge.outgoing.options import SharingOptions
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.storage import dataset_replicas
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.store import documents, feed, withheld
from nsync.store.peer_log import PeerLog
from nsync.store.sql import lock_waits, single_statements
from nsync.store.sql.transactions import retried
from nsync.store.transaction import Applied

__all__ = ["HOLD_MS_MAX", "Bridge", "Publisher", "RowWriter", "Turn", "WorkReport", "count_ops"]


class Bridge:
    """Publishes what users of one Rucio do, and writes what others published into its rows.

    Every method blocks: call it off the event loop.
    """

    def __init__(
        self,
        engine: Engine,
        charter: Charter,
        me: Instance,
        sign: Sign,
        verify: Verify,
        rse_expression: str,
        *,
        is_new: bool = False,
        bulk: int = audit.ROWS_MAX,
        polling: Optional[polling.PollingSettings] = None,
        audit_interval_s: float = 0,
        private_metadata: Optional[Sequence[str]] = None,
        storage: Optional[StorageSettings] = None,
        mirrors: Optional[Collection[str]] = None,
        publish_max: int = 0,
        misread: Optional[Mapping[str, str]] = None,
        derive_istape: Optional[bool] = None,
    ) -> None:
        """Takes the engine that Rucio uses, and what the operator has configured.

        - `is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
          match them
        - `bulk`: how many rows a full audit reads in one transaction
        - `polling`: find changed rows by polls, not by triggers
        - `audit_interval_s`: the time between two full audits that nobody requests; 0 for none
        - `private_metadata`: the keys that never leave; None for those that are in effect
        - `storage`: the settings for foreign RSEs; None for those that are in effect
        - `mirrors`: who may mirror public data; None leaves the grants as they are
        - `publish_max`: how many files one change may newly share; 0 for any number
        - `misread`: the limiting options that are mistyped, each with its problem (R7.24)
        - `derive_istape`: foreign RSEs get `istape` by their type; None for what is in effect
        """
        self.peer_log = PeerLog(engine, charter, verify)
        self.database = RucioDatabase(engine, charter, me)
        self._writer = RowWriter(is_new)
        options = SharingOptions(
            self.database,
            self._writer,
            rse_expression,
            private_metadata=private_metadata,
            storage=storage,
            publish_max=publish_max,
            misread=misread,
            derive_istape=derive_istape,
        )
        self.publisher = Publisher(
            self.database,
            self._writer,
            sign,
            options,
            audit_rows=bulk,
            polling=polling,
            audit_interval_s=audit_interval_s,
        )
        self._applier = Applier(self._writer)
        self._commands = Commands(self.publisher, self._writer)
        self._verify = verify
        self._worker = Worker(self.database, self.peer_log, self.publisher, self._applier, self._writer)
        self._retrying = Retrying(
            self.database, self.publisher, self._commands, RetrySchedule(self._writer.is_still_locked)
        )
        self.grants = GrantUpkeep(self.database, self.publisher, mirrors)

    @property
    def engine(self) -> Engine:
        """Returns the engine of the database that Rucio and nsync share."""
        return self.database.engine

    @property
    def charter(self) -> Charter:
        """Returns the charter by which this process reads the database."""
        return self.database.charter

    @property
    def me(self) -> Instance:
        """This instance, as the charter lists it."""
        return self.database.me

    # ---- what is shared

    @retried
    def share(self, shared_scopes: Sequence[str]) -> None:
        """Shares exactly `shared_scopes`, the granted scopes, and public open data.

        Their replicas are shared at the RSEs that the operator's expression selects now. 'nsync
        bridge install' must have made the tables and triggers before.
        """
        with self.database.writing() as tx:
            self.publisher.options.share(tx, shared_scopes)

    @lock_waits.hurried()
    @retried
    def update_grants(self, shared_scopes: Sequence[str], now_ms: int) -> WorkReport:
        """Follows the grants that this instance has got, revokes those of its organisation whose
        time is over (R5.2), and maintains those of `[nsync] mirrors`."""
        mine, requests_audit = self.grants.step(shared_scopes, now_ms)
        return WorkReport(count_ops(mine), mine, 0.0, audited=requests_audit)

    @retried
    def publish_ops(self, ops: Sequence[bytes], now_ms: int) -> WorkReport:
        """Publishes grants and revocations, which no row of Rucio stands for. Raises ConfigError if
        this instance may not sign."""

        def sign(tx: RucioTransaction) -> Applied:
            self.database.require_known(tx, "nothing is signed")
            return self.publisher.publish_ops(tx, ops, now_ms)

        before: list[Applied] = []
        published = self.publisher.without_overwriting(sign, now_ms, before)
        return WorkReport(count_ops([published, *before]), (published, *before), 0.0)

    def retract_everything(self, now_ms: int) -> int:
        """Retracts everything that this instance has published, part by part. Its rows in Rucio
        stay. Returns how many ops that took. The triggers must have been removed before."""
        count = 0
        after: Optional[tuple[str, str]] = forgetting.BEGINNING
        while after is not None:
            ops, after = self._withdraw_part(after, now_ms)
            count += ops
        return count

    @retried
    def _withdraw_part(self, after: tuple[str, str], now_ms: int) -> tuple[int, Optional[tuple[str, str]]]:
        with self.database.writing_known_rucio("nothing is retracted") as tx:
            return self.publisher.retract_next_part(tx, after, now_ms)

    @retried
    def map_scopes(self, scope_map: Mapping[str, str]) -> None:
        """Shows foreign scopes under the local names in `scope_map`. Raises ConfigError if existing
        rows prevent it."""
        with self.database.writing() as tx:
            self.publisher.options.map_scopes(tx, scope_map)

    # ---- Rucio's own public route

    def review_route(self) -> route_guard.RouteReview:
        """Searches for what the route lists against the will of this site. It takes no lock."""
        with self.database.reading() as tx:
            return route_guard.review(tx) if self.database.is_known(tx) else route_guard.RouteReview()

    @lock_waits.hurried()
    @retried
    def guard_route(self, review: route_guard.RouteReview, now_ms: int) -> None:
        """Does what a review has found, as far as the rows still call for it."""

        def write(tx: RucioTransaction) -> None:
            with triggers.not_captured(tx.connection):
                with_rows = tx.rows.read(review.crossings)
                guarded = route_guard.guard(tx, [link for link in review.crossings if link in with_rows], now_ms)
            stale.mark_facts(tx, guarded)
            # A held state is a field that is still to be written, and is then guarded again.
            if released := sorted(review.harmless)[:RELEASED_MAX]:
                tx.catalogue.changes.add(released)
                feed.add_facts(tx.connection, "no longer held", released)
            self._writer.write(tx, parked.Batch(WAITED_BATCH), now_ms)

        self.publisher.without_overwriting(write, now_ms, [])

    # ---- documents

    def adopt(self, text: str, now_ms: int) -> None:
        """Stores the documents in `text`, and lets all known documents take effect (R5.1).
        Raises ConfigError if one of them is refused."""
        if refused := self._learn(KnownDocuments.read(text, self._verify)):
            raise ConfigError("; ".join(refused))
        self._worker.apply_documents(now_ms)
        with self.database.quick_read() as tx:
            charter = documents.in_effect(tx.connection) or self.charter
        self.database.me = _myself(charter, self.me)
        self.database.charter = self.peer_log.charter = charter

    @retried
    def _learn(self, new_documents: KnownDocuments) -> Sequence[str]:
        """Stores documents. Returns why some are refused."""
        with self.database.writing_rucio(changes_charter=True) as tx:
            return documents.learn(tx.connection, new_documents)[1]

    # ---- publish and apply

    def work(self, now_ms: int, publish_only: bool = False, turn: Turn = Turn.SHORT) -> WorkReport:
        """Publishes what was captured, then applies waiting changesets and writes their rows.

        It holds the write lock as long as `turn` says, or longer if publishing or a single
        changeset takes longer. `publish_only` applies nothing: for a caller whose last attempt
        failed, so that a changeset that cannot be applied does not stop publishing.
        """
        return self._worker.step(now_ms, publish_only, turn)

    def missed_suspensions(self) -> list[Did]:
        """Returns the records that peers show as PUBLIC, although they were taken back here (R7.1).
        It takes no lock."""
        with self.database.reading() as tx:
            return missed_suspensions.find(tx) if self.database.is_known(tx) else []

    @lock_waits.hurried()
    def publish_suspensions(self, missed: Collection[Did], now_ms: int) -> WorkReport:
        """Publishes what was captured, and the suspensions that are then still missed."""
        return self._worker.publish_suspensions(missed, now_ms)

    def note_announced(self, heads: Sequence[Head]) -> None:
        """Notes the heads that peers have reported. New PUBLIC states wait for them (R7.21)."""
        self._worker.catching_up.announced = heads

    def note_storing_failure(self) -> None:
        """Notes that this database takes no segments, so that no lagging log is to blame
        (R7.21)."""
        self._worker.catching_up.note_local_failure()

    def can_rest(self, now_ms: int) -> bool:
        """Tells whether `work` and `update_grants` would do nothing, unless the tables have changed
        since they ran. It reads nothing, and does not block."""
        return self._worker.can_rest(now_ms) and self.grants.can_rest(now_ms)

    def blocked_audit(self) -> Optional[str]:
        """Describes an audit that waits for open transactions; None if none does."""
        with self.database.quick_read() as tx:
            return audit.describe_blocked(tx.connection)

    # ---- whether public collections are complete

    @retried
    def record_compared(self, results: Sequence[Compared], now_ms: int) -> WorkReport:
        """Stores the results of comparisons, and publishes the inventories of own collections."""
        if not results or not self.publisher.may_sign():
            return IDLE  # what users changed is not published, so nobody knows whether the results still hold
        with self.database.writing_rucio() as tx:
            mine = comparer.record(tx, self.publisher, results, now_ms)
        return WorkReport(count_ops(mine), tuple(mine), 0.0, audited=True)

    # ---- what is parked

    def count_parked(self) -> int:
        """Returns how many facts are parked because they do not fit."""
        with single_statements.connect(self.engine) as connection:
            return parked.count_misfits(connection)

    def retry_parked(self, now_ms: int, ms_max: float = math.inf) -> WorkReport:
        """Begins a round of tries to write the parked batches, and stops after `ms_max`. If the
        report `is_behind`, `retry_rest` goes on with it."""
        self._retrying.begin_round()
        return self.retry_rest(now_ms, ms_max)

    def retry_rest(self, now_ms: int, ms_max: float) -> WorkReport:
        """Tries the next batches of that round."""
        return self._retrying.go_on(now_ms, ms_max)

    # ---- what an operator asks for (`operations.commands`)

    @retried
    def rebuild(self, now_ms: int) -> int:
        """Derives the whole catalogue again, and writes the rows of all entries that changed.
        Returns how many those are.

        It holds the write lock until it ends.
        """
        with self.database.writing_known_rucio("nothing is rebuilt") as tx:
            return self._commands.rebuild(tx, now_ms)

    def repair_drift(self, scope: Optional[str], now_ms: int, keeps_local_keys: bool = False) -> RepairResult:
        """Writes the catalogue's entries back into drifted rows of other instances' data, in
        `scope` or everywhere (R7.5).

        It looks for them without the write lock, and signs nothing.
        """
        with self.database.reading() as tx:
            drifted = repair.find_drift(Comparison(tx, keeps_local_keys), scope)
        return self._repair_drift(drifted, now_ms, keeps_local_keys)

    @retried
    def _repair_drift(self, drifted: repair.DriftedFacts, now_ms: int, keeps_local_keys: bool) -> RepairResult:
        with self.database.writing_known_rucio("nothing is repaired", snapshot=False) as tx:
            with triggers.not_captured(tx.connection):
                result = Repair(tx, keeps_local_keys).run(drifted, now_ms)
            # The next drain takes them off the list.
            outbox.capture_again(
                tx.connection, {row.fact for row in withheld.of(tx.connection, result.written)}, tx.me.name
            )
            return result

    @retried
    def hide(self, did: Did, now_ms: int, warn: Callable[[str], None] = lambda _: None) -> None:
        """Takes a DID of another organisation out of this Rucio until `unhide`, and publishes
        nothing. Raises ConfigError if something here needs it."""
        with (
            self.database.writing_known_rucio("nothing is hidden", snapshot=False) as tx,
            triggers.not_captured(tx.connection),
        ):
            dataset_replicas.remove(tx, [did])
            hidden_dids.hide(tx, did, now_ms, warn)

    @retried
    def unhide(self, did: Did) -> None:
        """Lets the next retry show a hidden DID again. Raises ConfigError if it is not hidden."""
        with self.database.writing() as tx:
            if not parked.unhide(tx.session, did):
                raise ConfigError(f"{did} is not hidden here; 'nsync did list --here hidden' lists the hidden DIDs")

    @retried
    def accept(self, batch: str) -> None:
        """Accepts `batch` partially: the next retry writes each fact that fits, and the others stay
        parked (R7.6). Raises ConfigError if there is nothing to accept."""
        with self.database.writing() as tx:
            parked.accept(tx.session, batch)

    def merge_twin(self, confirmed: merging_twins.MergePlan, now_ms: int) -> None:
        """Makes a private row the shared DID of its name (R7.27). Raises ConfigError."""
        merging_twins.merge_twin(self.database, self._commands, confirmed, now_ms)

    @retried
    def publish_again(self, batch: str) -> int:
        """Lets the node publish again what of `batch` left the namespace, stays in this Rucio, and
        belongs to this organisation (R5.7). Returns how many facts that are. Raises ConfigError if
        there are none."""
        with self.database.writing() as tx:
            return commands.publish_again(tx, batch)

    @retried
    def preview_accept(self, batch: str, now_ms: int) -> Accepted:
        """Tells what accepting `batch` would do: it accepts it, and undoes that. Raises
        ConfigError."""
        with self.database.previewing("nothing can be written") as tx:
            return self._commands.accept(tx, batch, now_ms)


def _myself(charter: Charter, me: Instance) -> Instance:
    """Returns this instance as `charter` lists it, with the key that it signs with. Raises
    ConfigError if no manifest lists that key."""
    in_charter = charter.by_name(me.name)
    with_own_key = in_charter.with_key(me.key) if in_charter is not None else None
    if with_own_key is None:
        raise ConfigError(f"no manifest lists {me.name} with the key {me.key.hex()}; 'nsync init' adds it")
    return with_own_key
