"""Turns the names in the outbox into ops (R7.1, R7.2).

A drain takes all names in the outbox, reads their rows again in the same transaction, and compares
them with the catalogue. Only differences become statements, and only those that this instance may
make. So what the bridge wrote itself, or what changed and changed back, makes no op.

A drain makes one changeset of what was committed at one moment
(`store.sql.transactions.repeatable_read`). So it never publishes a part of a transaction of Rucio.
However large this is, the rows are read and compared part by part (`FactSet`).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple, Optional

import zstandard
from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.catalogue.opendata import UNIQUE_FIELDS
from nsync.core.catalogue.readings import SlotReader, close_key, open_data_key
from nsync.core.charter.permissions import Ruling
from nsync.core.namespace import codec, fields, keys
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Key, Replica, Rse, Scope, ends_of
from nsync.core.namespace.ops import STATEMENTS_MAX, Assert, Retract, Statement, encode_op
from nsync.crdt import Slot
from nsync.errors import RejectedSegment
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT, CLOSURE, CONSTITUENT, DID, REPLICA, RSE, SCOPE
from nsync.rucio_bridge.capture.new_files import NewFiles
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables import metadata
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.store import schema
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.transactions import chunks

LOG = logging.getLogger(__name__)


class Drained(NamedTuple):
    """Holds the ops that a drain made, and the last row of the outbox that they cover."""

    ops: Iterable[bytes]
    until: int


class Capture:
    """Reads the outbox within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self.tx, self.session, self.catalogue, self.rows = tx, tx.session, tx.catalogue, tx.rows
        self.charter, self.me = tx.charter, tx.me
        self._scopes = set(tx.session.execute(select(schema.shared_scope.c.scope)).scalars())
        self._new_files: Optional[NewFiles] = None
        """The new files that are published together, while the outbox is drained."""
        self.opened_unseen: set[Did] = set()
        """What became PUBLIC in scopes that are not shared. No trigger has reported what others
        changed there in the meantime (`audit.request_for_dids`)."""

    def drain(self) -> Optional[Drained]:
        """Returns ops for all that has changed; None if the outbox is empty. Call `forget` once
        they are in the log."""
        until = self.session.execute(select(func.max(schema.outbox.c.id))).scalar()
        if until is None:
            return None
        new_files = self._new_files = NewFiles(self.tx, self._scopes)
        captured, again = FactSet(), set[Fact]()
        for rows in new_files.take_captured(until):
            again |= self.facts((DID, *row[1:]) for row in rows if row[0] == CLOSURE)
            captured.update(self.facts(rows))
        captured.update(again | new_files.holders)
        # The ops about files wait compressed. All other statements come before or after them.
        compressed, others = [], dict[Key, Statement]()
        for facts in self.shared(captured, again).parts(self.session):
            of_files, rest = self._statements(facts)
            compressed.append(zstandard.compress(codec.pack(tuple(ops_of(of_files)))))
            others.update((s.key, s) for s in rest)
        others.update((s.key, s) for s in self._context(new_files.samples))
        single = (op for part in compressed for op in codec.load(zstandard.decompress(part)))
        return Drained(ops_of(others.values(), chain(single, new_files.ops)), until)

    def forget(self, until: int) -> None:
        """Deletes the rows of the outbox up to `until`: they are published. Rows that others have
        committed since this transaction began stay, whatever their ids are."""
        self.session.execute(delete(schema.outbox).where(schema.outbox.c.id <= until))

    # ---- which facts

    def facts(self, captured: Iterable[Sequence[Optional[str]]]) -> set[Fact]:
        """Returns the facts that rows of the outbox name."""
        facts: set[Fact] = set()
        captured = list(captured)
        places = {c if kind == REPLICA else a for kind, a, _, c, _ in captured if kind in (REPLICA, RSE)}
        rses = self.rows.rses({rse_id for rse_id in places if rse_id is not None})
        for kind, a, b, c, d in captured:
            if kind == SCOPE:
                facts.add(Scope(external(str(a))))
            elif kind == DID:
                facts.add(_did(a, b))
            elif kind == ATTACHMENT:
                facts.add(Attachment(_did(a, b), _did(c, d)))
            elif kind == CONSTITUENT:
                facts.add(Constituent(_did(a, b), _did(c, d)))
            elif kind == REPLICA and c in rses:
                facts.add(Replica(_did(a, b), rses[c].fact))
            elif kind == RSE and a in rses:
                facts.add(rses[a].fact)
        # A scope that has another name here is never published.
        return {fact for fact in facts if isinstance(fact, Rse) or swapped(fact[1]) == fact[1]}

    def shared(self, facts: FactSet, again: Collection[Fact] = ()) -> FactSet:
        """Returns those of `facts` that are shared, with all that is shared because of them (R7.2).

        Each DID comes with its replicas and with its place in other DIDs, and those in `again` also
        with all that is in them. Everything else stays private. What is in something PUBLIC is
        added to `facts` on the way.
        """
        closure, opened = self._public_closure(facts, again)
        for part in closure.parts(self.session):
            facts.update(part)
            if any(did.scope not in self._scopes for did in part):
                self.opened_unseen = opened
        return FactSet(fact for part in facts.parts(self.session) for fact in self._shared_of(set(part), closure))

    @collector_paused()
    def _shared_of(self, facts: set[Fact], closure: FactSet) -> set[Fact]:
        dids = {fact for fact in facts if isinstance(fact, Did)}
        facts = facts.union(self.rows.links_of(dids), self.catalogue.packed.entries_of(dids))
        named = _named_dids(facts)
        private = {did for did in named if did.scope not in self._scopes}
        shared = named - private | self._shown(private) | closure.among(private)
        known_rses = self.catalogue.entries([fact for fact in facts if isinstance(fact, Rse)])
        return {fact for fact in facts | shared if self._is_shared(fact, shared, known_rses)}

    def _public_closure(self, facts: FactSet, again: Collection[Fact]) -> tuple[FactSet, set[Did]]:
        """Returns the DIDs in `facts` that became PUBLIC or came into something PUBLIC, and those
        of `again` that are PUBLIC, each with everything below it. Also returns the first ones."""
        start, opened = FactSet(), set[Did]()
        for part in facts.parts(self.session):
            named = _named_dids(part)
            shown = self.catalogue.entries(named)
            public = {did for did in named if _is_public(shown.get(did))}
            opened |= {did for did, row in self.rows.read_dids(named).items() if _is_public(row)} - public
            edges = [(Did(*fact[1:3]), fact.child) for fact in part if isinstance(fact, (Attachment, Constituent))]
            fresh = [(parent, child) for parent, child in edges if child not in shown]
            parents = {parent for parent, _ in fresh}
            within = self._attachable(parents & public | self._inside_public(parents & shown.keys()))
            start.update(public.intersection(again) | {child for parent, child in fresh if parent in within})
        start.update(opened)
        self._warn_of_ungranted(opened)
        if self._new_files is not None:
            for part in start.parts(self.session):
                self._new_files.take_below(part, self._attachable)
        return self.rows.with_content(start, self._attachable), opened

    def _inside_public(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that lie in something PUBLIC, at any depth."""
        held = self.rows.held_by(dids)
        frontier = {
            did
            for did, entry in self.catalogue.entries(held.keys()).items()
            if isinstance(did, Did) and _is_public(entry)
        }
        found: set[Did] = set()
        while frontier:
            frontier = {child for did in frontier for child in held.get(did, ())} - found
            found |= frontier
        return found & dids

    def _attachable(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` to which this instance may attach. What users attached to the
        others here stays private."""
        others = {did for did in dids if not self.charter.is_home(self.me, did.scope)}
        granted = self.catalogue.allowed_statements(self.me, [Assert(Attachment(did, did), True) for did in others])
        return dids - others | {s.key.parent for s in granted if isinstance(s.key, Attachment)}

    def _warn_of_ungranted(self, opened: set[Did]) -> None:
        """Tells the operator about PUBLIC data that this instance may not share."""
        reasons = {did.scope: ruling.reason for did in opened if not (ruling := self._may_publish(did)).effective}
        for scope, reason in sorted(reasons.items()):
            LOG.warning("open data in scope %s is PUBLIC here and not shared: %s", scope, reason)

    def _may_publish(self, did: Did) -> Ruling:
        return self.catalogue.rulings.may(self.me, did.scope, did.name, "publish")

    def _shown(self, dids: set[Did]) -> set[Did]:
        return {did for did in self.catalogue.entries(dids) if isinstance(did, Did)}

    def _is_shared(self, fact: Fact, shared: set[Did], known_rses: Mapping[Fact, Entry]) -> bool:
        if isinstance(fact, Scope):
            return fact.scope in self._scopes
        if isinstance(fact, Did):
            return fact in shared
        if isinstance(fact, (Attachment, Constituent)):
            return all(end in shared for end in ends_of(fact))
        return fact in known_rses if isinstance(fact, Rse) else fact.did in shared and fact.rse.instance == self.me.name

    # ---- which statements

    @collector_paused()
    def _statements(self, facts: Sequence[Fact]) -> tuple[list[Statement], list[Statement]]:
        """Returns what must be stated because of `facts`: about files, and about all else."""
        rows, shown = self.rows.read(facts), self.catalogue.entries(facts)
        found = [s for fact in facts for s in _differences(fact, rows.get(fact), shown.get(fact), self.me.name)]
        found = [*self._taken_back(facts, rows, shown), *self._closed_again(rows), *found]
        found = self.new_statements(list({s.key: s for s in found}.values()))
        files = {
            _group_of(did)
            for did, entry in {**shown, **rows}.items()
            if isinstance(entry, DidEntry) and entry.closed is None
        }
        of_files, others = list[Statement](), list[Statement]()
        for statement in (*found, *self._context(found)):
            (of_files if _group_of(statement.key) in files else others).append(statement)
        return of_files, others

    def new_statements(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns the statements that this instance may make and has not made yet. It does not
        repeat one even if the catalogue shows another value."""
        allowed = self.catalogue.allowed_statements(self.me, statements)
        if len(allowed) < len(statements):
            LOG.debug(
                "%d statements are not published: the charter does not let %s make them",
                len(statements) - len(allowed),
                self.me.name,
            )
        slots = self.catalogue.slots([s.key for s in allowed])
        waiting = self._waiting_for_home([s.key for s in allowed])
        facts = {keys.fact_of(s.key) for s in allowed}
        unwritten = parked.among(self.session, facts)
        never_written = parked.among(self.session, facts, had_row=(False,))
        # What left the namespace and stays in this Rucio is not shared any more (R5.7).
        left = unwritten - self.catalogue.entries(facts).keys()
        reader = SlotReader(self.catalogue.rulings)
        retracted = {s.key for s in allowed if isinstance(s, Retract)}
        cleared = {key for key in retracted if isinstance(key, Attribute) and key.fact not in retracted}
        found = []
        for statement in allowed:
            about = slots.get(statement.key, ())
            fact = keys.fact_of(statement.key)
            held = waiting.get(statement.key)
            mine = held or reader.own_statement(self.me.name, about)
            if fact in left or (statement.key in cleared and fact in unwritten):
                is_known = True  # a field that is missing here may never have been written
            elif isinstance(statement, Assert):
                is_known = mine is not None and not mine.retract and mine.value == statement.value
            elif fact in never_written or (held is not None and held.retract):
                is_known = True  # nobody removed a row that never was here; or the retract waits for the home already
            else:
                is_home = self.charter.deciding_organisation(statement.key) in (None, self.me.organisation)
                is_known = not any(
                    is_home or reader.name(slot.dot.author) == self.me.name
                    for slot in reader.standing(statement.key, about)
                )
            if not is_known:
                found.append(statement)
        return found

    def _taken_back(
        self, facts: Collection[Fact], rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]
    ) -> list[Statement]:
        """Returns what the rows say about keys for which a statement of this instance waits for the
        home (R5.6).

        The catalogue does not show that statement yet. So a row that agrees with the catalogue may
        take it back.
        """
        charter = self.charter
        foreign = [
            fact for fact in facts if not isinstance(fact, (Scope, Rse)) and not charter.is_home(self.me, str(fact[1]))
        ]
        fields_of = {
            fact: _stated_values(rows.get(fact)).keys() | _stated_values(shown.get(fact)).keys()
            for fact in foreign
            if isinstance(fact, Did)
        }
        attributes = [
            Attribute(fact, field)
            for fact, stated in fields_of.items()
            for field in (*stated, keys.CLOSED, keys.OPENDATA)
        ]
        found: list[Statement] = []
        for key in self._waiting_for_home([*foreign, *attributes]):
            row = rows.get(keys.fact_of(key))
            if isinstance(key, Attribute):
                value = _stated_values(row).get(key.field)
                found += [Assert(key, value)] if value is not None else []
            elif row is not None:
                found += [s for s in _differences(key, row, None, self.me.name) if s.key == key]
        return found

    def _closed_again(self, rows: Mapping[Fact, Entry]) -> list[Statement]:
        """Returns closes of open data that this instance had reopened without effect (R6.5).

        The catalogue has shown them closed all the time. The new close still has an effect: it
        accepts what was attached since.
        """
        closed = [
            close_key(did)
            for did, row in rows.items()
            if isinstance(did, Did) and isinstance(row, DidEntry) and row.closed
        ]
        reader = SlotReader(self.catalogue.rulings)
        tops = {key: reader.maximal(slots) for key, slots in self.catalogue.slots(closed).items()}
        reopened = [key for key, stated in tops.items() if not any(slot.value for slot in stated)]
        return [
            Assert(key, True)
            for key in reopened
            if any(reader.name(slot.dot.author) == self.me.name for slot in tops[key])
        ]

    def _waiting_for_home(self, wanted: Collection[Key]) -> dict[Key, Slot]:
        """Returns this instance's last statements about `wanted`, where they wait for the home."""
        waits, name = self.catalogue.waiting_statements(self.me, wanted), self.charter.name_of
        stated = {
            key: [s.order for s in slots if name(s.dot.author) == self.me.name]
            for key, slots in self.catalogue.slots(waits).items()
        }
        return {key: slot for key, slot in waits.items() if all(order < slot.order for order in stated.get(key, ()))}

    def _context(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns what must be stated together with `statements`: the scopes and RSEs that they
        need first, a close after an attachment to something closed, and a close when something open
        becomes PUBLIC (R6.5)."""
        asserted = [s.key for s in statements if isinstance(s, Assert)]
        scopes = {Scope(key.scope) for key in asserted if isinstance(key, Did)}
        rses = {key.rse for key in asserted if isinstance(key, Replica)}
        parents = self.rows.read_dids({key.parent for key in asserted if isinstance(key, Attachment)})
        needed: set[Fact] = {*scopes, *rses}
        known = self.catalogue.entries(needed)
        fresh = [fact for fact in needed if fact not in known]
        definitions = self.rows.read([fact for fact in fresh if isinstance(fact, Rse)])
        found: list[Statement] = [Assert(fact, True) for fact in fresh]
        for fact, entry in definitions.items():
            if isinstance(entry, RseEntry):
                found += [
                    Assert(Attribute(fact, keys.PROTOCOLS), entry.protocols),
                    Assert(Attribute(fact, keys.ATTRIBUTES), entry.attributes),
                ]
        public = self.rows.read_dids([key.fact for key in asserted if key[:2] == (fields.ATTRIBUTE, keys.OPENDATA)])  # type: ignore[union-attr,misc]
        open_ = {did for did, row in public.items() if row.closed is False}
        closed_again = {did for did, row in parents.items() if row.closed}
        found += [Assert(close_key(did), True) for did in sorted(closed_again | open_)]
        return self.catalogue.allowed_statements(self.me, found)


def _did(scope: Optional[str], name: Optional[str]) -> Did:
    return Did(external(str(scope)), str(name))


def _named_dids(facts: Iterable[Fact]) -> set[Did]:
    return {one for fact in facts for one in (fact, *ends_of(fact)) if isinstance(one, Did)}


def _stated_values(entry: Optional[Entry]) -> dict[str, Any]:
    """Returns the fields of a DID that an entry states, with their values."""
    if not isinstance(entry, DidEntry):
        return {}
    plain = {field: getattr(entry, field) for field in (keys.CLOSED, keys.OPENDATA, *UNIQUE_FIELDS)}
    return {**{field: value for field, value in plain.items() if value is not None}, **metadata.stated_fields(entry)}


def _is_public(entry: Optional[Entry]) -> bool:
    return isinstance(entry, DidEntry) and entry.opendata == keys.PUBLIC


def _differences(fact: Fact, row: Optional[Entry], shown: Optional[Entry], me: str) -> list[Statement]:
    """Returns statements for all that the row says differently from the catalogue."""
    if row is None:
        return _removal(fact, shown, me) if shown is not None and _disappears(fact, me) else []
    if isinstance(fact, Did) and isinstance(row, DidEntry):
        return _did_differences(fact, row, shown if isinstance(shown, DidEntry) else None)
    if isinstance(fact, Rse) and isinstance(row, RseEntry):
        was = shown if isinstance(shown, RseEntry) else RseEntry((), ())
        changed = ((keys.PROTOCOLS, row.protocols, was.protocols), (keys.ATTRIBUTES, row.attributes, was.attributes))
        return [
            Assert(Attribute(fact, field), value)
            for field, value, old in changed
            if value != old and fact.instance == me
        ]
    if isinstance(fact, Replica) and isinstance(row, ReplicaEntry):
        return _replica_differences(fact, row, shown if isinstance(shown, ReplicaEntry) else None)
    return [Assert(fact, True)] if shown is None else []


def _disappears(fact: Fact, me: str) -> bool:
    """Tells whether a missing row removes the fact. Scopes and RSEs never leave the namespace by
    themselves."""
    return isinstance(fact, (Did, Attachment, Constituent)) or (isinstance(fact, Replica) and fact.rse.instance == me)


def _removal(fact: Fact, shown: Entry, me: str) -> list[Statement]:
    """Retracts a fact with all that was stated about it, so that a new one of the same name
    inherits nothing."""
    found: list[Statement] = [Retract(fact)]
    if isinstance(fact, Did):
        stated = dict.fromkeys((keys.CLOSED, keys.OPENDATA, *UNIQUE_FIELDS, *metadata.FLAGS, *_stated_values(shown)))
        found += [Retract(Attribute(fact, field)) for field in stated]
    if isinstance(shown, ReplicaEntry) and shown.state != fields.AVAILABLE:
        found.append(Retract(Attribute(fact, fields.STATE)))
    return found


def _replica_differences(replica: Replica, row: ReplicaEntry, shown: Optional[ReplicaEntry]) -> list[Statement]:
    """Returns the differences of a replica. One that was never available is not published
    (R7.2)."""
    if not row.path or (shown is None and row.state != fields.AVAILABLE):
        return []
    found: list[Statement] = []
    if shown is None or row.path != shown.path:
        found.append(Assert(replica, row.path))
    if row.state != (shown.state if shown is not None else fields.AVAILABLE):
        found.append(Assert(Attribute(replica, fields.STATE), row.state))
    return found


def _did_differences(did: Did, row: DidEntry, shown: Optional[DidEntry]) -> list[Statement]:
    found: list[Statement] = []
    if shown is None or not shown.identity.agrees(row.identity):
        found.append(Assert(did, row.identity))
    was = shown if shown is not None else DidEntry(row.identity, "", None, None, None)
    if row.closed is not None and row.closed != bool(was.closed):
        found.append(Assert(close_key(did), row.closed))
    if row.opendata is not None and row.opendata != was.opendata:
        found.append(Assert(open_data_key(did), row.opendata))
    changed = {field: getattr(row, field) for field in UNIQUE_FIELDS if getattr(row, field) != getattr(was, field)}
    changed.update(metadata.differences(row, was))
    return found + [statement_about(did, field, value) for field, value in changed.items()]


def statement_about(did: Did, field: str, value: Any) -> Statement:
    """Returns the statement that gives a field of a DID this value. Without a value, a flag is
    stated as false and another field is retracted."""
    key = Attribute(did, field)
    if value is None and field not in (*metadata.FLAGS, "transient"):
        return Retract(key)
    return Assert(key, bool(value) if value is None else value)


def ops_of(statements: Iterable[Statement], of_files: Iterable[bytes] = ()) -> Iterable[bytes]:
    """Yields an op for each group of statements, and `of_files`, in the order that the rules need:
    a close comes after the attachments that it accepts."""
    groups: dict[tuple[int, Key], list[Statement]] = {}
    for statement in statements:
        groups.setdefault(_group_of(statement.key), []).append(statement)
    rest = iter(of_files)
    for group in sorted(groups, key=lambda group: (group[0], keys.key_bytes(group[1]))):
        if group[0] >= _PHASES[keys.CLOSED]:
            yield from rest
        for stated in chunks(groups[group], STATEMENTS_MAX):
            try:
                yield encode_op(stated)
            except RejectedSegment:
                yield from _acceptable(stated)
    yield from rest


def _acceptable(statements: Sequence[Statement]) -> Iterable[bytes]:
    """Yields an op for each statement that peers accept. So a file is shared even if one of its
    datasets has an invalid name."""
    for statement in statements:
        try:
            yield encode_op([statement])
        except RejectedSegment as error:
            LOG.error(
                "not published, since no peer would accept it: %.150r: %s; rename it to share it",
                str(statement.key),
                error,
            )


def _group_of(key: Key) -> tuple[int, Key]:
    """Returns the phase in which a key is stated, and the fact with which it is grouped.
    Attachments and replicas are grouped with their child."""
    if isinstance(key, Attribute):
        if isinstance(key.fact, Replica):
            return 2, key.fact.did
        return _PHASES.get(key.field, 1 if isinstance(key.fact, Rse) else 2), key.fact
    if isinstance(key, (Attachment, Constituent)):
        return 2, key.child
    if isinstance(key, Replica):
        return 2, key.did
    return (2 if isinstance(key, Did) else 0), key


_PHASES = {keys.CLOSED: 4, keys.OPENDATA: 5, **dict.fromkeys((*UNIQUE_FIELDS, fields.OPENDATA_META), 5)}
"""The phases of a DID's fields. Its metadata are stated together with the DID."""


def outbox_is_empty(session: Session) -> bool:
    """Tells whether nothing waits to be published. It takes no lock."""
    return session.execute(select(schema.outbox.c.id).limit(1)).first() is None
