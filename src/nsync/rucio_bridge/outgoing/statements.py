"""Decides what this instance states about shared facts, and what it withholds (R7.1, R7.8).

A drain (`drain`) reads the changed rows, and `sharing` tells it which of them are shared. This
module compares these rows with the catalogue. A statement is signed into the log, and can never be
erased. So a difference becomes a statement only if this instance may make it, if peers accept it,
and if this instance has not made it yet.

Throughout, `rows` has the entries that Rucio's rows amount to, and `shown` has the entries of the
catalogue. A fact that is missing in `rows` has no row, and one that is missing in `shown` is not
in the namespace.

A grantee's statement is *waiting* until the home has acknowledged it (R5.6). A value is *private*
if the operator or Rucio hides it from others (`private_values`).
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
from nsync.store.catalogue.conflict_rows import CODES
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
    rows = tx.session.execute(select(conflict.key, conflict.whole).where(conflict.rule == CODES[identity.RULE]))
    return {key for key in map(key_in, rows) if isinstance(key, Did)}


class Decision(NamedTuple):
    """The statements to sign about a set of facts, and what is withheld of these facts."""

    statements: list[Statement]
    withheld: list[Withheld]
    """The facts and values that others will not get, each with its reason."""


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
        public_rows, doubtful_values = self._rows_that_may_leave(rows, shown)
        # Peers would show these with their first type, and so without content.
        retyped = self._retyped(rows, shown)
        if retyped:
            public_rows = {fact: row for fact, row in public_rows.items() if retyped.isdisjoint(named_dids([fact]))}

        changes = self._changes_in(facts, public_rows, shown, unshared.retracted)
        for did in unshared.claimed:  # shown already, but from now on by this instance's statement too
            if row := _did_entry(rows, did):
                changes[did] = Assert(did, row.identity)

        # 1. This instance must be permitted to make the statement, and it must be true.
        permitted = self.catalogue.allowed_statements(self.me, changes.values())
        forbidden = changes.keys() - {statement.key for statement in permitted}
        outdated_replicas = self._replicas_changed_without_grant(forbidden, public_rows, shown)
        candidates = self._without_false_copies(permitted, public_rows, shown)

        # 2. Peers must accept it. A refused identity holds a new DID back, with the links to it.
        refused = self._refused_by_peers(candidates, shown)
        unshared_dids = self._unshared_dids(candidates, public_rows, shown, refused)
        acceptable = [
            statement
            for statement in candidates
            if statement.key not in refused and keys.anchor_of(statement.key) not in unshared_dids
        ]

        # 3. It must be new.
        statements, withheld_removals = self.new_statements(acceptable, unshared.retracted.union(unshared.leaving))

        withheld_values = [
            *withheld_removals,
            *(row for row in doubtful_values if row.fact not in unshared_dids and row.fact not in retyped),
            *self._before_grant.withheld(facts, rows),
            *_withheld_listing(candidates, public_rows, refused, unshared_dids),
            *self._changed_content(public_rows, shown),
            *outdated_replicas,
            *(withholding.withheld_for(did, withheld.NAME, withholding.RETYPED_REASON) for did in retyped),
        ]
        # Last, since only an identity that is really stated again ends the large values of its DID.
        return Decision([*statements, *self._large_values_again(statements, shown)], withheld_values)

    def _rows_that_may_leave(self, rows: Entries, shown: Entries) -> tuple[Entries, Collection[Withheld]]:
        """Returns `rows` as they are compared, without private, outdated and doubtful values. Also
        returns the doubtful values, as withheld."""
        # A PUBLIC state that the node has postponed (R7.21) is missing in the row. It must not look
        # as if a user had removed it.
        written_rows = {**rows, **waiting_states.as_if_written(self.tx.connection, rows, shown)}
        # Private values go before the comparison, so that no later step can state one.
        public_rows = {**written_rows, **self._without_private_keys(written_rows, shown)}
        # A parked row still has old values. To state them would undo the change that waits.
        public_rows.update(changed_fields.without_outdated(self.tx, public_rows, shown))
        # Doubtful values go only now, since an outdated value is not a new one.
        doubts.note_keys(self.tx, rows, shown)
        doubtful = doubts.held(self.tx, public_rows, shown)
        public_rows.update(doubtful.rows)
        return public_rows, doubtful.withheld

    def _changes_in(
        self, facts: Sequence[Fact], rows: Entries, shown: Entries, retracted: Collection[Key]
    ) -> dict[Key, Statement]:
        """Returns the statements that would make the logs say what the rows say, one for each key.
        Later steps drop the forbidden ones, and those that were made already."""
        changes = [*self._taken_back(facts, rows, shown), *self._restored_identities(rows, shown)]
        stated = accepting.with_own_reopenings(self.tx, shown)
        for fact in facts:
            changes += differences(fact, rows.get(fact), stated.get(fact), self.me.name)
        changes = [change for change in changes if not accepting.is_reopening_of_grantee(self.tx, change, shown)]
        changes += map(Retract, sorted(retracted, key=keys.key_bytes))
        return {change.key: change for change in changes if can_leave(self.charter, keys.fact_of(change.key))}

    # ---- what does not leave

    def without_private(self, rows: Entries, shown: Entries) -> dict[Fact, Entry]:
        """Returns the DIDs that have private or doubtful values, each with its row without them."""
        public_rows = self._without_private_keys(rows, shown)
        return public_rows | doubts.held(self.tx, {**rows, **public_rows}, shown).rows

    def _without_private_keys(self, rows: Entries, shown: Entries) -> dict[Fact, Entry]:
        """Returns the DIDs that have private values, each with the row that may leave this Rucio.

        atlas has shared the metadata key `owner`, and its operator now makes that key private. The
        returned row lacks the value, so the comparison retracts it. If only cms had stated a value
        for that key, the row would get the value of cms, and there would be no difference to state.
        """
        replacements: dict[Fact, dict[str, Any]] = {}
        for did, row in rows.items():
            if isinstance(row, DidEntry) and (public_values := self._public_values(did, row, _did_entry(shown, did))):
                replacements[did] = public_values
        for key, value in self._values_of_others(replacements, shown).items():
            replacements[key.fact][key.field] = value

        public_rows: dict[Fact, Entry] = {}
        for did, values in replacements.items():
            row = rows[did]
            assert isinstance(row, DidEntry)
            if isinstance(row, UnknownStateEntry):  # if its DOI were taken back, another DID could get it
                for field in values.keys() & OF_DRAFTS:
                    values[field] = getattr(shown.get(did), field, None)
            public_rows[did] = row.with_values(values)
        return public_rows

    def _public_values(self, did: Fact, row: DidEntry, entry: Optional[DidEntry]) -> dict[str, Any]:
        """Returns the fields of a DID that contain something private, each with the value that may
        leave: None, or a document without its private fields.

        The fields of the `entry` count too. The row of an own DID does not get the private values
        that others state (R7.5), so such a value may be only in the entry.
        """
        public = self.tx.private.public_values(row)
        if entry is None:
            return public
        private = self.tx.private_in(did_of(did).scope)
        for field in private.values_in(entry):
            public.setdefault(field, row.opendata_meta if field == fields.OPENDATA_META else None)
        if entry.opendata_meta is None and public.get(fields.OPENDATA_META) == "{}":
            public[fields.OPENDATA_META] = None  # the document was removed, and its private fields have stayed
        return public

    def _values_of_others(self, replacements: Mapping[Fact, Mapping[str, Any]], shown: Entries) -> dict[Attribute, Any]:
        """Returns the shown value of each field in `replacements` whose private part only other
        instances have stated. This instance has nothing to take back there."""
        shown_values = {did: stated_values(shown.get(did)) for did in replacements}
        shown_keys: list[Attribute] = []
        for did, values in replacements.items():
            shown_keys += [Attribute(did, field) for field in values if field in shown_values[did]]
        reader = SlotReader(self.catalogue.rulings)
        slots = self.catalogue.values(shown_keys)

        of_others = {}
        for key in shown_keys:
            public_value, shown_value = replacements[key.fact][key.field], shown_values[key.fact][key.field]
            own_slots = [reader.own_statement(name, slots.get(key, ())) for name in self._own_names]
            own_values = [slot.value for slot in own_slots if slot and not slot.retract]
            if public_value is None:  # the whole field is private
                is_of_others = not own_values
            elif any(map(self.tx.private.in_document, own_values)):  # an own document has private fields
                is_of_others = False
            else:
                is_of_others = self._is_document_of_others(did_of(key.fact), public_value, shown_value)
            if is_of_others:
                of_others[key] = shown_value
        return of_others

    def _is_document_of_others(self, did: Did, public: str, shown_document: str) -> bool:
        """Tells whether the shown document may stay: it differs from the `public` one of the row
        only in private fields, and this instance is not known to have brought these in.

        atlas has shared a document with a key that is private now. cms, a grantee, has edited the
        title since, and so has repeated that key. The key still comes from atlas, which takes it
        back: the result is False.
        """
        if not metadata.agree(fields.OPENDATA_META, public, self.tx.private.public_document(shown_document)):
            return False
        private = self.tx.private_in(did.scope).in_document(shown_document)
        if not private:
            return True
        stated = StatedValues(self.catalogue, Attribute(did, fields.OPENDATA_META))
        for private_key in private:
            slots = stated.statements_of(shown_document, private_key).certain
            if any(self.charter.name_of(slot.dot.author) in self._own_names for slot in slots):
                return False
        return True

    @cached_property
    def _own_names(self) -> set[str]:
        """Returns the names of this instance and of its predecessors."""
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
        if not known:
            return set()
        reader, retyped = SlotReader(self.catalogue.rulings), set()
        for did, about in self.catalogue.about(known).items():
            first = identity.first_claim(reader, did, about.claims) if about.claims else None
            if first and first.value.type != types[did] and reader.name(first.dot.author) == self.me.name:
                retyped.add(did)
        return retyped

    def _without_false_copies(self, statements: Sequence[Statement], rows: Entries, shown: Entries) -> list[Statement]:
        """Leaves out the replicas that peers would wrongly count as copies of a shared file.

        atlas restores its database from a backup, which has a replica that was deleted since. It is
        not stated until somebody has found its bytes (R7.16). Nor is a replica of another file with
        the same name.
        """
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
        """Returns the keys of the statements that no peer would accept or show, and why.

        A user of atlas sets a metadata value that is larger than the protocol allows. Only that
        value is withheld, and the DID is shared with its other fields.
        """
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
        shared one: it has another checksum, or it is private, so that the shared one is parked.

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

        cms has stated its replica of a file of atlas, and atlas revokes the grant. Then cms deletes
        the replica. It is listed as "gone here", since others still see it as available.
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
        """Lists as withheld the changed types, sizes and checksums of DIDs in own scopes.

        A user of atlas changes the checksum of a shared file. The first identity holds (R3.6), so
        cms still has the old checksum, and the operator of atlas must learn of that.
        """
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

        If only cms has stated B, atlas states nothing. Its statement would end the conflict,
        although the file of cms still differs, and both would repeat themselves at each audit.
        """
        agreeing = {}
        for did, row in rows.items():
            if did not in self._disputed or not isinstance(row, DidEntry):
                continue
            entry = _did_entry(shown, did)
            if entry is not None and entry.identity.agrees(row.identity):
                agreeing[did] = row.identity
        own_last = self.catalogue.statements.last_statements(self.me, agreeing)
        reader, claims = SlotReader(self.catalogue.rulings), self.catalogue.values(agreeing)

        restored: list[Statement] = []
        for did, content in agreeing.items():
            if did not in own_last or own_last[did].retract:
                continue
            own_claims = [slot for slot in claims.get(did, ()) if reader.name(slot.dot.author) == self.me.name]
            if any(not slot.retract and not content.agrees(slot.value) for slot in own_claims):
                restored.append(Assert(did, content))
        return restored

    @cached_property
    def _disputed(self) -> set[Did]:
        return disputed_dids(self.tx)

    def claim(self, did: Did, row: fields.Identity) -> list[Statement]:
        """Returns the statements by which this instance states a shown DID too, with the identity
        of its `row`. Returns none if it lacks the permission."""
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
        """Returns the values of the rows for the keys about which a statement of this instance is
        waiting (R5.6).

        A user of cms closes a dataset of atlas, and reopens it before atlas has acknowledged the
        close. The catalogue never showed the close, so it agrees with the row. But the close would
        still take effect, so the reopening is stated.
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
        """Returns the `facts` in foreign scopes, followed by the fields of the DIDs among them."""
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
        """Returns the statements that `statements` need: their scopes and RSEs, and the closes that
        accept their links.

        atlas shares its first file at the RSE DISK. Peers cannot write the replica without the RSE,
        so the same changeset states DISK, although its row has not changed.
        """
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
        """Returns the `statements` that this instance may make and has not made yet, in order.

        cms has stated a DOI that another DID has won, so its row differs from the entry for good.
        Each drain finds that difference again, and here it is dropped.

        Removals of foreign open data that must not take effect are returned as withheld. The facts
        in `leaving` are retracted even if they are parked.
        """
        allowed = self._before_grant.left_out_of(self.catalogue.allowed_statements(self.me, statements))
        allowed_keys = [statement.key for statement in allowed]
        slots = self.catalogue.values(allowed_keys)
        waiting = self._waiting_for_home(allowed_keys)

        # The row of a parked fact is not what the logs say, so its differences are no news.
        facts = set(map(keys.fact_of, allowed_keys)).difference(leaving)
        parked_facts = parked.among(self.session, facts)
        never_written = parked.among(self.session, facts, had_row=(False,))
        # What left the namespace and stays in this Rucio is not shared any more (R5.7).
        leftover = parked_facts - self.catalogue.entries(facts).keys()
        # Of these parked rows it is known which fields are outdated. The others are current.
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

        # A user has detached a link that this instance once made, but others state it too.
        staying_links = links_among(staying.intersection(facts).difference(never_written))
        once_own = [link for link in staying_links if self._has_own_slot(reader, slots[link])]

        # A daemon may have deleted these rows, so their retractions wait for the operator.
        removed = retracted.intersection(statement.key for statement in new if keys.fact_of(statement.key) in facts)
        doubtful = granted_removals.doubtful(self.tx, removed)
        certain = [statement for statement in new if doubtful.isdisjoint((statement.key, keys.fact_of(statement.key)))]

        listing = [granted_removals.as_still_public(fact) for fact in doubtful - staying]
        listing += [granted_removals.as_of_others(link) for link in once_own]
        return Decision(certain, listing)

    def _has_own_slot(self, reader: SlotReader, slots: Iterable[Slot]) -> bool:
        return any(reader.name(slot.dot.author) == self.me.name for slot in slots)

    def _without_namesakes(self, statements: list[Statement]) -> list[Statement]:
        """Leaves out the values and content of DIDs that only have the name of a foreign record.

        A daemon of cms has erased the local row of a record of atlas, and a user of cms makes a new
        dataset with that name. The user does not mean to edit the record, even if cms has a grant.
        """
        subjects = {}
        for statement in statements:
            fact = keys.fact_of(statement.key)
            if isinstance(statement, Assert) and not isinstance(fact, (Scope, Rse, Replica)):
                subjects[statement.key] = did_of(fact)
        foreign = {did for did in subjects.values() if not self.charter.is_home(self.me, did.scope)}
        namesakes = Sharing(self.tx).lacking_their_state(foreign) if foreign else ()
        return [statement for statement in statements if subjects.get(statement.key) not in namesakes]

    def _removable(self, missing: Collection[Key], slots: Mapping[Key, Sequence[Slot]]) -> tuple[set[Key], set[Key]]:
        """Judges the keys that are `missing` in the rows. Returns the keys that this instance
        retracts, and the keys that stay by the statements of others (R3.4). A grantee cancels the
        statements of others only with the verb `remove`, and only for what its users did.

        A link of atlas has no row at cms any more, and cms may `remove`. If a user of cms has
        detached it, it is retracted for all. If the reaper of cms has deleted it with a local copy,
        the link stays.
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
        # A DID that stays in the namespace retains the fields that this instance has given it.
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
