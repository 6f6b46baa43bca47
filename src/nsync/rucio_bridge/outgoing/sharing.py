"""Decides which rows of this Rucio are in the shared namespace (R7.2, R7.10).

Triggers, audits, polls and withdrawals only put the names of rows into the outbox. A *drain* hands
these names to this module, and compares with the catalogue what it gets back. This one rule is
applied to each name, and to all that lies below it:

    counts    A link counts if it has a row, passes a state on (R5.9), and is neither late (R6.5)
              nor parked.
    enters    A DID enters if it is in a shared scope, or if its row is PUBLIC, or links that count
              put it below such a row. Nothing enters through a DID that is withdrawn, parked,
              paused or in an unknown state, or by a state that users have set without permission.
    stays     A DID that has entered needs no reason to stay.
    leaves    It leaves if it is erased or withdrawn. An own DID also leaves if it loses a parent or
              its state, unless its scope, its own state or another shared parent holds it.
              Much content leaves later, in parts, if readers lose it now (`leaving_parts`).
    twins     The row of a twin (R7.27) is not compared, and its links do not count. Only an equal
              file can enter, and not by the links of others. It is then no twin any more.

A link or a replica is shared if its DIDs are, unless it is late. What is not shared is compared as
if it had no row. Only rows let a DID enter. The catalogue says what has entered before, so that a
small change reads little (R7.15).

Here a scope, state or parent *holds* a DID if it keeps the DID in the namespace. That has nothing
to do with held replicas. `did_of(link)` is the parent of a link. An *equal file* is a twin with the
size and checksum of the shared file. The rule reads three things:

    _rows      Rucio's rows. A DRAFT has no state there. A state for which this nsync has no name
               is *unknown*. `links_of` gives the links to a DID's parents, and also its replicas
    _stated    the logs: `shown` selects the facts in the catalogue, and `among` also the hidden
               links that were signed here. `about` gives DIDs with their replicas and their links
               to parents, and `content` their links to children
    _plan      what leaves or returns now, if the drain publishes a part of a withdrawal or undo

A `FactSet` can have millions of facts, so it is read in portions (`parts()`). These are not the
parts of a withdrawal, which `Sharing.parts` keeps.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain
from typing import NamedTuple, Optional, Union

from more_itertools import chunked
from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import (
    Attachment,
    Constituent,
    Did,
    Fact,
    Key,
    Replica,
    Rse,
    Scope,
    child_of,
    did_of,
    ends_of,
)
from nsync.core.namespace.ops import Retract
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.did_rows import DidState
from nsync.rucio_bridge.outgoing import granted_removals, leaving_parts
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant
from nsync.rucio_bridge.outgoing.leaving_parts import LeavingParts, SetAside
from nsync.rucio_bridge.outgoing.new_files import NewFiles, SharedParents
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit
from nsync.rucio_bridge.outgoing.stated import StatedFacts
from nsync.rucio_bridge.status import parked, twins, waiting_states, withdrawal_parts
from nsync.rucio_bridge.status.withdrawal_parts import WHOLE, PartPlan
from nsync.store import schema, withdrawn, withheld
from nsync.store.inheritance import PUBLISH, ContentLink, children_by_parent, reached_from
from nsync.store.sql import direct, fact_set
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import using_indexes

_SHARED_SCOPES = select(schema.shared_scope.c.scope)


class Unshared(NamedTuple):
    """The compared facts that are not shared, whatever their rows say."""

    leaving: set[Fact]
    """The DIDs that are withdrawn or leave, with their links and replicas."""
    late: set[Attachment]
    with_unknown_state: set[ContentLink]
    """The links whose children stay out, because one end has an unknown state."""
    retracted: set[Key]
    """The keys to retract although no comparison with an entry would find them: the states of
    erased DIDs, and hidden links, which a close or the return of one end would show."""
    of_twins: frozenset[Fact] = frozenset()
    """The twins, with their links and replicas. Their rows say nothing about the shared DIDs."""
    claimed: frozenset[Did] = frozenset()
    """The equal files that enter, and so are no twins any more."""


class Sharing:
    """Applies the rule within one transaction.

    `decide` returns the facts that a drain compares, and `unshared` judges a portion of its result.
    The public fields tell what these two have found. Other objects only read them.
    """

    def __init__(
        self, tx: RucioTransaction, plan: PartPlan = WHOLE, limit: Optional[PublishLimit] = None, admits: bool = True
    ) -> None:
        self._admits = admits
        """Whether anything may enter through open data. Not in a drain that only takes back, as
        while an option is misread (R7.24)."""
        self._tx, self._catalogue, self._rows = tx, tx.catalogue, tx.rows
        self._plan, self._limit = plan, limit or PublishLimit(tx)
        self.scopes = set(direct.scalars(tx.connection, _SHARED_SCOPES))
        """The scopes that are shared as a whole."""
        self.before_grant = BeforeGrant(tx)
        """The changes that stay local, since users made them before a grant permitted them."""
        self.roots = FactSet()
        """The DIDs that enter for a reason of their own, and take their content along."""
        self.forbidden: set[Did] = set()
        """The DIDs that users have made PUBLIC without permission."""
        self.recreated: set[Did] = set()
        """The records that were erased, and whose names other DIDs have now."""
        self.new_twins: dict[Did, twins.Twin] = {}
        """The twins that have replaced the rows of shared DIDs, and are not parked yet."""
        self.parts = LeavingParts(tx, plan)
        """The collections that are emptying, and the content that waits for later parts."""
        self._stated = StatedFacts(tx)
        self._entering = FactSet()
        """The DIDs that enter through open data in this drain, as far as it has found them."""
        self._leaving = FactSet([*plan.emptied, *map(did_of, plan.leaving_links)])
        """Likewise the DIDs that leave. `_leaving_among` adds the withdrawn ones."""

    def decide(
        self,
        named: FactSet,
        *,
        whole: Collection[Did],
        sheets: NewFiles,
        set_aside: SetAside,
        changed_in_runs: Iterable[Did],
        is_audit: bool,
    ) -> FactSet:
        """Returns the facts that a drain compares: all that is shared, enters or leaves.

        `named`, `whole` and `sheets` are as in `shared`. `changed_in_runs` has the files whose new
        values the drain publishes in bulk, so that they are not in `named`. `set_aside` has the
        large erased collections, whose links leave in later parts.
        """
        # What enters comes first, since a file that moves to a new record must not leave.
        facts = self.shared(named, whole, sheets)
        self._add_leaving(facts, set_aside, is_audit)
        # Last, since the step before may have put more content into parts.
        self._add_changed_content(facts, changed_in_runs)
        return facts

    def shared(self, named: FactSet, whole: Collection[Did] = (), sheets: Optional[NewFiles] = None) -> FactSet:
        """Returns the shared facts among `named`, among all that enters with them, and among all
        below the DIDs in `whole`. Adds to `named` the facts that it has looked at.

        `named` begins as the facts that the outbox names, and `whole` has the DIDs that it names
        with all their content.

        Many files at once are handed to `sheets`. The files that it takes are not returned.
        """
        named.update(self._withheld_links(named))
        if self._admits:
            self._add_roots(named, whole)
        with using_indexes(self._tx.connection):  # by its statistics, one dataset may contain all files
            self._enter(named, sheets)
            self._name_content(whole, named, sheets)
        if sheets is not None:
            named.update(sheets.parents)
            self.roots.update(chain.from_iterable(sheets.attached_files.parts()))
        facts = FactSet()
        for portion in named.parts():
            facts.update(self._to_compare(portion, sheets))
        return facts

    def unshared(self, facts: Collection[Fact], rows: Collection[Fact], shown: Mapping[Fact, Entry]) -> Unshared:
        """Finds the unshared facts in a portion of what `decide` has returned. `rows` and `shown`
        say which of the `facts` have a row, and which have an entry.

        A user attaches the private file f to a reopened record. The link has a row but is late, so
        it is compared as if it had none, until the close. If this instance has signed it already,
        the catalogue hides it, and no comparison would find it. So it is named among the keys to
        retract; else the close would show it, even after a detachment.
        """
        leaving_dids = self._leaving_among(named_dids(facts))
        leaving: set[Fact] = set()
        if leaving_dids:
            leaving = {fact for fact in facts if fact in leaving_dids or not leaving_dids.isdisjoint(ends_of(fact))}
        of_twins, claimed = self._of_twins(facts, rows, shown)

        links = [link for link in links_among(facts) if link not in of_twins]
        unshown_links = [link for link in links if link not in shown]
        # A link stays late if its child leaves meanwhile: the close will bring that back.
        late = self._late([link for link in links if did_of(link) not in leaving_dids])
        # A late link to a shown child has a conflict, by which `unwanted_links` finds it in time.
        unwanted = leaving.union(link for link in late if link.child not in shown)
        hidden = self._tx.signed_here([link for link in unshown_links if link not in rows or link in unwanted])

        to_new_children = [link for link in unshown_links if link in rows and link.child not in shown]
        with_unknown_state = self._with_unknown_state([link for link in to_new_children if link not in leaving])

        erased_states = map(open_data_key, self.recreated.intersection(facts))
        links_of_this_part = leaving.intersection(self._plan.leaving_links)
        return Unshared(
            leaving=leaving | leaving_dids,
            late=late,
            with_unknown_state=with_unknown_state - late,
            retracted={*hidden, *erased_states, *links_of_this_part},
            of_twins=of_twins,
            claimed=claimed - leaving_dids,
        )

    # ---- twins

    def _of_twins(
        self, facts: Collection[Fact], rows: Collection[Fact], shown: Mapping[Fact, Entry]
    ) -> tuple[frozenset[Fact], frozenset[Did]]:
        """Returns the `facts` whose rows belong to twins, and the equal files that enter.

        Two instances of atlas each have a dataset d, and only the first has shared its own. At the
        second, d is a twin: its values and its links must not be stated as those of the shared d.
        """
        found = self._twins(named_dids(facts))
        # `found` has the twins that are parked already. A row may also have become one just now.
        other_shown = {did: entry for did, entry in shown.items() if did in rows and did not in found}
        new_twins = twins.find(self._tx, other_shown)
        for did, twin in new_twins.items():
            if not self._leaving_among({did}):
                self.new_twins[did] = twin
        found |= new_twins
        if not found:
            return frozenset(), frozenset()
        claimed = self._entering.among({did for did, twin in found.items() if twin.is_same_file})
        still_twins = found.keys() - claimed
        of_twins = {fact for fact in facts if not still_twins.isdisjoint(named_dids([fact]))}
        # nsync has written the links that others state of an equal file, and users may detach them.
        shown_links = {link for link in links_among(of_twins) if link in shown}
        written_links = shown_links - self._parked(of_twins)
        return frozenset(of_twins - written_links), frozenset(claimed.intersection(facts))

    def published_twins(self, twin_rows: Mapping[Fact, Entry]) -> list[Fact]:
        """Returns the twins that users have made PUBLIC, and the links from open data to twins."""
        links = links_among(twin_rows)
        parents = set(map(did_of, links))
        parents = parents.difference(self._twins(parents), self.new_twins)
        public_parents = self._entering.among(parents) | self._already_public(parents)
        public_twins = [did for did, row in twin_rows.items() if is_public(row)]
        return [*public_twins, *(link for link in links if did_of(link) in public_parents)]

    # ---- what enters

    def _withheld_links(self, named: FactSet) -> list[Fact]:
        """Returns the links of the `named` DIDs that are withheld as late, or for an unknown state.

        A user of atlas closes a reopened record, and only the record is in the outbox. Its late
        links have not changed, but they count now, so they are judged again.
        """
        codes = {withheld.REOPENED, withheld.UNKNOWN_STATE}.intersection(withheld.codes(self._tx.connection))
        if not codes:
            return []
        links = []
        for portion in named.parts():
            dids = {fact for fact in portion if isinstance(fact, Did)}
            listed = list(withheld.content_of(self._tx.connection, dids))
            if withheld.UNKNOWN_STATE in codes:  # the state of a child holds a link back too
                listed += withheld.of(self._tx.connection, links_among(self._rows.links_of(dids)))
            links += [row.fact for row in listed if row.code in codes]
        return links

    def _add_roots(self, named: FactSet, whole: Collection[Did]) -> None:
        """Finds the roots: the DIDs that have become PUBLIC, or have got a public parent.

        A curator of atlas sets the container c to PUBLIC, and attaches the private dataset d to the
        PUBLIC record r. Then c and d are roots. The record is none: its other content has entered.
        """
        published = self._already_public(set(whole))
        new_links = FactSet()
        for portion in named.parts():
            public_rows = self._public_rows(named_dids(portion))
            published |= public_rows - self._stated_public(public_rows)
            new_links.update(self._new_links_into_public(links_among(portion)))

        self._limit.check_attached(new_links)  # first, so that a large child is paused, and not its parent
        self._limit.check_published(published)
        self.roots.update(self._allowed_to_enter(published.union(self._plan.shared_anyway)))
        for links in new_links.parts():
            children = {child_of(link) for link in links if did_of(link) not in self._limit.paused}
            self.roots.update(self._allowed_to_enter(children))

    def _new_links_into_public(self, links: Collection[ContentLink]) -> list[ContentLink]:
        """Returns the new `links` that count, and that make their children public."""
        public_parents = self._already_public(set(map(did_of, links)))
        in_public = [link for link in links if did_of(link) in public_parents]
        unshown = set(in_public) - self._stated.shown(in_public)
        counting = self._counting(links_among(self._rows.read(unshown)))
        # A child that was public already has shared its content then.
        public_children = self._already_public({link.child for link in counting})
        return [link for link in counting if link.child not in public_children]

    def _enter(self, named: FactSet, sheets: Optional[NewFiles]) -> None:
        """Lets the roots enter with all that is below them, and adds all that to `named`."""
        if sheets is not None:  # first, so that the walk below leaves their files out
            for roots in self.roots.parts():
                collections = self._rows.collections_below(roots, self._entering_with_content, self._counting)
                self._entering.update(collections)
                sheets.take_content(collections - self._rows.reopened(collections), takes_new=True)
        for dids, next_level in _levels(self.roots):
            self._entering.update(self._allowed_to_enter(dids))
            named.update(dids)
            for links in self._content_rows(self._entering_with_content(dids), sheets):
                counting = self._counting(links)
                next_level.update(link.child for link in counting)
                # A link that counts is read with its child. Another may be listed as withheld.
                named.update(link for link in links if link not in counting)

    def _name_content(self, whole: Collection[Did], named: FactSet, sheets: Optional[NewFiles]) -> None:
        """Adds to `named` all that the rows or the logs have below the shown DIDs in `whole`.

        Somebody at atlas has detached a file while the triggers were off. Later the record is named
        as a whole. The link has no row, but the logs have it, and so it is compared.
        """
        for dids, next_level in _levels(FactSet(whole)):
            shown = self._attachable(dids & self._stated.shown(dids))
            parents = shown.difference(self._plan.without_content)
            named.update(self._stated.about(parents))
            unread = parents - self._entering.among(parents)  # `_enter` has read the rows of the others
            if sheets is not None:
                sheets.take_content(unread, takes_new=False)
                parents -= sheets.unchanged(parents)
            for links in chain(self._content_rows(unread, sheets), self._stated.content(parents)):
                single_links = links if sheets is None else sheets.without_taken(links, packed_too=True)
                named.update(single_links)
                next_level.update(map(child_of, single_links))

    def _already_public(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that are public by the rows, and were so in the same way before this
        drain. A DID that becomes public only now is a root, or lies below one."""
        known = dids & (self._stated.shown(dids) | self.returning)
        links = self._rows.links_above(known)
        ancestors = known.union(map(did_of, links))
        records = self._public_rows(self._stated_public(ancestors))
        if not records:
            return set()
        allowed = self._allowed_to_enter(ancestors)
        shown_links = links_among(self._stated.shown(links))
        counting = self._counting([link for link in shown_links if link.child in allowed])
        return known & reached_from(records, children_by_parent(counting))

    def _public_rows(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` whose rows are PUBLIC by right, and notes the forbidden ones.

        A dataset of atlas has a PUBLIC row at cms. That is by right if the catalogue shows it as
        PUBLIC too, or if a user of cms has set the state after atlas granted `publish`.
        """
        states = self._rows.read_states(dids)
        public = self._allowed_to_enter({did for did, state in states.items() if is_public(state)})
        without_grant = {did for did in public if not self._may(PUBLISH, did)}
        self.forbidden |= without_grant - self._stated_public(without_grant)
        before_grant = self.before_grant.listed(public)
        return {did for did in public - self.forbidden if open_data_key(did) not in before_grant}

    def _stated_public(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that the catalogue shows as PUBLIC, or that are `returning`."""
        entries = self._catalogue.outlines(dids)  # entries without documents and metadata
        return {did for did in dids if is_public(entries.get(did)) or did in self.returning}

    @cached_property
    def returning(self) -> set[Did]:
        """Returns the records whose content returns in parts, after the undo of a withdrawal.

        They share their content as PUBLIC ones do, but only their last part states them as open
        data (`withdrawal_parts`). A suspension or a reopening ends the return.
        """
        waiting = withdrawal_parts.waiting_for(self._tx.connection, withdrawal_parts.PUBLIC_AGAIN)
        if not waiting:
            return set()
        unstated = waiting.difference(self.withdrawn(waiting), shown_records(self._tx, waiting))
        rows = self._rows.read_states(unstated)
        return {did for did, row in rows.items() if is_public(row) and row.closed is not False}

    def _counting(self, links: Collection[ContentLink]) -> set[ContentLink]:
        """Returns the `links` that count. All given links must have rows.

        cms attaches a dataset of atlas to its own PUBLIC record. Only atlas decides what is public
        of its data, so that link does not count, unless atlas has granted `publish` to cms.
        """
        passing = self._tx.inheritance.passing(links)
        twin_dids = self._twins(named_dids(passing))
        if twin_dids:
            # Others have made a shown link for the shared DID, and not for its twin here.
            of_others = self._stated.shown([link for link in passing if link.child in twin_dids])
            passing = {link for link in passing if did_of(link) not in twin_dids and link not in of_others}
        return passing.difference(self._late(links), self._parked(links), self.before_grant.whole(links))

    def _late(self, links: Collection[ContentLink]) -> set[Attachment]:
        """Returns the late `links`, in the collections to which this instance may attach."""
        parents = self._attachable(set(map(did_of, links)))
        return self._tx.late_among([link for link in links if did_of(link) in parents])

    def _allowed_to_enter(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that enter if they have a reason to: nothing holds them back."""
        equal_files = {did for did, twin in self._twins(dids).items() if twin.is_same_file}
        parked_dids = self._parked(dids) - equal_files
        before_grant = self.before_grant.whole(dids)
        leaving = self._leaving_among(dids)
        return dids.difference(parked_dids, self._limit.paused, before_grant, leaving, self._in_unknown_state(dids))

    def _entering_with_content(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that take their content along when they enter.

        A dataset of atlas does so at atlas. At cms it does only if atlas has granted `attach`. Nor
        does it when a withdrawal is undone, if its content is so large that it follows in parts.
        """
        return self._attachable(self._allowed_to_enter(dids)).difference(self._plan.without_content)

    def _in_unknown_state(self, dids: set[Did]) -> set[Did]:
        return {did for did, state in self._rows.read_states(dids).items() if state.is_unknown}

    def _with_unknown_state(self, links: Collection[ContentLink]) -> set[ContentLink]:
        """Returns the `links` to private children of which one end has an unknown state.

        A newer Rucio at atlas has a state that nsync does not know, and a file in a PUBLIC record
        has it. That state may forbid publication, so the file stays out, and its link is listed.
        """
        shared = self._entered({link.child for link in links})
        to_private = [link for link in links if link.child not in shared]
        unknown = self._in_unknown_state(named_dids(to_private))
        return {link for link in to_private if not unknown.isdisjoint(ends_of(link))}

    # ---- what is compared

    @collector_paused()
    def _to_compare(self, named: list[Fact], sheets: Optional[NewFiles]) -> set[Fact]:
        """Returns the shared facts among `named`, among the links and replicas of its DIDs, and
        among the DIDs at their ends. Adds the links to retract, or to list as withheld."""
        facts = set(named) if sheets is None else sheets.without_taken(named)
        dids = {fact for fact in facts if isinstance(fact, Did)}
        # The links of packed files come from the catalogue too, since their rows may be gone.
        facts.update(self._rows.links_of(dids), self._catalogue.packed.entries_of(dids))
        ends = named_dids(facts)
        shared_dids = self._entered(ends) | self.withdrawn(ends)
        shared = {fact for fact in facts | shared_dids if self._is_shared(fact, shared_dids)}
        to_private = [link for link in links_among(facts - shared) if did_of(link) in shared_dids]
        return shared.union(self._late(to_private), self._with_unknown_state(to_private), self._detached(to_private))

    def _entered(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that have entered, in this drain or before."""
        in_scopes = {did for did in dids if did.scope in self.scopes}
        by_scope = in_scopes - self._parked(in_scopes)  # nothing enters through a parked row
        others = dids - by_scope
        private = others.difference(self._stated.shown(others), self._entering.among(others))
        return dids - private

    def _is_shared(self, fact: Fact, shared_dids: set[Did]) -> bool:
        if isinstance(fact, Scope):
            return fact.scope in self.scopes
        if isinstance(fact, Rse):
            return bool(self._stated.shown([fact]))  # a new RSE is stated with its first replica
        if isinstance(fact, Replica):
            return fact.did in shared_dids and fact.rse.instance == self._tx.me.name
        return shared_dids.issuperset(ends_of(fact) or [fact])

    # ---- what sheets ask

    def sharing_attached(self, parents: set[Did]) -> set[Did]:
        """Returns the `parents` in which each new file enters: they are public, and not reopened.
        Pauses the parents that have too many new files."""
        if not self._admits:
            return set()
        public = self._attachable(self._already_public(parents)) - self._rows.reopened(parents)
        self._limit.check_captured(public)
        return public - self._limit.paused

    def shared_parents(self, parents: set[Did]) -> SharedParents:
        """Says in which `parents` the links of shared files are shared, as far as that is known.

        New files of atlas lie in a dataset of a shared scope, in a reopened record, and in a
        private dataset. The links from the first are surely shared. Those from the second are
        perhaps shared, since they may be late. Those from the third are not.
        """
        shared = self._entered(parents)
        # The rows of twins are judged one by one. A new twin is not parked yet, so look for it.
        entries = self._catalogue.outlines(shared)
        twin_dids = twins.find(self._tx, entries, waiting=twins.without_row(self._tx, shared))
        may_leave = {did for did in shared if self._may_leave(did)} - self._entering.among(shared)
        staying = (shared - may_leave) | self._already_public(may_leave)
        if self.before_grant.has_any:  # any link in a foreign collection may be among them
            staying = {did for did in staying if self._is_own(did)}
        if not self._admits:  # nothing new is stated, not even a link between shared DIDs
            staying = set()

        private = parents - shared
        children_of_ancestors = self._rows.ancestors_of(private)
        published = self._public_rows(private.union(children_of_ancestors)).union(self._plan.shared_anyway)
        may_enter = reached_from(published, children_of_ancestors)
        return SharedParents(
            surely=staying.difference(twin_dids, self._leaving_among(staying), self._rows.reopened(staying)),
            perhaps=shared | may_enter,
        )

    # ---- what leaves

    def _add_leaving(self, facts: FactSet, set_aside: SetAside, is_audit: bool) -> None:
        """Finds all that leaves because of the `facts` to compare, and adds it to them.

        A curator detaches the dataset d from the record r, and only that link is in the outbox.
        Nothing else holds d, so it leaves. Then its files are judged: f1 leaves with its replicas,
        and f2 stays, because another record has it too.
        """
        to_retract = FactSet([*self._plan.leaving_links, *self._plan.emptied])
        candidates = self._children_in_this_part()
        not_emptying = self._end_emptying(facts)
        new_emptying = set(set_aside.collections)
        self.parts.request(set_aside.collections, emptying=set_aside.collections, captured=set_aside.links)

        # A DID is a candidate if it is withdrawn, or has lost its state or a parent.
        for portion in facts.parts():
            dids = {fact for fact in portion if isinstance(fact, Did) and self._is_own(fact)}
            entries = self._catalogue.outlines(dids)  # once, since most may be packed files
            self._note_recreated({did for did in dids if is_record(entries.get(did))}, is_audit)
            candidates.update(self.withdrawn(dids))
            named_links = [link for link in links_among(portion) if self._may_leave(link.child)]
            candidates.update(map(child_of, self._detached(named_links)))
            # A shown link is late only if its child was erased and made again.
            candidates.update(map(child_of, self._stated.shown(self._late(named_links))))

            # Other links may have lost their rows although the outbox does not name them.
            shown = dids.intersection(entries)
            erased = shown - self._rows.read_states(shown).keys()
            links_in_erased, begun = self.parts.content_of_erased(erased - self._leaving.among(erased))
            new_emptying |= begun
            for links in chain(self._links_in_doubt(dids, shown, not_emptying), links_in_erased):
                detached = self._detached(links)
                to_retract.update(detached)
                candidates.update(map(child_of, detached))
        candidates.update(self.recreated)

        # Only now, since `facts` must not grow while the loop reads it.
        facts.update(chain.from_iterable(to_retract.parts()))
        self._begin_emptying(new_emptying, facts)
        self._leave(candidates, facts)

    def _children_in_this_part(self) -> FactSet:
        """Returns the DIDs that lose a parent by the part that this drain publishes, if any."""
        links = self._plan.leaving_links
        with_rows = self._rows.read(links).keys() if links else set()
        # A part may also name links that had gone long before. Their children lose nothing now.
        only_stated = self._stated.among(set(links) - with_rows)
        return FactSet(map(child_of, {*with_rows, *only_stated}))

    def _note_recreated(self, records: set[Did], is_audit: bool) -> None:
        """Notes which of the shown `records` were erased, and made again as other DIDs."""
        for did in self.lacking_their_state(records):
            # An audit cannot tell whether a state that others have signed has ever had a row.
            if not is_audit or self._tx.signed_here([open_data_key(did)]):
                self.recreated.add(did)

    def lacking_their_state(self, dids: set[Did]) -> set[Did]:
        """Returns the shown records among `dids` whose rows have no state, and wait for none.

        atlas erases the record r, and a user makes a private dataset of the same name before the
        next drain. Rucio removes a state only with its DID, so the lack of it reveals the erasure.
        """
        rows = self._rows.read_states(shown_records(self._tx, dids))
        lacking = {did for did, row in rows.items() if row.opendata is None}
        return lacking.difference(self._parked(lacking), waiting_states.among(self._tx.connection, lacking))

    def _links_in_doubt(self, dids: set[Did], shown: set[Did], not_emptying: set[Did]) -> Iterator[list[ContentLink]]:
        """Yields the stated links of `dids` that may have lost their rows without a drain's notice.

        These are the hidden links that a close would accept, the links that a DID would show by
        entering again, and the content of the collections that have stopped emptying.
        """
        once_shown = dids.intersection(self._catalogue.names.without_new(dids - shown))
        entering_again = self._allowed_to_enter(once_shown)
        yield [*self._catalogue.tables.attachment_conflicts(shown), *self._stated.parent_links(entering_again)]
        with_content = entering_again.difference(self._plan.without_content)
        yield from self._stated.content(with_content | (dids & not_emptying))

    def _detached(self, links: Collection[ContentLink]) -> set[Fact]:
        """Returns the stated `links` that have lost their rows, and that this instance may retract.

        A link of atlas has no row at cms. That is no detachment if it is parked and never had one,
        or if a daemon of cms may have deleted it (`granted_removals`).
        """
        without_rows = set(links).difference(self._rows.read(links))
        gone = self._stated.among(without_rows)
        never_written = parked.among(self._tx.session, gone, had_row=(False,))
        gone = gone.difference(never_written, self.before_grant.whole(gone))
        gone = gone.difference(granted_removals.doubtful(self._tx, gone))
        allowed = self._catalogue.allowed_statements(self._tx.me, map(Retract, gone))
        return gone.intersection(retraction.key for retraction in allowed)

    def _leave(self, candidates: FactSet, facts: FactSet) -> None:
        """Lets the `candidates` leave that nothing holds, and then judges their content in the same
        way. Adds all that leaves to `facts`."""
        while candidates:  # from the top down; a child is judged again for each parent that leaves
            level, candidates = candidates, FactSet()
            for dids in level.parts():
                shown = set(dids) & self._stated.shown(dids)
                leaving = set(self._leaving.add_new(self.withdrawn(shown) | self._not_held(shown)))
                facts.update(leaving.union(self._stated.about(leaving)))
                for links in self._content_leaving_now(leaving, facts):
                    facts.update(links)
                    # A late link has held nothing, so its child loses nothing.
                    not_late = set(links) - self._late(links)
                    candidates.update(link.child for link in not_late if self._may_leave(link.child))

    def _content_leaving_now(self, leaving: set[Did], facts: FactSet) -> Iterator[list[ContentLink]]:
        """Returns the links in the `leaving` DIDs that this drain retracts. If their rows are too
        many, it requests parts for them, and adds the emptying collections to `facts`."""
        with_rows = leaving - self._twins(leaving).keys()  # the rows of a twin have other content
        content = self.parts.take_room(chain.from_iterable(self._rows.content_of(with_rows)))
        if content is not None:
            return chain(chunked(content, fact_set.PART_FACTS), self._stated.content(leaving))
        with_content = withdrawal_parts.holding_more(self._tx.session, with_rows - self.recreated, 0)
        emptying = self.parts.can_be_emptying(with_content)
        self.parts.request(with_rows, emptying)
        self._begin_emptying(emptying, facts)
        return self._stated.content(leaving - with_rows)

    def _not_held(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that nothing holds in the namespace: not their scope, not a state of
        their own, and not a shared parent."""
        unheld = {did for did in dids if self._may_leave(did)}

        # A state holds a DID, whether it is in the catalogue or in the row.
        unheld -= shown_records(self._tx, unheld) - self.recreated
        twin_dids = set(self._twins(unheld))
        states = self._rows.read_states(unheld - twin_dids)
        unheld -= {did for did, row in states.items() if row.opendata is not None}

        # A link holds its child if it counts, and if its parent stays.
        links = self._counting(links_among(self._rows.links_of(unheld - twin_dids)))
        if self._has_parked:  # a stated link also holds while its row waits
            waiting = self._parked(self._stated.about(unheld)) | self._stated.about(twin_dids)
            links |= self._tx.inheritance.passing(links_among(waiting))
        parents = set(map(did_of, links))
        staying_parents = self._entered(parents) - self._leaving_among(parents)
        return unheld - {link.child for link in links if did_of(link) in staying_parents}

    def _may_leave(self, did: Did) -> bool:
        """Tells whether a DID leaves when it loses its last parent and its state."""
        return did.scope not in self.scopes and self._is_own(did)

    def _leaving_among(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` that are withdrawn, or that this drain has found to leave."""
        return self._leaving.among(dids) | self.withdrawn(dids)

    # ---- what leaves in parts

    def erased_with_much_content(self, until: int, outbox_rows: int) -> set[Did]:
        """Returns the collections that Rucio has erased, if they had more links than fit one drain.
        It reads the outbox, which has at most `outbox_rows` rows, up to the id `until`.

        Rucio erases a collection that has a parent in two rounds. The first leaves an *orphan*: its
        row, without parent and content. An orphan counts as erased if nothing holds it. So a record
        is not suspended after the first round, since it may yet stay.
        """
        links_max = self._plan.links_max
        if links_max is None or outbox_rows <= links_max:
            return set()
        emptied = leaving_parts.without_content(self._tx, until)
        link_counts = {did: count for did, count in emptied.items() if self._is_own(did)}
        if sum(link_counts.values()) <= links_max:
            return set()

        shown = set(link_counts) & self._stated.shown(link_counts)
        erased = shown - self._rows.read_states(shown).keys()
        orphans = self._not_held(shown - erased)
        orphans -= {link.child for link in links_among(self._rows.links_of(orphans))}
        detached = set(map(child_of, self._detached(self._stated.parent_links(orphans))))
        leaving_orphans = {did for did in orphans if did in detached or did in self.parts.emptying}
        leaving = self.parts.can_be_emptying(erased | leaving_orphans)
        return leaving if sum(link_counts[did] for did in leaving) > links_max else set()

    def _begin_emptying(self, collections: set[Did], facts: FactSet) -> None:
        """Adds `collections` and their links to `facts`, to be suspended and detached."""
        self._leaving.update(collections)
        facts.update(collections.union(self._stated.about(collections)))

    def _end_emptying(self, facts: FactSet) -> set[Did]:
        """Returns the emptying collections among `facts` that stay after all. All others leave.

        atlas detaches a large dataset from its record, and attaches it again while its files are
        leaving. Its last part is cancelled, and it is judged like any other DID, so that nothing
        waits for its parts. The same holds for a collection that was erased and made again.
        """
        named = facts.among(self.parts.emptying)
        named -= self._leaving_among(named)
        with_rows = set(self._rows.read_states(named)) if named else set()
        staying = self._entering.among(with_rows) | shown_records(self._tx, with_rows)
        staying.update(did for did in with_rows if did.scope in self.scopes)
        self.parts.cancel(staying)
        self._leaving.update(self.parts.emptying)
        return staying

    def _add_changed_content(self, facts: FactSet, changed_in_runs: Iterable[Did]) -> None:
        """Lets DIDs that wait for a part leave now, if users have changed them.

        atlas has withdrawn a large dataset, and its file f waits for a part. A user gives f new
        metadata. Had the dataset left at once, that value would be private. So f leaves now.
        """
        unfinished = self.parts.unfinished
        if not unfinished or self._plan.leaving_links:
            return
        # Some collections could not be emptying, so they have left before their content.
        self._leaving.update(unfinished - self._entered(unfinished))

        changed = FactSet(did for did in changed_in_runs if self._may_leave(did))
        for portion in facts.parts():
            may_wait = [fact for fact in portion if any(map(self._may_leave, named_dids([fact])))]
            changed.update(did for did in named_dids(self.parts.cannot_wait(may_wait)) if self._may_leave(did))

        for dids in changed.parts():
            links = self._stated_links_above(set(dids))
            while parents := self._leaving.among(set(map(did_of, links))):  # from the top down
                lost_links = {link for link in links if did_of(link) in parents}
                links -= lost_links
                self._leave(FactSet(map(child_of, lost_links)), facts)

    def _stated_links_above(self, dids: set[Did]) -> set[ContentLink]:
        """Returns the stated links from `dids` upwards. A path ends at a DID that leaves, enters,
        or cannot leave."""
        links: set[ContentLink] = set()
        level, seen = dids, set(dids)
        while True:
            undecided = level.difference(self._leaving_among(level), self._entering.among(level))
            if not undecided:
                return links
            links.update(self._stated.parent_links(undecided))
            level = {parent for parent in map(did_of, links) if self._may_leave(parent)} - seen
            seen |= level

    # ---- what the rule reads

    def withdrawn(self, dids: Collection[Did]) -> set[Did]:
        """Returns the `dids` that the operator has withdrawn (R7.10)."""
        return withdrawn.among(self._tx.connection, dids)

    @cached_property
    def _has_parked(self) -> bool:
        return parked.has_any(self._tx.session)

    def _parked(self, facts: Collection[Fact]) -> set[Fact]:
        if not facts or not self._has_parked:
            return set()
        return set(facts).intersection(parked.among(self._tx.session, facts))

    def _twins(self, dids: set[Did]) -> dict[Did, twins.Twin]:
        """Returns the known twins among `dids`. The shared DID of each is parked here."""
        return twins.parked_among(self._tx, dids) if self._has_parked else {}

    def _is_own(self, did: Did) -> bool:
        return self._tx.charter.is_home(self._tx.me, did.scope)

    def _may(self, verb: str, did: Did) -> bool:
        return self._is_own(did) or self._catalogue.rulings.may(self._tx.me, did.scope, did.name, verb).effective

    def _attachable(self, dids: set[Did]) -> set[Did]:
        """Returns the `dids` to which this instance may attach content."""
        return {did for did in dids if self._may("attach", did)}

    def _content_rows(self, dids: set[Did], sheets: Optional[NewFiles]) -> Iterator[list[ContentLink]]:
        """Yields in portions the links that Rucio has in `dids`, except to the files in sheets."""
        if sheets is None:
            return self._rows.content_of(dids)
        return self._rows.content_of(dids - sheets.whole(dids), sheets.candidates.excluded)


def unwanted_links(tx: RucioTransaction, collections: Collection[Did]) -> set[Attachment]:
    """Returns this instance's hidden links in `collections` that are late or were detached.

    An earlier release at atlas has signed a late link, and a user has detached the file since. The
    next close would accept that link, and publish the file. So the link is retracted first.
    """
    hidden = tx.signed_here(tx.catalogue.tables.attachment_conflicts(collections))
    return tx.late_among(hidden) | hidden.difference(tx.rows.read(hidden))


def shown_records(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns the `dids` that the catalogue shows with an open-data state."""
    entries = tx.catalogue.outlines(dids) if dids else {}
    return {did for did in dids if is_record(entries.get(did))}


def _levels(top: FactSet) -> Iterator[tuple[set[Did], FactSet]]:
    """Walks down from the DIDs in `top`, and yields each DID once, in portions. With each portion
    comes the set of the next level, to which the caller adds the children to visit."""
    seen, next_level = FactSet(), top
    while next_level:
        level, next_level = next_level, FactSet()
        for dids in level.parts():
            yield set(seen.add_new(dids)), next_level


def links_among(facts: Iterable[Key]) -> list[ContentLink]:
    """Returns the attachments and constituents among `facts`."""
    return [fact for fact in facts if isinstance(fact, (Attachment, Constituent))]


def named_dids(facts: Iterable[Fact]) -> set[Did]:
    """Returns the DIDs among `facts`, and the DIDs at the ends of their links and replicas."""
    return {did for fact in facts for did in (fact, *ends_of(fact)) if isinstance(did, Did)}


def is_record(entry: Optional[Entry]) -> bool:
    """Tells whether this is the entry of a DID with an open-data state."""
    return isinstance(entry, DidEntry) and entry.opendata is not None


def is_public(entry: Union[Entry, DidState, None]) -> bool:
    """Tells whether this is the entry or state of a PUBLIC DID."""
    return isinstance(entry, (DidEntry, DidState)) and entry.opendata == fields.PUBLIC
