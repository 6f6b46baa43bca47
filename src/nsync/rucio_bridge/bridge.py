"""Keeps one Rucio database and the shared namespace the same: all that a node and its operator can
do with them.

Each step is one transaction (`database`). It publishes and applies what was captured, or it applies
a changeset and writes its rows.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Mapping, Sequence
from functools import wraps
from typing import Any, Callable, NamedTuple, Optional, TypeVar, cast

from sqlalchemy import Engine, exists, func, select

from nsync.core.charter.charter import Charter, Instance, Verify
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.segment import Sign
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, DamagedSegment
from nsync.failpoints import failpoint
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.applier import Applier
from nsync.rucio_bridge.capture import audit, granted_scopes, polling, shared_rses, triggers, withdraw
from nsync.rucio_bridge.completeness import comparer
from nsync.rucio_bridge.completeness.comparer import Compared
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.drain.drain import outbox_is_empty
from nsync.rucio_bridge.drift import repair
from nsync.rucio_bridge.drift.compare import Comparison
from nsync.rucio_bridge.drift.repair import Repair, RepairResult
from nsync.rucio_bridge.host import rows_release
from nsync.rucio_bridge.keeping import containers
from nsync.rucio_bridge.materialise import prerequisites
from nsync.rucio_bridge.materialise.changed_fields import without_their_number
from nsync.rucio_bridge.operations import commands, hiding, release_change
from nsync.rucio_bridge.operations.commands import KEEPINGS, RECORD_IDS, Accepted, Commands, InspectDryRun
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.row_writer import RowWriter
from nsync.rucio_bridge.storage import dataset_replicas, released_rows
from nsync.rucio_bridge.storage.own_storage import OwnStorage
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.store import comparisons, documents, schema
from nsync.store.catalogue import rules_version
from nsync.store.peer_log import PeerLog, require_charter
from nsync.store.sql.transactions import retry_conflicts
from nsync.store.transaction import Applied, Transaction

LOG = logging.getLogger(__name__)

STUCK_MS = 2000
"""How long to leave segments alone that wait for others or for the clock, while nothing new
comes."""


Method = TypeVar("Method", bound=Callable[..., Any])


def retried(transaction: Method) -> Method:
    """Repeats a transaction if Rucio has changed the rows that it was about to write."""

    @wraps(transaction)
    def run(*arguments: Any, **named: Any) -> Any:
        return retry_conflicts(lambda: transaction(*arguments, **named))

    return cast(Method, run)


class WorkReport(NamedTuple):
    """Says what one call has done."""

    published: int
    """How many ops this instance has published."""
    applied: tuple[Applied, ...]
    """The changesets that took effect, this instance's own included."""
    held_ms: float
    """How long the write lock was held."""
    released: int = 0
    """How many batches are not parked any more."""
    audited: bool = False
    """Whether a part of an audit or of the comparisons was done, or of a sweep that goes on."""

    @property
    def idle(self) -> bool:
        """Whether there was nothing to do."""
        return self.published == 0 and not self.applied and not self.audited


IDLE = WorkReport(0, (), 0.0)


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
    ) -> None:
        """Takes the engine that Rucio uses, and what the operator has configured.

        - `is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
          match them
        - `bulk`: how many rows a full audit reads in one transaction
        - `polling`: find changed rows by polls, not by triggers
        - `audit_interval_s`: the time between two full audits that nobody asks for; 0 for none
        - `private_metadata`: the keys that never leave; None for those that are in force
        - `storage`: the settings for foreign RSEs; None for those that are in force
        """
        self.peer_log = PeerLog(engine, charter, verify)
        self.database = RucioDatabase(engine, charter, me)
        self._writer = RowWriter(is_new)
        self.publisher = Publisher(
            self.database,
            self._writer,
            sign,
            rse_expression,
            audit_rows=bulk,
            polling=polling,
            audit_interval_s=audit_interval_s,
            private_metadata=private_metadata,
            storage=storage,
        )
        self._applier = Applier(self.publisher, self._writer)
        self._commands = Commands(self.publisher, self._applier, self._writer)
        self._verify = verify
        self._large_datasets = dataset_replicas.LargeDatasets()
        self._may_be_outdated = True
        """Notes that an earlier nsync may have derived the catalogue, or rows may be written by
        it or beside another release of Rucio."""
        self._retried = ""
        """The parked batch that was tried last."""
        self._stuck = (0, 0)
        """The arrival number of the newest waiting segment when nothing could be applied, and the
        time (ms) until which it is left alone."""
        self._grants: tuple[tuple[int, int], float, Collection[str]] = ((0, 0), math.inf, ())
        """How many grants and revocations there were at the last check, the time (ms) when the next
        grant ends, and the granted scopes that are shared."""
        self._retry_documents_at = 0
        """When (ms) to try again to put new documents in force."""

    @property
    def engine(self) -> Engine:
        """The engine of the database that Rucio and nsync share."""
        return self.database.engine

    @property
    def charter(self) -> Charter:
        """The charter by which this process reads the database."""
        return self.database.charter

    @property
    def me(self) -> Instance:
        """This instance, as the charter lists it."""
        return self.database.me

    # ---- what is shared

    def share(self, shared_scopes: Sequence[str]) -> None:
        """Shares exactly `shared_scopes`, the granted scopes, and public open data.

        Their replicas are shared at the RSEs that the operator's expression selects now. 'nsync
        bridge install' must have made the tables and triggers before.
        """
        with self.database.writing() as tx:
            triggers.share(tx.connection, set(shared_scopes) | granted_scopes.shared(tx))
            self.publisher.keep_private(tx)
            if is_known := self.database.is_known(tx):
                released_rows.note_if_new(tx.connection)
                self.publisher.renew_lent(tx)
            if not is_known or OwnStorage(tx.rows).reaching():
                shared_rses.request_renewal(tx.connection)

    def update_grants(self, shared_scopes: Sequence[str], now_ms: int) -> WorkReport:
        """Shares the scopes that were granted since the last call, stops sharing those that were
        revoked, and revokes this organisation's grants whose time is over (R5.2)."""
        with self.database.quick_read() as tx:
            count = granted_scopes.count(tx)
            if count == self._grants[0] and now_ms < self._grants[1]:
                return IDLE
            granted = granted_scopes.shared(tx)
            revocations, until_ms = granted_scopes.ended(tx, now_ms)
        if granted != self._grants[2]:
            self.share(shared_scopes)
        self._grants = (count, until_ms, granted)
        return IDLE if not revocations else self.publish_ops(revocations, now_ms)

    @retried
    def publish_ops(self, ops: Sequence[bytes], now_ms: int) -> WorkReport:
        """Publishes grants and revocations, which no row of Rucio stands for. Raises ConfigError if
        this instance may not sign."""
        with self.database.writing_known_rucio("nothing is signed") as tx:
            published = self.publisher.publish_ops(tx, ops, now_ms)
        return WorkReport(_count([published]), (published,), 0.0)

    def withdraw(self, now_ms: int) -> int:
        """Retracts everything that this instance has published, part by part. Its rows in Rucio
        stay. Returns how many ops that took. The triggers must have been removed before."""
        count = 0
        after: Optional[tuple[str, str]] = withdraw.BEGINNING
        while after is not None:
            with self.database.writing_known_rucio("nothing is retracted") as tx:
                ops, after = self.publisher.withdraw(tx, after, now_ms)
            count += ops
        return count

    def map_scopes(self, scope_map: Mapping[str, str]) -> None:
        """Shows foreign scopes under the local names in `scope_map`. Raises ConfigError if existing
        rows prevent it."""
        with self.database.writing() as tx:
            prerequisites.map_scopes(tx, scope_map)

    # ---- documents

    def adopt(self, text: str, now_ms: int) -> None:
        """Stores the documents in `text`, and puts in force what all known documents say (R5.1).
        Raises ConfigError if one of them is refused."""
        with self.database.writing_rucio(changes_charter=True) as tx:
            _, refused = documents.learn(tx.connection, KnownDocuments.read(text, self._verify))
        if refused:
            raise ConfigError("; ".join(refused))
        self._put_documents_in_force(now_ms)
        with self.database.quick_read() as tx:
            charter = documents.in_force(tx.connection) or self.charter
        self.database.me = _myself(charter, self.me)
        self.database.charter = self.peer_log.charter = charter

    @retried
    def _put_documents_in_force(self, now_ms: int) -> bool:
        """Puts in force what all known documents say. Returns False while Rucio's schema is
        unknown."""
        with self.database.writing_rucio(changes_charter=True) as tx:
            held = documents.in_force(tx.connection)
            if held is not None and not self.database.is_known(tx):
                return False
            charter = documents.put_in_force(tx.connection, self.me.organisation)
            if held is not None and held.hash != charter.hash:
                tx.branches.use_charter(held)  # as the rows were written
                tx.adopt(charter)
                self._writer.write(tx, f"charter version {charter.version}", now_ms)
                if _prefixes(held, self.me) != _prefixes(charter, self.me):
                    audit.request(tx.connection, "the prefixes of scopes have changed")
                if held.instances != charter.instances:  # another one may state an inventory
                    comparisons.mark_all_due(tx.connection, complete_too=False)
                LOG.info(
                    "version %d of the charter is in force, with the newest manifest of each organisation",
                    charter.version,
                )
        return True

    # ---- publish and apply

    def work(self, now_ms: int, publish_only: bool = False) -> WorkReport:
        """Publishes what was captured, then applies waiting changesets and writes their rows.

        It holds the write lock for about HOLD_MS_MAX, or longer if publishing or a single changeset
        takes longer. `publish_only` applies nothing: for a caller whose last attempt failed, so
        that a changeset that cannot be applied does not stop publishing.
        """
        with self.database.quick_read() as tx:
            require_charter(tx.connection, self.charter)
            newest = _newest_waiting(tx)
            stuck = newest == 0 or (newest == self._stuck[0] and now_ms < self._stuck[1])
            self._may_be_outdated = self._may_be_outdated and _is_outdated(tx)
            idle = stuck and not self._may_be_outdated and outbox_is_empty(tx.session) and not self._is_due(tx, now_ms)
            has_documents = now_ms >= self._retry_documents_at and documents.has_newer(tx.connection)
        if has_documents and not self._put_documents_in_force(now_ms):
            self._retry_documents_at = now_ms + STUCK_MS
        elif idle and not has_documents:
            return IDLE
        try:
            return self._work(now_ms, publish_only, newest)
        except DamagedSegment as error:
            self.peer_log.record_damage(error)  # it is applied once a peer has brought it again
            return IDLE

    @retried
    def _work(self, now_ms: int, publish_only: bool, newest: int) -> WorkReport:
        poll = self.publisher.poll
        with self.database.writing_rucio() as tx:
            if not self.database.is_known(tx):
                return IDLE
            began = time.monotonic()
            failpoint("work-locked")
            if release_change.list_again(tx, self._may_be_outdated, poll is not None):
                self._writer.write(tx, release_change.BATCH, now_ms)
            sweeps = poll is not None and poll.is_due(now_ms) and self.publisher.may_sign()
            goes_on = poll is not None and sweeps and poll.sweep(tx.connection, now_ms)
            mine = self.publisher.publish(tx, now_ms)
            if self._may_be_outdated and tx.upgrade():
                self._writer.write(tx, "newer rules", now_ms)
            if self._may_be_outdated and released_rows.list_again(tx):
                self._writer.write(tx, released_rows.BATCH, now_ms)
            audited, unseen = self.publisher.audit(tx, now_ms, mine)
            only_mine = publish_only or unseen
            theirs = [] if only_mine else self._applier.apply(tx, now_ms, began, mine)
            mine += self.publisher.acknowledge(tx, now_ms)
            if not theirs:
                self._large_datasets.count(tx, now_ms)
            failpoint("work-before-commit")
        failpoint("work-after-commit")
        if poll is not None and sweeps:
            poll.finish_part(now_ms, goes_on)
        if not theirs and not only_mine:
            self._stuck = (newest, now_ms + STUCK_MS)
        held_ms = (time.monotonic() - began) * 1000
        return WorkReport(_count(mine), (*mine, *theirs), held_ms, audited=goes_on or audited)

    def _is_due(self, tx: RucioTransaction, now_ms: int) -> bool:
        """Tells whether a sweep, an audit or a count is due: work that no trigger has reported."""
        poll, interval_ms = self.publisher.poll, self.publisher.audit_interval_ms
        if (poll is not None and poll.is_due(now_ms)) or self._large_datasets.are_due(tx.connection, now_ms):
            return True
        return audit.reason_to_run(tx.connection, now_ms) is not None or audit.is_old(
            tx.connection, now_ms, interval_ms
        )

    # ---- whether public collections are complete

    def read_due(self) -> list[Compared]:
        """Compares some of the collections that are due. It takes no lock, and may run beside the
        other methods."""
        return comparer.read_due(self.database) if self.publisher.held_back is None else []

    @retried
    def record_compared(self, results: Sequence[Compared], now_ms: int) -> WorkReport:
        """Stores what `read_due` has found, and publishes the inventories of own collections."""
        if not results or not self.publisher.may_sign():
            return IDLE  # what users changed is not published, so nobody knows whether the results still hold
        with self.database.writing_rucio() as tx:
            mine = comparer.record(tx, self.publisher, results, now_ms)
        return WorkReport(_count(mine), tuple(mine), 0.0, audited=True)

    # ---- what is parked

    def count_parked(self) -> int:
        """Returns how many facts are parked."""
        with self.database.quick_read() as tx:
            return tx.session.execute(select(func.count()).select_from(schema.parked)).scalar_one()

    def retry_parked(self, now_ms: int, ms_max: float = math.inf) -> WorkReport:
        """Tries to write the parked batches again, and the record ids that local DIDs had, and
        ends the containers that keep nothing any more. Each batch has a transaction that first
        publishes what was captured.

        After `ms_max` it stops. The next call goes on from there.
        """
        with self.database.quick_read() as tx:
            names = parked.batches(tx.session) + [RECORD_IDS] * bool(without_their_number(tx.connection))
            names += [KEEPINGS] * bool(containers.keepings(tx.connection))
        began, released = time.monotonic(), 0
        mine: list[Applied] = []
        for name in sorted(names, key=lambda name: (name <= self._retried, name)):
            if (time.monotonic() - began) * 1000 > ms_max:
                break
            self._retried = name
            published, is_released = self._retry(name, now_ms)
            mine += published
            released += is_released
        return WorkReport(_count(mine), tuple(mine), (time.monotonic() - began) * 1000 if names else 0.0, released)

    @retried
    def _retry(self, name: str, now_ms: int) -> tuple[Sequence[Applied], bool]:
        with self.database.writing_rucio() as tx:
            return self._commands.retry(tx, name, now_ms) if self.database.is_known(tx) else ((), False)

    # ---- what an operator asks for (`operations.commands`)

    @retried
    def dry_run(
        self,
        shared_scopes: Sequence[str],
        scope_map: Mapping[str, str],
        now_ms: int,
        ms_max: float,
        inspect: InspectDryRun,
    ) -> None:
        """Does what there is to do for about `ms_max`, lets `inspect` read the result, and undoes
        it. Raises ConfigError if Rucio's schema is unknown."""
        with self.database.writing_known_rucio("nothing can be tried") as tx:
            self._commands.dry_run(tx, shared_scopes, scope_map, now_ms, ms_max, inspect)
            tx.session.rollback()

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
            found = repair.find_drift(Comparison(tx, keeps_local_keys), scope)
        return self._repair_drift(found, now_ms, keeps_local_keys)

    @retried
    def _repair_drift(self, found: repair.DriftedFacts, now_ms: int, keeps_local_keys: bool) -> RepairResult:
        with self.database.writing_known_rucio("nothing is repaired") as tx, triggers.not_captured(tx.connection):
            return Repair(tx, keeps_local_keys).run(found, now_ms)

    @retried
    def hide(self, did: Did, now_ms: int) -> None:
        """Takes a DID of another organisation out of this Rucio until `unhide`, and says nothing to
        other instances. Raises ConfigError if something here needs it."""
        with self.database.writing_known_rucio("nothing is hidden") as tx, triggers.not_captured(tx.connection):
            parents = dataset_replicas.holding(tx, [did])
            dataset_replicas.remove(tx, did)
            hiding.hide(tx, did, now_ms)
            dataset_replicas.count(tx, parents)

    def unhide(self, did: Did) -> None:
        """Lets the next retry show a hidden DID again. Raises ConfigError if it is not hidden."""
        with self.database.writing() as tx:
            if not parked.unhide(tx.session, did):
                raise ConfigError(f"{did} is not hidden here; 'nsync did list --here hidden' lists what is")

    def accept(self, batch: str) -> None:
        """Accepts `batch` partially: the next retry writes each fact that fits, and the others stay
        parked (R7.6). Raises ConfigError if there is nothing to accept."""
        with self.database.writing() as tx:
            parked.accept(tx.session, batch)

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
        with self.database.writing_known_rucio("nothing can be written") as tx:
            accepted = self._commands.accept(tx, batch, now_ms)
            tx.session.rollback()
        return accepted


def _is_outdated(tx: Transaction) -> bool:
    return any(
        finds(tx.connection) for finds in (rules_version.is_outdated, released_rows.may_exist, rows_release.is_another)
    )


def _newest_waiting(tx: Transaction) -> int:
    """Returns the arrival number of the newest segment if any segment is not applied yet, or 0."""
    waits = exists().where(schema.branch.c.applied < schema.branch.c.last, schema.branch.c.refused.is_(None))
    return tx.connection.execute(select(func.max(schema.segment.c.arrival)).where(waits)).scalar() or 0


def _prefixes(charter: Charter, me: Instance) -> Collection[str]:
    organisation = charter.organisation(me.organisation)
    return () if organisation is None else set(organisation.scopes)


def _count(published: Sequence[Applied]) -> int:
    return sum(one.last - one.first + 1 for one in published)


def _myself(charter: Charter, me: Instance) -> Instance:
    """Returns this instance as `charter` lists it, with the key that it signs with. Raises
    ConfigError if no manifest lists that key."""
    listed = charter.by_name(me.name)
    found = listed.with_key(me.key) if listed is not None else None
    if found is None:
        raise ConfigError(f"no manifest lists {me.name} with the key {me.key.hex()}; 'nsync init' adds it")
    return found
