"""Turns the names in the outbox into the ops of one changeset (R7.1, R7.2).

Triggers and audits put the names of changed rows into the *outbox*. A *drain* reads these rows
again, asks `sharing` which of them are shared, and lets `statements` compare them with the
catalogue. The `publisher` then signs the ops. Only differences become ops, so a row that the bridge
wrote itself, or that changed and changed back, makes none.

A drain sees what was committed at one moment (`store.sql.transactions.repeatable_read`), so it
never publishes half of a transaction of Rucio. However large that is, the rows are read and
compared a few thousand at a time (`FactSet`, `sizes`).

Besides the ops, a drain updates the list of what is withheld, and notes the losses of public data.

Throughout, `rows` has the entries that Rucio's rows amount to, and `shown` has the entries of the
catalogue.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import chain, islice
from typing import NamedTuple, Optional

from sqlalchemy import bindparam, delete, func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.inventory import is_compared
from nsync.core.catalogue.opendata import UNIQUE_FIELDS
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, Replica, did_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture.captured_tables import CLOSURE, DID
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.capture.outbox import facts_in
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.outgoing import accepting, corrections, redacted_values
from nsync.rucio_bridge.outgoing.differences import takes_back
from nsync.rucio_bridge.outgoing.leaving_parts import SetAside
from nsync.rucio_bridge.outgoing.new_files import NewFiles
from nsync.rucio_bridge.outgoing.ordering import Phase, Spool, group_of, ops_of
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit
from nsync.rucio_bridge.outgoing.runs.finding import RunFinder
from nsync.rucio_bridge.outgoing.sharing import Sharing, Unshared, is_public, links_among, named_dids
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.outgoing.withholding import WithheldList, as_forbidden, as_late, as_withdrawn
from nsync.rucio_bridge.status.cited_values import with_citations_as_before
from nsync.rucio_bridge.status.twins import Twin
from nsync.rucio_bridge.status.withdrawal_parts import WHOLE, PartPlan
from nsync.store import schema
from nsync.store.catalogue import sizes
from nsync.store.inheritance import PUBLISH
from nsync.store.sql import direct, query_cache
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.watch import BY_KEY
from nsync.store.withheld import NO_FIELD, TWIN, UNKNOWN_STATE, Withheld

LOG = logging.getLogger(__name__)

_ENDS = select(*(select(end(schema.outbox.c.id)).scalar_subquery() for end in (func.min, func.max))).suffix_with(BY_KEY)
_PUBLISHED = delete(schema.outbox).where(schema.outbox.c.id <= bindparam("until")).prefix_with(BY_KEY)


class NamedBy(Enum):
    """The source of the names in the outbox."""

    CAPTURE = auto()
    AUDIT = auto()
    FULL_AUDIT = auto()


class Drained(NamedTuple):
    """The result of a drain: the ops to sign, and what the publisher must record with them."""

    ops: Iterable[bytes]
    until: int
    """The id of the last row of the outbox that the ops cover."""
    has_ops: bool
    names: DrainedNames
    """The names of all that the drain has read, even if nothing differed. The sums, verdicts and
    counts that depend on these rows become stale."""
    new_twins: Collection[Twin]
    """The twins that have replaced the rows of shared DIDs, and are not parked yet."""
    erased: set[Did]
    """The PUBLIC collections whose rows are gone."""
    roots: FactSet
    """The outermost DIDs that have entered the namespace with their content. The publisher has
    them audited if the next field is set: a trigger may have taken a concurrent change of their
    content for private."""
    adds_outside_shared_scopes: bool
    """Whether the ops add a DID whose scope is not shared as a whole."""


class Drain:
    """Makes the ops of one changeset, within one transaction."""

    def __init__(
        self,
        tx: RucioTransaction,
        plan: PartPlan = WHOLE,
        limit: Optional[PublishLimit] = None,
        only_takes_back: bool = False,
    ) -> None:
        """Prepares a drain.

        - `plan`: what leaves or returns now, if this is a part of a withdrawal or of its undo
        - `limit`: pauses what has more new files than `publish_max`
        - `only_takes_back`: the drain only removes, suspends, and warns of replicas. It leaves all
          that is new to a later audit (R7.24).
        """
        self._plan, self._only_takes_back = plan, only_takes_back
        self.tx, self.session, self.catalogue = tx, tx.session, tx.catalogue
        self._sharing = Sharing(tx, plan, limit, admits=not only_takes_back)
        self._maker = StatementMaker(tx, self._sharing.scopes)
        self._withheld = WithheldList(tx.connection)
        self._names = DrainedNames(tx.connection)
        self._changed_collections = PublicAncestors(tx.session, counted_too=False)
        """The public collections whose content this changeset changes, at any depth."""
        self._corrected: dict[Did, Did] = {}
        """The files whose withdrawal an import has begun or ended, each with its record."""
        self._without_rows: set[Key] = set()
        """The hidden links and the states that are retracted because their rows have gone."""
        self._hidden_links = accepting.HiddenLinks(tx)
        self._erased: set[Did] = set()
        self._scopes_of_new_dids: set[str] = set()

    def drain(self, named_by: NamedBy = NamedBy.CAPTURE, until: Optional[int] = None) -> Optional[Drained]:
        """Returns the ops for all rows of the outbox, or for its rows up to the id `until`.

        Returns None if the outbox is empty. The caller signs the ops, and then calls `forget`.
        """
        ids = outbox_ids(self.session)
        if not ids and not self._plan.leaving_links:
            return None
        if until is None:
            until = ids[-1] if ids else 0

        # The cheap ways come first, and each takes what it can. The links of a large erased
        # collection are set aside for later parts, changes of packed files become runs, and new
        # files become sheets. Only the rest is compared fact by fact.
        set_aside = SetAside(self.tx, self._sharing.erased_with_much_content(until, outbox_rows=len(ids)))
        runs = RunFinder(self.tx, self._names)
        if not self._only_takes_back:
            # An audit names a file for its links and replicas too; a run compares only columns.
            runs.take_captured(until, with_columns=named_by is NamedBy.CAPTURE)
        sheets = NewFiles(self.tx, self._sharing.shared_parents, self._names)
        shared = self._facts_to_compare(until, named_by, set_aside, runs, sheets)
        single_file_ops, other_statements = self._compare(shared)

        # Only now is it known which collections this changeset changes.
        self._changed_collections.add(sheets.parents | self._names.with_changed_files)
        for statement in self._closing_statements([*sheets.samples.values(), *runs.samples.values()]):
            other_statements[statement.key] = statement

        ops = self._in_order(chain(single_file_ops, sheets.ops, runs.ops(), *sheets.later_ops), other_statements)
        first_op = list(islice(ops, 1))  # to tell whether there is any; the others stay a stream
        return Drained(
            ops=chain(first_op, ops),
            until=until,
            has_ops=bool(first_op),
            names=self._names,
            new_twins=list(self._sharing.new_twins.values()),
            erased=self._erased,
            roots=self._sharing.roots,
            adds_outside_shared_scopes=not self._scopes_of_new_dids.issubset(self._sharing.scopes),
        )

    def forget(self, until: int) -> None:
        """Deletes the rows of the outbox up to `until`: they are published. Rows that others have
        committed since this transaction began stay, whatever their ids are."""
        direct.run(self.tx.connection, _PUBLISHED, {"until": until})

    # ---- the steps of a drain

    def _facts_to_compare(
        self, until: int, named_by: NamedBy, set_aside: SetAside, runs: RunFinder, sheets: NewFiles
    ) -> FactSet:
        """Returns the facts to compare one by one: the shared facts that the outbox names, and all
        that enters or leaves the namespace with them."""
        captured = FactSet()
        with_content: set[Fact] = set()
        open_scopes = () if self._only_takes_back else self._sharing.scopes
        for outbox_rows in sheets.take_captured(until, open_scopes, self._sharing.sharing_attached):
            rows = set_aside.take_links(outbox_rows)
            # A row of the kind CLOSURE names a DID with all that is below it.
            with_content |= facts_in(self.tx, ((DID, *names) for kind, *names in rows if kind == CLOSURE))
            captured.update(facts_in(self.tx, rows))
            self._corrected.update(corrections.files_in(rows))
        captured.update(with_content | sheets.parents)

        shared = self._sharing.decide(
            captured,
            whole=named_dids(with_content),
            sheets=sheets,
            set_aside=set_aside,
            changed_in_runs=runs.changed_files(),
            is_audit=named_by is not NamedBy.CAPTURE,
        )
        # Runs come after what leaves: they give up each file that is compared one by one anyway.
        runs.finish(shared)
        # Last, since only now is it certain what is not shared.
        self._note_private(captured, shared)
        return shared

    def _note_private(self, captured: FactSet, shared: FactSet) -> None:
        """Notes the captured facts that are not shared. Most of them concern nobody else, so they
        are listed as withheld only if a permission was lacking.

        The reaper of cms removes the row of a replica of atlas: that is not listed. A user of cms
        sets a dataset of atlas to PUBLIC, and cms has no grant: that is listed. If the grant comes
        later, the change stays local and listed (`before_grant`, R7.25).
        """
        for some_captured in captured.parts():
            private = set(some_captured) - shared.among(some_captured)
            forbidden = self._sharing.forbidden & private
            listing = list(self._sharing.before_grant.listed(private).values())
            listing += [as_forbidden(self.tx, did, PUBLISH) for did in forbidden]
            self._withheld.replace(private, listing)
            self._names.add_facts(private)
            self._names.add_unstated(private)
            self._names.add_public(self.tx.rows.read(forbidden))

    def _compare(self, shared: FactSet) -> tuple[Iterator[bytes], dict[Key, Statement]]:
        """Compares rows and catalogue. Returns the ops about files, and all other statements, which
        come before or after them. Ops and long values wait in a spool, since they can be many."""
        spool = Spool()
        file_ops: list[Iterator[bytes]] = []
        other_statements: dict[Key, Statement] = {}
        for facts in self._in_portions(shared):
            of_files, others = self._statements(facts)
            self.tx.note_read_dids(len([fact for fact in facts if isinstance(fact, Did)]))
            file_ops.append(spool.store_ops(ops_of(of_files)))
            for statement in others:
                other_statements[statement.key] = spool.store(statement)
        return chain.from_iterable(file_ops), other_statements

    def _in_portions(self, facts: FactSet) -> Iterator[list[Fact]]:
        """Yields `facts` in portions whose rows and entries fit into memory."""
        for some_facts in facts.parts():
            for portion in sizes.in_parts(some_facts, self.tx.rows.sizes, self.catalogue.tables.sizes):
                yield list(portion)

    def _closing_statements(self, bulk_samples: Sequence[Statement]) -> list[Statement]:
        """Returns the statements that depend on the changeset as a whole.

        `bulk_samples` has a statement for each scope, parent and RSE that the sheets and runs name.
        What must be stated with these is enough for all their files.
        """
        context = self._context(bulk_samples)
        of_imports = corrections.statements(self.tx, self._corrected)
        # A link that was signed earlier may still be hidden, until the home accepts it (R6.2).
        showing_links = [] if self._only_takes_back else self._hidden_links.statements()
        inventories = outdated_inventories(self.tx, self._changed_collections)
        return [*context, *showing_links, *inventories, *of_imports, *self._plan.statements]

    def _context(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns the scopes, RSEs and closes that `statements` need. Notes where they add DIDs."""
        asserted = (statement.key for statement in statements if isinstance(statement, Assert))
        self._scopes_of_new_dids.update(key.scope for key in asserted if isinstance(key, Did))
        return self._maker.context(statements)

    def _in_order(self, file_ops: Iterable[bytes], other_statements: Mapping[Key, Statement]) -> Iterator[bytes]:
        """Returns all ops in the order of the changeset, with those that its closes need first.

        A close accepts every link that it has seen. So atlas retracts its unwanted links before it
        closes a dataset. A grantee states a reopening first, or its close would not count.
        """
        needed = accepting.needed_first(self.tx, other_statements)
        # The retractions in `_without_rows` are among the statements already.
        before_closes = ops_of(statement for statement in needed if statement.key not in self._without_rows)
        return iter(ops_of(other_statements.values(), chain(file_ops, before_closes)))

    # ---- one portion of the facts

    @collector_paused()
    def _statements(self, facts: Sequence[Fact]) -> tuple[list[Statement], list[Statement]]:
        """Returns the statements that `facts` call for: first those in the ops of files, and then
        all others. Notes what is withheld of `facts`, and what is lost."""
        rows, shown = self.tx.rows.read(facts), self.catalogue.entries(facts)
        # The drained names describe Rucio's rows as they are, so they come before `rows` is edited.
        self._names.add_facts(facts)
        self._names.add_public(rows)

        # 1. Take out of `rows` all that others must not get. It is compared as if it had no row.
        unshared = self._sharing.unshared(facts, rows, shown)
        twin_rows = _take_out(rows, unshared.of_twins)
        unshared_rows = _take_out(rows, unshared.leaving | unshared.late | unshared.with_unknown_state)
        still_in_rucio = {*unshared_rows, *twin_rows}
        not_yet_public = self._postpone_open_data(rows)

        # 2. Turn the differences into statements.
        decision = self._maker.about(self._comparable(facts, unshared), rows, shown, unshared)
        statements = decision.statements + self._suspend_emptying(shown, still_in_rucio)
        if self._only_takes_back:
            statements = [statement for statement in statements if takes_back(statement, shown)]
        # A record returns with the citation that readers had, even if a grantee without `publish`
        # has changed its row since (R7.10).
        statements = with_citations_as_before(self.tx, statements, rows, shown)
        # Last, so that no other step can state a redacted value.
        statements, redacted = redacted_values.withhold(self.tx, statements, shown)

        # 3. Record what is withheld, what has changed, and what is lost.
        missed = self._missed_by_others(unshared, unshared_rows)
        of_twins = self._withheld_of_twins(twin_rows)
        self._withheld.replace(facts, [*decision.withheld, *redacted, *not_yet_public, *missed, *of_twins])
        stated_facts = {keys.fact_of(statement.key) for statement in statements}
        self._names.add_unstated(set(facts).difference(shown, stated_facts))
        self._changed_collections.add(fact for fact in stated_facts if not isinstance(fact, Replica))
        retracted = [statement.key for statement in statements if isinstance(statement, Retract)]
        self._note_gone_rows(unshared.retracted.intersection(retracted), unshared_rows)
        self._hidden_links.add(rows, shown)
        # A DID that was erased and made again has a row, but the published DID is lost.
        self._note_losses(retracted, shown, not_lost=still_in_rucio - self._sharing.recreated)

        return _split_by_file([*statements, *self._context(statements)], {**shown, **rows})

    def _postpone_open_data(self, rows: dict[Fact, Entry]) -> list[Withheld]:
        """Removes the open-data fields from the `rows` of collections whose content still returns
        after a withdrawal. Returns these collections as withheld.

        atlas undoes the withdrawal of a large record. If it were PUBLIC at once, a reader at cms
        would take its first files for the whole. So only the last part states it as open data.
        """
        postponed = []
        for did in self._sharing.returning.difference(self._plan.public_again):
            row = rows.get(did)
            if isinstance(row, DidEntry):
                rows[did] = row._replace(opendata=None, doi=None, record=None, opendata_meta=None)
                postponed.append(as_withdrawn(did))
        return postponed

    def _comparable(self, facts: Sequence[Fact], unshared: Unshared) -> list[Fact]:
        """Returns `facts` without those that must not be retracted, although they count as having
        no row."""
        # The row of a twin says nothing about the shared DID of that name, which stays as it is.
        of_staying_twins = unshared.of_twins - unshared.leaving
        # An emptying collection is only suspended, until its content has left (ADR 38).
        not_compared = self._sharing.parts.emptying | of_staying_twins
        return [fact for fact in facts if fact not in not_compared]

    def _suspend_emptying(self, shown: Mapping[Fact, Entry], with_rows: Collection[Fact]) -> list[Statement]:
        """Returns the statements that take the emptying collections in `shown` away from readers.

        atlas erases a large PUBLIC dataset. It is suspended now, and retracted after its files. It
        also gives up its DOI and record id now, since Rucio lets another DID take them at once. A
        withdrawn dataset still has its row, so it is only suspended.
        """
        statements: list[Statement] = []
        for did in sorted(self._sharing.parts.emptying.intersection(shown)):
            if is_public(shown[did]):
                statements.append(Assert(Attribute(did, fields.OPENDATA), fields.SUSPENDED))
            if did not in with_rows:
                self._note_erased(did, shown[did])
                identifiers = [field for field in UNIQUE_FIELDS if getattr(shown[did], field) is not None]
                statements += [Retract(Attribute(did, field)) for field in identifiers]
        return statements

    # ---- what is withheld

    def _missed_by_others(self, unshared: Unshared, unshared_rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Lists as withheld the unshared rows that other members would expect to get.

        atlas withdraws the file f, and its PUBLIC record r still has f in Rucio. At cms, r has one
        file less, so the link from r to f is listed. So are withdrawn DIDs whose rows are PUBLIC,
        late links, and links with an unknown state.
        """
        withdrawn = self._sharing.withdrawn(named_dids(unshared_rows))
        to_withdrawn = [link for link in links_among(unshared_rows) if link.child in withdrawn]
        in_staying = {link for link in to_withdrawn if did_of(link) not in unshared.leaving}
        # Outside open data and shared scopes, others would lack the child without a withdrawal too.
        parents = self.tx.visibility(Audience.GUEST).above_each(set(map(did_of, in_staying)))
        outside_open_data = {parent for parent, located in parents.items() if located.state is None}
        scopes = self._sharing.scopes
        missed = {link for link in in_staying if link.child.scope in scopes or did_of(link) not in outside_open_data}

        listing = [as_withdrawn(did) for did in withdrawn if is_public(unshared_rows.get(did))]
        listing += map(as_withdrawn, missed)
        listing += map(as_late, unshared.late - missed)
        reason = "one of them has an open-data state that nsync does not know"
        listing += [Withheld(link, NO_FIELD, UNKNOWN_STATE, reason) for link in unshared.with_unknown_state]
        return listing

    def _withheld_of_twins(self, twin_rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Lists as withheld the twins that users have tried to publish. Changes of twins that are
        older than a grant stay listed (`before_grant`)."""
        if not twin_rows:
            return []
        reason = "another instance has shared a different DID under this name"
        published = [Withheld(fact, NO_FIELD, TWIN, reason) for fact in self._sharing.published_twins(twin_rows)]
        return [*published, *self._sharing.before_grant.listed(twin_rows).values()]

    # ---- what is lost

    def _note_gone_rows(self, retracted: set[Key], unshared_rows: Collection[Fact]) -> None:
        """Logs the `retracted` hidden links and states whose only cause is that their rows went."""
        for key in retracted.difference(self._plan.leaving_links, unshared_rows):
            LOG.warning("%s is removed from the namespace, since its row has gone", key)
            self._without_rows.add(key)

    def _note_losses(self, retracted: Sequence[Key], shown: Mapping[Fact, Entry], not_lost: Collection[Fact]) -> None:
        """Notes the detachments among `retracted`, and the PUBLIC DIDs whose rows are gone. The
        facts in `not_lost` are retracted although their rows stay."""
        dids = [key for key in retracted if isinstance(key, Did)]
        self._names.add_retracted(dids)
        detached = [key for key in retracted if isinstance(key, Attachment)]
        if detached:  # it is a loss if Rucio has taken an expired file out of a closed collection
            losses.note_detached(self.tx, detached)
        for did in dids:
            if did in shown and did not in not_lost:
                self._note_erased(did, shown[did])

    def _note_erased(self, did: Did, entry: Entry) -> None:
        """Logs the erasure of a PUBLIC DID, and notes a collection for the publisher."""
        if is_public(entry):
            LOG.warning("%s was PUBLIC and is gone from this Rucio, so it leaves the shared namespace", did)
            if is_compared(entry):
                self._erased.add(did)


def _take_out(rows: dict[Fact, Entry], facts: Iterable[Fact]) -> dict[Fact, Entry]:
    """Removes the rows of `facts` from `rows`, and returns them."""
    return {fact: rows.pop(fact) for fact in rows.keys() & facts}


def _split_by_file(
    statements: Sequence[Statement], entries: Mapping[Fact, Entry]
) -> tuple[list[Statement], list[Statement]]:
    """Returns the statements that go into the op of a file, and all others. The first can be
    encoded at once. The others must be ordered with those of all other portions (`ordering`)."""
    file_groups = {
        (Phase.DIDS, did)
        for did, entry in entries.items()
        if isinstance(entry, DidEntry) and entry.identity.type == fields.FILE
    }
    of_files: list[Statement] = []
    others: list[Statement] = []
    for statement in statements:
        if group_of(statement.key) in file_groups:
            of_files.append(statement)
        else:
            others.append(statement)
    return of_files, others


def outdated_inventories(tx: RucioTransaction, changed: PublicAncestors) -> list[Statement]:
    """Retracts the inventories of the collections whose content a changeset changes (R7.9).

    atlas adds a file to a PUBLIC record. If the old inventory stayed, cms would compare its new
    rows with that, and would find a difference where there is none.
    """
    entries = tx.catalogue.outlines(changed.compared).items()
    stated = (did for did, entry in entries if isinstance(entry, DidEntry) and entry.inventory is not None)
    return tx.catalogue.allowed_statements(tx.me, (Retract(Attribute(did, fields.INVENTORY)) for did in stated))


def outbox_is_empty(session: Session) -> bool:
    """Tells whether nothing waits to be published. It takes no lock."""
    return not outbox_ids(session)


def outbox_ids(session: Session) -> range:
    """Returns the ids from the oldest row of the outbox to the newest."""
    connection = session.connection()  # by the triggers, a write of any table may add rows
    ((oldest, newest),) = query_cache.once(connection, None, _ENDS, lambda: direct.tuples(connection, _ENDS))
    return range(0) if newest is None else range(oldest, newest + 1)
