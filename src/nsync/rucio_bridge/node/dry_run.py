"""Shows what a node would publish and write now. It does that work in one transaction, and rolls it
back (R7.23).

Nobody sees what is signed in it. It writes the logs, so it takes the write lock as a node does. It
ends early when it is in somebody's way (`store.sql.giving_way`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Optional

from more_itertools import sliced
from sqlalchemy import select

from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import private_values, scope_names
from nsync.rucio_bridge.capture import audit, outbox
from nsync.rucio_bridge.diagnosis.drift import new_grants
from nsync.rucio_bridge.incoming.applier import Applier
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.node.retry_schedule import RetrySchedule
from nsync.rucio_bridge.node.worker import Worker
from nsync.rucio_bridge.operations.commands import Commands
from nsync.rucio_bridge.outgoing.drain import outbox_is_empty
from nsync.rucio_bridge.outgoing.grants.upkeep import GrantUpkeep
from nsync.rucio_bridge.outgoing.preview import Preview, kinds_in
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.storage import offers
from nsync.store import documents, schema, withheld
from nsync.store.sql.giving_way import GaveWay, giving_way, time_limit
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import StaleSnapshot, retried
from nsync.store.transaction import Applied

S_MAX = 20
"""How long a dry run may hold Rucio's rows. On SQLite it holds them all, and other writers give up
after 30 s."""
PAGE_OPS = 500
"""How many ops are read at once: 32 MB at most."""


@dataclass
class DryRun:
    """Says what a node would do."""

    published: Counter[str] = field(default_factory=Counter)
    """The statements that it would publish, by what they are about."""
    preview: Preview = field(default_factory=Preview)
    """What these name."""
    changesets: Counter[str] = field(default_factory=Counter)
    """How many changesets it would apply, by the instance that signed them."""
    applied: Counter[str] = field(default_factory=Counter)
    """The statements in these changesets."""
    parked: list[tuple[str, str]] = field(default_factory=list)
    """What it would park anew, with the reasons."""
    shared_scopes: Sequence[str] = ()
    private_keys: Sequence[str] = ()
    warnings: list[str] = field(default_factory=list)
    incomplete: Optional[str] = None
    """Why a node may do more than this."""

    @property
    def is_all(self) -> bool:
        """Tells whether the result covers all the work that a node would do."""
        return self.incomplete is None


@retried
def dry_run(
    bridge: Bridge,
    shared_scopes: Sequence[str],
    scope_map: Mapping[str, str],
    now_ms: int,
    tell_progress: Callable[[str], None] = lambda _: None,
) -> DryRun:
    """Finds out what a node would do now. Raises ConfigError if Rucio's schema is unknown."""
    publisher = bridge.publisher
    may_sign = publisher.may_sign()  # before the lock, since it may ask the network
    with bridge.database.writing_known_rucio("nothing can be tried") as tx:
        tx.is_dry_run = True
        why_only_taking_back = publisher.options.why_only_taking_back(tx)
        result = _Rehearsal(bridge, tx, shared_scopes, now_ms, tell_progress).run(scope_map)
        tx.session.rollback()
    if not may_sign:
        result.incomplete = f"local changes are not listed while they cannot be signed: {publisher.why_not_signing}"
    elif why_only_taking_back:
        result.incomplete = why_only_taking_back
    return result


class _Rehearsal:
    """Does the steps of a new node within one transaction."""

    def __init__(
        self,
        bridge: Bridge,
        tx: RucioTransaction,
        shared_scopes: Sequence[str],
        now_ms: int,
        tell_progress: Callable[[str], None],
    ) -> None:
        self._tx, self._shared_scopes, self._now_ms, self._tell_progress = tx, shared_scopes, now_ms, tell_progress
        self._publisher = bridge.publisher
        # These remember what they have done, so they are not those of the bridge.
        writer = RowWriter(is_new=False)
        self._applier = Applier(writer)
        self._worker = Worker(bridge.database, bridge.peer_log, bridge.publisher, self._applier, writer)
        self._grants = GrantUpkeep(bridge.database, bridge.publisher, bridge.grants.option)
        self._commands = Commands(bridge.publisher, writer)
        self._sweeper = bridge.publisher.poll
        self._result = DryRun()
        self._read_dids = 0
        tx.note_read_dids = self._note_read

    def run(self, scope_map: Mapping[str, str]) -> DryRun:
        """Publishes, and then applies. The caller must roll back."""
        tx, connection = self._tx, self._tx.connection
        is_sqlite = connection.dialect.name == "sqlite"
        advice = "On SQLite a dry run has a time limit" if is_sqlite else "Stop the node if it runs, and try again"
        try:
            with giving_way(connection), time_limit(connection, S_MAX if is_sqlite else math.inf):
                outbox.use_copy(connection)
                parked_before = self._parked()
                self._publisher.options.map_scopes(tx, scope_map)
                with scope_names.in_effect(connection):
                    self._start()
                    self._publish()
                    self._result.preview.set_withheld(withheld.listing(connection))
                    advice = "All local changes are listed, but not all that the changesets of others would cause"
                    if self._apply():
                        self._result.preview.set_withheld(withheld.listing(connection))
                    self._result.parked = sorted(self._parked() - parked_before)
        except GaveWay as reason:
            self._result.incomplete = f"the dry run ended early, since {reason}. {advice}"
        return self._result

    def _start(self) -> None:
        if documents.has_newer(self._tx.connection):  # a new prefix lets further records leave
            self._worker.adopt(self._tx, self._now_ms)
        self._publisher.options.share(self._tx, self._shared_scopes)
        audit.request_if_old(self._tx.connection, self._now_ms, self._publisher.audit_interval_ms)
        if self._sweeper is not None:  # what polls miss leaves with the next audit
            audit.request(self._tx.connection, audit.PERIODIC)
        audit.end_pauses(self._tx.connection)
        self._result.shared_scopes = sorted(self._tx.connection.execute(select(schema.shared_scope.c.scope)).scalars())
        self._result.private_keys = private_values.stored(self._tx.connection).patterns
        if self._publisher.options.expression_problem:
            self._result.warnings.append(self._publisher.options.expression_problem)
        for offer in offers.stored(self._tx.connection).values():
            if offer.reason:
                self._result.warnings.append(f"RSE {offer.name} is not shared: {offer.reason}")

    def _publish(self) -> None:
        """Publishes until the node would be idle. That ends, since the snapshot gets no new
        rows."""
        tx, now_ms = self._tx, self._now_ms
        while self._publisher.may_sign() and not tx.may_be_restored:
            mine, audited, sweep_goes_on = self._worker.publish_in(tx, now_ms, self._sweeper)
            self._note_published(mine)
            if not sweep_goes_on:
                self._sweeper = None
            if not outbox_is_empty(tx.session):
                continue
            outbox.truncate_copy(tx.connection)
            if audited or sweep_goes_on:
                continue
            granted = self._grants.step_within(tx, self._shared_scopes, now_ms)
            last = [*granted.published, *self._publisher.acknowledge(tx, now_ms)]
            self._note_published(last)
            if not last and not granted.requests_audit:
                return

    def _apply(self) -> bool:
        """Writes the waiting changesets and parked batches, and publishes what follows from them.
        Tells whether there were any."""
        tx, result = self._tx, self._result
        try:
            with time_limit(tx.connection, S_MAX):
                batches, theirs = parked.batches(tx.session), []
                while (applied := self._applier.apply_one(tx, self._now_ms)) is not None:
                    theirs.append(applied)
                    result.changesets[tx.charter.name_of(applied.author)] += 1
                    for ops in self._ops(applied):
                        result.applied += kinds_in(ops)
                if tx.me.name in result.changesets:
                    result.incomplete = "this database is getting its own log back, and may have to correct it"
                new_grants.withhold_past(tx, theirs, self._shared_scopes)
                for batch in batches:
                    if RetrySchedule(lambda tx, batch: False).is_due(tx, batch, self._now_ms):
                        self._commands.retry(tx, batch, self._now_ms)
                if not batches and not result.changesets:
                    return False
                self._publish()
                return True
        except Exception as error:  # another try would publish everything again
            if isinstance(error, StaleSnapshot) or failures.is_in_use(error):
                raise GaveWay(f"it could not write rows of Rucio ({failures.first_line(error)})") from error
            raise

    def _note_published(self, changesets: Iterable[Applied]) -> None:
        for changeset in changesets:
            for ops in self._ops(changeset):
                self._result.published += kinds_in(ops)
                self._result.preview.add(ops, self._tx.catalogue)
                self._note_read(0)

    def _note_read(self, dids: int) -> None:
        self._read_dids += dids
        self._tell_progress(f"{self._read_dids:,} DIDs read, {self._result.published['did']:,} new ones listed")

    def _ops(self, changeset: Applied) -> Iterator[Sequence[bytes]]:
        """Yields the ops of a changeset in pages."""
        op, connection = schema.op.c, self._tx.connection
        query = select(op.raw).where(op.branch == changeset.branch).order_by(op.seq)
        for seqs in sliced(range(changeset.first, changeset.last + 1), PAGE_OPS):
            with using_indexes(connection):
                ops = connection.execute(query.where(op.seq.between(seqs[0], seqs[-1]))).scalars().all()
            yield ops

    def _parked(self) -> set[tuple[str, str]]:
        return {(str(parked_fact.fact), parked_fact.reason) for parked_fact in parked.listing(self._tx.session)}
