"""Repairs drift on request: writes the catalogue's entries back into rows of other instances' data
(R7.5).

`find_drift` searches without a lock. The transaction that repairs checks each fact again.

`materialise` would take some edited rows for local data. So these are corrected first: sizes and
checksums of files that this bridge wrote, and open-data rows of which the catalogue has nothing.

A repair removes nothing that local rules or locks hold, or that a local account made (R5.7). It
leaves a DID alone if local users may still publish another change of it. It signs nothing. What
does not fit is not written: it is reported, and stays drift.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, Optional

from rucio.db.sqla import models
from sqlalchemy import text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import FILE, Attachment, Constituent, Did, Fact, Replica, Rse, ends_of, key_bytes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.lookup import look_up, names_of
from nsync.rucio_access.tables.opendata import OPEN
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, REPLICAS, RSE_ID, Rows, matches
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.drift.compare import AVAILABILITY, DRIFT, EXTRA, Comparison
from nsync.rucio_bridge.materialise import row_locks
from nsync.rucio_bridge.materialise.materialise import Materialise
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.fact_set import FactSet

LOG = logging.getLogger(__name__)

FACTS_MAX = 100_000
"""How many facts one transaction repairs. The next call repairs the others."""
BATCH = "repair of drift"
"""How reasons and the table of parked facts name what a repair writes."""

_LOCKS = models.ReplicaLock.__table__
_DATASET_LOCKS = models.DatasetLock.__table__
_RULES = models.ReplicationRule.__table__


class RepairResult(NamedTuple):
    """Says what a repair has done."""

    written: tuple[Fact, ...]
    """The facts whose rows agree with the catalogue again."""
    left: dict[Fact, str]
    """The facts that still drift, each with the reason."""
    more: bool
    """Tells whether there was too much for one transaction."""


class DriftedFacts(NamedTuple):
    """Holds the facts that drift, at most FACTS_MAX, and whether there are more."""

    facts: frozenset[Fact]
    more: bool


def find_drift(finder: Comparison, scope: Optional[str]) -> DriftedFacts:
    """Finds what drifts in `scope`, or everywhere."""
    found: set[Fact] = set()
    for difference in finder.differences(scope):
        if difference.standing == DRIFT and difference.fact not in found:
            if len(found) == FACTS_MAX:
                return DriftedFacts(frozenset(found), True)
            found.add(difference.fact)
    return DriftedFacts(frozenset(found), False)


class Repair:
    """Repairs drift within one transaction."""

    def __init__(self, tx: RucioTransaction, keeps_local_keys: bool = False) -> None:
        self.tx, self._comparison = tx, Comparison(tx, keeps_local_keys)
        self.session = tx.session
        self.left: dict[Fact, str] = {}
        self._proxies = {account_of(organisation.name) for organisation in tx.charter.organisations}

    def run(self, found: DriftedFacts, now_ms: int) -> RepairResult:
        """Repairs those of the found facts that still drift."""
        row_locks.lock_facts(self.tx, found.facts)
        state, rows = self.tx.catalogue, self.tx.rows
        drifts: dict[Fact, set[str]] = {}
        others: set[Fact] = set()
        for difference in self._comparison.differences_of(found.facts | self._links_of_extra(found.facts)):
            if difference.standing == DRIFT:
                drifts.setdefault(difference.fact, set()).add(EXTRA if difference.what == EXTRA else difference.field)
            else:
                others.add(difference.fact)
        self.left.update((fact, _ALSO_UNPUBLISHED) for fact in drifts.keys() & others)
        self.left.update(self._held(rows, {fact for fact, moved in drifts.items() if EXTRA in moved}))
        self.left.update(self._other_identities(state, {fact for fact in drifts if isinstance(fact, Did)}))
        self.left.update(self._waiting(drifts))
        wanted = drifts.keys() - self.left.keys()
        self._identities(state, {fact for fact in wanted if isinstance(fact, Did) and drifts[fact] & _OF_IDENTITY})
        self._sizes(rows, {fact for fact in wanted if isinstance(fact, Replica) and "bytes" in drifts[fact]})
        self._open_data(state, {fact for fact in wanted if isinstance(fact, Did) and drifts[fact] & _OF_OPEN_DATA})
        self._found_again([fact for fact in wanted if isinstance(fact, Did) and AVAILABILITY in drifts[fact]])
        self._without_tombstones(rows, [fact for fact in wanted if isinstance(fact, Replica)])
        done = self._materialise(set(wanted), now_ms)
        return RepairResult(tuple(sorted(done, key=key_bytes)), self.left, found.more)

    def _links_of_extra(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the links in DIDs that nsync wrote and the catalogue does not show. The
        comparison does not list them, and they would hold both their ends."""
        dids = {fact for fact in facts if isinstance(fact, Did)}
        owners = self._owners(dids - self.tx.catalogue.entries(dids).keys())
        extra = {did for did, owner in owners.items() if owner in self._proxies}
        links = (link for link in self.tx.rows.links_to(extra) if isinstance(link, (Attachment, Constituent)))
        return {link for link in links if ends_of(link)[0] in extra}

    # ---- what is not touched

    def _held(self, rows: Rows, extra: Collection[Fact]) -> Iterator[tuple[Fact, str]]:
        """Yields rows that the catalogue does not show and that must stay, with the reasons."""
        edges = {fact: fact.child for fact in extra if isinstance(fact, (Attachment, Constituent))}
        known = rows.read_dids(set(edges.values()))
        below = {
            did: {did} if row.identity.type == FILE else set().union(*rows.with_content(FactSet([did]), set).parts())
            for did, row in known.items()
        }
        inside: set[Did] = set().union(*below.values())
        for table, how in ((_LOCKS, "locks"), (_DATASET_LOCKS, "locks"), (_RULES, "rules")):
            there = self._among(f"{table.name} c", inside)
            for fact in [fact for fact, child in edges.items() if not there.isdisjoint(below.get(child, ()))]:
                yield fact, f"local {how} hold {edges.pop(fact)}, or something in it: end them, or detach it yourself"
        replicas = {
            fact: local.id
            for fact in extra
            if isinstance(fact, Replica) and (local := rows.rse_of(fact.rse)) is not None
        }
        locked = self._locked({fact.did for fact in replicas})
        yield from ((fact, "local rules lock it") for fact, rse_id in replicas.items() if (fact.did, rse_id) in locked)
        owners = self._owners({fact for fact in extra if isinstance(fact, Did)})
        for did, owner in owners.items():
            if owner not in self._proxies:
                reason = f"account {owner!r} made it here, in a scope of another instance: erase it"
                yield did, reason
        yield from ((fact, "no instance shares it: remove the RSE in Rucio") for fact in extra if isinstance(fact, Rse))

    def _other_identities(self, state: Catalogue, dids: Collection[Did]) -> Iterator[tuple[Fact, str]]:
        """Yields DIDs that are really different here: not rows of the bridge that somebody
        edited."""
        entries, rows, owners = state.entries(dids), self.tx.rows.read_dids(dids), self._owners(dids)
        for did, row in rows.items():
            entry = entries.get(did)
            if not isinstance(entry, DidEntry) or row.identity.agrees(entry.identity):
                continue
            is_file = row.identity.type == entry.identity.type == FILE
            if not is_file or owners.get(did) not in self._proxies:
                reason = f"it exists here as {row.identity}, of account {owners.get(did)!r}: erase it, and repair again"
                yield did, reason

    def _waiting(self, facts: Collection[Fact]) -> Iterator[tuple[Fact, str]]:
        """Yields facts that depend on something parked."""
        needs = {end for fact in facts for end in ends_of(fact)}
        waiting = parked.among(self.session, needs) if needs else set()
        for fact in facts:
            end = next((end for end in ends_of(fact) if end in waiting), None)
            if end is not None:
                yield fact, f"waits for {end}, which is parked ('nsync conflict list')"

    # ---- what materialise would take for local data

    def _identities(self, state: Catalogue, dids: Collection[Did]) -> None:
        values = []
        for did, entry in state.entries(dids).items():
            if isinstance(did, Did) and isinstance(entry, DidEntry):
                identity = entry.identity
                sums = {
                    "adler32": identity.adler32.hex() if identity.adler32 else None,
                    "md5": identity.md5.hex() if identity.md5 else None,
                }
                values.append({**_at(did), "bytes": identity.size, **sums})
        for statement in _IDENTITIES if values else ():
            self.session.execute(statement, values)

    def _sizes(self, rows: Rows, replicas: Collection[Replica]) -> None:
        local = {fact: rows.rse_of(fact.rse) for fact in replicas}
        values = [{**_at(fact.did), "rse": rse.id} for fact, rse in local.items() if rse is not None]
        if values:
            self.session.execute(_SIZE, values)

    def _found_again(self, dids: Collection[Did]) -> None:
        if dids:
            self.session.execute(_AVAILABLE, list(map(_at, dids)))

    def _without_tombstones(self, rows: Rows, replicas: Collection[Replica]) -> None:
        """Takes back what the necromancer and minos here have noted about foreign replicas."""
        local = {fact: rows.rse_of(fact.rse) for fact in replicas if fact.rse.instance != self.tx.me.name}
        values = [{**_at(fact.did), "rse": rse.id} for fact, rse in local.items() if rse is not None]
        for statement in _NOT_BAD if values else ():
            self.session.execute(statement, values)

    def _open_data(self, state: Catalogue, dids: Collection[Did]) -> None:
        """Removes open-data rows of local users of which the catalogue has nothing. Rucio itself
        offers no way back from such a state."""
        rows = self.tx.rows.read_dids(dids)
        closed: list[dict[str, str]] = []
        drafts: list[dict[str, str]] = []
        for did, entry in state.entries(dids).items():
            row = rows.get(did) if isinstance(did, Did) else None
            if not isinstance(did, Did) or not isinstance(entry, DidEntry) or row is None or entry.opendata is not None:
                continue
            if (entry.doi, entry.record, entry.opendata_meta) == (None, None, None):
                closed.append(_at(did))
            elif row.opendata is not None:
                drafts.append(_at(did))
        for statement, values in ((_FORGET_OPEN, closed), (_DRAFT, drafts)):
            if values:
                self.session.execute(statement, values)

    # ---- the rest

    def _materialise(self, wanted: set[Fact], now_ms: int) -> set[Fact]:
        """Writes what fits of `wanted` together. Leaves out what does not fit, and tries again."""
        while wanted:
            self.tx.catalogue.changes.add(sorted(wanted, key=key_bytes))
            with self.session.begin_nested() as attempt:
                Materialise(self.tx, repairs=self._comparison.target).run(BATCH, now_ms)
                unfit = list(parked.listing(self.session, BATCH))
                if unfit:
                    attempt.rollback()
            if not unfit:
                break
            self.tx.forget()
            causes = {parked_fact.fact: parked_fact.reason for parked_fact in unfit if parked_fact.is_cause}
            dropped = {fact for fact in wanted if fact in causes or not causes.keys().isdisjoint(ends_of(fact))}
            dropped = dropped or wanted  # the cause is none of these
            first = next(iter(causes.values()), "something that it depends on does not fit")
            self.left.update((fact, causes.get(fact, first)) for fact in dropped)
            wanted -= dropped
        return self._repaired(wanted)

    def _repaired(self, wanted: set[Fact]) -> set[Fact]:
        """Returns those whose rows are right now, and records the others in `left`."""
        entries, rows = self.tx.catalogue.entries(wanted), self.tx.rows.read(wanted)
        target = self._comparison.target
        right = {fact for fact in wanted if matches(target(entries.get(fact), rows.get(fact)), rows.get(fact))}
        kept = parked.reasons(self.session.connection(), wanted)
        self.left.update(
            (fact, kept.get(fact, "its row cannot be made to match the catalogue")) for fact in wanted - right
        )
        LOG.info("%d facts that drifted match the catalogue again; %d are left", len(right), len(self.left))
        return right

    # ---- leaves

    def _among(self, source: str, dids: Collection[Did]) -> set[Did]:
        """Returns those of `dids` that `source` has."""
        names = {names_of(did): did for did in dids}
        return {
            names[scope, name]
            for scope, name in look_up(self.session, "c.scope, c.name", source, ("c.scope", "c.name"), list(names))
        }

    def _locked(self, dids: Collection[Did]) -> set[tuple[Did, str]]:
        """Returns the replicas of `dids` that local rules lock, with the ids of their RSEs."""
        names = {names_of(did): did for did in dids}
        source = f"{REPLICAS.name} c JOIN (SELECT 1 AS one) o ON c.lock_cnt > 0"
        rows = look_up(self.session, f"c.scope, c.name, {RSE_ID}", source, ("c.scope", "c.name"), list(names))
        return {(names[scope, name], rse_id) for scope, name, rse_id in rows}

    def _owners(self, dids: Collection[Did]) -> Mapping[Did, str]:
        names = {names_of(did): did for did in dids}
        rows = look_up(self.session, "c.scope, c.name, c.account", f"{DIDS.name} c", ("c.scope", "c.name"), list(names))
        return {names[scope, name]: account for scope, name, account in rows}


def _at(did: Did) -> dict[str, str]:
    scope, name = names_of(did)
    return {"scope": scope, "name": name}


_ALSO_UNPUBLISHED = (
    "another change of it, made here, is not published yet, or waits for its home: 'nsync bridge audit' publishes it"
)
_OF_IDENTITY = {"bytes", "adler32", "md5"}
_OF_OPEN_DATA = {keys.OPENDATA, keys.DOI, fields.RECORD, fields.OPENDATA_META}
_SUMS = "bytes = COALESCE(:bytes, bytes), adler32 = COALESCE(:adler32, adler32), md5 = COALESCE(:md5, md5)"
_AT = "scope = :scope AND name = :name"
_FORGET_OPEN = text(f"DELETE FROM {OPEN.name} WHERE {_AT}")
_DRAFT = text(f"UPDATE {OPEN.name} SET state = 'D' WHERE {_AT}")
_AVAILABLE = text(f"UPDATE {DIDS.name} SET availability = 'A' WHERE {_AT}")
_NOT_BAD = [
    text(f"UPDATE {REPLICAS.name} SET tombstone = NULL WHERE {_AT} AND rse_id = :rse"),
    text(f"DELETE FROM bad_replicas WHERE {_AT} AND rse_id = :rse AND state IN ('B', 'L', 'T')"),
]
_IDENTITIES = [
    text(f"UPDATE {DIDS.name} SET {_SUMS} WHERE {_AT}"),
    text(f"UPDATE {REPLICAS.name} SET {_SUMS} WHERE {_AT}"),
    text(f"UPDATE {CONTENTS.name} SET {_SUMS} WHERE child_scope = :scope AND child_name = :name"),
]
"""Rucio keeps sizes and checksums in the row of the file, and copies them into its replicas and
attachments."""
_SIZE = text(
    f"""
    UPDATE {REPLICAS.name}
    SET bytes = (SELECT d.bytes FROM {DIDS.name} d WHERE d.scope = :scope AND d.name = :name)
    WHERE {_AT} AND rse_id = :rse
    """
)
