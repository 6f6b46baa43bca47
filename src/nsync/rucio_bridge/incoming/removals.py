"""Removes the rows of facts that have left the shared namespace, unless they are needed here
(R5.7). `attempt` calls this for the removals of a changeset.

Attachments are detached as Rucio detaches them. The rows of foreign replicas and DIDs are deleted.
These rows stay:

    own replicas
    DIDs and links that local users made in own scopes
    own records and drafts that a grantee has erased
    replicas that a local rule locks, or that a transfer reads
    DIDs to which any other table of Rucio refers (`references`); open data are suspended

atlas erases the file f, and a rule at cms holds a copy of it. The row of f stays at cms as a
leftover, with a reason that tells the operator what needs it. It is never published again by
itself. If atlas has withdrawn f, the reason says so, and the document and the shared metadata are
deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from typing import Any, Optional

from rucio.common.types import InternalAccount
from rucio.core.rse_counter import decrease
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, OpenDataDIDState, ReplicaState

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace.fields import PUBLIC
from nsync.core.namespace.keys import Attachment, Did, Fact, Key, Replica, child_of, did_of, ends_of
from nsync.crdt import Slot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import open_states, references
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import erasing, metadata, opendata
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, REPLICAS, RSE_ID
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.completeness.grantee_removals import erased_records
from nsync.rucio_bridge.incoming.checks import is_home
from nsync.rucio_bridge.incoming.inserts import AT_REPLICA, EDGE, RSE_AND_SIZE, edge_rows, sums_by_rse
from nsync.rucio_bridge.incoming.keeping.containers import KEPT_SCOPE
from nsync.rucio_bridge.incoming.local_values import LocalValues
from nsync.rucio_bridge.status import doubtful_rows, parked, withdrawal_parts
from nsync.store.catalogue import withdrawals
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.bound_rows import BoundQuery, as_letter, has_row, same
from nsync.store.sql.queries import using_indexes

HISTORY = models.DataIdentifierAssociationHistory.__table__


_IN_USE = """(
    SELECT r.scope, r.name, r.rse_id, r.lock_cnt FROM replicas r
    WHERE r.lock_cnt <> 0
    OR (SELECT 1 FROM sources s WHERE s.scope = r.scope AND s.name = r.name AND s.rse_id = r.rse_id LIMIT 1) = 1
    ) c"""
"""The replicas that a rule locks, or that a transfer reads."""
_NAMED = ("c.scope", "c.name")

_ReplicaRow = tuple[str, str, str]
"""The scope, name and RSE id of a replica, as Rucio's columns have them."""


class Removal:
    """Removes rows within one transaction."""

    def __init__(self, tx: RucioTransaction, stage: Stage) -> None:
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self._tx, self.stage, self.catalogue = tx, stage, tx.catalogue
        self.removed: Counter[str] = Counter()
        """How many rows were removed, by their kind."""
        self.suspended: set[Did] = set()
        """The DIDs that had to stay, and were suspended instead."""
        self._nsync_accounts = frozenset(InternalAccount(name).internal for name in proxy_accounts(tx.charter))
        """The accounts that own the rows which nsync has written."""

    def attachments(self, edges: Collection[Attachment]) -> None:
        """Moves existing attachments to Rucio's history. Rucio's judge evaluates the rules of each
        parent."""
        connection, rows = self.session.connection(), edge_rows(edges)
        if parents := set(_REMEMBER.rows(connection, rows)):
            self.stage.reevaluated.update((*parent, DIDReEvaluation.DETACH.value) for parent in parents)
            self.removed["attachments"] += _DETACH.run(connection, rows)

    def replicas(self, replicas: Collection[Replica]) -> dict[Replica, Reason]:
        """Deletes rows of foreign replicas that no local rule locks, and that no transfer reads.
        Returns the others with their reasons."""
        by_row = self._foreign_by_row(replicas)
        if not by_row:
            return {}
        in_use = self._lock_counts_in_use(by_row)
        # A replica that only a transfer still reads must get no new readers.
        _STOP_OFFERING.run(self.session.connection(), [row for row, lock_count in in_use.items() if not lock_count])
        self.delete_replicas([row for row in by_row if row not in in_use])

        reasons = {}
        for row, lock_count in in_use.items():
            replica = by_row[row]
            use = "local rules lock it" if lock_count else "a transfer reads it"
            text = f"{replica} left the shared namespace and stays here, unshared, since {use}"
            reasons[replica] = Reason(ReasonCode.LOCAL, text)
        return reasons

    def _foreign_by_row(self, replicas: Collection[Replica]) -> dict[_ReplicaRow, Replica]:
        """Returns the replicas at foreign RSEs that this Rucio has, by the keys of their rows."""
        by_row = {}
        for replica in replicas:
            local = self.rows.rse_of(replica.rse)
            if local is not None and replica.rse.instance != self.instance:
                by_row[internal(replica.did.scope), replica.did.name, local.id] = replica
        return by_row

    def _lock_counts_in_use(self, rows: Collection[_ReplicaRow]) -> dict[_ReplicaRow, int]:
        """Returns the replicas among `rows` that are in use, each with the number of its locks."""
        files = {(scope, name) for scope, name, _ in rows}
        lock_counts = {}
        with using_indexes(self.session.connection()):
            columns = f"c.scope, c.name, {RSE_ID}, c.lock_cnt"
            for scope, name, rse_id, lock_count in look_up(self.session, columns, _IN_USE, _NAMED, files):
                if (scope, name, rse_id) in rows:  # the query finds the files at all RSEs
                    lock_counts[scope, name, rse_id] = lock_count
        return lock_counts

    def delete_replicas(self, rows: Sequence[_ReplicaRow]) -> None:
        """Deletes these replicas, and lowers Rucio's counters of their RSEs."""
        deleted = _DELETE_REPLICAS.rows(self.session.connection(), rows)
        self.removed["replicas"] += len(deleted)
        for rse_id, (files, size) in sums_by_rse(deleted).items():
            decrease(rse_id, files, size, session=self.session)

    def own_links(self, gone: Collection[Fact], is_captured: bool) -> set[Fact]:
        """Returns the links among `gone` that are in own scopes, and whose rows stay.

        These are the links that users made here and have not taken back. With `is_captured`, the
        links of a DID that this instance is taking out of the namespace stay too (R7.10).

        A curator of atlas withdraws the dataset d. Its links leave the catalogue, and cms deletes
        their rows. At atlas, d must still have its files, as a private dataset.
        """
        in_own_scopes = [link for link in gone if self.is_own(did_of(link))]
        with_rows = self.rows.read(in_own_scopes).keys()
        if not is_captured:
            return self._after_withdrawals(with_rows, self._still_stated_here(with_rows))

        # The parents come first, since one answer about a parent settles all its links.
        leaving_dids = self.retracted({did_of(link) for link in with_rows})
        if with_rows:  # a large collection is retracted only after its content, so it is added here
            leaving_dids |= withdrawal_parts.waiting_for(self.session.connection(), withdrawal_parts.EMPTIED)
        unsettled = [link for link in with_rows if did_of(link) not in leaving_dids]
        leaving_dids |= self.retracted({child_of(link) for link in unsettled})
        stated = self._still_stated_here(unsettled)
        return {link for link in with_rows if link in stated or not leaving_dids.isdisjoint(ends_of(link))}

    def _still_stated_here(self, links: Collection[Fact]) -> set[Any]:
        """Returns the links that this instance has stated and not retracted, and that no grantee
        has rightly removed.

        cms has a grant and makes the file atlas:f, which atlas attaches to its dataset. Then cms
        erases f. As in Rucio, the link goes with its child, though atlas has never retracted it.
        """
        stated = {link for link, last in self._last_statements(links).items() if not last.retract}
        own_children = {child for child in map(child_of, stated) if self.is_own(child)}
        no_longer_shown = own_children - self.catalogue.outlines(own_children).keys()
        deleted_children = self.removable(no_longer_shown)
        deleted_children -= erased_records(self._tx, deleted_children).keys()  # see `spare_records`
        with_their_child = {link for link in stated if child_of(link) not in deleted_children}
        return with_their_child - self._detached_by_grantees(with_their_child)

    def is_own(self, did: Did) -> bool:
        """Tells whether the home of `did` is this organisation, or nobody. A scope has no home
        if its organisation has lost the prefix, and that may have been this one."""
        return is_home(self.charter, self.instance, did) or self.charter.home(did.scope) is None

    def _after_withdrawals(self, links: Collection[Fact], staying: set[Fact]) -> set[Fact]:
        """Returns the own links whose rows stay, when withdrawals are taken into account. Without
        withdrawals, these would be the links in `staying`.

        This concerns a withdrawal that arrives in a log: another instance of the organisation has
        made it, or this one before its database was restored.
        """
        # An own withdrawn DID is detached, since Rucio lists all content of a PUBLIC collection.
        own_children = {child for child in map(child_of, staying) if self.is_own(child)}
        withdrawn_children = withdrawals.of(self.catalogue, own_children)
        still_staying = {link for link in staying if child_of(link) not in withdrawn_children}

        # A withdrawn collection that was made here does not lose its content, so an undo is whole.
        withdrawn_parents = set(withdrawals.covering(self.catalogue, set(map(did_of, links))))
        made_here = withdrawn_parents - self.removable(withdrawn_parents)
        return still_staying | {link for link in links if did_of(link) in made_here}

    def made_here(self, facts: Collection[Fact]) -> dict[Fact, Reason]:
        """Returns the reason of each leftover in `facts`, whose rows stay because local users
        have made them."""
        named_dids = set(chain.from_iterable(map(_dids_in, facts)))
        covering = withdrawals.covering(self.catalogue, named_dids)
        forged = self._tx.forged(facts)
        reasons = {}
        for fact in facts:
            text = f"{fact} left the shared namespace and stays here, unshared, since it was made here"
            withdrawal = covering.get(did_of(fact))
            if fact in forged:
                text = f"{fact} was signed elsewhere with a key that is now revoked, and stays here, unshared; erase it"
                first = erasing.precondition(self.session, fact) if isinstance(fact, Did) else ""
                reasons[fact] = Reason(ReasonCode.LOCAL, text + first)
            elif withdrawal:
                reasons[fact] = Reason(ReasonCode.WITHDRAWN, f"{text}; {withdrawal}", str(withdrawal))
            elif isinstance(fact, Attachment) and fact.child in covering:
                reasons[fact] = Reason(ReasonCode.LOCAL, f"{text}; detach it, since {covering[fact.child]}")
            else:
                or_else = ", or detach it here too" if isinstance(fact, Attachment) else ""
                reasons[fact] = Reason(ReasonCode.LOCAL, f"{text}; 'nsync conflict publish' shares it again{or_else}")
        return reasons

    def spare_records(self, gone: Collection[Did]) -> dict[Fact, Reason]:
        """Returns the own records and drafts that grantees have erased, each with the reason why
        its rows stay. Suspends the PUBLIC ones.

        cms has a grant, and erases the record atlas:d. atlas does not lose the DOI and the
        document, but readers no longer get d.
        """
        authors = erased_records(self._tx, gone)
        if not authors:
            return {}
        public = [did for did, row in self.rows.read_states(authors).items() if row.opendata == PUBLIC]
        opendata.suspend(self.session, public)
        self.suspended.update(public)
        text = "{} was erased by {} and stays here, unshared, with its DOI and document"
        return {did: Reason(ReasonCode.LOCAL, text.format(did, author)) for did, author in authors.items()}

    def suspend_restored(self, dids: Collection[Did]) -> None:
        """Suspends the PUBLIC rows whose retraction has just come back in the log of this instance,
        and those that a thief has published with its key.

        atlas withdraws d, and then restores its database from an older backup, in which d is
        PUBLIC. The retraction comes back from cms. Earlier releases have stated nothing else about
        a withdrawal, so the retraction alone must hide d.
        """
        if not dids:
            return
        public = {did for did, row in self.rows.read_states(dids).items() if row.opendata == PUBLIC}
        slots = self.catalogue.slots(public - parked.among(self.session, public))
        forged = self._tx.forged(public)
        for did in public:
            authors = {self.charter.name_of(slot.dot.author) for slot in slots.get(did, ()) if slot.retract}
            if self.instance in authors or did in forged:
                opendata.suspend(self.session, [did])

    def _detached_by_grantees(self, links: Collection[Key]) -> set[Key]:
        """Returns the attachments of this instance that another organisation has removed under a
        grant of `remove`, and whose ends are both still shared."""
        attachments = [link for link in links if isinstance(link, Attachment)]
        if not attachments:
            return set()
        reader = SlotReader(self.catalogue.rulings)
        slots = self.catalogue.slots(attachments)
        shown = self.catalogue.outlines(set(chain.from_iterable(map(ends_of, attachments))))
        detached: set[Key] = set()
        for link in attachments:
            has_both_ends = link.parent in shown and link.child in shown
            if has_both_ends and self._is_ended_by_a_grantee(reader, link, slots.get(link, ())):
                detached.add(link)
        return detached

    def _is_ended_by_a_grantee(self, reader: SlotReader, link: Attachment, slots: Collection[Slot]) -> bool:
        """Tells whether the retraction of a grantee has ended a link: this instance's statement
        would be in effect by itself, but is not once the retractions of other organisations are
        counted."""
        home = reader.home(link.parent.scope)
        own = [slot for slot in slots if reader.name(slot.dot.author) == self.instance]
        retractions = [slot for slot in slots if slot.retract and reader.organisation(slot.dot.author) != home]
        return bool(reader.standing(link, own)) and not reader.standing(link, [*own, *retractions])

    def retracted(self, facts: Collection[Fact]) -> set[Key]:
        """Returns the facts about which this instance's last statement is a retraction."""
        return {fact for fact, last in self._last_statements(facts).items() if last.retract}

    def _last_statements(self, facts: Collection[Fact]) -> Mapping[Key, Slot]:
        me = self.charter.by_name(self.instance)
        return self.catalogue.statements.last_statements(me, facts) if facts and me is not None else {}

    def removable(self, dids: Collection[Did]) -> set[Did]:
        """Returns the DIDs whose rows may go because others removed them: all but those that this
        instance's users made in its own scopes."""
        accounts = self._accounts_of([did for did in dids if self.is_own(did)])
        made_by_users = {did for did, account in accounts.items() if account not in self._nsync_accounts}
        return set(dids) - made_by_users

    def written_by_nsync(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the facts whose rows are known to be nsync's. Each DID that such a fact names is
        foreign, and its row belongs to one of the accounts that nsync has made for the members."""
        dids_of = {fact: _dids_in(fact) for fact in facts}
        foreign = {did for did in chain.from_iterable(dids_of.values()) if not self.is_own(did)}
        by_nsync = {did for did, account in self._accounts_of(foreign).items() if account in self._nsync_accounts}
        return {fact for fact, dids in dids_of.items() if dids and by_nsync.issuperset(dids)}

    def _accounts_of(self, dids: Collection[Did]) -> dict[Did, str]:
        """Returns the account that owns each of `dids` that has a row."""
        names = list(map(names_of, dids))
        rows = look_up(self.session, "d.scope, d.name, d.account", f"{DIDS.name} d", ("d.scope", "d.name"), names)
        return {Did(external(scope), name): account for scope, name, account in rows}

    def dids(
        self, dids: Collection[Did], private: Collection[Did] = (), local: Optional[LocalValues] = None
    ) -> dict[Did, Reason]:
        """Deletes the rows of `dids`, which must be `removable`. Returns the leftovers among them
        with their reasons, and suspends these.

        A DID is left over if a local row refers to it, or if it has values that no log has. The
        caller names the second kind: `private` comes from `with_private_values`, and `local` has
        the values that users gave to a file of their own which equals a foreign one.
        """
        local = local or {}
        connection = self.session.connection()
        first_use = {did: uses[0] for did, uses in self._ordered_uses(dids).items()}
        first_use.update(dict.fromkeys([*private, *local], "private metadata"))
        suspended = _SUSPEND.rows(connection, list(map(names_of, first_use)))
        self.suspended.update(Did(external(scope), name) for scope, name in suspended)

        self.removed["dids"] += erasing.delete_dids(self.session, [did for did in dids if did not in first_use])
        erasing.free_for_reaper(self.rows, first_use)

        withdrawn = withdrawals.covering(self.catalogue, first_use)
        self._clear_withdrawn(withdrawn.keys(), private, local)
        reasons = {}
        for did, use in first_use.items():
            text = f"{did} left the shared namespace and stays here, suspended and unshared, since local {use} hold it"
            if did in withdrawn:
                reasons[did] = Reason(ReasonCode.WITHDRAWN, f"{text}; {withdrawn[did]}", str(withdrawn[did]))
            else:
                reasons[did] = Reason(ReasonCode.LOCAL, text)
        return reasons

    def _clear_withdrawn(self, withdrawn: Collection[Did], private: Collection[Did], local: LocalValues) -> None:
        """Deletes the documents and the shared metadata of withdrawn leftovers."""
        opendata.delete_documents(self.session, set(withdrawn) - set(private))
        # The home's metadata stay, since undoing the withdrawal publishes them again from its rows.
        foreign = [did for did in withdrawn if not self.is_own(did)]
        if foreign:
            metadata.clear_shared(self.session, self.catalogue.about(foreign), self.rows.read(foreign), local)

    def with_private_values(self, dids: Collection[Did]) -> set[Did]:
        """Returns the own DIDs whose rows have private or doubtful values. No log has them, so the
        rows stay, even if a grantee has made them (R7.5)."""
        own = [did for did in dids if self.is_own(did) or self._tx.private_in(did.scope).patterns]
        rows = self.rows.read_dids(own) if own else {}
        private = {did for did, row in rows.items() if self._tx.private.values_in(row)}
        return private.union(doubtful_rows.only_here(self._tx, rows, {}, {}))

    def foreign_replicas(self, dids: Collection[Did]) -> set[Replica]:
        """Returns the replicas of `dids` at the RSEs of other instances."""
        by_names = {names_of(did): did for did in dids}
        rows = look_up(self.session, f"c.scope, c.name, {RSE_ID}", f"{REPLICAS.name} c", _NAMED, list(by_names))
        located = [(by_names[scope, name], rse_id) for scope, name, rse_id in rows]
        rses = self.rows.rses({rse_id for _, rse_id in located})
        replicas = (Replica(did, rses[rse_id].fact) for did, rse_id in located)
        return {replica for replica in replicas if replica.rse.instance != self.instance}

    def local_uses(self, dids: Collection[Did]) -> dict[Did, set[str]]:
        """Returns the DIDs to which local rows refer, each with the kinds of these rows, such as
        "rules"."""
        return {did: set(uses) for did, uses in self._ordered_uses(dids).items()}

    def _ordered_uses(self, dids: Collection[Did]) -> dict[Did, list[str]]:
        """Returns the DIDs to which local rows refer, each with the kinds of these rows in the
        order of _LOCAL_USES."""
        by_names = {names_of(did): did for did in dids}
        uses = {}
        for scope, name, *has_use in _FIND_USES.rows(self.session.connection(), by_names):
            if any(has_use):
                uses[by_names[scope, name]] = [use for (use, _, _), has in zip(_LOCAL_USES, has_use) if has]
        return uses


def _dids_in(fact: Fact) -> list[Did]:
    """Returns the DID that a fact is, or the DIDs that it connects."""
    return [end for end in (fact, *ends_of(fact)) if isinstance(end, Did)]


_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_USE_NAMES = {
    "replicas": "replicas",
    "rules": "rules",
    "contents": "attachments",
    "did_meta": "metadata",
    "archive_contents": "archives",
    "dids_followed": "followers",
}
"""How messages call the rows of a table, in the order in which they name them. The rows of the
other tables come last, under the name of their table."""


def _local_uses() -> list[tuple[str, str, str]]:
    """Returns the rows that refer to a DID, so that its row cannot go: their name in messages,
    their table, and the condition that finds them."""
    uses = []
    for table, scope, name in references.USES:
        at_did = f"t.{scope} = s.scope AND t.{name} = s.name"
        if (table, scope) == (CONTENTS.name, "child_scope"):
            # The containers of kept copies count as rules. "|| ''" avoids the index of scopes.
            uses.append(("rules", table, f"{at_did} AND t.scope || '' = '{KEPT_SCOPE}'"))
            at_did += f" AND t.scope <> '{KEPT_SCOPE}'"
        uses.append((_USE_NAMES.get(table, table.replace("_", " ")), table, at_did))
    order = {use: rank for rank, use in enumerate(_USE_NAMES.values())}
    return sorted(uses, key=lambda use: order.get(use[0], len(order)))


_LOCAL_USES = _local_uses()
_HAS_EACH_USE = ", ".join(has_row(table, "t", on) for _, table, on in _LOCAL_USES)
_FIND_USES = BoundQuery(_DID, lambda sql: f"SELECT s.scope, s.name, {_HAS_EACH_USE} FROM {sql.rows}")
_SUSPENDED = f"'{OpenDataDIDState.SUSPENDED.value}'"
_SUSPEND = BoundQuery(
    _DID,
    lambda sql: (
        sql.update(
            OPEN.name,
            f"state = {_SUSPENDED}, updated_at = :now",
            f"{_AT_DID} AND NOT ({open_states.is_suspended_sql('t.state')})",
        )
        + f" RETURNING {OPEN.name}.scope, {OPEN.name}.name"
    ),
)

_REMEMBERED = (*EDGE, "bytes", "adler32", "md5", "guid", "events", "rule_evaluation", "created_at", "updated_at")
_REMEMBER = BoundQuery(
    EDGE,
    lambda sql: (
        f"""
    INSERT INTO {HISTORY.name} ({", ".join(_REMEMBERED)}, did_type, child_type, did_created_at, deleted_at)
    SELECT {", ".join(f"c.{name}" for name in _REMEMBERED)},
        {as_letter(HISTORY.c.did_type, "c.did_type")}, {as_letter(HISTORY.c.child_type, "c.child_type")},
        (SELECT t.created_at FROM {DIDS.name} t WHERE {_AT_DID}), :now
    FROM {sql.rows} {sql.join(CONTENTS.name, "c", same("c", *EDGE))}
    RETURNING scope, name
    """
    ),
)
_DETACH = BoundQuery(EDGE, lambda sql: sql.delete(CONTENTS.name, same("t", *EDGE)))

_REPLICA = (*_DID, "rse_id")
_UNAVAILABLE = f"'{ReplicaState.UNAVAILABLE.value}'"
_STOP_OFFERING = BoundQuery(
    _REPLICA,
    lambda sql: sql.update(
        REPLICAS.name, f"state = {_UNAVAILABLE}, updated_at = :now", f"{AT_REPLICA} AND t.state <> {_UNAVAILABLE}"
    ),
)
_DELETE_REPLICAS = BoundQuery(_REPLICA, lambda sql: f"{sql.delete(REPLICAS.name, AT_REPLICA)} RETURNING {RSE_AND_SIZE}")
