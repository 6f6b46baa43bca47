"""Derives the catalogue: the entry that each fact shows, by all rules in order (R6.1-R6.7).

`derive` is a pure function of the state. It gets the keys whose statements changed, and finds every
fact that these can change. Scopes, DIDs and RSEs come first. Their attachments, constituents and
replicas follow only where one of them appeared, disappeared, was closed, or changed what these
depend on. With all keys, and a state whose catalogue is empty, it computes everything from the
beginning. Tests compare the incremental results with that.

cms has attached a file of atlas to a dataset, and atlas retracts the file. Only the key of the file
has changed, but the attachment and the replicas lose an end, so they are not shown any more (R6.4).

    State             reads the valid statements, and the catalogue as it was before
    SlotReader        reads the slots of a key (`crdt.readings`) by the charter's permissions
    CatalogueUpdate   collects the new entries and conflicts. `put(fact, None, ...)` means that the
                      fact is not shown. `load_...` reads from the state for many facts at once

The rules for DIDs and for attachments are in `dids` and `attachments`. The others are here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Optional

from more_itertools import chunked

from nsync.core.catalogue import collections, identity
from nsync.core.catalogue.attachments import closed_collections, derive_attachments
from nsync.core.catalogue.dids import derive_dids
from nsync.core.catalogue.entries import (
    Conflict,
    ConstituentEntry,
    DidEntry,
    Entry,
    ReplicaEntry,
    RseEntry,
    ScopeEntry,
    stamps_of,
)
from nsync.core.catalogue.readings import CLOSING_FIELDS, SlotReader, attachable_key
from nsync.core.catalogue.state import CatalogueUpdate, Derived, Link, LinkEnd, State
from nsync.core.namespace import fields
from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    Key,
    Replica,
    Rse,
    Scope,
    anchor_of,
    fact_of,
)
from nsync.core.namespace.storage import shown_storage

VERSION = 8
"""The version of the rules. A catalogue that was derived by other rules must be derived
again."""

_OF_RSES = (fields.STORAGE, fields.PROTOCOLS, fields.ATTRIBUTES)
_CANCELLED_BY_HOME = (*CLOSING_FIELDS, fields.ATTACHABLE)
"""The fields in which, up to version 5, a Retract of the home silenced no other instance."""

UNREAD_FIELDS = {
    2: (fields.LARGE_PREFIX, fields.INVENTORY, *_OF_RSES, fields.WITHDRAWN, *_CANCELLED_BY_HOME, fields.MIXED),
    3: (*_OF_RSES, fields.WITHDRAWN, *_CANCELLED_BY_HOME, fields.MIXED),
    4: (fields.WITHDRAWN, *_CANCELLED_BY_HOME, fields.MIXED),
    5: (*_CANCELLED_BY_HOME, fields.MIXED),
    6: (fields.MIXED,),
    7: (),
}
"""The earlier versions of the rules that differ from this one only by fields that they did
not read, or read otherwise, with the prefixes of these fields' names. Only facts with such fields,
or with conflicts, must be derived again."""

CHANGED_KEYS_MAX = 1 << 14
"""How many keys are derived together. A revocation may touch everything that a grantee ever
stated."""

MARK_RULE = "of concurrent statements about a scope, 'not attachable' wins"  # R5.5

_LINKS = (fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)


def derive(state: State, reader: SlotReader, changed_keys: Collection[Key]) -> Derived:
    """Returns the entries and conflicts of every fact that statements about `changed_keys`
    can have changed.

    One kind is left to the caller: the links in the datasets and archives, and the replicas at the
    RSEs, that `Derived.ends` lists. These can be millions, so the caller derives them in parts.
    """
    return _Derivation(CatalogueUpdate(state, reader)).run(set(changed_keys))


def key_batches(changed_keys: Collection[Key]) -> Iterator[Collection[Key]]:
    """Splits `changed_keys` into batches for `derive`, at least one. Keys about one DID stay
    together, unless they are too many."""
    if len(changed_keys) <= CHANGED_KEYS_MAX:
        yield changed_keys
        return
    by_anchor: dict[Any, list[Key]] = {}
    for key in changed_keys:
        # `anchor_of` is the DID, RSE or scope of a key. A link belongs to its child.
        by_anchor.setdefault(anchor_of(key), []).append(key)
    keys = [key for group in by_anchor.values() for key in group]
    yield from chunked(keys, CHANGED_KEYS_MAX)


class _Facts:
    """Sorts facts by kind, each once."""

    def __init__(self, facts: Iterable[Fact]) -> None:
        by_tag: dict[int, list[Any]] = {}
        for fact in set(facts):
            by_tag.setdefault(fact.tag, []).append(fact)
        self.scopes: list[Scope] = by_tag.get(fields.SCOPE, [])
        self.dids: list[Did] = by_tag.get(fields.DID, [])
        self.attachments: list[Attachment] = by_tag.get(fields.ATTACHMENT, [])
        self.constituents: list[Constituent] = by_tag.get(fields.CONSTITUENT, [])
        self.rses: list[Rse] = by_tag.get(fields.RSE, [])
        self.replicas: list[Replica] = by_tag.get(fields.REPLICA, [])


class _Derivation:
    """Does one call of `derive`."""

    def __init__(self, update: CatalogueUpdate) -> None:
        self.update = update
        self.state = update.state
        self.reader = update.reader

    def run(self, changed_keys: set[Key]) -> Derived:
        """Derives scopes, DIDs and RSEs, and then the links, whose rules read the new entries of
        their ends."""
        facts = _Facts(map(fact_of, changed_keys))
        self._scopes(facts.scopes)
        derive_dids(self.update, set(facts.dids))
        self._rses(facts.rses)

        ends_changed = self._changed_ends(changed_keys)
        late = self._late_attachments(changed_keys, ends_changed)
        dids = [end for end in ends_changed if isinstance(end, Did)]
        self.update.load_entries(dids)
        # The attachments of a container depend on each other (R6.1), so they are derived together.
        # Those of datasets, and the replicas at RSEs, are left to the caller (`Derived.ends`).
        containers = set(filter(self.update.may_be_container, dids))
        inside = self.state.links_to(containers) if containers else ()
        links = _Facts(self._links_of(dids).union(inside, late, facts.attachments, facts.constituents, facts.replicas))

        derive_attachments(self.update, links.attachments, containers)
        self._constituents(links.constituents)
        self._replicas(links.replicas)
        return self.update.derived(ends_changed - containers)

    # ---- what the change concerns

    def _changed_ends(self, changed_keys: Collection[Key]) -> set[LinkEnd]:
        """Returns the DIDs and RSEs whose links must all be derived again."""
        update = self.update
        ends_changed: set[LinkEnd] = set()
        for fact, entry in update.entries.items():
            if isinstance(fact, (Did, Rse)) and _links_depend_on(update.entry_before(fact)) != _links_depend_on(entry):
                ends_changed.add(fact)
        for key in changed_keys:
            if isinstance(key, Did) and _is_file(update.did_entry(key)):
                ends_changed.add(key)  # a statement about its content can concern its replicas
            elif isinstance(key, Attribute) and key.field == fields.MIXED and isinstance(did := key.fact, Did):
                ends_changed.add(did)  # it may now show datasets and containers together (R6.1)
        if scopes := self._scopes_with_changed_marks():
            ends_changed.update(self.state.dids_in(scopes))
        return ends_changed

    def _late_attachments(
        self, changed_keys: Collection[Key], ends_changed: Collection[LinkEnd]
    ) -> Iterable[Attachment]:
        """Returns the attachments that a close or reopen can concern, except in collections of
        `ends_changed`, whose attachments are all derived again.

        cms attaches a file while atlas closes the dataset. The close has not seen the attachment,
        and so hides it (R6.2). Such an attachment is signed, unlike a late link of the bridge.
        """
        changed = {key.fact for key in changed_keys if isinstance(key, Attribute) and key.field in CLOSING_FIELDS}
        dids = [
            did
            for did in changed
            if isinstance(did, Did) and did not in ends_changed and self.update.did_entry(did) is not None
        ]
        closed = closed_collections(self.update, dids)
        if not dids:
            return ()
        # For each closed collection, its home's closes and reopenings; None for an open one.
        home_statements = {did: closed[did].home_statements if did in closed else None for did in dids}
        return self.state.late_attachments(home_statements)

    def _scopes_with_changed_marks(self) -> list[str]:
        """Returns the scopes whose marks have changed. A mark is here the home's statement that
        the DIDs of the scope are not attachable (R5.5)."""
        return [
            fact.scope
            for fact, entry in self.update.entries.items()
            if isinstance(fact, Scope) and _marks(entry) != _marks(self.update.entry_before(fact))
        ]

    def _links_of(self, dids: Collection[Did]) -> set[Link]:
        """Returns the replicas of `dids`, and their links to the DIDs that contain them."""
        self.update.load_statements(dids)  # those of a DID include all links whose child it is
        return {key for did in dids for key in self.update.statements[did].slots if key[0] in _LINKS}  # type: ignore[misc]

    # ---- scopes and RSEs

    def _scopes(self, scopes: Sequence[Scope]) -> None:
        """Shows each scope that is asserted and has a home, with its marks as not attachable."""
        self.update.load_entries(scopes)
        keys: list[Key] = [key for scope in scopes for key in (scope, attachable_key(scope.scope))]
        slots = self.state.slots(keys)
        for scope in scopes:
            home = self.reader.home(scope.scope)
            if home is None or not self.reader.standing(scope, slots.get(scope, ())):
                self.update.put(scope, None, [])
                continue
            key = attachable_key(scope.scope)
            current = self.reader.current(key, slots.get(key, ()))
            marks = collections.marks(self.reader, scope.scope, current)
            entry = ScopeEntry(home, tuple((mark.dot.author, mark.dot.seq) for mark in marks))
            resolve = f"the home of {scope} states again whether it is attachable"
            conflicts = self.reader.value_conflicts(MARK_RULE, key, marks[-1], current, resolve) if marks else []
            self.update.put(scope, entry, conflicts)

    def _rses(self, rses: Sequence[Rse]) -> None:
        """Shows each RSE that is asserted, with the protocols and attributes from its fields."""
        self.update.load_entries(rses)
        field_keys = {rse: [Attribute(rse, field) for field in _OF_RSES] for rse in rses}
        slots = self.state.slots([*rses, *chain.from_iterable(field_keys.values())])
        for rse in rses:
            if not self.reader.standing(rse, slots.get(rse, ())):
                self.update.put(rse, None, [])
                continue
            values, conflicts = [], []
            for key in field_keys[rse]:
                chosen, field_conflicts = self.reader.attribute(key, slots.get(key, ()))
                values.append(chosen.value if chosen else ())
                conflicts += field_conflicts
            self.update.put(rse, RseEntry(*shown_storage(*values)), conflicts)

    # ---- constituents and replicas

    def _constituents(self, constituents: Sequence[Constituent]) -> None:
        """Shows each constituent between two shown files. If an end is missing, it waits without a
        conflict (R6.4)."""
        update = self.update
        update.load_entries(end for constituent in constituents for end in (constituent.archive, constituent.child))
        update.load_statements(constituent.child for constituent in constituents)
        for constituent in constituents:
            slots = update.statements[constituent.child].slots.get(constituent, ())
            standing_slots = self.reader.standing(constituent, slots)
            archive, child = update.did_entry(constituent.archive), update.did_entry(constituent.child)
            if not standing_slots or archive is None or child is None:
                update.put(constituent, None, [])
            elif _is_file(archive) and _is_file(child) and constituent.archive != constituent.child:
                update.put(constituent, ConstituentEntry(), [])
            else:
                conflict = Conflict(
                    rule=collections.TYPES_RULE,
                    winner=f"{constituent.archive} is a {archive.identity}",
                    loser=f"{constituent.child} is a {child.identity}",
                    resolve=f"its author takes it out of {constituent.archive}",
                    stamps=stamps_of(None, min(standing_slots, key=lambda slot: slot.order)),
                )
                update.put(constituent, None, [conflict])

    def _replicas(self, replicas: Sequence[Replica]) -> None:
        """Shows each replica of a shown file at a shown RSE, unless its instance has registered
        other content under that name (R3.6)."""
        update, reader = self.update, self.reader
        ends = [(replica, replica.did, replica.rse) for replica in replicas]
        update.load_entries(end for _, did, rse in ends for end in (did, rse))
        update.load_statements(did for _, did, _ in ends)
        for replica, did, rse in ends:
            about, entry = update.statements[did], update.did_entry(did)
            path = reader.value(replica, about.slots.get(replica, ()))
            if path is None or entry is None or entry.identity.type != fields.FILE or update.entry(rse) is None:
                update.put(replica, None, [])
                continue
            # A claim here is an Assert of the file, with its size and checksums. `claims_now` has
            # the last statement of each instance, and `about.claims` its first claim.
            claims_now = about.slots.get(did, ())
            conflicts = identity.replica_conflicts(reader, replica, path, entry.identity, claims_now, about.claims)
            state_key = Attribute(replica, fields.STATE)
            state, state_conflicts = reader.attribute(state_key, about.slots.get(state_key, ()))
            if conflicts:
                update.put(replica, None, conflicts)
            elif state is None:  # a replica without this field is AVAILABLE
                update.put(replica, ReplicaEntry(path.value), state_conflicts)
            else:
                update.put(replica, ReplicaEntry(path.value, state.value), state_conflicts)


def _links_depend_on(entry: Optional[Entry]) -> object:
    """Returns the part of a DID's or RSE's entry on which its attachments, constituents and
    replicas depend."""
    return entry.identity if isinstance(entry, DidEntry) else entry is not None


def _marks(entry: Optional[Entry]) -> object:
    return entry.marks if isinstance(entry, ScopeEntry) else ()


def _is_file(entry: Optional[DidEntry]) -> bool:
    return entry is not None and entry.identity.type == fields.FILE
