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
    """Decides what is shared, within one transaction."""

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
        """The reopened open data that `_find_late` has met."""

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
        """Returns those of `dids` that are shown as PUBLIC, or are `returning`."""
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

        Each DID comes with its replicas and with the links to its parents, and those in `again`
        also with all that is in them. Everything else stays private. What is in something PUBLIC is
        added to `facts` on the way.
        """
        closure, newly_public = self._public_closure(facts, again)
        # Only the walk through the closure has found all late attachments, and made all sheets.
        facts.update(self.late if self.new_files is None else self.new_files.parents.union(self.late))
        for part in closure.parts():
            facts.update(part)
            if any(did.scope not in self.scopes for did in part):
                self.opened_unseen |= newly_public - self.withdrawn(newly_public)
                if self._plan.returns_content:
                    self.opened_unseen.update(part)
        return FactSet(fact for part in facts.parts() for fact in self._shared_of(set(part), closure))

    def in_public(self, collections: set[Did]) -> set[Did]:
        """Returns those of `collections` that share what is attached to them now: the catalogue
        shows them as PUBLIC, or in something PUBLIC. Pauses those that get too many new files."""
        public = self._in_public(collections, self.catalogue.entries(collections))
        self.limit.check_captured(public)
        return public - self.limit.paused

    def _in_public(self, dids: set[Did], shown: Mapping[Fact, Entry]) -> set[Did]:
        public = self._public(dids, shown) | self._inside_public(dids & shown.keys())
        return self._attachable(public) - self.limit.paused

    @collector_paused()
    def _shared_of(self, part: set[Fact], closure: FactSet) -> set[Fact]:
        """Returns what is shared of the facts in `part`, of the links and replicas of its DIDs, and
        of the DIDs at their ends. `closure` has the DIDs that something PUBLIC shares."""
        facts = part if self.new_files is None else self.new_files.without_taken(part)
        dids = {fact for fact in facts if isinstance(fact, Did)}
        # The links of packed files come from the catalogue too, since their rows may be gone.
        facts = facts.union(self.rows.links_of(dids, self._in_sheets), self.catalogue.packed.entries_of(dids))

        all_dids = named_dids(facts)
        in_private_scopes = {did for did in all_dids if did.scope not in self.scopes}
        shared_dids = all_dids - in_private_scopes
        shared_dids |= self._shown(in_private_scopes)
        shared_dids |= closure.among(in_private_scopes) - self.limit.paused

        shown_rses = self.catalogue.entries([fact for fact in facts if isinstance(fact, Rse)])
        return {fact for fact in facts | shared_dids if self._is_shared(fact, shared_dids, shown_rses)}

    def _public_closure(self, facts: FactSet, again: Collection[Fact]) -> tuple[FactSet, set[Did]]:
        """Returns the DIDs in `facts` that became PUBLIC or came into something PUBLIC, and those
        of `again` that are PUBLIC, each with everything below it. Also returns just the DIDs that
        became PUBLIC."""
        new_links, newly_public, audited = FactSet(), set[Did](), set[Did]()
        for part in facts.parts():
            dids = named_dids(part)
            shown, states = self.catalogue.entries(dids), self.rows.read_states(dids)
            already_public = self._public(dids, shown)
            newly_public |= {did for did, state in states.items() if is_public(state)} - already_public
            # Before the links are read, since a late attachment shares nothing.
            self._find_late({did for did, state in states.items() if _is_open_data_and_open(state)})
            new_links.update(self._links_into_public(part, shown))
            audited |= already_public.intersection(again)

        self.limit.check_attached(new_links)  # first, so that a large child is paused, and not its parent
        self.limit.check_published(newly_public | audited)
        newly_public -= self.limit.paused

        roots = FactSet(newly_public.union(audited, self._plan.shared_anyway))
        for part in new_links.parts():
            roots.update(child_of(link) for link in part if did_of(link) not in self.limit.paused)
        # Sheets take their files before the walk, which then leaves these out.
        if self.new_files is not None:
            for part in roots.parts():
                self.new_files.take_below(part, self._followed)
        with using_indexes(self.session.connection()):  # by its statistics, one dataset may contain all files
            return self._with_content(roots), newly_public

    def _links_into_public(self, facts: Collection[Fact], shown: Mapping[Fact, Entry]) -> list[Fact]:
        """Returns the links among `facts` that put a DID which is not shown yet into something
        public."""
        links = [
            fact
            for fact in facts
            if isinstance(fact, (Attachment, Constituent)) and fact not in self.late and fact.child not in shown
        ]
        public_parents = self._in_public(set(map(did_of, links)), shown)
        # The outbox also names what was detached.
        rows = self.rows.read([link for link in links if did_of(link) in public_parents])
        return [link for link in links if link in rows]

    def _with_content(self, roots: FactSet) -> FactSet:
        """Returns `roots` with all that is in them, except for late attachments. A child whose link
        passes no state on is shared already: it is included for that link, without its content."""

        def followed(dids: set[Did]) -> set[Did]:
            if self.new_files is None:
                return self._followed(dids)
            return self._followed(dids) - self.new_files.whole(dids)

        closure = self.rows.with_content(roots, followed, self.passing, self._in_sheets)
        # The walk stops at reopened open data. They share only what they contained at their last
        # close, and more of them may lie below that.
        visited = set[Did]()
        while reopened := closure.among(self._reopened - visited - self.limit.paused):
            visited |= reopened
            children = FactSet()
            early_links = self.rows.attached(reopened, since_closed=False)
            while links := list(islice(early_links, KEYS_MAX)):
                children.update(link.child for link in self.passing(links))
                closure.update(link.child for link in links)
            for part in self.rows.with_content(children, self._followed, self.passing, self._in_sheets).parts():
                closure.update(part)
        return closure

    def _followed(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` whose whole content is shared with them."""
        self._find_late(dids)
        return self._attachable(dids).difference(
            self._reopened, self.withdrawn(dids), self._plan.without_content, self.limit.paused
        )

    def _find_late(self, dids: set[Did]) -> None:
        """Notes those of `dids` that are reopened open data, and their late attachments."""
        reopened = self._attachable(self.rows.reopened(dids - self._reopened))
        self._reopened |= reopened
        self.late.update(self.rows.attached(reopened, since_closed=True))

    def _inside_public(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that inherit the state PUBLIC, at any depth. It reads all their
        ancestors, and walks down again from the PUBLIC ones. The walk stops at what is paused or
        withdrawn, and at late attachments."""
        children_of = children_by_parent(self.passing(self.rows.links_above(dids)))
        self._find_late(set(children_of))
        frontier = self._public(children_of, self.catalogue.entries(children_of.keys()))
        inheriting: set[Did] = set()
        while frontier:
            children = {
                child
                for parent in frontier - self.limit.paused
                for child in children_of.get(parent, ())
                if Attachment(parent, child) not in self.late
            }
            frontier = children - inheriting - self.withdrawn(children)
            inheriting |= frontier
        return inheriting & dids

    def _attachable(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` to which this instance may attach. What users attached to the
        others here stays private."""
        foreign = {did for did in dids if not self.charter.is_home(self.me, did.scope)}
        # These attachments only ask for the permission, and are never stated.
        probes = [Assert(Attachment(did, did), True) for did in foreign]
        granted = self.catalogue.allowed_statements(self.me, probes)
        return (dids - foreign) | {probe.key.parent for probe in granted if isinstance(probe.key, Attachment)}

    def _shown(self, dids: set[Did]) -> set[Did]:
        return {did for did in self.catalogue.entries(dids) if isinstance(did, Did)}

    def _is_shared(self, fact: Fact, shared_dids: set[Did], shown_rses: Mapping[Fact, Entry]) -> bool:
        if isinstance(fact, Scope):
            return fact.scope in self.scopes
        if isinstance(fact, Did):
            return fact in shared_dids
        if isinstance(fact, (Attachment, Constituent)):
            if fact in self.late and fact.parent in shared_dids:
                return True  # also with a private child, so that it is listed as withheld
            return all(end in shared_dids for end in ends_of(fact))
        if isinstance(fact, Rse):
            return fact in shown_rses  # a new RSE is stated with its first replica
        return fact.did in shared_dids and fact.rse.instance == self.me.name


def _is_open_data_and_open(state: DidState) -> bool:
    return state.opendata is not None and state.closed is False


def named_dids(facts: Iterable[Fact]) -> set[Did]:
    """Returns the DIDs among `facts`, and those at their ends."""
    return {did for fact in facts for did in (fact, *ends_of(fact)) if isinstance(did, Did)}


def is_public(entry: Union[Entry, DidState, None]) -> bool:
    """Tells whether this is the entry or state of a PUBLIC DID."""
    return isinstance(entry, (DidEntry, DidState)) and entry.opendata == fields.PUBLIC
