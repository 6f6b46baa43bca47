"""Turns the names in the outbox into ops (R7.1, R7.2).

A drain takes all names in the outbox, reads their rows again in the same transaction, and compares
them with the catalogue. Only differences become statements, and only those that this instance may
make. So what the bridge wrote itself, or what changed and changed back, makes no op.

A drain makes one changeset of what was committed at one moment
(`store.sql.transactions.repeatable_read`). So it never publishes a part of a transaction of Rucio.
However large this is, the rows are read and compared part by part (`FactSet`, `sizes`).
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
from nsync.rucio_bridge.outgoing.new_files import NewFiles
from nsync.rucio_bridge.outgoing.ordering import Phase, Spool, group_of, ops_of
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit
from nsync.rucio_bridge.outgoing.runs.finding import RunFinder
from nsync.rucio_bridge.outgoing.sharing import Sharing, Unshared, is_public, links_among, named_dids
from nsync.rucio_bridge.outgoing.statements import StatementMaker
from nsync.rucio_bridge.outgoing.withholding import WithheldList, as_forbidden, as_late, as_withdrawn
from nsync.rucio_bridge.status.cited_values import with_citations_as_before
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
    """What has put the names into the outbox."""

    CAPTURE = auto()
    AUDIT = auto()
    FULL_AUDIT = auto()


class Drained(NamedTuple):
    """Holds what a drain has made and read."""

    ops: Iterable[bytes]
    until: int
    """The last row of the outbox that the ops cover."""
    has_ops: bool
    names: DrainedNames


class Drain:
    """Reads the outbox within one transaction."""

    def __init__(
        self,
        tx: RucioTransaction,
        plan: PartPlan = WHOLE,
        limit: Optional[PublishLimit] = None,
        only_takes_back: bool = False,
    ) -> None:
        """With `only_takes_back`, it leaves all that is new to a later audit (R7.24)."""
        self._plan, self._only_takes_back = plan, only_takes_back
        self.tx, self.session, self.catalogue = tx, tx.session, tx.catalogue
        self.sharing = Sharing(tx, plan, limit, admits=not only_takes_back)
        self._maker = StatementMaker(tx, self.sharing.scopes)
        self._withheld = WithheldList(tx.connection)
        self._names = DrainedNames(tx.connection)
        self._restated = PublicAncestors(tx.session, counted_too=False)
        """The public collections whose inventory is outdated by this changeset."""
        self._corrected: dict[Did, Did] = {}
        """The files whose withdrawal an import has begun or ended, each with its record."""
        self._ended: set[Key] = set()
        """The hidden links and the states that are retracted because their rows have gone."""
        self._hidden_links = accepting.HiddenLinks(tx)
        self.erased: set[Did] = set()
        """The PUBLIC collections whose rows are gone."""
        self.entered_scopes: set[str] = set()
        """The scopes of the DIDs that this changeset adds."""

    def drain(self, named_by: NamedBy = NamedBy.CAPTURE, until: Optional[int] = None) -> Optional[Drained]:
        """Returns ops for all that has changed, or that the rows up to the id `until` name; None if
        the outbox is empty. Call `forget` once they are in the log."""
        ids = outbox_ids(self.session)
        if not ids and not self._plan.hidden_links:
            return None
        if until is None:
            until = max(ids[-1:], default=0)
        if self._plan.links_max is not None and len(ids) > self._plan.links_max:
            self.sharing.set_aside_erased(until, self._plan.links_max)

        # Runs and sheets take their files first. Only the rest is read fact by fact.
        runs = RunFinder(self.tx, self._names)
        if not self._only_takes_back:
            # An audit names a file for its links and replicas too; a run compares only columns.
            runs.take_captured(until, with_columns=named_by is NamedBy.CAPTURE)
        new_files = self.sharing.sheets = NewFiles(self.tx, self.sharing.shared_parents, self._names)
        shared = self._shared_facts(until, new_files, runs, named_by)
        single_file_ops, other_statements = self._compare(shared)

        # Only now is it known which collections this changeset changes.
        self._restated.add(new_files.parents | self._names.with_changed_files)
        context = self._context([*new_files.samples.values(), *runs.samples.values()])
        of_imports = corrections.statements(self.tx, self._corrected)
        accepts = [] if self._only_takes_back else self._hidden_links.statements()
        outdated = outdated_inventories(self.tx, self._restated)
        for statement in (*context, *accepts, *outdated, *of_imports, *self._plan.statements):
            other_statements[statement.key] = statement

        before_closes = accepting.needed_first(self.tx, other_statements)
        first = ops_of(statement for statement in before_closes if statement.key not in self._ended)
        file_ops = chain(single_file_ops, new_files.ops, runs.ops(), first)
        ops = iter(ops_of(other_statements.values(), file_ops))
        first_op = list(islice(ops, 1))  # to tell whether there is any; the others stay a stream
        return Drained(chain(first_op, ops), until, bool(first_op), self._names)

    def forget(self, until: int) -> None:
        """Deletes the rows of the outbox up to `until`: they are published. Rows that others have
        committed since this transaction began stay, whatever their ids are."""
        direct.run(self.tx.connection, _PUBLISHED, {"until": until})

    def _shared_facts(self, until: int, new_files: NewFiles, runs: RunFinder, named_by: NamedBy) -> FactSet:
        """Returns the facts to compare one by one: what the outbox names and is shared, and what
        becomes shared or leaves with it."""
        captured, with_content = FactSet(), set[Fact]()
        open_scopes = () if self._only_takes_back else self.sharing.scopes
        for rows in new_files.take_captured(until, open_scopes, self.sharing.sharing_attached):
            rows = self.sharing.parts.rest_of(rows)
            with_content |= facts_in(self.tx, ((DID, *names) for kind, *names in rows if kind == CLOSURE))
            captured.update(facts_in(self.tx, rows))
            self._corrected.update(corrections.files_in(rows))
        captured.update(with_content | new_files.parents)
        shared = self.sharing.shared(captured, named_dids(with_content))
        self.sharing.add_leaving(shared, is_audit=named_by is not NamedBy.CAPTURE)
        self.sharing.add_changed_content(shared, runs.changed_files())
        # Runs come after what leaves: they give up each file that is compared one by one anyway.
        runs.finish(shared)
        # Last, since only now is it certain what is not shared.
        self._note_private(captured, shared)
        return shared

    def _compare(self, shared: FactSet) -> tuple[Iterator[bytes], dict[Key, Statement]]:
        """Compares rows and catalogue. Returns the ops about files, and all other statements, which
        come before or after them. Ops and long values wait in a spool, since they can be many."""
        spool, file_ops, other_statements = Spool(), list[Iterator[bytes]](), dict[Key, Statement]()
        sources = self.tx.rows.sizes, self.catalogue.tables.sizes
        for facts in (list(some) for part in shared.parts() for some in sizes.in_parts(part, *sources)):
            of_files, rest = self._statements(facts)
            self.tx.note_read_dids(len([fact for fact in facts if isinstance(fact, Did)]))
            file_ops.append(spool.store_ops(ops_of(of_files)))
            other_statements.update((statement.key, spool.store(statement)) for statement in rest)
        return chain.from_iterable(file_ops), other_statements

    def _context(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns what must be stated with `statements`, and notes where they add DIDs."""
        asserted = (statement.key for statement in statements if isinstance(statement, Assert))
        self.entered_scopes.update(key.scope for key in asserted if isinstance(key, Did))
        return self._maker.context(statements)

    def _note_private(self, captured: FactSet, shared: FactSet) -> None:
        """Notes the captured facts that are not shared, such as a foreign replica that a local
        daemon has removed. Only what was forbidden is listed as withheld."""
        for part in captured.parts():
            private = set(part) - shared.among(part)
            forbidden = self.sharing.forbidden & private
            earlier = self.sharing.before_grant.listed(private).values()
            self._withheld.replace(private, [*earlier, *(as_forbidden(self.tx, did, PUBLISH) for did in forbidden)])
            self._names.add_facts(private)
            self._names.add_unstated(private)
            self._names.add_public(self.tx.rows.read(forbidden))

    @collector_paused()
    def _statements(self, facts: Sequence[Fact]) -> tuple[list[Statement], list[Statement]]:
        """Returns what must be stated because of `facts`: what is stated with a file, and all
        else. Notes what is withheld of them, and what is lost."""
        rows, shown = self.tx.rows.read(facts), self.catalogue.entries(facts)
        # The drained names describe Rucio's rows as they are, so they come before `rows` is edited.
        self._names.add_facts(facts)
        self._names.add_public(rows)

        unshared = self.sharing.unshared(facts, rows, shown)
        private_rows = {fact: rows.pop(fact) for fact in rows.keys() & unshared.private}
        unshared_rows = {
            fact: rows.pop(fact) for fact in rows.keys() & (unshared.leaving | unshared.late | unshared.barred)
        }
        not_yet_public = self._postpone_open_data(rows)
        # A large collection that leaves is only suspended, until its content has left (ADR 38).
        not_compared = self.sharing.parts.emptying | (unshared.private - unshared.leaving)
        compared = [fact for fact in facts if fact not in not_compared]
        decision = self._maker.about(compared, rows, shown, unshared)
        statements = decision.statements + self._hide_emptying(shown, {*unshared_rows, *private_rows})
        if self._only_takes_back:
            statements = [statement for statement in statements if takes_back(statement, shown)]
        statements = with_citations_as_before(self.tx, statements, rows, shown)
        # Last, so that no other step can state a barred value.
        statements, barred = redacted_values.withhold(self.tx, statements, shown)

        missed = [*self._missed_by_others(unshared, unshared_rows), *self._of_twins(private_rows)]
        self._withheld.replace(facts, [*decision.withheld, *barred, *not_yet_public, *missed])
        stated_facts = {keys.fact_of(statement.key) for statement in statements}
        self._names.add_unstated(set(facts) - shown.keys() - stated_facts)
        self._restated.add(fact for fact in stated_facts if not isinstance(fact, Replica))
        retracted = [statement.key for statement in statements if isinstance(statement, Retract)]
        for key in unshared.retracted.intersection(retracted).difference(self._plan.hidden_links, unshared_rows):
            LOG.warning("%s is retracted, since its row has gone", key)
            self._ended.add(key)
        self._hidden_links.add(rows, shown)
        self._note_losses(retracted, shown, {*unshared_rows, *private_rows} - self.sharing.recreated)

        return self._split_by_file([*statements, *self._context(statements)], {**shown, **rows})

    def _missed_by_others(self, unshared: Unshared, rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Lists the unshared `rows` that others would expect: late and barred links, and withdrawn
        DIDs that are PUBLIC here or lie in a shared collection."""
        withdrawn = self.sharing.withdrawn(named_dids(rows))
        links = {link for link in links_among(rows) if link.child in withdrawn and did_of(link) not in unshared.leaving}
        # Outside open data and shared scopes, others would lack the child without a withdrawal too.
        parents = self.tx.visibility(Audience.GUEST).above_each(set(map(did_of, links)))
        plain = {parent for parent, located in parents.items() if located.state is None}
        links = {link for link in links if link.child.scope in self.sharing.scopes or did_of(link) not in plain}
        records = [did for did in withdrawn if is_public(rows.get(did))]
        reason = "one of them has an open-data state that nsync does not know"
        barred = (Withheld(link, NO_FIELD, UNKNOWN_STATE, reason) for link in unshared.barred)
        return [*map(as_withdrawn, [*records, *links]), *map(as_late, unshared.late - links), *barred]

    def _of_twins(self, rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Lists what users have published of twins, and keeps those listed that are older than a
        grant."""
        if not rows:
            return []
        reason = "another instance has shared a different DID under this name"
        published = (Withheld(fact, NO_FIELD, TWIN, reason) for fact in self.sharing.published_twins(rows))
        return [*published, *self.sharing.before_grant.listed(rows).values()]

    def _hide_emptying(self, shown: Mapping[Fact, Entry], with_rows: Collection[Fact]) -> list[Statement]:
        """Suspends the PUBLIC collections among `shown` whose content is leaving in parts. Erased
        ones also give up their DOIs and record ids, which Rucio lets other DIDs take at once."""
        statements: list[Statement] = []
        for did in sorted(self.sharing.parts.emptying.intersection(shown)):
            if is_public(shown[did]):
                statements.append(Assert(Attribute(did, fields.OPENDATA), fields.SUSPENDED))
            if did not in with_rows:
                self._note_erased(did, shown[did])
                names = (field for field in UNIQUE_FIELDS if getattr(shown[did], field) is not None)
                statements += [Retract(Attribute(did, field)) for field in names]
        return statements

    def _split_by_file(
        self, statements: Sequence[Statement], entries: Mapping[Fact, Entry]
    ) -> tuple[list[Statement], list[Statement]]:
        """Returns the statements that go into the op of a file, and all others. The first can be
        encoded at once. The others must be ordered with those of all other parts (`ordering`)."""
        file_groups = {
            (Phase.DIDS, did)
            for did, entry in entries.items()
            if isinstance(entry, DidEntry) and entry.identity.type == fields.FILE
        }
        of_files, rest = list[Statement](), list[Statement]()
        for statement in statements:
            if group_of(statement.key) in file_groups:
                of_files.append(statement)
            else:
                rest.append(statement)
        return of_files, rest

    def _postpone_open_data(self, rows: dict[Fact, Entry]) -> list[Withheld]:
        """Removes the open-data fields from the `rows` of collections whose content still returns
        after a withdrawal, so that no reader gets a part of a record for the whole. Returns what
        lists them as withheld."""
        postponed = []
        for did in self.sharing.returning.difference(self._plan.public_again):
            if isinstance(row := rows.get(did), DidEntry):
                rows[did] = row._replace(opendata=None, doi=None, record=None, opendata_meta=None)
                postponed.append(as_withdrawn(did))
        return postponed

    def _note_losses(self, retracted: Sequence[Key], shown: Mapping[Fact, Entry], staying: Collection[Fact]) -> None:
        """Notes what was detached, and the PUBLIC DIDs whose rows are gone. The facts in `staying`
        are retracted although their rows stay, so they are no loss."""
        self._names.add_retracted([key for key in retracted if isinstance(key, Did)])
        if detached := [key for key in retracted if isinstance(key, Attachment)]:
            losses.note_detached(self.tx, detached)
        for key in retracted:
            if isinstance(key, Did) and key in shown and key not in staying:
                self._note_erased(key, shown[key])

    def _note_erased(self, did: Did, entry: Entry) -> None:
        if is_public(entry):
            LOG.warning("%s was PUBLIC and is gone from this Rucio, so it leaves the shared namespace", did)
            if is_compared(entry):
                self.erased.add(did)


def outdated_inventories(tx: RucioTransaction, changed: PublicAncestors) -> list[Statement]:
    """Retracts the inventories of collections whose content a changeset changes. Otherwise peers
    would compare the new rows with the old inventory (R7.9)."""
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
