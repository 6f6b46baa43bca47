"""Keeps a new grant from publishing changes that were made before it (R7.25).

For example, a user at cms once edited a dataset of atlas, which had no effect elsewhere. Later
atlas lets cms write in that scope. The old edit is *listed* as withheld, and stays at cms until its
operator allows it.

Rows do not say when they were changed. So the transaction that applies a grant compares the rows of
its scope with the catalogue, as `nsync diff` does. A difference is listed if a new grant permits it
and no earlier one did. `outgoing.before_grant` then keeps it out of each drain. Replicas are not
listed.

What cms lists depends on the row:

    its shared fact is parked, with no row    nothing: no user has removed that row
    it is a leftover                          the values that no log has stated
    a user has removed it                     the removal
    a user has changed a shared DID           each changed field and link
    a user has made the DID                   only the DID, and its content stays local with it;
                                              nothing if the scope is in `[nsync] shared_scopes`
    it is a twin                              the DID

If an earlier grant let cms create a DID, its fields and links count as those of a shared one.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence

from sqlalchemy import text

from nsync.core.catalogue.entries import Entry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter import verbs
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Key, did_of, fact_of, scope_of
from nsync.core.namespace.ops import Assert, Grant, Retract, Statement
from nsync.crdt import Dot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import internal
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.outgoing import accepting
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant, as_before_grant
from nsync.rucio_bridge.outgoing.differences import differences
from nsync.rucio_bridge.status import changed_fields, parked, twins, waiting_states
from nsync.store import withheld
from nsync.store.sql.fact_set import FactSet
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)


def withhold_past(tx: RucioTransaction, applied: Sequence[Applied], shared_scopes: Collection[str]) -> None:
    """Compares each scope in which the `applied` changesets let this instance write more than
    before, and lists the older changes as withheld. The node calls it in the transaction that has
    applied them. In the operator's `shared_scopes`, the DIDs that were made here are not listed."""
    if not tx.branches.has_new_grants:
        return

    def is_new(dot: Dot) -> bool:
        return any(
            dot.author == changeset.author and changeset.first <= dot.seq <= changeset.last for changeset in applied
        )

    given = [
        recorded
        for recorded in tx.catalogue.rulings.grants_to(tx.me)
        if verbs.WRITING_VERBS.intersection(recorded.grant.verbs)
    ]
    # A grant was valid before these changesets if it is older, and at most they have revoked it.
    before = [
        recorded.grant for recorded in given if not is_new(recorded.dot) and all(map(is_new, recorded.revocations))
    ]
    new = [recorded.grant for recorded in given if is_new(recorded.dot) and not recorded.revocations]
    for scope in sorted({grant.scope for grant in new}):
        if count := _NewGrants(tx, scope, before, new, scope in shared_scopes).withhold_changes():
            LOG.warning(
                "%d changes in %s were made before this instance had a grant there, and stay local; see "
                "'nsync did withheld'",
                count,
                scope,
            )


class _NewGrants:
    """Compares one scope. `before` are the grants that were valid until now, and `new` those that
    have just come. `shares_made` says that the operator shares the DIDs that were made here."""

    def __init__(
        self, tx: RucioTransaction, scope: str, before: Sequence[Grant], new: Sequence[Grant], shares_made: bool
    ) -> None:
        self._tx, self._scope, self._shares_made = tx, scope, shares_made
        self._before, self._new = ([grant for grant in grants if grant.scope == scope] for grants in (before, new))
        self._comparison = Comparison(tx)

    def withhold_changes(self) -> int:
        """Lists the changes as withheld, and returns their number."""
        tx, count = self._tx, 0
        suspects = (fact for fact in self._suspects() if isinstance(fact, (Did, Attachment, Constituent)))
        for facts in FactSet(fact for fact in suspects if scope_of(fact) == self._scope).parts():
            shown = tx.catalogue.entries({*facts, *map(did_of, facts)})
            private = twins.parked_among(tx, [fact for fact in facts if isinstance(fact, Did)])
            # A twin must stay local also when the shared DID of its name has gone.
            changes = [*self._changes(facts, shown), *(Assert(did, twin.row) for did, twin in private.items())]
            shown = {fact: entry for fact, entry in shown.items() if fact not in private}
            # These are listed already, or this instance has signed them before.
            known = {*BeforeGrant(tx).listed(facts), *(made.key for made in self._comparison.outruled(changes))}
            past = [change for change in self._newly_permitted(changes) if change.key not in known]
            withheld.add(tx.connection, (as_before_grant(change, fact_of(change.key) in shown) for change in past))
            outbox.capture_again(tx.connection, facts, tx.me.name)  # the drain publishes what is not listed
            count += len(past)
        return count

    def _suspects(self) -> Iterator[Fact]:
        """Yields all facts whose rows may differ from the catalogue, and that could be shared."""
        yield from self._comparison.suspects(self._scope)
        yield from parked.twins_in(self._tx.connection, self._scope)
        # In a scope that is private here, only open data and their content could be shared.
        public = text(f"SELECT name FROM {OPEN.name} WHERE scope = :scope AND state = 'P'")
        for name in self._tx.connection.execute(public, {"scope": internal(self._scope)}).scalars().all():
            yield Did(self._scope, name)
        yield from (row.did for row in withheld.listing(self._tx.connection, [withheld.NO_GRANT]) if row.did)

    def _changes(self, facts: Sequence[Fact], shown: Mapping[Fact, Entry]) -> Iterator[Statement]:
        """Yields what users or daemons have changed. What nsync has yet to write is no change.

        The table at the top of this module has the cases. If a row was made or removed, the first
        of its differences is about the fact itself, and the others are about its fields.
        """
        tx = self._tx
        rows = dict(tx.rows.read(facts))
        rows.update(waiting_states.as_if_written(tx.connection, rows, shown))
        rows.update(changed_fields.without_outdated(tx, rows, shown))
        waiting = parked.among(tx.session, facts)
        never_written = parked.among(tx.session, facts, had_row=(False,))
        for fact in facts:
            changes = differences(fact, rows.get(fact), shown.get(fact), tx.me.name)
            if fact in never_written:
                continue
            if fact in waiting and fact not in shown:  # a leftover, which keeps its local keys if it returns
                stated = tx.catalogue.values([change.key for change in changes])
                yield from (
                    change for change in changes if isinstance(change.key, Attribute) and change.key not in stated
                )
            elif fact not in rows:
                yield from changes[:1]  # its fields go with it
            elif did_of(fact) in shown or _permits(self._before, did_of(fact), ["create"]):
                yield from (change for change in changes if not accepting.is_reopening_of_grantee(tx, change, shown))
            elif isinstance(fact, Did) and not self._shares_made:
                yield from changes[:1]  # its fields and its content stay local with it

    def _newly_permitted(self, changes: Sequence[Statement]) -> Iterator[Statement]:
        """Yields the changes that a new grant permits, and that no earlier one did.

        cms may retract what only cms has stated with the verb that it needed to state it. To
        retract what atlas has stated too, it needs `remove`.
        """
        catalogue = self._tx.catalogue
        reader = SlotReader(catalogue.rulings)
        slots = catalogue.values([change.key for change in changes if isinstance(change, Retract)])
        for change in changes:
            key = change.key
            if isinstance(change, Assert):
                needed = verbs.verbs_for(key, False, change.value)
            elif all(
                reader.name(slot.dot.author) == self._tx.me.name for slot in reader.standing(key, slots.get(key, ()))
            ):
                needed = verbs.verbs_for(key, True)
            else:
                needed = (verbs.REMOVE,)
            if _permits(self._new, key, needed) and not _permits(self._before, key, needed):
                yield change


def _permits(grants: Sequence[Grant], key: Key, needed: Sequence[str]) -> bool:
    """Tells whether a grant has one of the `needed` verbs for the name in `key`."""
    name = verbs.name_for_prefix(key) or ""
    return any(name.startswith(grant.prefix) and verb in grant.verbs for grant in grants for verb in needed)
