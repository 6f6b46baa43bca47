"""Removes from Rucio what left the shared namespace, and keeps what is needed here (R5.7).

Attachments are detached as Rucio detaches them. Rows of foreign replicas and DIDs are deleted if
nothing local depends on them. This instance's own replicas, and the DIDs that its users made in its
own scopes, stay.

What local rules, locks, replicas, attachments or users hold stays too, and such DIDs are suspended.
Each of them gets a reason that names the holder, for the operator. `capture` never publishes them
again by itself. If their home has withdrawn them, the reason says so, and the document is deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from rucio.common.types import InternalAccount
from rucio.core.rse_counter import decrease
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, OpenDataDIDState, ReplicaState

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace.fields import PUBLIC
from nsync.core.namespace.keys import Attachment, Did, Fact, Key, Replica, child_of, did_of, ends_of
from nsync.crdt import Slot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, OPEN, REPLICAS, RSE_ID
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.capture import withdrawal_parts
from nsync.rucio_bridge.keeping.containers import KEPT_SCOPE
from nsync.rucio_bridge.materialise.checks import is_home
from nsync.rucio_bridge.materialise.inserts import AT_REPLICA, EDGE, RSE_AND_SIZE, edge_rows, sums_by_rse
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


class Removal:
    """Removes rows within one transaction."""

    def __init__(self, tx: RucioTransaction, stage: Stage) -> None:
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self.stage, self.catalogue = stage, tx.catalogue
        self.removed: Counter[str] = Counter()
        """How many rows were removed, by what they were."""
        self.suspended: set[Did] = set()
        """The DIDs that had to stay, and were suspended instead."""
        self._foreign = frozenset(
            InternalAccount(account_of(organisation.name)).internal for organisation in tx.charter.organisations
        )

    def attachments(self, edges: Collection[Attachment]) -> None:
        """Moves existing attachments to Rucio's history. Rucio's judge evaluates the rules of each
        parent."""
        connection, rows = self.session.connection(), edge_rows(edges)
        if parents := set(_REMEMBER.rows(connection, rows)):
            self.stage.reevaluated.update((*parent, DIDReEvaluation.DETACH.value) for parent in parents)
            self.removed["attachments"] += _DETACH.run(connection, rows)

    def replicas(self, replicas: Collection[Replica]) -> dict[Replica, Reason]:
        """Deletes rows of foreign replicas that no local rule locks, and that no transfer reads.
        Returns the others with their reasons. No new reader gets one that only a transfer holds."""
        named = {}
        for fact in replicas:
            local = self.rows.rse_of(fact.rse)
            if local is not None and fact.rse.instance != self.instance:
                named[internal(fact.did.scope), fact.did.name, local.id] = fact
        if not named:
            return {}
        found = look_up(
            self.session, f"c.scope, c.name, {RSE_ID}, c.lock_cnt", _IN_USE, _NAMED, {replica[:2] for replica in named}
        )
        with using_indexes(self.session.connection()):  # `found` is read only now
            held = {(scope, name, at): locks for scope, name, at, locks in found if (scope, name, at) in named}
        _STOP_OFFERING.run(self.session.connection(), [replica for replica, locks in held.items() if not locks])
        self.delete_replicas([replica for replica in named if replica not in held])
        stays = "left the shared namespace and stays here, unshared, since"
        return {
            named[replica]: Reason(
                ReasonCode.LOCAL,
                f"{named[replica]} {stays} {'local rules lock it' if locks else 'a transfer reads it'}",
            )
            for replica, locks in held.items()
        }

    def delete_replicas(self, rows: Sequence[tuple[str, str, str]]) -> None:
        """Deletes the rows with these scopes, names and RSE ids, and counts that."""
        deleted = _DELETE_REPLICAS.rows(self.session.connection(), rows)
        self.removed["replicas"] += len(deleted)
        for rse_id, (files, size) in sums_by_rse(deleted).items():
            decrease(rse_id, files, size, session=self.session)

    def own_links(self, gone: Collection[Fact], is_captured: bool) -> set[Fact]:
        """Returns the attachments or constituents in own scopes whose rows stay: those that users
        made here and have not taken back, unless a grantee has detached them. If a grantee has
        deleted what it had made in an own scope, its links go with it, as in Rucio.

        `is_captured`: those of a DID that this instance is taking out of the namespace stay
        too (R7.10).
        """
        ends = {link: ends_of(link) for link in gone if is_home(self.charter, self.instance, did_of(link))}
        here = self.rows.read(ends).keys()
        # The collections come first, since one answer about them settles all their links.
        left = self.retracted(set(map(did_of, here)) if is_captured else ())
        if here and is_captured:
            left |= withdrawal_parts.waiting_for(self.session.connection(), withdrawal_parts.EMPTIED)
        others = [link for link in here if did_of(link) not in left]
        left |= self.retracted(set(map(child_of, others)) if is_captured else ())
        stated = {link for link, last in self._last_statements(others).items() if not last.retract}
        own = {child for link in stated if is_home(self.charter, self.instance, child := child_of(link))}
        deleted = self.removable(own - self.catalogue.entries(own).keys())
        stated = {link for link in stated if child_of(link) not in deleted}
        stated -= self._detached_by_grantees(stated)
        staying = {link for link in here if link in stated or not left.isdisjoint(ends[link])}
        return staying if is_captured else self._after_withdrawals(here, staying)

    def _after_withdrawals(self, links: Collection[Fact], staying: set[Fact]) -> set[Fact]:
        """Corrects which own links stay when a withdrawal comes from a log, as after a restore.

        An own withdrawn DID is detached, since Rucio lists all content of a PUBLIC collection. A
        withdrawn collection that was made here does not lose its content, so an undo is whole.
        """
        own = {child for child in map(child_of, staying) if is_home(self.charter, self.instance, child)}
        withdrawn = withdrawals.of(self.catalogue, own)
        parents = set(withdrawals.covering(self.catalogue, set(map(did_of, links))))
        parents -= self.removable(parents)
        content = {link for link in links if did_of(link) in parents}
        return content | {link for link in staying if child_of(link) not in withdrawn}

    def made_here(self, facts: Collection[Fact]) -> dict[Fact, Reason]:
        """Returns the reason for each row that stays because it was made here."""
        covering = withdrawals.covering(self.catalogue, set(map(did_of, facts)))
        reasons = {}
        for fact in facts:
            text = f"{fact} left the shared namespace and stays here, unshared, since it was made here"
            if withdrawal := covering.get(did_of(fact)):
                reasons[fact] = Reason(ReasonCode.WITHDRAWN, f"{text}; {withdrawal}")
            else:
                reasons[fact] = Reason(ReasonCode.LOCAL, f"{text}; 'nsync conflict publish' shares it again")
        return reasons

    def suspend_restored(self, dids: Collection[Did]) -> None:
        """Suspends the PUBLIC rows whose retraction has just come back in the log of this instance.
        Earlier releases have stated nothing else about a withdrawal."""
        if not dids:
            return
        public = {did for did, row in self.rows.read_states(dids).items() if row.opendata == PUBLIC}
        slots = self.catalogue.slots(public - parked.among(self.session, public))
        for did in public:
            authors = {self.charter.name_of(slot.dot.author) for slot in slots.get(did, ()) if slot.retract}
            if self.instance in authors:
                opendata.suspend(self.session, [did])

    def _detached_by_grantees(self, links: Collection[Key]) -> set[Key]:
        """Returns the attachments of this instance that another organisation has removed under a
        grant of `remove`, and whose ends are both still shared."""
        attachments = [link for link in links if isinstance(link, Attachment)]
        if not attachments:
            return set()
        found: set[Key] = set()
        reader, slots = SlotReader(self.catalogue.rulings), self.catalogue.slots(attachments)
        shown = self.catalogue.entries({end for link in attachments for end in ends_of(link)})
        for link in attachments:
            if link.parent not in shown or link.child not in shown:
                continue
            about, home = slots.get(link, ()), reader.home(link.parent.scope)
            own = [slot for slot in about if reader.name(slot.dot.author) == self.instance]
            retracts = [slot for slot in about if slot.retract and reader.organisation(slot.dot.author) != home]
            if reader.standing(link, own) and not reader.standing(link, [*own, *retracts]):
                found.add(link)
        return found

    def retracted(self, facts: Collection[Fact]) -> set[Key]:
        """Returns those of `facts` about which the last word of this instance is a removal."""
        return {fact for fact, last in self._last_statements(facts).items() if last.retract}

    def _last_statements(self, facts: Collection[Fact]) -> Mapping[Key, Slot]:
        me = self.charter.by_name(self.instance)
        return self.catalogue.statements.last_statements(me, facts) if facts and me is not None else {}

    def removable(self, dids: Collection[Did]) -> set[Did]:
        """Returns the DIDs whose rows may go because others removed them: all but those that this
        instance's users made in its own scopes."""
        own = [names_of(did) for did in dids if is_home(self.charter, self.instance, did)]
        rows = look_up(self.session, "d.scope, d.name, d.account", f"{DIDS.name} d", ("d.scope", "d.name"), own)
        return set(dids) - {Did(external(scope), name) for scope, name, account in rows if account not in self._foreign}

    def written_by_nsync(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns those of `facts` that name only DIDs of other organisations, whose rows no local
        account has made."""
        named = {fact: [end for end in (fact, *ends_of(fact)) if isinstance(end, Did)] for fact in facts}
        dids = {did for ends in named.values() for did in ends if not is_home(self.charter, self.instance, did)}
        wanted = list(map(names_of, dids))
        rows = look_up(self.session, "d.scope, d.name, d.account", f"{DIDS.name} d", ("d.scope", "d.name"), wanted)
        written = {Did(external(scope), name) for scope, name, account in rows if account in self._foreign}
        return {fact for fact, ends in named.items() if ends and written.issuperset(ends)}

    def dids(self, dids: Collection[Did]) -> dict[Did, Reason]:
        """Deletes those of the `removable` DIDs on which nothing local depends. Suspends the
        others, and returns them with their reasons."""
        held = {did: holders[0] for did, holders in self._holders(dids).items()}
        connection, free = self.session.connection(), [names_of(did) for did in dids if did not in held]
        suspended = _SUSPEND.rows(connection, list(map(names_of, held)))
        self.suspended.update(Did(external(scope), name) for scope, name in suspended)
        _DELETE_DATASET_REPLICAS.run(connection, free)
        self.removed["dids"] += _DELETE_DIDS.run(connection, free)
        covering = withdrawals.covering(self.catalogue, held)
        opendata.delete_documents(self.session, covering)
        reasons = {}
        for did, holder in held.items():
            text = (
                f"{did} left the shared namespace and stays here, suspended and unshared, since local {holder} hold it"
            )
            if did in covering:
                reasons[did] = Reason(ReasonCode.WITHDRAWN, f"{text}; {covering[did]}")
            else:
                reasons[did] = Reason(ReasonCode.LOCAL, text)
        return reasons

    def foreign_replicas(self, dids: Collection[Did]) -> set[Replica]:
        """Returns the replicas of `dids` at the RSEs of other instances."""
        named = {names_of(did): did for did in dids}
        replicas = look_up(self.session, f"c.scope, c.name, {RSE_ID}", f"{REPLICAS.name} c", _NAMED, list(named))
        found = [(named[scope, name], rse_id) for scope, name, rse_id in replicas]
        rses = self.rows.rses({rse_id for _, rse_id in found})
        return {Replica(did, rses[id_].fact) for did, id_ in found if rses[id_].fact.instance != self.instance}

    def local_uses(self, dids: Collection[Did]) -> dict[Did, set[str]]:
        """Returns those of `dids` that something here holds, each with what holds it."""
        return {did: set(holders) for did, holders in self._holders(dids).items()}

    def _holders(self, dids: Collection[Did]) -> dict[Did, list[str]]:
        """Does the same in the order of _HOLDERS."""
        named = {names_of(did): did for did in dids}
        return {
            named[row[:2]]: [holder for (holder, *_), holds in zip(_HOLDERS, row[2:]) if holds]
            for row in _HELD.rows(self.session.connection(), named)
            if any(row[2:])
        }


_DID = ("scope", "name")
_AT_DID, _AT_CHILD = same("t", *_DID), "t.child_scope = s.scope AND t.child_name = s.name"
_HOLDERS: tuple[tuple[str, Any, str], ...] = (
    ("replicas", REPLICAS, _AT_DID),
    ("rules", models.ReplicationRule.__table__, _AT_DID),
    ("rules", CONTENTS, f"{_AT_CHILD} AND t.scope || '' = '{KEPT_SCOPE}'"),  # so not by the index of scopes
    ("attachments", CONTENTS, _AT_DID),
    ("attachments", CONTENTS, f"{_AT_CHILD} AND t.scope <> '{KEPT_SCOPE}'"),
    ("metadata", models.DidMeta.__table__, _AT_DID),
    ("archives", models.ConstituentAssociation.__table__, _AT_DID),
    ("archives", models.ConstituentAssociation.__table__, _AT_CHILD),
    ("followers", models.DidFollowed.__table__, _AT_DID),
    ("dataset locks", models.DatasetLock.__table__, _AT_DID),
    ("requests", models.Request.__table__, _AT_DID),
    ("virtual placements", models.VirtualPlacements.__table__, _AT_DID),
)
"""The tables that refer to a DID, and so keep its row. Its open-data row and its dataset
replicas are not among them: they are deleted with the DID."""
_HOLDS = ", ".join(has_row(table.name, "t", on) for _, table, on in _HOLDERS)
_HELD = BoundQuery(_DID, lambda sql: f"SELECT s.scope, s.name, {_HOLDS} FROM {sql.rows}")
_SUSPENDED = f"'{OpenDataDIDState.SUSPENDED.value}'"
_SUSPEND = BoundQuery(
    _DID,
    lambda sql: (
        sql.update(OPEN.name, f"state = {_SUSPENDED}, updated_at = :now", f"{_AT_DID} AND t.state <> {_SUSPENDED}")
        + f" RETURNING {OPEN.name}.scope, {OPEN.name}.name"
    ),
)
_DELETE_DATASET_REPLICAS = BoundQuery(_DID, lambda sql: sql.delete(models.CollectionReplica.__tablename__, _AT_DID))
_DELETE_DIDS = BoundQuery(_DID, lambda sql: sql.delete(DIDS.name, _AT_DID))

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
