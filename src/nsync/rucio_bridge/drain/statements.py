"""Decides what this instance states about shared facts, and what it withholds (R7.1, R7.8).

Only differences between rows and catalogue become statements: those that this instance may make,
that peers accept, and that it has not made yet.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

from sqlalchemy import select

from nsync.core.catalogue import identity
from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.catalogue.readings import SlotReader, close_key
from nsync.core.charter import verbs
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Key, Replica, Rse, Scope, did_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.crdt import Slot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import metadata, replica_marks
from nsync.rucio_bridge import parked, waiting_states
from nsync.rucio_bridge.capture.outbox_facts import can_leave
from nsync.rucio_bridge.drain import granted_removals, withholding
from nsync.rucio_bridge.drain.differences import definition, differences, stated_values
from nsync.rucio_bridge.drain.sharing import is_public
from nsync.store import schema, withheld
from nsync.store.sql import query_cache
from nsync.store.sql.long_keys import key_in
from nsync.store.withheld import Withheld

Entries = Mapping[Fact, Entry]


def disputed_dids(tx: RucioTransaction) -> set[Did]:
    """Returns the DIDs for which two identities are stated (R3.6)."""
    if query_cache.is_known_empty(tx.connection, schema.conflict):
        return set()
    conflict = schema.conflict.c
    rows = tx.session.execute(select(conflict.key, conflict.whole).where(conflict.rule == identity.RULE))
    return {key for key in map(key_in, rows) if isinstance(key, Did)}


class StatementMaker:
    """Makes statements within one transaction."""

    def __init__(self, tx: RucioTransaction, shared_scopes: Collection[str]) -> None:
        self.tx, self.session, self.catalogue, self.rows = tx, tx.session, tx.catalogue, tx.rows
        self.charter, self.me = tx.charter, tx.me
        self._shared_scopes = shared_scopes

    def about(
        self,
        facts: Sequence[Fact],
        rows: Entries,
        shown: Entries,
        late: Collection[Fact],
        hidden: Collection[Fact] = (),
    ) -> tuple[list[Statement], list[Withheld]]:
        """Returns what must be stated about `facts`, and what of them is withheld. A DID must be
        among them together with its links. `late`: see `Sharing.late`. The links in `hidden` are
        retracted although the catalogue does not show them."""
        rows = {**rows, **waiting_states.as_if_written(self.tx.connection, rows, shown)}
        rows = {**rows, **self.without_private(rows, shown)}
        found = [s for fact in facts for s in differences(fact, rows.get(fact), shown.get(fact), self.me.name)]
        found = [*self._taken_back(facts, rows, shown), *self._closed_again(rows), *self._set_back(rows, shown), *found]
        found += [Retract(fact) for fact in facts if fact in hidden]
        wanted = {s.key: s for s in found if can_leave(self.charter, keys.fact_of(s.key))}
        allowed = self.catalogue.allowed_statements(self.me, wanted.values())
        untrue = self._untrue_replicas(wanted.keys() - {s.key for s in allowed}, rows, shown)
        others = self._replicas_of_other_files(allowed, rows, shown)
        asserted = {keys.fact_of(s.key) for s in allowed if isinstance(s, Assert)}
        available = [fact for fact in asserted if getattr(rows.get(fact), "state", None) == fields.AVAILABLE]
        unconfirmed = replica_marks.unconfirmed_among(self.rows, available)
        allowed = [s for s in allowed if s.key not in others and keys.fact_of(s.key) not in unconfirmed]
        refused = self._refused(allowed, shown)
        unshared = self._unshared_dids(rows, shown, {s.key for s in allowed}, refused)
        left_out = {
            keys.fact_of(key): withheld_value
            for key, withheld_value in refused.items()
            if not isinstance(key, (Attribute, Did))
        }
        left_out.update(self._left_out(allowed, rows, unshared, late))
        statements = self.new_statements(
            [
                s
                for s in allowed
                if s.key not in refused and keys.anchor_of(s.key) not in unshared
                if s.key not in late or keys.anchor_of(s.key) in rows
            ]
        )
        listed = [
            withheld_value
            for key, withheld_value in refused.items()
            if isinstance(key, Attribute) and withheld_value.fact not in unshared
        ]
        # No trigger reports a DID that is not shared, so it is listed by its links.
        linked = {withheld_value.did for withheld_value in left_out.values()}
        listed += [
            withheld_value
            for did, withheld_value in unshared.items()
            if is_public(rows[did]) or (did in refused and did not in linked)
        ]
        listed += [*left_out.values(), *self._changed_content(rows, shown), *untrue]
        return [*statements, *self._large_again(statements, shown)], listed

    # ---- what does not leave

    def without_private(self, rows: Entries, shown: Entries) -> dict[Fact, Entry]:
        """Returns the DIDs with private values, each as it may leave.

        A private value that this instance has shared before is taken back. A value that another
        instance states for the same field is none of its business.
        """
        public = {
            did: values
            for did, row in rows.items()
            if isinstance(row, DidEntry) and (values := self.tx.private.public_values(row))
        }
        stated = {did: stated_values(shown.get(did)) for did in public}
        wanted = [Attribute(did, field) for did, values in public.items() for field in values if field in stated[did]]
        reader, slots = SlotReader(self.catalogue.rulings), self.catalogue.values(wanted)
        for key in wanted:
            values, was = public[key.fact], stated[key.fact][key.field]
            came = metadata.agree(key.field, was, stated_values(rows[key.fact])[key.field])
            if (came or values[key.field] is None) and not reader.own_statement(self.me.name, slots.get(key, ())):
                values[key.field] = was
        return {did: row.with_values(public[did]) for did in public if isinstance(row := rows[did], DidEntry)}

    def _refused(self, statements: Sequence[Statement], shown: Entries) -> dict[Key, Withheld]:
        """Returns the keys of those statements that no peer would accept or show."""
        refused = {s.key: one for s in statements if (one := withholding.refusal(s)) is not None}
        changed: dict[Fact, dict[str, Any]] = {}
        for s in statements:
            if isinstance(s.key, Attribute) and s.key.fact_tag == fields.DID and s.key not in refused:
                changed.setdefault(s.key.fact, {})[s.key.field] = s.value if isinstance(s, Assert) else None
        for did, values in changed.items():
            was = shown.get(did)
            for field in withholding.beyond_the_limit(was if isinstance(was, DidEntry) else None, values):
                key = Attribute(did, field)
                refused[key] = withholding.withheld_for(key, withheld.LIMIT, withholding.LIMIT_REASON)
        return refused

    def _replicas_of_other_files(self, allowed: Sequence[Statement], rows: Entries, shown: Entries) -> set[Key]:
        """Returns the new replicas in foreign scopes whose file here only has the name of the
        shared one: it has another checksum, or is private and keeps the shared one parked."""
        stated = {s.key for s in allowed}
        new = {
            key: key.did
            for key in stated
            if isinstance(key, Replica) and key not in shown and not self.charter.is_home(self.me, key.did.scope)
        }
        others = parked.among(self.session, {did for did in new.values() if did.scope not in self._shared_scopes})
        others.update(
            did
            for did in new.values()
            if isinstance(row := rows.get(did), DidEntry) and isinstance(was := shown.get(did), DidEntry)
            if did not in stated and not was.identity.agrees(row.identity)
        )
        return {replica for replica, did in new.items() if did in others}

    def _untrue_replicas(self, forbidden: Collection[Key], rows: Entries, shown: Entries) -> list[Withheld]:
        """Lists the own replicas that have changed since their grant ended."""
        found = []
        for replica in sorted({keys.fact_of(key) for key in forbidden}.intersection(shown)):
            if isinstance(replica, Replica) and replica.rse.instance == self.me.name:
                row, was = rows.get(replica), shown[replica]
                assert isinstance(was, ReplicaEntry)
                now = "gone" if not isinstance(row, ReplicaEntry) else "moved" if row.state == was.state else row.state
                why = self.catalogue.rulings.may(self.me, replica.did.scope, replica.did.name, "replica").reason
                reason = f"it is {now} here, and others still see it as {was.state}, since {why}"
                found.append(Withheld(replica, "", withheld.REVOKED, reason))
        return found

    def _unshared_dids(
        self, rows: Entries, shown: Entries, allowed: Collection[Key], refused: Mapping[Key, Withheld]
    ) -> dict[Fact, Withheld]:
        """Returns the new DIDs that cannot be stated at all."""
        found: dict[Fact, Withheld] = {}
        for did in rows:
            if isinstance(did, Did) and did not in shown and (did in refused or did not in allowed):
                code = withheld.NO_HOME if self.charter.home(did.scope) is None else withheld.NO_GRANT
                reason = self.catalogue.rulings.may(self.me, did.scope, did.name, "create").reason
                found[did] = refused.get(did) or Withheld(did, "", code, reason)
        return found

    def _left_out(
        self, statements: Sequence[Statement], rows: Entries, unshared: Mapping[Fact, Withheld], late: Collection[Fact]
    ) -> dict[Fact, Withheld]:
        """Returns the new attachments and constituents that others will not see."""
        found: dict[Fact, Withheld] = {}
        for link in (s.key for s in statements if isinstance(s.key, (Attachment, Constituent)) and s.key in rows):
            if link in late:
                reason = "it was attached after the reopening of open data"
                found[link] = Withheld(link, "", withheld.REOPENED, reason)
            elif link.child in unshared:
                found[link] = unshared[link.child]._replace(fact=link)
        return found

    def _changed_content(self, rows: Entries, shown: Entries) -> Iterable[Withheld]:
        for did, row in rows.items():
            was = shown.get(did)
            if not (isinstance(did, Did) and isinstance(row, DidEntry) and isinstance(was, DidEntry)):
                continue
            if row.identity != was.identity and self.charter.is_home(self.me, did.scope):
                yield from withholding.changed_content(did, row, was)

    # ---- what is stated although the catalogue shows it

    def _set_back(self, rows: Entries, shown: Entries) -> list[Statement]:
        """Returns the identities that rows have again, after this instance had stated others. That
        ends the conflict, and shows its replicas again (R3.6)."""
        same = {
            did: row.identity
            for did, row in rows.items()
            if did in self._disputed and isinstance(row, DidEntry) and isinstance(was := shown.get(did), DidEntry)
            if was.identity.agrees(row.identity)
        }
        last = self.catalogue.statements.last_statements(self.me, same)
        return [Assert(did, same[did]) for did in same if did in last and not last[did].retract]

    @cached_property
    def _disputed(self) -> set[Did]:
        return disputed_dids(self.tx)

    def _large_again(self, statements: Sequence[Statement], shown: Entries) -> list[Statement]:
        """Returns the large values of DIDs whose identity is stated again, which would end them
        (`large_fields`)."""
        stated = {s.key for s in statements}
        again = (
            Assert(Attribute(s.key, field), value)
            for s in statements
            if isinstance(s, Assert) and isinstance(s.key, Did)
            for field, value in stated_values(shown.get(s.key)).items()
        )
        return [s for s in again if s.key not in stated and not withholding.is_small(s)]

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
            fact
            for fact in facts
            if not isinstance(fact, (Scope, Rse)) and not charter.is_home(self.me, did_of(fact).scope)
        ]
        fields_of = {
            fact: stated_values(rows.get(fact)).keys() | stated_values(shown.get(fact)).keys()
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
                value = stated_values(row).get(key.field)
                found += [Assert(key, value)] if value is not None else []
            elif row is not None:
                found += [s for s in differences(key, row, None, self.me.name) if s.key == key]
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

    def context(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns what must be stated together with `statements`: the scopes and RSEs that they
        need first, a close after an attachment to something closed, and a close when something open
        becomes PUBLIC (R6.5)."""
        asserted = [s.key for s in statements if isinstance(s, Assert)]
        scopes = {Scope(key.scope) for key in asserted if isinstance(key, Did)}
        rses = {key.rse for key in asserted if isinstance(key, Replica)}
        parents = self.rows.read_states({key.parent for key in asserted if isinstance(key, Attachment)})
        needed: set[Fact] = {*scopes, *rses}
        known = self.catalogue.entries(needed)
        fresh = [fact for fact in needed if fact not in known]
        definitions = self.rows.read([fact for fact in fresh if isinstance(fact, Rse)])
        found: list[Statement] = [Assert(fact, True) for fact in fresh]
        for fact, entry in definitions.items():
            if isinstance(fact, Rse) and isinstance(entry, RseEntry):
                found += definition(fact, entry)
        opened = [did_of(key.fact) for key in asserted if isinstance(key, Attribute) and key.field == fields.OPENDATA]
        closed = {did for did, row in parents.items() if row.closed}
        found += [
            Assert(close_key(did), value)
            for did, value in {**self._open_ones(opened), **dict.fromkeys(closed, True)}.items()
        ]
        found = [s for s in found if withholding.refusal(s) is None]
        return self.catalogue.allowed_statements(self.me, found)

    def _open_ones(self, dids: Collection[Did]) -> dict[Did, bool]:
        """Returns what is stated about open and closed for those of `dids` that become open data
        while their rows are open. The home states a reopening as what it is. It accepts the same as
        a close, and a later one would accept the late attachments too."""
        rows = {did for did, row in self.rows.read_states(dids).items() if row.closed is False}
        rows -= {
            did for did, entry in self.catalogue.entries(rows).items() if stated_values(entry).get(fields.OPENDATA)
        }
        reopened = self.rows.reopened(rows)
        return {did: not (did in reopened and self.charter.is_home(self.me, did.scope)) for did in rows}

    # ---- what was stated already

    def new_statements(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns the statements that this instance may make and has not made yet. It does not
        repeat one even if the catalogue shows another value."""
        allowed = self.catalogue.allowed_statements(self.me, statements)
        slots = self.catalogue.values([s.key for s in allowed])
        waiting = self._waiting_for_home([s.key for s in allowed])
        facts = {keys.fact_of(s.key) for s in allowed}
        unwritten = parked.among(self.session, facts)
        never_written = parked.among(self.session, facts, had_row=(False,))
        # What left the namespace and stays in this Rucio is not shared any more (R5.7).
        left = unwritten - self.catalogue.entries(facts).keys()
        reader = SlotReader(self.catalogue.rulings)
        retracted = {s.key for s in allowed if isinstance(s, Retract)}
        cleared = {key for key in retracted if isinstance(key, Attribute) and key.fact not in retracted}
        removable = self._removable(retracted, slots)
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
                is_known = statement.key not in removable
            if not is_known:
                found.append(statement)
        return found

    def _removable(self, missing: Collection[Key], slots: Mapping[Key, Sequence[Slot]]) -> set[Key]:
        """Returns those of the `missing` keys that this instance retracts (R3.4). A grantee cancels
        the statements of others only with the verb `remove`, and only for its users."""
        reader = SlotReader(self.catalogue.rulings)
        found, for_users_only = set[Key](), set[Key]()
        for key in missing:
            standing = reader.standing(key, slots.get(key, ()))
            if not standing:
                continue
            if self.charter.deciding_organisation(key) in (None, self.me.organisation):
                found.add(key)
                continue
            authors = {reader.name(slot.dot.author) for slot in standing}
            if authors != {self.me.name} and self._may_remove(key):
                for_users_only.add(key)
            elif self.me.name in authors:
                found.add(key)
        by_users = granted_removals.made_by_users(self.tx, for_users_only)
        # A DID that stays in the namespace keeps the fields that this instance has given it.
        staying = for_users_only - by_users
        return by_users | {key for key in found if keys.fact_of(key) not in staying}

    def _may_remove(self, key: Key) -> bool:
        scope, name = keys.scope_of(key), verbs.name_for_prefix(key)
        return scope is not None and self.catalogue.rulings.may(self.me, scope, name, verbs.REMOVE).effective

    def _waiting_for_home(self, wanted: Collection[Key]) -> dict[Key, Slot]:
        """Returns this instance's last statements about `wanted`, where they wait for the home."""
        if query_cache.is_known_empty(self.tx.connection, schema.decider):
            return {}  # nobody has stated anything that another organisation decides about
        waits, name = self.catalogue.waiting_statements(self.me, wanted), self.charter.name_of
        stated = {
            key: [s.order for s in slots if name(s.dot.author) == self.me.name]
            for key, slots in self.catalogue.values(waits).items()
        }
        return {key: slot for key, slot in waits.items() if all(order < slot.order for order in stated.get(key, ()))}
