"""Decides what this Rucio shares. Drains, audits, polls, withdrawals and their undoing only name
rows, and this one rule is applied below each name (R7.2, R7.10).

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
if it had no row.

Only rows let a DID enter. The catalogue says what has entered before, so that a small change reads
little (R7.15). A *link* is an attachment or a file in an archive, and `did_of(link)` is its parent.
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
from nsync.rucio_bridge.outgoing import granted_removals
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant
from nsync.rucio_bridge.outgoing.leaving_parts import LeavingParts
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
    """The facts of one part that are not shared, whatever their rows say."""

    leaving: set[Fact]
    """What is withdrawn or leaves, with its links and replicas."""
    late: set[Attachment]
    barred: set[ContentLink]
    """The links whose children stay out, because one end has an unknown state."""
    retracted: set[Key]
    """What no comparison with an entry retracts: the states of erased DIDs, and hidden links, which
    a close or the return of one end would show."""
    private: frozenset[Fact] = frozenset()
    """The twins, with their links and replicas. Their rows say nothing about the shared DIDs."""
    claimed: frozenset[Did] = frozenset()
    """The equal files that enter, and so end to be twins."""


class Sharing:
    """Applies the rule for one drain: first `shared`, then `add_leaving`, then `unshared`."""

    def __init__(
        self, tx: RucioTransaction, plan: PartPlan = WHOLE, limit: Optional[PublishLimit] = None, admits: bool = True
    ) -> None:
        self._admits = admits
        """Whether anything enters through open data (R7.24)."""
        self._tx, self._catalogue, self._rows = tx, tx.catalogue, tx.rows
        self._plan, self._limit = plan, limit or PublishLimit(tx)
        self.scopes = set(direct.scalars(tx.connection, _SHARED_SCOPES))
        self.before_grant = BeforeGrant(tx)
        self.sheets: Optional[NewFiles] = None
        """Encodes the chosen files in bulk. Those that it has taken are not read one by one."""
        self.roots = FactSet()
        """The outermost DIDs that have entered with their content."""
        self.forbidden: set[Did] = set()
        """The DIDs that users have made PUBLIC without permission."""
        self.recreated: set[Did] = set()
        """The open data that were erased, and whose names other DIDs have now."""
        self.made_anew: dict[Did, twins.Twin] = {}
        """The twins that are not parked yet, since they have replaced the rows of shared DIDs."""
        self.parts = LeavingParts(tx, plan)
        self._stated = StatedFacts(tx)
        self._entering = FactSet()
        self._leaving = FactSet([*plan.emptied, *map(did_of, plan.hidden_links)])

    def shared(self, named: FactSet, whole: Collection[Did] = ()) -> FactSet:
        """Returns the facts to compare: what is shared of `named`, of all that enters with them,
        and of all in the DIDs `whole`. It adds to `named` what it has looked at."""
        named.update(self._formerly_late(named))
        if self._admits:
            self._find_roots(named, whole)
        with using_indexes(self._tx.connection):  # by its statistics, one dataset may contain all files
            self._enter(named)
            self._name_content(whole, named)
        if self.sheets is not None:
            named.update(self.sheets.parents)
            self.roots.update(chain.from_iterable(self.sheets.attached_files.parts()))
        return FactSet(fact for part in named.parts() for fact in self._to_compare(part))

    def unshared(self, facts: Collection[Fact], rows: Collection[Fact], shown: Mapping[Fact, Entry]) -> Unshared:
        """Judges a part of the facts to compare. `rows` and `shown` say which have a row and an
        entry.

        A user attaches the private file f to a reopened record. The link has a row but is late, so
        it is compared as if it had none, until the close. If this instance has signed it already,
        the catalogue hides it, and no comparison would find it. So it is named among the keys to
        retract; else the close would show it, even after a detachment.
        """
        out = self._out(named_dids(facts))
        leaving = {fact for fact in facts if fact in out or not out.isdisjoint(ends_of(fact))} if out else set()
        private, claimed = self._of_twins(facts, rows, shown)
        unshown = [link for link in links_among(facts) if link not in shown and link not in private]
        # A link stays late if its child leaves meanwhile: the close will bring that back.
        late = self._late([link for link in unshown if did_of(link) not in out])
        # A late link to a shown child has a conflict, by which `stale_links` finds it in time.
        unwanted = leaving.union(link for link in late if link.child not in shown)
        hidden = self._tx.signed_here([link for link in unshown if link not in rows or link in unwanted])
        states = map(open_data_key, self.recreated.intersection(facts))
        to_new = (link for link in unshown if link in rows and link.child not in shown)
        barred = self._barred([link for link in to_new if link not in leaving]) - late
        retracted = {*hidden, *states, *leaving.intersection(self._plan.hidden_links)}
        return Unshared(leaving | out, late, barred, retracted, private, claimed - out)

    def _of_twins(
        self, facts: Collection[Fact], rows: Collection[Fact], shown: Mapping[Fact, Entry]
    ) -> tuple[frozenset[Fact], frozenset[Did]]:
        """Returns the facts whose rows are those of twins, and the equal files that enter."""
        found = self._twins(named_dids(facts))
        with_rows = {did: entry for did, entry in shown.items() if did in rows and did not in found}
        made_anew = twins.find(self._tx, with_rows)
        self.made_anew.update((did, twin) for did, twin in made_anew.items() if not self._out({did}))
        found |= made_anew
        if not found:
            return frozenset(), frozenset()
        claimed = self._entering.among({did for did, twin in found.items() if twin.is_same_file})
        named = {fact for fact in facts if any(did in found and did not in claimed for did in named_dids([fact]))}
        # nsync has written the links that others state of an equal file, and users may detach them.
        written = {link for link in links_among(named) if link in shown} - self._parked(named)
        return frozenset(named - written), frozenset(claimed.intersection(facts))

    def published_twins(self, private: Mapping[Fact, Entry]) -> list[Fact]:
        """Returns the twins that users have made PUBLIC, and their links into open data."""
        links = links_among(private)
        parents = set(map(did_of, links))
        parents -= self._twins(parents).keys() | self.made_anew.keys()
        public = self._entering.among(parents) | self._public(parents)
        return [*(did for did in private if is_public(private[did])), *(x for x in links if did_of(x) in public)]

    # ---- what enters

    def _formerly_late(self, named: FactSet) -> list[Fact]:
        """Returns the links of the named DIDs that were late or barred. These DIDs may be closed
        now, or have another state."""
        codes = {withheld.REOPENED, withheld.UNKNOWN_STATE}.intersection(withheld.codes(self._tx.connection))
        if not codes:
            return []
        links = []
        for part in named.parts():
            dids = {fact for fact in part if isinstance(fact, Did)}
            rows = list(withheld.content_of(self._tx.connection, dids))
            if withheld.UNKNOWN_STATE in codes:
                rows += withheld.of(self._tx.connection, links_among(self._rows.links_of(dids)))
            links += [row.fact for row in rows if row.code in codes]
        return links

    def _find_roots(self, named: FactSet, whole: Collection[Did]) -> None:
        """Finds the DIDs whose rows have become PUBLIC, or have come into something public."""
        published, new_links = self._public(set(whole)), FactSet()
        for part in named.parts():
            public_rows = self._public_rows(named_dids(part))
            published |= public_rows - self._stated_public(public_rows)
            links = links_among(part)
            public_parents = self._public(set(map(did_of, links)))
            links = [link for link in links if did_of(link) in public_parents]
            attached = self._counting(links_among(self._rows.read(set(links) - self._stated.shown(links))))
            # What was public already has shared its content then.
            public_children = self._public({link.child for link in attached})
            new_links.update(link for link in attached if link.child not in public_children)

        self._limit.check_attached(new_links)  # first, so that a large child is paused, and not its parent
        self._limit.check_published(published)
        self.roots.update(self._admitted(published.union(self._plan.shared_anyway)))
        for part in new_links.parts():
            self.roots.update(
                self._admitted({child_of(link) for link in part if did_of(link) not in self._limit.paused})
            )

    def _enter(self, named: FactSet) -> None:
        """Lets the roots enter with all that is below them, and names that."""
        if self.sheets is not None:  # first, so that the walk leaves their files out
            for part in self.roots.parts():
                collections = self._rows.collections_below(part, self._opened, self._counting)
                self._entering.update(collections)
                self.sheets.take_content(collections - self._rows.reopened(collections), takes_new=True)
        for dids, below in _levels(self.roots):
            self._entering.update(self._admitted(dids))
            named.update(dids)
            for links in self._content_rows(self._opened(dids)):
                counting = self._counting(links)
                below.update(link.child for link in counting)
                named.update(link for link in links if link not in counting)

    def _name_content(self, whole: Collection[Did], named: FactSet) -> None:
        """Names what the rows or the logs have in shown DIDs, at any depth. So it also finds what
        was deleted without a trigger."""
        for dids, below in _levels(FactSet(whole)):
            shown = self._attachable(dids & self._stated.shown(dids)).difference(self._plan.without_content)
            named.update(self._stated.about(shown))
            unread = shown - self._entering.among(shown)
            if self.sheets is not None:
                self.sheets.take_content(unread, takes_new=False)
                shown -= self.sheets.unchanged(shown)
            for links in chain(self._content_rows(unread), self._stated.content(shown)):
                rest = links if self.sheets is None else self.sheets.without_taken(links, packed_too=True)
                named.update(rest)
                below.update(map(child_of, rest))

    def _public(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that are public by the rows, and were so in the same way before
        this drain. What becomes public only now lies below one of the roots."""
        known = dids & (self._stated.shown(dids) | self.returning)
        links = self._rows.links_above(known)
        ancestors = known.union(map(did_of, links))
        records = self._public_rows(self._stated_public(ancestors))
        if not records:
            return set()
        admitted = self._admitted(ancestors)
        counting = self._counting([link for link in links_among(self._stated.shown(links)) if link.child in admitted])
        return known & reached_from(records, children_by_parent(counting))

    def _public_rows(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` whose rows are PUBLIC by right."""
        public = self._admitted({did for did, state in self._rows.read_states(dids).items() if is_public(state)})
        foreign = {did for did in public if not self._may(PUBLISH, did)}
        self.forbidden |= foreign - self._stated_public(foreign)
        earlier = self.before_grant.listed(public)
        return {did for did in public - self.forbidden if open_data_key(did) not in earlier}

    def _stated_public(self, dids: set[Did]) -> set[Did]:
        entries = self._catalogue.outlines(dids)
        return {did for did in dids if is_public(entries.get(did)) or did in self.returning}

    @cached_property
    def returning(self) -> set[Did]:
        """Returns the DIDs that share their content as PUBLIC ones do, and are stated as open data
        only after it (`withdrawal_parts`). A suspension or a reopening ends that."""
        dids = withdrawal_parts.waiting_for(self._tx.connection, withdrawal_parts.PUBLIC_AGAIN)
        rows = self._rows.read_states(dids - self.withdrawn(dids) - shown_records(self._tx, dids)) if dids else {}
        return {did for did, row in rows.items() if is_public(row) and row.closed is not False}

    def _counting(self, links: Collection[ContentLink]) -> set[ContentLink]:
        """Returns the links that count, of some that have rows."""
        passing = self._tx.inheritance.passing(links)
        if found := self._twins(named_dids(passing)):
            of_others = self._stated.shown([link for link in passing if link.child in found])
            passing = {link for link in passing if did_of(link) not in found and link not in of_others}
        return passing.difference(self._late(links), self._parked(links), self.before_grant.whole(links))

    def _late(self, links: Collection[ContentLink]) -> set[Attachment]:
        parents = self._attachable(set(map(did_of, links)))
        return self._tx.late_among([link for link in links if did_of(link) in parents])

    def _admitted(self, dids: set[Did]) -> set[Did]:
        same_files = {did for did, twin in self._twins(dids).items() if twin.is_same_file}
        waiting = (self._parked(dids) - same_files).union(self._limit.paused, self.before_grant.whole(dids))
        return dids.difference(self._out(dids), waiting, self._unknown(dids))

    def _unknown(self, dids: set[Did]) -> set[Did]:
        return {did for did, state in self._rows.read_states(dids).items() if state.is_unknown}

    def _barred(self, links: Collection[ContentLink]) -> set[ContentLink]:
        shared = self._shared({link.child for link in links})
        to_private = [link for link in links if link.child not in shared]
        unknown = self._unknown(named_dids(to_private))
        return {link for link in to_private if not unknown.isdisjoint(ends_of(link))}

    def _opened(self, dids: set[Did]) -> set[Did]:
        """Returns those of some entering DIDs whose content enters with them."""
        return self._attachable(self._admitted(dids)).difference(self._plan.without_content)

    # ---- what is compared

    @collector_paused()
    def _to_compare(self, part: list[Fact]) -> set[Fact]:
        """Returns what is shared of the facts in `part`, of the links and replicas of its DIDs, and
        of the DIDs at their ends. It includes what must be retracted or listed as withheld."""
        facts = set(part) if self.sheets is None else self.sheets.without_taken(part)
        dids = {fact for fact in facts if isinstance(fact, Did)}
        # The links of packed files come from the catalogue too, since their rows may be gone.
        facts.update(self._rows.links_of(dids), self._catalogue.packed.entries_of(dids))
        ends = named_dids(facts)
        shared = self._shared(ends) | self.withdrawn(ends)
        compared = {fact for fact in facts | shared if self._is_shared(fact, shared)}
        others = [link for link in links_among(facts - compared) if did_of(link) in shared]
        return compared.union(self._late(others), self._barred(others), self._detached(others))

    def _shared(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that have entered, now or before."""
        in_scopes = {did for did in dids if did.scope in self.scopes}
        others = dids - (in_scopes - self._parked(in_scopes))
        return dids - (others - self._stated.shown(others) - self._entering.among(others))

    def _is_shared(self, fact: Fact, shared: set[Did]) -> bool:
        if isinstance(fact, Scope):
            return fact.scope in self.scopes
        if isinstance(fact, Rse):
            return bool(self._stated.shown([fact]))  # a new RSE is stated with its first replica
        if isinstance(fact, Replica):
            return fact.did in shared and fact.rse.instance == self._tx.me.name
        return shared.issuperset(ends_of(fact) or [fact])

    # ---- what sheets ask

    def sharing_attached(self, parents: set[Did]) -> set[Did]:
        """Returns those of `parents` in which each new file enters. Pauses those with too many."""
        if not self._admits:
            return set()
        public = self._attachable(self._public(parents)) - self._rows.reopened(parents)
        self._limit.check_captured(public)
        return public - self._limit.paused

    def shared_parents(self, parents: set[Did]) -> SharedParents:
        """Says which links of shared files are shared, as far as their parents alone decide it."""
        shared = self._shared(parents)
        # The rows of twins are judged one by one. One that was made anew is not parked yet.
        entries = self._catalogue.outlines(shared)
        private = twins.find(self._tx, entries, waiting=twins.without_row(self._tx, shared)).keys()
        may_leave = {did for did in shared if self._may_leave(did)} - self._entering.among(shared)
        staying = (shared - may_leave) | self._public(may_leave)
        if self.before_grant.has_any:  # any link in a foreign collection may be among them
            staying = set(filter(self._is_own, staying))
        children = self._rows.ancestors_of(parents - shared)
        published = self._public_rows((parents - shared).union(children)).union(self._plan.shared_anyway)
        return SharedParents(
            surely=staying - private - self._out(staying) - self._rows.reopened(staying),
            perhaps=shared | reached_from(published, children),
        )

    # ---- what leaves

    def add_leaving(self, facts: FactSet, is_audit: bool) -> None:
        """Finds what leaves because of the `facts` to compare, and adds it to them.

        A curator detaches the dataset d from the record r, and only that link is in the outbox.
        Nothing else holds d, so it leaves. Then its files are judged: f1 leaves with its replicas,
        and f2 stays, because another record has it too.
        """
        dropped = FactSet([*self._plan.hidden_links, *self._plan.emptied])
        # A part may also name links that had gone long before. Their children lose nothing now.
        with_rows = self._rows.read(self._plan.hidden_links).keys() if self._plan.hidden_links else set()
        candidates = FactSet(map(child_of, {*with_rows, *self._stated.among(set(self._plan.hidden_links) - with_rows)}))
        staying = self._end_emptying(facts)
        self.parts.request(self.parts.set_aside, self.parts.set_aside)
        for part in facts.parts():
            dids = {fact for fact in part if isinstance(fact, Did) and self._is_own(fact)}
            entries = self._catalogue.outlines(dids)  # once, since most may be packed files
            records = {did for did in dids if isinstance(entry := entries.get(did), DidEntry) and entry.opendata}
            for did in self.lacking_their_state(records):
                # An audit cannot tell whether a state that others have signed has ever had a row.
                if not is_audit or self._tx.signed_here([open_data_key(did)]):
                    self.recreated.add(did)
            candidates.update(self.withdrawn(dids))
            candidates.update(
                map(child_of, self._detached([link for link in links_among(part) if self._may_leave(link.child)]))
            )
            shown = dids.intersection(entries)
            erased = shown - self._rows.read_states(shown).keys()
            of_erased = self.parts.content_of_erased(erased - self._leaving.among(erased))
            for links in chain(self._links_in_doubt(dids, shown, staying), of_erased):
                detached = self._detached(links)
                dropped.update(detached)
                candidates.update(map(child_of, detached))
        candidates.update(self.recreated)
        facts.update(chain.from_iterable(dropped.parts()))
        self._hide_emptying(facts)
        self._leave(candidates, facts)

    def _leave(self, candidates: FactSet, facts: FactSet) -> None:
        """Lets those `candidates` leave that nothing holds, with their content, and adds all that
        to `facts`."""
        while candidates:  # from the top down; a child is judged again for each parent that leaves
            level, candidates = candidates, FactSet()
            for part in level.parts():
                shown = set(part) & self._stated.shown(part)
                leaving = set(self._leaving.add_new(self.withdrawn(shown) | self._not_held(shown)))
                facts.update(leaving.union(self._stated.about(leaving)))
                with_rows = leaving - self._twins(leaving).keys()
                content = self.parts.if_room(chain.from_iterable(self._rows.content_of(with_rows)))
                if content is None:
                    collections = withdrawal_parts.holding_more(self._tx.session, with_rows - self.recreated, 0)
                    self.parts.request(with_rows, self.parts.can_be_hidden(collections))
                    self._hide_emptying(facts)
                    leaving -= with_rows
                for links in chain(chunked(content or (), fact_set.PART_FACTS), self._stated.content(leaving)):
                    facts.update(links)
                    candidates.update(
                        link.child for link in set(links) - self._late(links) if self._may_leave(link.child)
                    )

    def lacking_their_state(self, dids: set[Did]) -> set[Did]:
        """Returns the open data whose rows have no state, and wait for none. Rucio removes a state
        only with its DID, so these were erased and made again."""
        rows = self._rows.read_states(shown_records(self._tx, dids))
        lacking = {did for did, row in rows.items() if row.opendata is None}
        return lacking.difference(self._parked(lacking), waiting_states.among(self._tx.connection, lacking))

    def _links_in_doubt(self, dids: set[Did], shown: set[Did], staying: set[Did]) -> Iterator[list[ContentLink]]:
        """Yields the stated links that may have lost their rows unnoticed: those that a close of
        `dids` would accept, those that their return would show, and those in `staying` ones."""
        returning = self._admitted(dids.intersection(self._catalogue.names.without_new(dids - shown)))
        yield [*self._catalogue.tables.attachment_conflicts(shown), *self._stated.parent_links(returning)]
        yield from self._stated.content((dids & staying) | returning.difference(self._plan.without_content))

    def _detached(self, links: Collection[ContentLink]) -> set[Fact]:
        """Returns the stated links that have had a row here, and that this instance may retract."""
        gone = self._stated.among(set(links).difference(self._rows.read(links)))
        gone = gone.difference(parked.among(self._tx.session, gone, had_row=(False,)), self.before_grant.whole(gone))
        gone = gone.difference(granted_removals.doubtful(self._tx, gone))
        return gone.intersection(
            retract.key for retract in self._catalogue.allowed_statements(self._tx.me, map(Retract, gone))
        )

    def _not_held(self, dids: set[Did]) -> set[Did]:
        """Returns the DIDs that neither their scope, their state nor a shared parent holds."""
        dids = {did for did in dids if self._may_leave(did)}
        dids -= shown_records(self._tx, dids) - self.recreated
        private = set(self._twins(dids))
        dids -= {did for did, row in self._rows.read_states(dids - private).items() if row.opendata is not None}
        holding = self._counting(links_among(self._rows.links_of(dids - private)))
        if self._has_parked:  # a stated link also holds while its row waits
            stated = self._parked(self._stated.about(dids)) | self._stated.about(private)
            holding |= self._tx.inheritance.passing(links_among(stated))
        parents = set(map(did_of, holding))
        parents = self._shared(parents) - self._out(parents)
        return dids - {link.child for link in holding if did_of(link) in parents}

    def _may_leave(self, did: Did) -> bool:
        return did.scope not in self.scopes and self._is_own(did)

    def _out(self, dids: set[Did]) -> set[Did]:
        return self._leaving.among(dids) | self.withdrawn(dids)

    # ---- what leaves in parts

    def set_aside_erased(self, until: int, links_max: int) -> None:
        """Finds the collections that Rucio has erased with much content. Call it first, so that
        their links in the outbox are not compared one by one.

        Rucio erases a collection that has a parent in two rounds. The first leaves its row, without
        parent and content. A record is not suspended for that, since it may yet stay.
        """
        counts = {did: count for did, count in self.parts.without_content(until).items() if self._is_own(did)}
        if sum(counts.values()) <= links_max:
            return
        shown = set(counts) & self._stated.shown(counts)
        erased = shown - self._rows.read_states(shown).keys()
        orphans = self._not_held(shown - erased)
        orphans -= {link.child for link in links_among(self._rows.links_of(orphans))}
        detached = set(map(child_of, self._detached(self._stated.parent_links(orphans))))
        leaving = self.parts.can_be_hidden(erased | (orphans & (detached | self.parts.emptying)))
        if sum(counts[did] for did in leaving) > links_max:
            self.parts.set_aside = leaving

    def _hide_emptying(self, facts: FactSet) -> None:
        """Adds to `facts` the collections that have begun to empty, with their links."""
        begun = self.parts.take_begun()
        self._leaving.update(begun)
        facts.update(begun.union(self._stated.about(begun)))

    def _end_emptying(self, facts: FactSet) -> set[Did]:
        """Returns the emptying collections that have entered again, or were erased and made again.
        They are judged like any other, so that nothing waits for their parts. The others leave."""
        named = facts.among(self.parts.emptying)
        named -= self._out(named)
        with_rows = set(self._rows.read_states(named)) if named else set()
        staying = self._entering.among(with_rows) | shown_records(self._tx, with_rows)
        staying.update(did for did in with_rows if did.scope in self.scopes)
        self.parts.cancel(staying)
        self._leaving.update(self.parts.emptying)
        return staying

    def add_changed_content(self, facts: FactSet, in_runs: Iterable[Did]) -> None:
        """Lets the DIDs leave now that wait for a part, and that users have changed: as a whole
        they would have left, and their changes would be private. Call it after `add_leaving`."""
        if not self.parts.unfinished or self._plan.hidden_links:
            return
        self._leaving.update(self.parts.unfinished - self._shared(self.parts.unfinished))  # these have left at once
        changed = FactSet(did for did in in_runs if self._may_leave(did))
        for part in facts.parts():
            may_wait = [fact for fact in part if any(map(self._may_leave, named_dids([fact])))]
            changed.update(did for did in named_dids(self.parts.cannot_wait(may_wait)) if self._may_leave(did))
        for part in changed.parts():
            links, level, seen = set[ContentLink](), set(part), set(part)
            while level := level - self._out(level) - self._entering.among(level):
                links.update(self._stated.parent_links(level))
                level = set(filter(self._may_leave, map(did_of, links))) - seen
                seen |= level
            while parents := self._leaving.among(set(map(did_of, links))):  # from the top down
                lost = {link for link in links if did_of(link) in parents}
                links -= lost
                self._leave(FactSet(map(child_of, lost)), facts)

    # ---- what the rule reads

    def withdrawn(self, dids: Collection[Did]) -> set[Did]:
        """Returns those of `dids` that the operator has withdrawn (R7.10)."""
        return withdrawn.among(self._tx.connection, dids)

    @cached_property
    def _has_parked(self) -> bool:
        return parked.has_any(self._tx.session)

    def _parked(self, facts: Collection[Fact]) -> set[Fact]:
        return set(facts).intersection(parked.among(self._tx.session, facts)) if facts and self._has_parked else set()

    def _twins(self, dids: set[Did]) -> dict[Did, twins.Twin]:
        return twins.parked_among(self._tx, dids) if self._has_parked else {}

    def _is_own(self, did: Did) -> bool:
        return self._tx.charter.is_home(self._tx.me, did.scope)

    def _may(self, verb: str, did: Did) -> bool:
        return self._is_own(did) or self._catalogue.rulings.may(self._tx.me, did.scope, did.name, verb).effective

    def _attachable(self, dids: set[Did]) -> set[Did]:
        return {did for did in dids if self._may("attach", did)}

    def _content_rows(self, dids: set[Did]) -> Iterator[list[ContentLink]]:
        """Yields in parts the links in Rucio from `dids` to what no sheet has taken."""
        if self.sheets is None:
            return self._rows.content_of(dids)
        return self._rows.content_of(dids - self.sheets.whole(dids), self.sheets.candidates.excluded)


def stale_links(tx: RucioTransaction, collections: Collection[Did]) -> set[Attachment]:
    """Returns this instance's hidden links in `collections` that are late or were detached. Earlier
    releases have left such links standing. A close would accept them, so it retracts them first."""
    hidden = tx.signed_here(tx.catalogue.tables.attachment_conflicts(collections))
    return tx.late_among(hidden) | hidden.difference(tx.rows.read(hidden))


def shown_records(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns those of `dids` that the catalogue shows as open data."""
    entries = tx.catalogue.outlines(dids) if dids else {}
    return {did for did in dids if isinstance(entry := entries.get(did), DidEntry) and entry.opendata is not None}


def _levels(top: FactSet) -> Iterator[tuple[set[Did], FactSet]]:
    """Walks down from `top`. Yields each DID once, in parts, with the set that takes its
    children."""
    seen, below = FactSet(), top
    while below:
        level, below = below, FactSet()
        for part in level.parts():
            yield set(seen.add_new(part)), below


def links_among(facts: Iterable[Key]) -> list[ContentLink]:
    """Returns the attachments and constituents among `facts`."""
    return [fact for fact in facts if isinstance(fact, (Attachment, Constituent))]


def named_dids(facts: Iterable[Fact]) -> set[Did]:
    """Returns the DIDs among `facts`, and those at their ends."""
    return {did for fact in facts for did in (fact, *ends_of(fact)) if isinstance(did, Did)}


def is_public(entry: Union[Entry, DidState, None]) -> bool:
    """Tells whether this is the entry or state of a PUBLIC DID."""
    return isinstance(entry, (DidEntry, DidState)) and entry.opendata == fields.PUBLIC
