"""Publishes what the users of this Rucio did, as signed changesets. Each of them has seen all that
is applied here.

Triggers put the names of changed rows into the *outbox*. A *drain* compares these rows with the
catalogue, and makes statements of the differences. An *audit* names rows that no trigger reported.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Optional, TypeVar

from more_itertools import chunked

from nsync.common.failpoints import failpoint
from nsync.core.catalogue.entries import Entry
from nsync.core.log.segment import Sign
from nsync.core.namespace.keys import Attachment, Did, Fact, did_of
from nsync.core.namespace.ops import ACKNOWLEDGE, Grant, Retract, decode_op, encode_op
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import OverwriteGuard, RucioDatabase, RucioTransaction
from nsync.rucio_access.failures import UnpublishedChanges
from nsync.rucio_access.tables import istape, private_values
from nsync.rucio_bridge.capture import audit, granted_scopes, outbox, shared_rses, stale, triggers
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.capture.polling import Poller, PollingSettings
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.incoming import prerequisites
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.outgoing import backlog, before_grant, missed_suspensions, predecessors, publish_limit
from nsync.rucio_bridge.outgoing.drain import Drain, NamedBy, outbox_is_empty
from nsync.rucio_bridge.outgoing.forgetting import next_retractions
from nsync.rucio_bridge.outgoing.ordering import ops_of
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit
from nsync.rucio_bridge.outgoing.sharing import stale_links
from nsync.rucio_bridge.status import twins, withdrawal_parts
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.status.withdrawal_parts import WHOLE, PartPlan, WithdrawalPart
from nsync.rucio_bridge.storage import offers, own_storage, read_only, settings, transfers
from nsync.rucio_bridge.storage.own_storage import OwnStorage
from nsync.rucio_bridge.storage.settings import StorageSettings
from nsync.store import feed, misread_options, schema, withheld
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.acknowledgements import owes_acknowledgement, waiting_closes
from nsync.store.inheritance import PUBLISH
from nsync.store.sql import query_cache
from nsync.store.sql.transactions import retried
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

WRITE_TRIES = 3
"""How often `without_overwriting` tries at once. Each try repeats all its work, and all else waits
meanwhile."""
REST_TIMES, REST_LINKS_MIN = 3, 100
"""How many times as long as a part of a withdrawal took a process rests, and from how many links
on. Peers apply a log in its order: if they fell behind, a suspension would wait for all parts
before it. The command and the node together so work half of the time."""

T = TypeVar("T")


class Publisher:
    """Signs changesets for one instance.

    Every method but `without_overwriting` works within a transaction that the bridge has begun.
    """

    def __init__(
        self,
        database: RucioDatabase,
        writer: RowWriter,
        sign: Sign,
        rse_expression: str,
        *,
        audit_rows: int,
        polling: Optional[PollingSettings],
        audit_interval_s: float,
        private_metadata: Optional[Sequence[str]] = None,
        storage: Optional[StorageSettings] = None,
        publish_max: int = 0,
        misread: Optional[Mapping[str, str]] = None,
        derive_istape: Optional[bool] = None,
    ) -> None:
        self._database = database
        self._writer = writer
        self._sign = sign
        self._rse_expression = rse_expression
        self._audit_rows = audit_rows
        self.links_max = min(max(1, audit_rows // withdrawal_parts.ROWS_PER_LINK), audit.ROOTS_MAX)
        """How many links one part of a withdrawal has. One mark then audits what has returned."""
        self._has_skipped_a_part = False
        self._rests_until_s = 0.0
        self._private_metadata = private_metadata
        self._storage = storage
        self._derive_istape = derive_istape
        self.publish_max = publish_max
        self.shared_scopes: Sequence[str] = ()
        """The scopes that the operator has listed."""
        self.misread = misread or {}
        """The limiting options that are mistyped. They keep their last values, and drains only take
        back (R7.24)."""
        self.poll = None if polling is None else Poller(polling)
        """Finds changed rows where there are no triggers."""
        self.audit_interval_ms = int(audit_interval_s * 1000)
        self._why_blocked: Optional[str] = None
        self.why_clone: Callable[[], Optional[str]] = lambda: None
        """Says why this database is a clone, if it is one (R4.5). It may ask the network."""
        self.gathers_replicas = False
        """Whether replicas stay in the outbox while it holds nothing else; the node sets it."""
        self.why_not_signing: Optional[str] = None
        """Why nothing is signed, as last logged."""
        self.expression_problem: Optional[str] = None
        """What is wrong with the expression for RSEs, as last logged."""

    # ---- what may be signed

    @property
    def why_blocked(self) -> Optional[str]:
        """Says why nothing may be signed for now: this is a clone, or its clock is wrong. The node
        sets the second reason (R3.7)."""
        return self.why_clone() or self._why_blocked

    @why_blocked.setter
    def why_blocked(self, reason: Optional[str]) -> None:
        self._why_blocked = reason

    def may_sign(self) -> bool:
        """Tells whether this instance may sign: its key is valid, and nothing blocks it. Logs
        when that changes."""
        reason, me = self.why_blocked, self._database.me
        if me.is_closed or self._database.charter.key_of(me.author) is None:
            reason = "the key of this instance is revoked, or no manifest lists it ('nsync charter show')"
        if reason is not None and reason != self.why_not_signing:
            LOG.error("nothing more is published here: %s", reason)
        elif reason is None and self.why_not_signing is not None:
            LOG.info("local changes are published again")
        self.why_not_signing = reason
        return reason is None

    def _require_may_sign(self) -> None:
        if not self.may_sign():
            raise ConfigError(f"nothing is signed: {self.why_not_signing}")

    def require_right_options(self, otherwise: str) -> None:
        """Raises ConfigError while an option is misread; its text begins with `otherwise`."""
        if self.misread:
            raise ConfigError(f"{otherwise}: {misread_options.describe(self.misread)}")

    def publish_ops(self, tx: RucioTransaction, ops: Sequence[bytes], now_ms: int) -> Applied:
        """Publishes grants and revocations, which no row of Rucio stands for. Raises ConfigError if
        this instance may not sign."""
        self._require_may_sign()
        grants = (op for raw in ops for op in decode_op(raw) if isinstance(op, Grant))
        for scope in sorted({grant.scope for grant in grants if PUBLISH in grant.verbs}):
            audit.request(tx.connection, audit.PUBLISH_GRANTED, scope)  # the grantee's links now pass PUBLIC on
        return self._publish(tx, ops, now_ms)[0]

    def retract_next_part(
        self, tx: RucioTransaction, after: tuple[str, str], now_ms: int
    ) -> tuple[int, Optional[tuple[str, str]]]:
        """Retracts the next part of what this instance has published. Its rows in Rucio stay.
        Returns how many ops that took, and where the next part begins."""
        self._require_may_sign()
        part = next_retractions(tx, after)
        self._publish(tx, part.ops, now_ms, is_captured=True)
        return len(part.ops), part.until

    def acknowledge(self, tx: RucioTransaction, now_ms: int) -> list[Applied]:
        """Acknowledges what grantees published in this organisation's scopes, so that it takes
        effect (R5.6). The new segment has their segments in its past."""
        if not owes_acknowledgement(tx.catalogue, tx.me) or not self.may_sign():
            return []
        return self._publish(tx, [ACKNOWLEDGE], now_ms)

    def _publish(
        self, tx: RucioTransaction, ops: Iterable[bytes], now_ms: int, is_captured: bool = False, catalogue: bool = True
    ) -> list[Applied]:
        """Signs and applies `ops`, and writes the rows that change by them."""
        published = []
        for applied in tx.publish_all(
            chain(_before_requested_closes(tx), ops), tx.me.author, self._sign, now_ms, catalogue
        ):
            failpoint("publish-logged")
            self._writer.write(tx, Batch.of(tx, applied), now_ms, is_captured)
            published.append(applied)
        return published

    # ---- what the operator has configured

    def share(self, tx: RucioTransaction, shared_scopes: Sequence[str]) -> None:
        """Puts the options in effect that say what is shared (`Bridge.share`)."""
        self.share_scopes(tx, shared_scopes)
        self.apply_private_keys(tx)
        is_known = self._database.is_known(tx)
        if is_known:
            twins.begin(tx, EntryChecks(tx).in_private_scopes)
            if not self.misread:
                publish_limit.follow_option(tx, self.publish_max)
            self.renew_shared_rses(tx)
        # The rest needs a transaction that may write Rucio's rows, so the node's step does it.
        if not is_known or OwnStorage(tx.rows).reaching() or self._has_istape_changed(tx):
            shared_rses.request_renewal(tx.connection)

    def share_scopes(self, tx: RucioTransaction, shared_scopes: Sequence[str]) -> None:
        """Shares exactly the granted scopes, and those of `shared_scopes` within the limit."""
        if not self.misread:
            passing = publish_limit.passing_scopes(tx, shared_scopes, self.publish_max)
            triggers.share(tx.connection, passing | granted_scopes.shared(tx))
            before_grant.allow_made_in(tx, passing)
            self.shared_scopes = sorted(passing)

    def map_scopes(self, tx: RucioTransaction, scope_map: Mapping[str, str]) -> None:
        """Puts `[nsync] scope_map` in effect. Raises ConfigError."""
        if "scope_map" not in self.misread:
            prerequisites.map_scopes(tx, scope_map)

    # ---- what users did

    def publish_next(self, tx: RucioTransaction, now_ms: int) -> tuple[list[Applied], bool]:
        """Publishes what was captured, but of many large documents only the next part (`backlog`).
        Returns the changesets, and whether more is waiting."""
        part = None if tx.is_dry_run or not self.may_sign() else backlog.next_part(tx)
        if part is not None and part.suspensions:
            return self._suspend(tx, part.suspensions, now_ms), True
        return self.publish(tx, now_ms, part=part), part is not None

    def publish(
        self,
        tx: RucioTransaction,
        now_ms: int,
        catalogue: bool = True,
        named_by: NamedBy = NamedBy.CAPTURE,
        plan: PartPlan = WHOLE,
        part: Optional[backlog.BacklogPart] = None,
    ) -> list[Applied]:
        """Publishes what was captured, as one changeset unless it is very large (R7.1). If much
        content leaves with its collections, that follows in parts (R7.10).

        Without `catalogue` the catalogue does not change; a rebuild must follow.
        """
        if (outbox_is_empty(tx.session) and not plan.hidden_links) or not self.may_sign():
            return []
        # The settings and the limit come before the drain, since they decide what it shares.
        self._apply_settings(tx, now_ms)
        limit = self._limit_for(tx, named_by, plan)
        limit.review()
        if catalogue and plan.links_max is None:
            plan = plan._replace(links_max=self.links_max, description=withdrawal_parts.REMOVED_LEAVES)

        drain = Drain(tx, plan, limit, only_takes_back=bool(self.misread))
        drained = drain.drain(named_by, None if part is None else backlog.take(tx, part))
        failpoint("publish-drained")
        if drained is None:
            return []
        # Everything is due at the end of a full audit. If each part marked what it has found equal,
        # a container would be compared once for each part of its files.
        if drained.has_ops or named_by is not NamedBy.FULL_AUDIT:
            stale.mark_drained(tx, drained.names)
        if named_by is not NamedBy.FULL_AUDIT:
            _note_local_changes(tx, drained.names)
        twins.park(tx, drain.sharing.made_anew.values(), now_ms)
        has_misfits = offers.note_misfits(tx.rows)

        published = self._publish(tx, drained.ops, now_ms, is_captured=True, catalogue=catalogue)
        drain.forget(drained.until)
        losses.note_erased(tx.connection, drain.erased, now_ms)
        if has_misfits:  # after `forget`, since it names these RSEs for the next drain
            self.renew_shared_rses(tx)
        # Only triggers on PostgreSQL can miss what other transactions change meanwhile in the DIDs
        # that this one shares for the first time.
        can_miss = self.poll is None and tx.connection.dialect.name == "postgresql"
        if can_miss and drain.entered_scopes - drain.sharing.scopes:
            for roots in drain.sharing.roots.parts():
                audit.request_for_dids(tx.connection, roots, large=plan.without_content)
        return published

    def publish_suspensions(self, tx: RucioTransaction, dids: Collection[Did], now_ms: int) -> list[Applied]:
        """Suspends those of `dids` that were taken back here, and not in the catalogue. It
        publishes no other change of their rows."""
        missed = missed_suspensions.among(tx, dids) if self.may_sign() else []
        if not missed:
            return []
        LOG.warning(
            "suspending %s for all members: not PUBLIC in this Rucio, and no trigger or poll has reported that."
            " Other changes may be unreported too; 'nsync bridge audit' publishes all of them",
            some_of(list(map(str, missed))),
        )
        return self._suspend(tx, missed, now_ms)

    def _suspend(self, tx: RucioTransaction, dids: Collection[Did], now_ms: int) -> list[Applied]:
        stale.mark_facts(tx, dids)
        return self._publish(tx, missed_suspensions.ops(tx, dids), now_ms, is_captured=True)

    def _apply_settings(self, tx: RucioTransaction, now_ms: int) -> None:
        """Applies the private metadata keys, and selects the shared RSEs anew if any changed."""
        self.apply_private_keys(tx)
        if shared_rses.is_renewal_requested(tx.connection):
            self.renew_shared_rses(tx)
            self._close_foreign_rses(tx, now_ms)
            self._switch_istape(tx, now_ms)

    def _limit_for(self, tx: RucioTransaction, named_by: NamedBy, plan: PartPlan) -> PublishLimit:
        """Returns the limit for one drain. The undo of a withdrawal has none, since the operator
        has asked for it."""
        files_max = 0 if plan.returns_content else self.publish_max
        is_by_triggers = self.poll is None and named_by is NamedBy.CAPTURE
        return PublishLimit(tx, files_max, sees_whole_changes=is_by_triggers)

    def without_overwriting(
        self, write: Callable[[RucioTransaction], T], now_ms: int, mine: list[Applied], changes_charter: bool = False
    ) -> T:
        """Lets `write` change the catalogue and Rucio's rows, in a transaction without a snapshot.

        If that would overwrite what users have changed, it is undone and repeated after their
        changes are published (R7.1). These changesets are added to `mine`. The last try parks the
        batch.
        """
        examined: dict[Fact, Optional[Entry]] = {}
        is_last_try = False
        for tries_left in reversed(range(WRITE_TRIES)):
            try:
                with self._database.writing_rucio(changes_charter, snapshot=False) as tx:
                    tx.overwrite_guard = OverwriteGuard(self.poll is None and not self.misread, examined, is_last_try)
                    return write(tx)
            except UnpublishedChanges as unpublished:
                facts = {*unpublished.facts, *examined}
            is_last_try = tries_left == 1
            if self.why_blocked is not None:
                continue
            # Only now that the transaction is rolled back, since a drain needs a snapshot.
            published, examined = self._examine(facts, now_ms)
            mine += published
            if self.misread:  # new values still wait, so they must not be overwritten
                examined = {}
        raise AssertionError("it returns or raises")

    @retried
    def _examine(self, facts: Collection[Fact], now_ms: int) -> tuple[list[Applied], dict[Fact, Optional[Entry]]]:
        """Publishes what was captured, and what the rows of `facts` say. Returns the changesets,
        and these rows."""
        with self._database.writing_rucio() as tx:
            outbox.capture_again(tx.connection, facts, tx.me.name)
            published = self.publish(tx, now_ms)
            rows = tx.rows.read(facts)
        return published, {fact: rows.get(fact) for fact in facts}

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
        """Keeps the foreign RSEs read-only, and parks those that could reach storage which this
        site has added since."""
        read_only.correct(tx.session)
        if closed := OwnStorage(tx.rows).close():
            tx.catalogue.changes.add(closed)
            self._writer.write(tx, Batch(own_storage.BATCH), now_ms)

    def _has_istape_changed(self, tx: RucioTransaction) -> bool:
        return self._derive_istape is not None and self._derive_istape != istape.is_derived(tx.connection)

    def _switch_istape(self, tx: RucioTransaction, now_ms: int) -> None:
        """Adds or removes the derived attributes if `[nsync] derive_istape` has changed."""
        if self._has_istape_changed(tx) and (rses := istape.switch(tx.rows, tx.catalogue, bool(self._derive_istape))):
            tx.catalogue.changes.add(rses)
            self._writer.write(tx, Batch("the option derive_istape"), now_ms)

    def apply_private_keys(self, tx: RucioTransaction) -> None:
        """Applies the operator's list of private metadata keys. An audit takes back what was shared
        of them, and publishes what is not private any more, or has waited for a misread option."""
        if misread_options.store(tx.connection, self.misread) and not self.misread:
            audit.request(tx.connection, "a misread option was corrected")
        is_misread = "private_metadata" in self.misread
        patterns = self._private_metadata
        if patterns is not None and private_values.store(tx.connection, patterns, is_misread):
            audit.request(tx.connection, "[nsync] private_metadata has changed")
        predecessors.follow(tx)

    def audit(self, tx: RucioTransaction, now_ms: int, mine: list[Applied]) -> bool:
        """Publishes the next part of an audit if one is due, and adds its changesets to `mine`.
        Tells whether a part was done. The parts of a withdrawal come before all audits."""
        audit.request_if_old(tx.connection, now_ms, self.audit_interval_ms)
        if audit.reason_to_run(tx.connection, now_ms) is None or not self.may_sign():
            return False
        if self.rest_s() and not tx.is_dry_run and withdrawal_parts.remaining(tx.connection):
            return False  # the process rests between two parts of a withdrawal (REST_TIMES)
        if self.continue_withdrawal(tx, now_ms, mine):
            return True

        # Both are read first, since the last part of an audit deletes its mark and notes the time.
        named_by = NamedBy.FULL_AUDIT if audit.is_next_full(tx.connection, now_ms) else NamedBy.AUDIT
        ended_before = audit.ended_ms(tx.connection)
        once_shared = offers.stored(tx.connection).keys() - tx.rows.shared_rse_ids()
        has_filled = audit.fill_outbox(tx, now_ms, self._audit_rows, once_shared)
        if audit.ended_ms(tx.connection) != ended_before:
            self._after_full_audit(tx)  # before publishing, since it adds names to the outbox
        if has_filled:
            mine += self.publish(tx, now_ms, named_by=named_by)
        return has_filled

    def _after_full_audit(self, tx: RucioTransaction) -> None:
        """Captures again what an audit does not name: what is withheld, and foreign rows."""
        for rows in chunked(withheld.listing(tx.connection), self._audit_rows):
            outbox.capture_again(tx.connection, {row.fact for row in rows}, tx.me.name)
        stale.renew_all(tx)

    # ---- large withdrawals

    def continue_withdrawal(self, tx: RucioTransaction, now_ms: int, mine: list[Applied]) -> bool:
        """Publishes the next part of a withdrawal or an undo, after what was captured. `mine` has
        the changesets of this transaction, and gets the new ones. Tells whether any part waited."""
        part = withdrawal_parts.next_part(tx.connection)
        if part is None:
            return False
        self._require_may_sign()
        # What users did is committed without a part. Not twice in a row, since they may never rest.
        self._has_skipped_a_part = bool(mine) and not self._has_skipped_a_part
        if self._has_skipped_a_part:
            return True
        began_s = time.monotonic()
        if part.kind is withdrawal_parts.LEAVES:
            mine += self._publish_leaving(tx, part, now_ms)
        elif part.kind is withdrawal_parts.EMPTIED:
            outbox.capture_again(tx.connection, part.collections, tx.me.name)
            mine += self.publish(tx, now_ms, plan=PartPlan(emptied=part.collections))
            # Users may have put it into other open data meanwhile. Then the next drain shares it.
            outbox.capture_again(tx.connection, {*part.collections, *tx.rows.links_of(part.collections)}, tx.me.name)
        elif part.kind is withdrawal_parts.RETURNS:
            mine += self._publish_returning(tx, part, now_ms)
        else:
            outbox.capture_again(tx.connection, part.collections, tx.me.name)
            mine += self.publish(tx, now_ms, plan=PartPlan(public_again=part.collections))
        withdrawal_parts.finish(tx.connection, part)  # only now, since the drain reads the marks
        mine += self.finish_withdrawals(tx, now_ms)
        if len(part.links) >= REST_LINKS_MIN:
            self._rests_until_s = time.monotonic() + REST_TIMES * (time.monotonic() - began_s)
        return True

    def finish_withdrawals(self, tx: RucioTransaction, now_ms: int) -> list[Applied]:
        """States that the large withdrawals of this instance are finished, once no part waits.
        Until then, no holder can tell what will remain with it."""
        if withdrawal_parts.remaining(tx.connection):
            return []
        ops = [
            encode_op([withdrawals.statement(stated.did, stated.reason, is_finished=True, within=stated.within)])
            for stated in sorted(withdrawals.in_effect(tx.catalogue).values())
            if stated.instance == tx.me.name and not stated.is_finished
        ]
        return self._publish(tx, ops, now_ms, is_captured=True)

    def rest_s(self) -> float:
        """Returns how long the next part should wait."""
        return max(0.0, self._rests_until_s - time.monotonic())

    def _publish_leaving(self, tx: RucioTransaction, part: WithdrawalPart, now_ms: int) -> list[Applied]:
        """Retracts the links of one part of a withdrawal, and the content that leaves with them."""
        # A collection may be shared again by now. Then its links are compared like any others.
        emptying = withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.EMPTIED)
        shared_again = tx.catalogue.outlines(part.collections - emptying)
        hidden = {link for link in part.links if did_of(link) not in shared_again}
        outbox.capture_again(tx.connection, set(part.links) - hidden, tx.me.name)
        plan = PartPlan(self.links_max, hidden_links=hidden, description=part.description)
        return self.publish(tx, now_ms, plan=plan)

    def _publish_returning(self, tx: RucioTransaction, part: WithdrawalPart, now_ms: int) -> list[Applied]:
        """Shares the links of one part of an undo again. The content of their children comes with
        them if it is small, and otherwise in later parts."""
        children = {link.child for link in part.links if isinstance(link, Attachment)}
        if withdrawal_parts.is_large(tx.session, children, self.links_max):
            later = children
        else:  # a drain brings only the content of what it shares anew
            later = children.intersection(tx.catalogue.outlines(children))
        outbox.capture_again(tx.connection, part.links, tx.me.name)
        published = self.publish(tx, now_ms, plan=PartPlan(without_content=later, returns_content=True))
        self.request_content(tx, later)
        return published

    def request_content(self, tx: RucioTransaction, dids: set[Did]) -> None:
        """Lets the content of those `dids` that are shared return in parts."""
        shared = dids.intersection(tx.catalogue.outlines(dids))
        withdrawal_parts.request(tx.session, withdrawal_parts.RETURNS, shared, self.links_max)


def _before_requested_closes(tx: RucioTransaction) -> Iterable[bytes]:
    """Retracts the stale links in the collections that grantees have closed. Whatever this instance
    signs next closes these too (R5.6)."""
    if query_cache.is_known_empty(tx.connection, schema.conflict):
        return ()
    closed = {did_of(key.fact) for key in waiting_closes(tx.catalogue, tx.me)}
    return ops_of(map(Retract, stale_links(tx, closed)))


def _note_local_changes(tx: RucioTransaction, names: DrainedNames) -> None:
    """Tells the feed what no changeset does (R7.29): that a foreign record is suspended only here,
    that a shared collection has content only here, or that either has ended."""
    changed: set[Fact] = {did for did in names.with_states if tx.inheritance.has_other_home(did.scope)}
    if names.with_local_links:
        changed.update(tx.catalogue.outlines(names.with_local_links))
    if changed:
        feed.add_facts(tx.connection, "changed in this Rucio", changed)
