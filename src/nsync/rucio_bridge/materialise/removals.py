"""Removes from Rucio what left the shared namespace, and keeps what is needed here (R5.7).

Attachments are detached as Rucio detaches them. Rows of foreign replicas and DIDs are deleted if
nothing local depends on them. This instance's own replicas, and the DIDs that its users made in its
own scopes, stay.

What local rules, locks, replicas, attachments or users hold stays too, and such DIDs are suspended.
Each of them gets a reason that names the holder, for the operator. `capture` never publishes them
again by itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from rucio.common.types import InternalAccount
from rucio.core.rse_counter import decrease
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, OpenDataDIDState, ReplicaState
from sqlalchemy import String, cast, func, insert, literal, select, update

from nsync.core.namespace.keys import Attachment, Did, Fact, Key, Replica, ends_of
from nsync.crdt import Slot
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.keeping.containers import KEPT_SCOPE
from nsync.rucio_bridge.materialise.accounts import account_of
from nsync.rucio_bridge.materialise.checks import is_home
from nsync.rucio_bridge.materialise.staging import (
    EDGES,
    NAMES,
    REEVALUATED,
    STAGED_REPLICAS,
    Stage,
    as_column_value,
    count_known,
    delete_staged,
    same_key,
)
from nsync.rucio_bridge.tables.lookup import external, internal, look_up, names_of, utc_now
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS, OPEN, REPLICAS, RSE_ID
from nsync.store.sql.queries import using_indexes

HISTORY = models.DataIdentifierAssociationHistory.__table__


_IN_USE = """(
    SELECT r.scope, r.name, r.rse_id, r.lock_cnt FROM replicas r
    WHERE r.lock_cnt <> 0
    OR (SELECT 1 FROM sources s WHERE s.scope = r.scope AND s.name = r.name AND s.rse_id = r.rse_id LIMIT 1) = 1
    ) c"""
"""Holds the replicas that a rule locks, or that a transfer reads."""
_NAMED = ("c.scope", "c.name")
_REPLICA = ("scope", "name", "rse_id")
_EDGE = ("scope", "name", "child_scope", "child_name")
_REMEMBERED = (*_EDGE, "bytes", "adler32", "md5", "guid", "events", "rule_evaluation", "created_at", "updated_at")


class Removal:
    """Removes rows within one transaction."""

    def __init__(self, tx: RucioTransaction, stage: Stage) -> None:
        self.session, self.rows, self.charter, self.instance = tx.session, tx.rows, tx.charter, tx.me.name
        self.stage, self.catalogue = stage, tx.catalogue
        self.removed: Counter[str] = Counter()
        """Says how many rows were removed, by what they were."""
        self._foreign = frozenset(InternalAccount(account_of(one.name)).internal for one in tx.charter.organisations)

    def attachments(self, edges: Collection[Attachment]) -> None:
        """Moves existing attachments to Rucio's history. Rucio's judge evaluates the rules of each
        parent."""
        if not edges:
            return
        self.stage.put(EDGES, [(internal(e[1]), e[2], internal(e[3]), e[4]) for e in edges])
        values = {name: CONTENTS.c[name] for name in _REMEMBERED}
        types = {name: as_column_value(HISTORY.c[name], CONTENTS.c[name]) for name in ("did_type", "child_type")}
        # For a join, PostgreSQL may begin with all DIDs.
        created = select(DIDS.c.created_at).where(same_key(DIDS, EDGES, "scope", "name")).scalar_subquery()
        dated = {"did_created_at": created, "deleted_at": literal(utc_now(), HISTORY.c.deleted_at.type)}
        everything = {**values, **types, **dated}
        gone = select(*everything.values()).select_from(EDGES).join(CONTENTS, same_key(CONTENTS, EDGES, *_EDGE))
        detached = literal(DIDReEvaluation.DETACH.value)
        with using_indexes(self.session.connection()):
            if not count_known(self.session, CONTENTS, EDGES, *_EDGE):
                return
            self.session.execute(insert(HISTORY).from_select(list(everything), gone))
            self.stage.gather(REEVALUATED, gone.with_only_columns(EDGES.c.scope, EDGES.c.name, detached))
            self.removed["attachments"] += delete_staged(self.session, CONTENTS, EDGES, _EDGE)

    def replicas(self, replicas: Collection[Replica]) -> dict[Replica, str]:
        """Deletes rows of foreign replicas that no local rule locks, and that no transfer reads.
        Returns the others with their reasons. No new reader gets one that only a transfer holds."""
        named = {}
        for fact in replicas:
            local = self.rows.rse_of(fact.rse)
            if local is not None and fact.rse.instance != self.instance:
                named[internal(fact[1]), fact[2], local.id] = fact
        if not named:
            return {}
        found = look_up(
            self.session, f"c.scope, c.name, {RSE_ID}, c.lock_cnt", _IN_USE, _NAMED, {one[:2] for one in named}
        )
        held = {(scope, name, at): locks for scope, name, at, locks in found if (scope, name, at) in named}
        staged = same_key(REPLICAS, STAGED_REPLICAS, *_REPLICA)
        if read := [one for one, locks in held.items() if not locks]:
            self.stage.put(STAGED_REPLICAS, read, _REPLICA)
            with using_indexes(self.session.connection()):
                offered = (staged, REPLICAS.c.state != ReplicaState.UNAVAILABLE)
                self.session.execute(update(REPLICAS).where(*offered).values(state=ReplicaState.UNAVAILABLE))
        self.delete_replicas([one for one in named if one not in held])
        stays = "left the shared namespace and stays here, unshared, since"
        return {
            named[one]: f"{named[one]} {stays} {'local rules lock it' if locks else 'a transfer reads it'}"
            for one, locks in held.items()
        }

    def delete_replicas(self, rows: Sequence[tuple[str, str, str]]) -> None:
        """Deletes the rows with these scopes, names and RSE ids, and counts that."""
        self.stage.put(STAGED_REPLICAS, rows, _REPLICA)
        staged = same_key(REPLICAS, STAGED_REPLICAS, *_REPLICA)
        sums = select(STAGED_REPLICAS.c.rse_id, func.count(), func.coalesce(func.sum(REPLICAS.c.bytes), 0)).join(
            REPLICAS, staged
        )
        with using_indexes(self.session.connection()):
            counted = self.session.execute(sums.group_by(STAGED_REPLICAS.c.rse_id)).all()
            self.removed["replicas"] += delete_staged(self.session, REPLICAS, STAGED_REPLICAS, _REPLICA)
        for rse_id, files, size in counted:
            decrease(rse_id, files, int(size), session=self.session)

    def own_links(self, gone: Collection[Fact], is_captured: bool) -> set[Fact]:
        """Returns the attachments or constituents in own scopes whose rows stay: those that users
        made here and have not taken back, whatever others publish. If a grantee has deleted what it
        had made in an own scope, its links go with it, as in Rucio.

        `is_captured`: those of a DID that this instance has just taken out of the namespace stay
        too (R7.10).
        """
        ends = {link: ends_of(link) for link in gone if is_home(self.charter, self.instance, Did(*link[1:3]))}
        here = self.rows.read(ends).keys()
        left = self.retracted({end for link in here for end in ends[link]} if is_captured else ())
        stated = {link for link, last in self._last_statements(here).items() if not last.retract}
        own = {child for link in stated if is_home(self.charter, self.instance, child := Did(*link[3:]))}
        deleted = self.removable(own - self.catalogue.entries(own).keys())
        stated = {link for link in stated if Did(*link[3:]) not in deleted}
        return {link for link in here if link in stated or not left.isdisjoint(ends[link])}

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
        named = {fact: [one for one in (fact, *ends_of(fact)) if isinstance(one, Did)] for fact in facts}
        dids = {did for its in named.values() for did in its if not is_home(self.charter, self.instance, did)}
        wanted = list(map(names_of, dids))
        rows = look_up(self.session, "d.scope, d.name, d.account", f"{DIDS.name} d", ("d.scope", "d.name"), wanted)
        written = {Did(external(scope), name) for scope, name, account in rows if account in self._foreign}
        return {fact for fact, its in named.items() if its and written.issuperset(its)}

    def dids(self, dids: Collection[Did]) -> dict[Did, str]:
        """Deletes those of the `removable` DIDs on which nothing local depends. Suspends the
        others, and returns them with their reasons."""
        named = {names_of(did): did for did in dids}
        if not named:
            return {}
        self.stage.put(NAMES, list(named))
        held: dict[Did, str] = {}
        with using_indexes(self.session.connection()):
            for names, holder in self._holders():
                held.setdefault(named[names], holder)
            if held:
                self.stage.put(NAMES, [names_of(did) for did in held])
                shown = [same_key(OPEN, NAMES, "scope", "name"), OPEN.c.state != OpenDataDIDState.SUSPENDED]
                suspended = {"state": OpenDataDIDState.SUSPENDED, "updated_at": utc_now()}
                self.session.execute(update(OPEN).where(*shown).values(suspended))
                self.stage.put(NAMES, [names for names, did in named.items() if did not in held])
            delete_staged(self.session, models.CollectionReplica.__table__, NAMES, ("scope", "name"))
            self.removed["dids"] += delete_staged(self.session, DIDS, NAMES, ("scope", "name"))
        return {
            did: f"{did} left the shared namespace and stays here, suspended and unshared, since local {holder} hold it"
            for did, holder in held.items()
        }

    def foreign_replicas(self, dids: Collection[Did]) -> set[Replica]:
        """Returns the replicas of `dids` at the RSEs of other instances."""
        named = {names_of(did): did for did in dids}
        replicas = look_up(self.session, f"c.scope, c.name, {RSE_ID}", f"{REPLICAS.name} c", _NAMED, list(named))
        found = [(named[scope, name], rse_id) for scope, name, rse_id in replicas]
        rses = self.rows.rses({rse_id for _, rse_id in found})
        return {Replica(did, rses[id_].fact) for did, id_ in found if rses[id_].fact.instance != self.instance}

    def holders(self, dids: Collection[Did]) -> dict[Did, set[str]]:
        """Returns those of `dids` that something here holds, each with what holds it."""
        named = {names_of(did): did for did in dids}
        found: dict[Did, set[str]] = {}
        if named:
            self.stage.put(NAMES, list(named))
            for names, holder in self._holders():
                found.setdefault(named[names], set()).add(holder)
        return found

    def _holders(self) -> Iterator[tuple[tuple[str, str], str]]:
        """Yields the staged DIDs that something holds, with what holds them."""
        for holder, table, (scope, name), *conditions in _HOLDERS:
            there = (
                select(literal(1))
                .where(table.c[scope] == NAMES.c.scope, table.c[name] == NAMES.c.name, *conditions)
                .correlate(NAMES)
                .limit(1)  # for an EXISTS, PostgreSQL may begin with the other table
                .scalar_subquery()
                .is_not(None)
            )
            for row in self.session.execute(select(NAMES.c.scope, NAMES.c.name).where(there)).all():
                yield tuple(row), holder


def made_here(facts: Iterable[Fact]) -> dict[Fact, str]:
    """Returns the reason for each row that stays because it was made here."""
    why = (
        "left the shared namespace and stays here, unshared, since it was made here; 'nsync conflict publish' shares it"
        " again"
    )
    return {fact: f"{fact} {why}" for fact in facts}


_IS_KEPT = cast(CONTENTS.c.scope, String) == KEPT_SCOPE
_HOLDERS: tuple[tuple[Any, ...], ...] = (
    ("replicas", REPLICAS, ("scope", "name")),
    ("rules", models.ReplicationRule.__table__, ("scope", "name")),
    ("rules", CONTENTS, ("child_scope", "child_name"), _IS_KEPT),
    ("attachments", CONTENTS, ("scope", "name")),
    ("attachments", CONTENTS, ("child_scope", "child_name"), ~_IS_KEPT),
    ("metadata", models.DidMeta.__table__, ("scope", "name")),
    ("archives", models.ConstituentAssociation.__table__, ("scope", "name")),
    ("archives", models.ConstituentAssociation.__table__, ("child_scope", "child_name")),
    ("followers", models.DidFollowed.__table__, ("scope", "name")),
    ("dataset locks", models.DatasetLock.__table__, ("scope", "name")),
    ("requests", models.Request.__table__, ("scope", "name")),
    ("virtual placements", models.VirtualPlacements.__table__, ("scope", "name")),
)
"""Holds the tables that refer to a DID, and so keep its row. Its open-data row and its dataset
replicas are not among them: they are deleted with the DID."""
