"""Decides which facts of this Rucio are shared (R7.2): those in shared scopes, those that the
catalogue shows, and all that inherits the state PUBLIC from a collection (R5.9)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from itertools import islice
from typing import Optional, Union

from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Rse, Scope, child_of, did_of, ends_of
from nsync.core.namespace.ops import Assert
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.did_rows import DidState
from nsync.rucio_access.tables.rows import Excluded
from nsync.rucio_bridge.capture import withdrawal_parts
from nsync.rucio_bridge.capture.withdrawal_parts import WHOLE, PartPlan
from nsync.rucio_bridge.drain.new_files import NewFiles
from nsync.rucio_bridge.drain.publish_limit import PublishLimit
from nsync.store import schema, withdrawn
from nsync.store.inheritance import children_by_parent
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import KEYS_MAX
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import using_indexes

_SHARED_SCOPES = select(schema.shared_scope.c.scope)


class Sharing:
    """Decides within one transaction."""

    def __init__(self, tx: RucioTransaction, plan: PartPlan = WHOLE, limit: Optional[PublishLimit] = None) -> None:
        self.limit = limit or PublishLimit(tx)
        self._plan = plan
        self.session, self.catalogue, self.rows = tx.session, tx.catalogue, tx.rows
        self.charter, self.me, self.passing = tx.charter, tx.me, tx.inheritance.passing
        self.scopes = set(direct.scalars(tx.connection, _SHARED_SCOPES))
        self.new_files: Optional[NewFiles] = None
        """The new files that are published together, while the outbox is drained."""
        self.opened_unseen: set[Did] = set()
        """What became PUBLIC in scopes that are not shared. No trigger has reported what
        others changed there in the meantime (`audit.request_for_dids`)."""
        self.late: set[Attachment] = set()
        """What was attached to open data after their reopening. It is not public until they
        are closed again (R6.5)."""
        self._reopened: set[Did] = set()

    @cached_property
    def has_withdrawn(self) -> bool:
        """Tells whether the operator has withdrawn any DID."""
        return withdrawn.has_any(self.session.connection())

    @cached_property
    def returning(self) -> set[Did]:
        """Returns the DIDs that share their content as PUBLIC ones do, and are stated as open data
        only after it (`withdrawal_parts`). A suspension or a reopening ends that."""
        dids = withdrawal_parts.waiting_for(self.session.connection(), withdrawal_parts.PUBLIC_AGAIN)
        if not dids:
            return set()
        rows, shown = self.rows.read_states(dids - self.withdrawn(dids)), self.catalogue.entries(dids)
        stated = {did for did, entry in shown.items() if isinstance(entry, DidEntry) and entry.opendata is not None}
        return {did for did, row in rows.items() if is_public(row) and row.closed is not False and did not in stated}

    def _public(self, dids: Collection[Did], shown: Mapping[Fact, Entry]) -> set[Did]:
        return {did for did in dids if is_public(shown.get(did)) or did in self.returning}

    @property
    def _in_sheets(self) -> Excluded:
        """Returns the files that need no statements of their own, since a sheet says it all."""
        return None if self.new_files is None else self.new_files.candidates.excluded

    def withdrawn(self, dids: Collection[Did]) -> set[Did]:
        """Returns those of `dids` that the operator has withdrawn (R7.10)."""
        return withdrawn.among(self.session.connection(), dids) if self.has_withdrawn else set()

    def shared(self, facts: FactSet, again: Collection[Fact] = ()) -> FactSet:
        """Returns those of `facts` that are shared, with all that is shared because of them (R7.2).

        Each DID comes with its replicas and with its links to the DIDs that hold it, and those in
        `again` also with all that is in them. Everything else stays private. What is in something
        PUBLIC is added to `facts` on the way.
        """
        closure, opened = self._public_closure(facts, again)
        facts.update(self.late if self.new_files is None else self.new_files.holders.union(self.late))
        for part in closure.parts():
            facts.update(part)
            if any(did.scope not in self.scopes for did in part):
                self.opened_unseen |= opened - self.withdrawn(opened)
                if self._plan.returns_content:
                    self.opened_unseen.update(part)
        return FactSet(fact for part in facts.parts() for fact in self._shared_of(set(part), closure))

    def in_public(self, collections: set[Did]) -> set[Did]:
        """Returns those of `collections` that share what is attached to them now: the catalogue
        shows them as PUBLIC, or in something PUBLIC."""
        found = self._in_public(collections, self.catalogue.entries(collections))
        self.limit.check_captured(found)
        return found - self.limit.held

    def _in_public(self, dids: set[Did], shown: Mapping[Fact, Entry]) -> set[Did]:
        return self._attachable(self._public(dids, shown) | self._inside_public(dids & shown.keys())) - self.limit.held

    @collector_paused()
    def _shared_of(self, facts: set[Fact], closure: FactSet) -> set[Fact]:
        facts = facts if self.new_files is None else self.new_files.without_taken(facts)
        dids = {fact for fact in facts if isinstance(fact, Did)}
        facts = facts.union(self.rows.links_of(dids, self._in_sheets), self.catalogue.packed.entries_of(dids))
        named = named_dids(facts)
        private = {did for did in named if did.scope not in self.scopes}
        shared = named - private | self._shown(private) | (closure.among(private) - self.limit.held)
        known_rses = self.catalogue.entries([fact for fact in facts if isinstance(fact, Rse)])
        return {fact for fact in facts | shared if self._is_shared(fact, shared, known_rses)}

    def _public_closure(self, facts: FactSet, again: Collection[Fact]) -> tuple[FactSet, set[Did]]:
        """Returns the DIDs in `facts` that became PUBLIC or came into something PUBLIC, and those
        of `again` that are PUBLIC, each with everything below it. Also returns the first ones."""
        attached, opened, audited = FactSet(), set[Did](), set[Did]()
        for part in facts.parts():
            named = named_dids(part)
            shown, rows = self.catalogue.entries(named), self.rows.read_states(named)
            public = self._public(named, shown)
            opened |= {did for did, row in rows.items() if is_public(row)} - public
            self._find_late({did for did, row in rows.items() if row.opendata is not None and row.closed is False})
            links = (fact for fact in part if isinstance(fact, (Attachment, Constituent)) and fact not in self.late)
            fresh = {link: did_of(link) for link in links if link.child not in shown}
            within = self._in_public(set(fresh.values()), shown)
            # The outbox also names what was detached.
            there = self.rows.read([link for link, parent in fresh.items() if parent in within])
            attached.update(link for link in fresh if link in there)
            audited |= public.intersection(again)
        self.limit.check_attached(attached)  # first, so that a large child is held back, and not its parent
        self.limit.check_published(opened | audited)
        opened -= self.limit.held
        start = FactSet(opened.union(audited, self._plan.shared_anyway))
        for part in attached.parts():
            start.update(child_of(link) for link in part if did_of(link) not in self.limit.held)
        if self.new_files is not None:
            for part in start.parts():
                self.new_files.take_below(part, self._followed)
        with using_indexes(self.session.connection()):  # by its statistics, one dataset may hold all files
            return self._with_content(start), opened

    def _with_content(self, start: FactSet) -> FactSet:
        """Returns `start` with all that is in it, except for late attachments. A child whose link
        passes no state on is shared already: it is included for that link, without its content."""

        def through(dids: set[Did]) -> set[Did]:
            return self._followed(dids) - (set() if self.new_files is None else self.new_files.whole(dids))

        found, done = self.rows.with_content(start, through, self.passing, self._in_sheets), set[Did]()
        while reopened := found.among(self._reopened - done - self.limit.held):
            done |= reopened
            content = FactSet()
            early = self.rows.attached(reopened, since_closed=False)
            while links := list(islice(early, KEYS_MAX)):
                content.update(link.child for link in self.passing(links))
                found.update(link.child for link in links)
            for part in self.rows.with_content(content, self._followed, self.passing, self._in_sheets).parts():
                found.update(part)
        return found

    def _followed(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` whose whole content is shared with them."""
        self._find_late(dids)
        return self._attachable(dids).difference(
            self._reopened, self.withdrawn(dids), self._plan.without_content, self.limit.held
        )

    def _find_late(self, dids: set[Did]) -> None:
        reopened = self._attachable(self.rows.reopened(dids - self._reopened))
        self._reopened |= reopened
        self.late.update(self.rows.attached(reopened, since_closed=True))

    def _inside_public(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that inherit the state PUBLIC, at any depth."""
        held = children_by_parent(self.passing(self.rows.links_above(dids)))
        self._find_late(set(held))
        frontier = self._public(held, self.catalogue.entries(held.keys()))
        found: set[Did] = set()
        while frontier:
            frontier = {
                child
                for did in frontier - self.limit.held
                for child in held.get(did, ())
                if Attachment(did, child) not in self.late
            }
            frontier -= found | self.withdrawn(frontier)
            found |= frontier
        return found & dids

    def _attachable(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` to which this instance may attach. What users attached to the
        others here stays private."""
        others = {did for did in dids if not self.charter.is_home(self.me, did.scope)}
        granted = self.catalogue.allowed_statements(self.me, [Assert(Attachment(did, did), True) for did in others])
        return dids - others | {s.key.parent for s in granted if isinstance(s.key, Attachment)}

    def _shown(self, dids: set[Did]) -> set[Did]:
        return {did for did in self.catalogue.entries(dids) if isinstance(did, Did)}

    def _is_shared(self, fact: Fact, shared: set[Did], known_rses: Mapping[Fact, Entry]) -> bool:
        if isinstance(fact, Scope):
            return fact.scope in self.scopes
        if isinstance(fact, Did):
            return fact in shared
        if isinstance(fact, (Attachment, Constituent)):
            return all(end in shared for end in ends_of(fact)) or (fact in self.late and fact.parent in shared)
        return fact in known_rses if isinstance(fact, Rse) else fact.did in shared and fact.rse.instance == self.me.name


def named_dids(facts: Iterable[Fact]) -> set[Did]:
    """Returns the DIDs among `facts`, and those at their ends."""
    return {did for fact in facts for did in (fact, *ends_of(fact)) if isinstance(did, Did)}


def is_public(entry: Union[Entry, DidState, None]) -> bool:
    """Tells whether this is the entry or state of a PUBLIC DID."""
    return isinstance(entry, (DidEntry, DidState)) and entry.opendata == fields.PUBLIC
