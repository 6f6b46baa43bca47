"""Decides what this instance states about shared facts, and what it withholds (R7.1, R7.8).

A statement is signed into the log, and can never be erased. So only differences between rows and
catalogue become statements: those that this instance may make, that peers accept, and that it has
not made yet.

Throughout, `rows` has the entries that Rucio's rows amount to, and `shown` has the entries of the
catalogue. A fact that is missing in `rows` has no row, and one that is missing in `shown` is not
in the namespace.

In a scope of another organisation, this instance may state only what a *grant* of that organisation
permits. A *slot* is the last statement of one author about one key.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Optional

from sqlalchemy import select

from nsync.core.catalogue import identity
from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter import verbs
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, Replica, Rse, Scope, did_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.crdt import Slot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import metadata, replica_marks
from nsync.rucio_access.tables.private_values import OF_DRAFTS, UnknownStateEntry
from nsync.rucio_bridge.capture.outbox import can_leave
from nsync.rucio_bridge.outgoing import accepting, doubts, granted_removals, predecessors, withholding
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant
from nsync.rucio_bridge.outgoing.differences import definition, differences, stated_values
from nsync.rucio_bridge.outgoing.sharing import Sharing, Unshared, is_public, links_among, named_dids
from nsync.rucio_bridge.status import changed_fields, parked, waiting_states
from nsync.store import schema, withheld
from nsync.store.redaction.stated_values import StatedValues
from nsync.store.sql import query_cache
from nsync.store.sql.long_keys import key_in
from nsync.store.withheld import NO_FIELD, Withheld

Entries = Mapping[Fact, Entry]


def disputed_dids(tx: RucioTransaction) -> set[Did]:
    """Returns the DIDs for which two identities are stated (R3.6)."""
    if query_cache.is_known_empty(tx.connection, schema.conflict):
        return set()
    conflict = schema.conflict.c
    rows = tx.session.execute(select(conflict.key, conflict.whole).where(conflict.rule == identity.RULE))
    return {key for key in map(key_in, rows) if isinstance(key, Did)}


class Decision(NamedTuple):
    """What is done about some facts."""

    statements: list[Statement]
    withheld: list[Withheld]
    """What others will not get, with the reasons, for `nsync did withheld`."""


class StatementMaker:
    """Turns differences between rows and catalogue into statements, within one transaction."""

    def __init__(self, tx: RucioTransaction, shared_scopes: Collection[str]) -> None:
        self.tx, self.session, self.catalogue, self.rows = tx, tx.session, tx.catalogue, tx.rows
        self.charter, self.me = tx.charter, tx.me
        self._shared_scopes = shared_scopes
        self._before_grant = BeforeGrant(tx)

    def about(self, facts: Sequence[Fact], rows: Entries, shown: Entries, unshared: Unshared) -> Decision:
        """Decides what must be stated about `facts`, and what of them is withheld. A DID must be
        among `facts` together with its links, and `rows` must lack what is `unshared`."""
        # A PUBLIC state that the node has postponed (R7.21) is missing in the row. It must not look
        # as if a user had removed it.
        written_rows = {**rows, **waiting_states.as_if_written(self.tx.connection, rows, shown)}
        # Private values go before the comparison, so that no later step can state one.
        public_rows = {**written_rows, **self._without_private_keys(written_rows, shown)}
        # A parked row still has old values. To state them would undo the change that waits.
        public_rows.update(changed_fields.without_outdated(self.tx, public_rows, shown))
        # Doubtful values go only now, since an outdated value is not a new one.
        doubts.note_keys(self.tx, rows, shown)
        held = doubts.held(self.tx, public_rows, shown)
        public_rows.update(held.rows)
        # Peers would show these with their first type, and so without content.
        retyped = self._retyped(rows, shown)
        if retyped:
            public_rows = {fact: row for fact, row in public_rows.items() if retyped.isdisjoint(named_dids([fact]))}

        changes = self._changes_in(facts, public_rows, shown, unshared.retracted)
        changes.update(
            (did, Assert(did, entry.identity)) for did in unshared.claimed if (entry := _did_entry(rows, did))
        )
        permitted = self.catalogue.allowed_statements(self.me, changes.values())
        forbidden = changes.keys() - {statement.key for statement in permitted}
        outdated_replicas = self._replicas_changed_without_grant(forbidden, public_rows, shown)
        candidates = self._without_false_copies(permitted, public_rows, shown)

        # A refused identity keeps a new DID out of the namespace, with the links to it.
        refused = self._refused_by_peers(candidates, shown)
        unshared_dids = self._unshared_dids(candidates, public_rows, shown, refused)

        acceptable = [
            statement
            for statement in candidates
            if statement.key not in refused and keys.anchor_of(statement.key) not in unshared_dids
        ]
        statements, doubtful_removals = self.new_statements(acceptable, unshared.retracted.union(unshared.leaving))
        withheld_values = [
            *doubtful_removals,
            *(row for row in held.withheld if row.fact not in unshared_dids and row.fact not in retyped),
            *self._before_grant.withheld(facts, rows),
            *_withheld_listing(candidates, public_rows, refused, unshared_dids),
            *self._changed_content(public_rows, shown),
            *outdated_replicas,
            *(withholding.withheld_for(did, withheld.NAME, withholding.RETYPED_REASON) for did in retyped),
        ]
        # Last, since only an identity that is really stated again ends the large values of its DID.
        return Decision([*statements, *self._large_values_again(statements, shown)], withheld_values)

    def _changes_in(
        self, facts: Sequence[Fact], rows: Entries, shown: Entries, retracted: Collection[Key]
    ) -> dict[Key, Statement]:
        """Returns all that the rows say and the logs may not, with one statement for each key."""
        changes = [*self._taken_back(facts, rows, shown), *self._restored_identities(rows, shown)]
        stated = accepting.with_own_reopenings(self.tx, shown)
        for fact in facts:
            changes += differences(fact, rows.get(fact), stated.get(fact), self.me.name)
        changes = [change for change in changes if not accepting.is_reopening_of_grantee(self.tx, change, shown)]
        changes += map(Retract, sorted(retracted, key=keys.key_bytes))
        return {change.key: change for change in changes if can_leave(self.charter, keys.fact_of(change.key))}

    # ---- what does not leave

    def without_private(self, rows: Entries, shown: Entries) -> dict[Fact, Entry]:
        """Returns the DIDs with private or doubtful values, each with the row that may leave."""
        public_rows = self._without_private_keys(rows, shown)
        return public_rows | doubts.held(self.tx, {**rows, **public_rows}, shown).rows

    def _without_private_keys(self, rows: Entries, shown: Entries) -> dict[Fact, Entry]:
        """Returns the DIDs with private values, each with the row that may leave this Rucio.

        A private value that this instance or a predecessor has shared is missing in that row, and
        so it is taken back. A value that another instance states for the same field is put into the
        row, so that there is no difference to state.
        """
        replacements: dict[Fact, dict[str, Any]] = {}
        for did, row in rows.items():
            if isinstance(row, DidEntry) and (public_values := self._public_values(did, row, _did_entry(shown, did))):
                replacements[did] = public_values
        self._preserve_values_of_others(replacements, rows, shown)
        for did, values in replacements.items():
            if isinstance(rows[did], UnknownStateEntry):  # if its DOI were taken back, another DID could get it
                values.update((field, getattr(shown.get(did), field, None)) for field in values.keys() & OF_DRAFTS)
        return {
            did: row.with_values(values)
            for did, values in replacements.items()
            if isinstance(row := rows[did], DidEntry)
        }

    def _public_values(self, did: Fact, row: DidEntry, entry: Optional[DidEntry]) -> dict[str, Any]:
        """Returns what may leave of the fields that have something private. In an own DID that may
        also be only in the entry, since the row gets no private value of others (R7.5)."""
        public = self.tx.private.public_values(row)
        if entry is None:
            return public
        private = self.tx.private_in(did_of(did).scope)
        for field in private.values_in(entry):
            public.setdefault(field, row.opendata_meta if field == fields.OPENDATA_META else None)
        if entry.opendata_meta is None and public.get(fields.OPENDATA_META) == "{}":
            public[fields.OPENDATA_META] = None  # the document was removed, and its private keys have stayed
        return public

    def _preserve_values_of_others(
        self, replacements: Mapping[Fact, dict[str, Any]], rows: Entries, shown: Entries
    ) -> None:
        """Puts the catalogue's value into `replacements` for each private field that only other
        instances have stated."""
        shown_values = {did: stated_values(shown.get(did)) for did in replacements}
        shown_keys: list[Attribute] = []
        for did, values in replacements.items():
            shown_keys += [Attribute(did, field) for field in values if field in shown_values[did]]
        reader = SlotReader(self.catalogue.rulings)
        slots = self.catalogue.values(shown_keys)
        for key in shown_keys:
            values, shown_value = replacements[key.fact], shown_values[key.fact][key.field]
            # An own statement without a private value leaves nothing to take back.
            own = filter(None, (reader.own_statement(name, slots.get(key, ())) for name in self._own_names))
            own_values = [slot.value for slot in own if not slot.retract]
            if values[key.field] is None:
                is_of_others = not own_values
            else:  # of a document, only some keys are private
                is_of_others = not any(map(self.tx.private.in_document, own_values)) and self._is_document_of_others(
                    did_of(key.fact), values[key.field], shown_value
                )
            if is_of_others:
                values[key.field] = shown_value

    def _is_document_of_others(self, did: Did, public: str, shown_document: str) -> bool:
        """Tells whether the row's document differs from the shown one only in private keys, and
        these are not the home's own, which a grantee's edit has only repeated. If that is
        unknown, the shown document stays."""
        if not metadata.agree(fields.OPENDATA_META, public, self.tx.private.public_document(shown_document)):
            return False
        private = self.tx.private_in(did.scope).in_document(shown_document)
        if not private:
            return True
        stated = StatedValues(self.catalogue, Attribute(did, fields.OPENDATA_META))
        slots = (slot for key in private for slot in stated.statements_of(shown_document, key).certain)
        return not any(self.tx.charter.name_of(slot.dot.author) in self._own_names for slot in slots)

    @cached_property
    def _own_names(self) -> set[str]:
        return {self.me.name, *predecessors.names(self.tx)}

    def _retyped(self, rows: Entries, shown: Entries) -> set[Did]:
        """Returns the collections whose names this instance has shared with another type (R3.6).

        The shared dataset x is erased, and a container x is made. The first type of a name holds
        for ever, so peers would show x as an empty dataset. It is withheld instead.
        """
        types = {}
        for did, row in rows.items():
            if isinstance(did, Did) and isinstance(row, DidEntry) and row.identity.type != fields.FILE:
                entry = _did_entry(shown, did)
                if entry is None or entry.identity.type != row.identity.type:
                    types[did] = row.identity.type
        known = named_dids(self.catalogue.names.without_new(types))
        reader, retyped = SlotReader(self.catalogue.rulings), set()
        for did, about in self.catalogue.about(known).items() if known else ():
            first = identity.first_claim(reader, did, about.claims) if about.claims else None
            if first and first.value.type != types[did] and reader.name(first.dot.author) == self.me.name:
                retyped.add(did)
        return retyped

    def _without_false_copies(self, statements: Sequence[Statement], rows: Entries, shown: Entries) -> list[Statement]:
        """Leaves out the replicas that peers would wrongly count as copies of a shared file: those
        of another file with the same name, and those that came back from a log or a backup and
        whose bytes nobody has found yet (R7.16)."""
        of_other_files = self._replicas_of_other_files(statements, rows, shown)
        asserted = {keys.fact_of(statement.key) for statement in statements if isinstance(statement, Assert)}
        available = [fact for fact in asserted if _is_available(rows.get(fact))]
        unconfirmed = replica_marks.unconfirmed_among(self.rows, available)
        return [
            statement
            for statement in statements
            if statement.key not in of_other_files and keys.fact_of(statement.key) not in unconfirmed
        ]

    def _refused_by_peers(self, statements: Sequence[Statement], shown: Entries) -> dict[Key, Withheld]:
        """Returns the keys of the statements that no peer would accept or show, and why."""
        refused: dict[Key, Withheld] = {}
        for statement in statements:
            if (refusal := withholding.refusal(statement)) is not None:
                refused[statement.key] = refusal

        # The limit for all metadata of a DID comes second: a refused value takes no room.
        changed_metadata: dict[Fact, dict[str, Any]] = {}
        for statement in statements:
            key = statement.key
            if isinstance(key, Attribute) and key.fact_tag == fields.DID and key not in refused:
                value = statement.value if isinstance(statement, Assert) else None
                changed_metadata.setdefault(key.fact, {})[key.field] = value
        for did, values in changed_metadata.items():
            for field in withholding.beyond_the_limit(_did_entry(shown, did), values):
                key = Attribute(did, field)
                refused[key] = withholding.withheld_for(key, withheld.LIMIT, withholding.LIMIT_REASON)
        return refused

    def _replicas_of_other_files(self, statements: Sequence[Statement], rows: Entries, shown: Entries) -> set[Key]:
        """Returns the new replicas in foreign scopes whose file here only has the name of the
        shared one: it has another checksum, or is private and keeps the shared one parked.

        cms has uploaded a file as atlas:f, and atlas publishes other bytes under that name. If cms
        stated its replica, readers would get the wrong bytes, and atlas would count a second copy.
        """
        stated_keys = {statement.key for statement in statements}
        new_replicas = [
            key
            for key in stated_keys
            if isinstance(key, Replica) and key not in shown and not self.charter.is_home(self.me, key.did.scope)
        ]
        files = {replica.did for replica in new_replicas}
        other_files = parked.among(self.session, {did for did in files if did.scope not in self._shared_scopes})
        for did in files - stated_keys:  # if its identity is stated too, peers can tell the files apart
            row, entry = _did_entry(rows, did), _did_entry(shown, did)
            if row is not None and entry is not None and not entry.identity.agrees(row.identity):
                other_files.add(did)
        return {replica for replica in new_replicas if replica.did in other_files}

    def _replicas_changed_without_grant(
        self, forbidden: Collection[Key], rows: Entries, shown: Entries
    ) -> list[Withheld]:
        """Lists the own replicas that have changed since their grant ended. Others still see them
        as they were, and this instance may not correct that.

        `forbidden` has the keys of the changes that it may not state. If the catalogue shows such a
        replica, this instance was allowed to state it once, and so its grant has ended.
        """
        outdated = []
        for replica in sorted({keys.fact_of(key) for key in forbidden}.intersection(shown)):
            if not isinstance(replica, Replica) or replica.rse.instance != self.me.name:
                continue
            row, entry = rows.get(replica), shown[replica]
            assert isinstance(entry, ReplicaEntry)
            if not isinstance(row, ReplicaEntry):
                change = "gone"
            elif row.state == entry.state:
                change = "moved"  # a replica has only a state and a path, so the path differs
            else:
                change = row.state
            why = self.catalogue.rulings.may(self.me, replica.did.scope, replica.did.name, "replica").reason
            reason = f"it is {change} here, and others still see it as {entry.state}, since {why}"
            outdated.append(Withheld(replica, NO_FIELD, withheld.REVOKED, reason))
        return outdated

    def _unshared_dids(
        self, permitted: Sequence[Statement], rows: Entries, shown: Entries, refused: Mapping[Key, Withheld]
    ) -> dict[Fact, Withheld]:
        """Returns the new DIDs that cannot enter the namespace, with the reasons: peers would
        refuse their identity, or this instance may not create them."""
        permitted_keys = {statement.key for statement in permitted}
        unshared: dict[Fact, Withheld] = {}
        for did in rows:
            if isinstance(did, Did) and did not in shown and (did in refused or did not in permitted_keys):
                unshared[did] = refused.get(did) or withholding.as_forbidden(self.tx, did, "create")
        return unshared

    def _changed_content(self, rows: Entries, shown: Entries) -> Iterable[Withheld]:
        """Lists the changed types, sizes and checksums of DIDs in own scopes. Others keep what was
        shared first (R3.6)."""
        for did, row in rows.items():
            entry = shown.get(did)
            if not (isinstance(did, Did) and isinstance(row, DidEntry) and isinstance(entry, DidEntry)):
                continue
            if row.identity != entry.identity and self.charter.is_home(self.me, did.scope):
                yield from withholding.changed_content(did, row, entry)

    # ---- what is stated although the catalogue shows it

    def _restored_identities(self, rows: Entries, shown: Entries) -> list[Statement]:
        """Returns the identities that rows have again, after this instance had stated others.
        Stating them ends the conflict, and shows this instance's replicas again (R3.6).

        A user changes the adler32 of a shared file from A to B, which is stated and loses, and then
        back to A. Row and entry are equal again, so no comparison states anything, but the last
        statement of this instance is still B.
        """
        agreeing = {}
        for did, row in rows.items():
            if did not in self._disputed or not isinstance(row, DidEntry):
                continue
            entry = _did_entry(shown, did)
            if entry is not None and entry.identity.agrees(row.identity):
                agreeing[did] = row.identity
        own_last = self.catalogue.statements.last_statements(self.me, agreeing)
        return [Assert(did, agreeing[did]) for did in agreeing if did in own_last and not own_last[did].retract]

    @cached_property
    def _disputed(self) -> set[Did]:
        return disputed_dids(self.tx)

    def claim(self, did: Did, row: fields.Identity) -> list[Statement]:
        """Returns what states a shown DID as this instance's too; nothing if it may not."""
        claim = self.catalogue.allowed_statements(self.me, [Assert(did, row)])
        return [*claim, *self._large_values_again(claim, self.catalogue.entries([did]))]

    def _large_values_again(self, statements: Sequence[Statement], shown: Entries) -> list[Statement]:
        """Returns the large values of the DIDs whose identity is among `statements`. A new
        statement of the identity ends them unless they are repeated (`large_fields`)."""
        stated_keys = {statement.key for statement in statements}
        repeated: list[Statement] = []
        for statement in statements:
            if not (isinstance(statement, Assert) and isinstance(statement.key, Did)):
                continue
            for field, value in stated_values(shown.get(statement.key)).items():
                again = Assert(Attribute(statement.key, field), value)
                if again.key not in stated_keys and not withholding.is_small(again):
                    repeated.append(again)
        return repeated

    def _taken_back(self, facts: Collection[Fact], rows: Entries, shown: Entries) -> list[Statement]:
        """Returns what the rows say about keys for which a statement of this instance waits for the
        home (R5.6).

        The catalogue does not show that statement yet. So if a user has undone the change, the row
        agrees with the catalogue, and still something must be stated.
        """
        statements: list[Statement] = []
        for key in self._waiting_for_home(self._keys_in_foreign_scopes(facts, rows, shown)):
            row = rows.get(keys.fact_of(key))
            if isinstance(key, Attribute):
                if (value := stated_values(row).get(key.field)) is not None:
                    statements.append(Assert(key, value))
            elif row is not None:
                as_new = differences(key, row, None, self.me.name)
                statements += [statement for statement in as_new if statement.key == key]
        return statements

    def _keys_in_foreign_scopes(self, facts: Collection[Fact], rows: Entries, shown: Entries) -> list[Key]:
        """Returns those of `facts` that lie in scopes of other organisations, followed by the
        fields of the DIDs among them."""
        foreign_facts: list[Key] = []
        attributes: list[Key] = []
        for fact in facts:
            if isinstance(fact, (Scope, Rse)) or self.charter.is_home(self.me, did_of(fact).scope):
                continue
            foreign_facts.append(fact)
            if isinstance(fact, Did):
                with_values = stated_values(rows.get(fact)).keys() | stated_values(shown.get(fact)).keys()
                attributes += [Attribute(fact, field) for field in (*with_values, keys.CLOSED, keys.OPENDATA)]
        return foreign_facts + attributes

    # ---- what other statements need

    def context(self, statements: Sequence[Statement]) -> list[Statement]:
        """Returns what must be stated together with `statements`: the scopes and RSEs that they
        need first, and the closes that accept their links."""
        asserted = [statement.key for statement in statements if isinstance(statement, Assert)]
        needed = self._new_scopes_and_rses(asserted) + accepting.closes(self.tx, asserted)
        acceptable = [statement for statement in needed if withholding.refusal(statement) is None]
        return self.catalogue.allowed_statements(self.me, acceptable)

    def _new_scopes_and_rses(self, asserted: Sequence[Key]) -> list[Statement]:
        """Returns statements for the scopes of the DIDs and the RSEs of the replicas in `asserted`,
        unless the catalogue shows them. An RSE comes with its definition."""
        needed: set[Fact] = {Scope(key.scope) for key in asserted if isinstance(key, Did)}
        needed.update(key.rse for key in asserted if isinstance(key, Replica))
        shown = self.catalogue.entries(needed)
        new_facts = [fact for fact in needed if fact not in shown]
        statements: list[Statement] = [Assert(fact, True) for fact in new_facts]
        for rse, row in self.rows.read([fact for fact in new_facts if isinstance(fact, Rse)]).items():
            if isinstance(rse, Rse) and isinstance(row, RseEntry):
                statements += definition(rse, row)
        return statements

    # ---- what was stated already

    def new_statements(self, statements: Sequence[Statement], leaving: Collection[Key] = ()) -> Decision:
        """Returns the statements that this instance may make and has not made yet, in their order,
        and its own parts of foreign open data that stay although their rows have gone.

        It does not repeat one even if the catalogue shows another value. Otherwise each drain would
        state again what has lost against another instance's statement. The facts in `leaving` are
        retracted even if they are parked.

        cms has stated a DOI that another DID has won, so its row differs from the entry for good.
        The next drain finds that difference again, and here it is dropped.
        """
        allowed = self._before_grant.left_out_of(self.catalogue.allowed_statements(self.me, statements))
        allowed_keys = [statement.key for statement in allowed]
        slots = self.catalogue.values(allowed_keys)
        waiting = self._waiting_for_home(allowed_keys)

        facts = set(map(keys.fact_of, allowed_keys)).difference(leaving)
        parked_facts = parked.among(self.session, facts)
        never_written = parked.among(self.session, facts, had_row=(False,))
        # What left the namespace and stays in this Rucio is not shared any more (R5.7).
        leftover = parked_facts - self.catalogue.entries(facts).keys()
        with_known_fields = changed_fields.fields_of(self.tx.connection, facts & parked_facts).keys() - never_written

        retracted = {statement.key for statement in allowed if isinstance(statement, Retract)}
        removable, staying = self._removable(retracted, slots)
        reader = SlotReader(self.catalogue.rulings)

        def is_new(statement: Statement) -> bool:
            key, fact = statement.key, keys.fact_of(statement.key)
            if fact in leftover:
                return False
            if fact in parked_facts and fact not in with_known_fields and _clears_a_field(key, retracted):
                return False  # a field that is missing here may never have been written
            if isinstance(statement, Assert):
                own = waiting.get(key) or reader.own_statement(self.me.name, slots.get(key, ()))
                return not says_the_same(own, statement)
            if fact in never_written:
                return False  # nobody has removed a row that never was here
            if says_the_same(waiting.get(key), statement):
                return False  # this Retract waits for the home already
            return key in removable

        new = self._without_namesakes(list(filter(is_new, allowed)))
        removed = retracted.intersection(statement.key for statement in new if keys.fact_of(statement.key) in facts)
        once_own = [
            link
            for link in links_among((staying & facts) - never_written)
            if any(reader.name(slot.dot.author) == self.me.name for slot in slots[link])
        ]
        doubtful = granted_removals.doubtful(self.tx, removed)
        return Decision(
            [statement for statement in new if doubtful.isdisjoint((statement.key, keys.fact_of(statement.key)))],
            [*map(granted_removals.as_still_public, doubtful - staying), *map(granted_removals.as_of_others, once_own)],
        )

    def _without_namesakes(self, statements: list[Statement]) -> list[Statement]:
        """Leaves out the values and content of DIDs that only have the name of a foreign record.
        A daemon here has erased that, and the user who takes its name does not mean to publish."""
        subjects = {}
        for statement in statements:
            fact = keys.fact_of(statement.key)
            if isinstance(statement, Assert) and not isinstance(fact, (Scope, Rse, Replica)):
                subjects[statement.key] = did_of(fact)
        foreign = {did for did in subjects.values() if not self.charter.is_home(self.me, did.scope)}
        namesakes = Sharing(self.tx).lacking_their_state(foreign) if foreign else ()
        return [statement for statement in statements if subjects.get(statement.key) not in namesakes]

    def _removable(self, missing: Collection[Key], slots: Mapping[Key, Sequence[Slot]]) -> tuple[set[Key], set[Key]]:
        """Returns those of the `missing` keys that this instance retracts, and those that stay by
        the statements of others (R3.4). A grantee cancels these only with the verb `remove`, and
        only for what its users did.

        A link of atlas has no row at cms any more, and cms may `remove`. If a user of cms has
        detached it, it is retracted for all. If the reaper of cms has deleted it with a local copy,
        atlas keeps it.
        """
        reader = SlotReader(self.catalogue.rulings)
        removable, only_if_by_users, of_others = set[Key](), set[Key](), set[Key]()
        for key in missing:
            standing = reader.standing(key, slots.get(key, ()))
            if not standing:
                continue  # there is nothing to cancel
            if self.charter.deciding_organisation(key) in (None, self.me.organisation):
                removable.add(key)
                continue
            authors = {reader.name(slot.dot.author) for slot in standing}
            if authors != {self.me.name}:
                of_others.add(key)
            if key in of_others and self._may_remove(key):
                only_if_by_users.add(key)
            elif self.me.name in authors:
                removable.add(key)
        by_users = granted_removals.made_by_users(self.tx, only_if_by_users)
        # A DID that stays in the namespace keeps the fields that this instance has given it.
        staying = of_others - by_users
        fields_of_staying = {key for key in removable if isinstance(key, Attribute) and key.fact in staying}
        return by_users | (removable - fields_of_staying), staying

    def _may_remove(self, key: Key) -> bool:
        scope, name = keys.scope_of(key), verbs.name_for_prefix(key)
        return scope is not None and self.catalogue.rulings.may(self.me, scope, name, verbs.REMOVE).effective

    def _waiting_for_home(self, among: Collection[Key]) -> dict[Key, Slot]:
        """Returns this instance's last statement about each of these keys, if it waits for the
        home."""
        if query_cache.is_known_empty(self.tx.connection, schema.decider):
            return {}  # nobody has stated anything that another organisation decides about
        waiting = self.catalogue.waiting_statements(self.me, among)
        slots = self.catalogue.values(waiting)
        last_statements = {}
        for key, slot in waiting.items():
            own_slots = [own for own in slots.get(key, ()) if self.charter.name_of(own.dot.author) == self.me.name]
            if all(own.order < slot.order for own in own_slots):
                last_statements[key] = slot
        return last_statements


def says_the_same(slot: Optional[Slot], statement: Statement) -> bool:
    """Tells whether `slot`, which is about the key of `statement`, says the same as it."""
    if slot is None:
        return False
    if isinstance(statement, Retract):
        return slot.retract
    return not slot.retract and bool(slot.value == statement.value)


def _clears_a_field(key: Key, retracted: Collection[Key]) -> bool:
    """Tells whether `key` is a field that is retracted while its fact stays."""
    return isinstance(key, Attribute) and key in retracted and key.fact not in retracted


def _withheld_listing(
    statements: Sequence[Statement], rows: Entries, refused: Mapping[Key, Withheld], unshared_dids: dict[Fact, Withheld]
) -> list[Withheld]:
    """Returns the rows that tell the operator about refused keys, unshared DIDs and withheld links.
    A DID that is not shared is listed without its fields.

    A file whose name peers would refuse is attached to the record r. It is listed once, under the
    link from r: if the curator detaches it, a trigger reports that link, and the row ends. No
    trigger would report the file itself, and a row under its name would stay for ever.
    """
    of_fields: list[Withheld] = []
    of_other_facts: dict[Fact, Withheld] = {}
    for key, refusal in refused.items():
        if isinstance(key, Attribute):
            if refusal.fact not in unshared_dids:
                of_fields.append(refusal)
        elif not isinstance(key, Did):
            of_other_facts[key] = refusal
    for link in links_among(statement.key for statement in statements):
        if link in rows and link.child in unshared_dids:
            of_other_facts[link] = unshared_dids[link.child]._replace(fact=link)

    # No trigger reports a DID that is not shared, so it is listed by its links where it can be.
    listed_by_a_link = {refusal.did for refusal in of_other_facts.values()}
    of_dids = [
        refusal
        for did, refusal in unshared_dids.items()
        if is_public(rows[did]) or (did in refused and did not in listed_by_a_link)
    ]
    return [*of_fields, *of_dids, *of_other_facts.values()]


def _did_entry(entries: Entries, did: Fact) -> Optional[DidEntry]:
    entry = entries.get(did)
    return entry if isinstance(entry, DidEntry) else None


def _is_available(row: Optional[Entry]) -> bool:
    return isinstance(row, ReplicaEntry) and row.state == fields.AVAILABLE
