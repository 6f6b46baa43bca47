"""Repairs drift on request: writes the catalogue's entries back into rows of other instances' data
(R7.5).

For example, an administrator at cms has deleted a metadata key of a dataset of atlas. A repair
writes that key again.

`find_drift` searches without a lock. The transaction that repairs checks each fact again.

The usual writer (`incoming.materialise`) would take some edited rows for local data. So these are
corrected first: sizes and checksums of files that this bridge wrote, and open-data rows of which
the catalogue has nothing.

A repair removes nothing that local rules or locks protect, or that a local account made (R5.7). It
leaves a DID alone if local users have suspended it, or may still publish another change of it. It
signs nothing. What does not fit is not written: it is reported, and stays drift.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional, Union

from rucio.db.sqla import models
from sqlalchemy import TextClause, text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import FILE, Attachment, Constituent, Did, Fact, Replica, Rse, ends_of, key_bytes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import bystanders, erasing, istape, opendata
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.lookup import look_up, names_of
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, REPLICAS, RSE_ID, matches
from nsync.rucio_bridge.diagnosis.drift.compare import AVAILABILITY, DRIFT, EXTRA, Comparison
from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.status import doubtful_rows, parked
from nsync.rucio_bridge.status.parked import Batch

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


def find_drift(comparison: Comparison, scope: Optional[str]) -> DriftedFacts:
    """Finds what drifts in `scope`, or everywhere."""
    facts: set[Fact] = set()
    for difference in comparison.differences(scope):
        if difference.standing == DRIFT and difference.fact not in facts:
            if len(facts) == FACTS_MAX:
                return DriftedFacts(frozenset(facts), True)
            facts.add(difference.fact)
    return DriftedFacts(frozenset(facts), False)


def bystanders_of(tx: RucioTransaction, extra: Collection[Fact]) -> set[Did]:
    """Returns the local collections that may lose something if a repair removes these rows."""
    lost = {keys.did_of(fact) for fact in extra if isinstance(fact, (Did, Replica))}
    lost |= bystanders.without_copy(tx.session, [fact.child for fact in extra if isinstance(fact, Constituent)])
    return bystanders.of(tx.session, lost, {fact.parent for fact in extra if isinstance(fact, Attachment)})


class Repair:
    """Repairs drift within one transaction."""

    def __init__(self, tx: RucioTransaction, keeps_local_keys: bool = False) -> None:
        self.tx, self._comparison = tx, Comparison(tx, keeps_local_keys)
        self.session = tx.session
        self.left: dict[Fact, str] = {}
        self._proxies = proxy_accounts(tx.charter)
        """The accounts that stand for the members here, and own the rows that nsync writes."""

    def run(self, drifted: DriftedFacts, now_ms: int) -> RepairResult:
        """Repairs those of the `drifted` facts that still drift."""
        # They were found without a lock. So they are locked, and only then compared again.
        row_locks.lock_facts(self.tx, drifted.facts)
        drifts, with_local_changes = self._compare_again(drifted.facts | self._links_of_extra(drifted.facts))

        # All that must stay is known before the first row changes. Of several reasons the last one
        # is reported.
        self.left.update((fact, _ALSO_UNPUBLISHED) for fact in drifts.keys() & with_local_changes)
        self.left.update(self._needed_here({fact for fact, what in drifts.items() if EXTRA in what}))
        self.left.update(self._other_identities({fact for fact in drifts if isinstance(fact, Did)}))
        self.left.update(self._waiting(drifts))
        repairable = {fact: what for fact, what in drifts.items() if fact not in self.left}

        self._correct_edited_rows(repairable)
        written = self._materialise(set(repairable), now_ms)
        return RepairResult(tuple(sorted(written, key=key_bytes)), self.left, drifted.more)

    def _compare_again(self, facts: Collection[Fact]) -> tuple[dict[Fact, set[str]], set[Fact]]:
        """Returns the facts that drift, each with the fields that do, or with EXTRA for a row too
        much. Also returns the facts that have a difference which is no drift. What was suspended
        here goes into `left`."""
        drifts: dict[Fact, set[str]] = {}
        with_local_changes: set[Fact] = set()
        for difference in self._comparison.differences_of(facts):
            if difference.standing == DRIFT:
                what = EXTRA if difference.what == EXTRA else difference.field
                drifts.setdefault(difference.fact, set()).add(what)
                if difference.is_local_suspension:
                    self.left[difference.fact] = difference.resolve
            else:
                with_local_changes.add(difference.fact)
        return drifts, with_local_changes

    def _links_of_extra(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the links in DIDs that nsync wrote and the catalogue does not show. The
        comparison does not list them, and they would keep both their ends from being removed."""
        dids = {fact for fact in facts if isinstance(fact, Did)}
        owners = self._owners(dids - self.tx.catalogue.entries(dids).keys())
        extra = {did for did, owner in owners.items() if owner in self._proxies}
        links = (link for link in self.tx.rows.links_to(extra) if isinstance(link, (Attachment, Constituent)))
        return {link for link in links if ends_of(link)[0] in extra}

    # ---- what is not touched

    def _needed_here(self, extra: Collection[Fact]) -> Iterator[tuple[Fact, str]]:
        """Yields the facts that a repair must not remove, with the reasons. `extra` has the facts
        that have a row, and that the catalogue does not show."""
        yield from self._protected_links([fact for fact in extra if isinstance(fact, (Attachment, Constituent))])
        yield from self._locked_replicas([fact for fact in extra if isinstance(fact, Replica)])
        for did, owner in self._owners({fact for fact in extra if isinstance(fact, Did)}).items():
            if owner not in self._proxies:
                reason = (
                    f"account {owner!r} made it here, in a scope of another instance. It is not shared, and may stay."
                    " To end this report, create it again in a scope of your own, and then erase the old DID"
                )
                yield did, reason + erasing.precondition(self.session, did)
        for fact in extra:
            if isinstance(fact, Rse):
                yield fact, "no instance shares it: remove the RSE in Rucio"

    def _protected_links(self, links: Collection[Union[Attachment, Constituent]]) -> Iterator[tuple[Fact, str]]:
        """Yields the links whose child has a local lock or rule, itself or anywhere below it. Each
        comes once, with the first reason."""
        rows = self.tx.rows
        with_content: dict[Did, set[Did]] = {}
        for child, row in rows.read_dids({link.child for link in links}).items():
            if row.identity.type == FILE:
                with_content[child] = {child}
            else:
                with_content[child] = rows.with_content(child)
        all_dids: set[Did] = set().union(*with_content.values())

        remaining = list(links)
        for table, what in ((_LOCKS, "locks"), (_DATASET_LOCKS, "locks"), (_RULES, "rules")):
            protected = self._among(f"{table.name} c", all_dids)
            unprotected = []
            for link in remaining:
                if protected.isdisjoint(with_content.get(link.child, ())):
                    unprotected.append(link)
                else:
                    yield link, f"local {what} use {link.child}, or something in it: end them, or detach it yourself"
            remaining = unprotected

    def _locked_replicas(self, replicas: Collection[Replica]) -> Iterator[tuple[Fact, str]]:
        rse_ids = self._rse_ids(replicas)
        locked = self._locked({replica.did for replica in rse_ids})
        for replica, rse_id in rse_ids.items():
            if (replica.did, rse_id) in locked:
                yield replica, "local rules lock it"

    def _other_identities(self, dids: Collection[Did]) -> Iterator[tuple[Fact, str]]:
        """Yields the DIDs that are other data here, with the reasons. A file that nsync wrote, and
        whose size or checksum somebody has edited, is not among them: it is repaired."""
        entries, rows, owners = self.tx.catalogue.entries(dids), self.tx.rows.read_dids(dids), self._owners(dids)
        for did, row in rows.items():
            entry = entries.get(did)
            if not isinstance(entry, DidEntry) or row.identity.agrees(entry.identity):
                continue
            is_file = row.identity.type == entry.identity.type == FILE
            if not is_file or owners.get(did) not in self._proxies:
                reason = f"it exists here as {row.identity}, of account {owners.get(did)!r}: erase it, and repair again"
                yield did, reason + erasing.precondition(self.session, did)

    def _waiting(self, facts: Collection[Fact]) -> Iterator[tuple[Fact, str]]:
        """Yields facts that depend on something parked."""
        needs = {end for fact in facts for end in ends_of(fact)}
        waiting = parked.among(self.session, needs) if needs else set()
        for fact in facts:
            end = next((end for end in ends_of(fact) if end in waiting), None)
            if end is not None:
                yield fact, f"waits for {end}, which is parked ('nsync conflict list')"

    # ---- what materialise would take for local data

    def _correct_edited_rows(self, drifts: Mapping[Fact, set[str]]) -> None:
        """Undoes the edits that `materialise` would take for local data, or does not write."""
        dids = {fact: what for fact, what in drifts.items() if isinstance(fact, Did)}
        replicas = [fact for fact in drifts if isinstance(fact, Replica)]
        self._restore_identities({did for did, what in dids.items() if what & _OF_IDENTITY})
        # After the identities, since a replica gets the size from the row of its file.
        self._restore_sizes([replica for replica in replicas if "bytes" in drifts[replica]])
        self._remove_local_open_data({did for did, what in dids.items() if what & _OF_OPEN_DATA})
        self._mark_available([did for did, what in dids.items() if AVAILABILITY in what])
        self._remove_tombstones(replicas)

    def _restore_identities(self, dids: Collection[Did]) -> None:
        """Writes the catalogue's size and checksums wherever Rucio has them."""
        values = []
        for did, entry in self.tx.catalogue.entries(dids).items():
            if isinstance(did, Did) and isinstance(entry, DidEntry):
                identity = entry.identity
                adler32 = identity.adler32.hex() if identity.adler32 else None
                md5 = identity.md5.hex() if identity.md5 else None
                values.append({**_at(did), "bytes": identity.size, "adler32": adler32, "md5": md5})
        self._execute(_IDENTITIES, values)

    def _restore_sizes(self, replicas: Collection[Replica]) -> None:
        self._execute([_SIZE], self._at_each(replicas))

    def _mark_available(self, dids: Collection[Did]) -> None:
        """Takes back that the necromancer here has marked these files as lost."""
        self._execute([_AVAILABLE], list(map(_at, dids)))

    def _remove_tombstones(self, replicas: Collection[Replica]) -> None:
        """Takes back what the necromancer and minos here have noted about foreign replicas."""
        foreign = [replica for replica in replicas if replica.rse.instance != self.tx.me.name]
        self._execute(_NOT_BAD, self._at_each(foreign))

    def _remove_local_open_data(self, dids: Collection[Did]) -> None:
        """Undoes an open-data state that local users gave to DIDs which have none in the catalogue.
        Rucio itself offers no way back from such a state.

        The row is deleted. But if the catalogue has a DOI, a record id or a document, these need
        the row, and it becomes a draft.
        """
        rows = self.tx.rows.read_dids(dids)
        to_delete: list[Did] = []
        to_draft: list[dict[str, str]] = []
        for did, entry in self.tx.catalogue.entries(dids).items():
            if not isinstance(did, Did) or did not in rows:
                continue
            if not isinstance(entry, DidEntry) or entry.opendata is not None:
                continue
            if (entry.doi, entry.record, entry.opendata_meta) == (None, None, None):
                to_delete.append(did)
            elif rows[did].opendata is not None:
                to_draft.append(_at(did))
        opendata.delete(self.session, to_delete)
        self._execute([_DRAFT], to_draft)

    # ---- the rest

    def _materialise(self, facts: set[Fact], now_ms: int) -> set[Fact]:
        """Writes `facts` together, and returns those whose rows are right then. If something does
        not fit, it undoes all, leaves that out, and tries again."""
        while facts:
            self.tx.catalogue.changes.add(sorted(facts, key=key_bytes))
            with self.session.begin_nested() as attempt:
                Materialise(self.tx, repairs=self._comparison.target).run(Batch(BATCH), now_ms)
                unfit = list(parked.listing(self.session, BATCH))
                if not unfit:
                    break
                attempt.rollback()  # a repair parks nothing
            self.tx.forget()  # what was cached of the rows is rolled back too
            facts = facts - self._give_up(facts, {row.fact: row.reason for row in unfit if row.is_cause})
        return self._repaired(facts)

    def _give_up(self, facts: set[Fact], causes: Mapping[Fact, str]) -> set[Fact]:
        """Returns those of `facts` that are among the `causes` for parking, or depend on one, and
        records them in `left`. If there is none, it gives up all, so that the repair ends."""
        affected = {fact for fact in facts if fact in causes or not causes.keys().isdisjoint(ends_of(fact))}
        given_up = affected or facts
        first_reason = next(iter(causes.values()), "something that it depends on does not fit")
        self.left.update((fact, causes.get(fact, first_reason)) for fact in given_up)
        return given_up

    def _repaired(self, facts: set[Fact]) -> set[Fact]:
        """Returns those whose rows are right now, and records the others in `left`."""
        entries, rows = istape.as_written(self.tx.rows, self.tx.catalogue.entries(facts)), self.tx.rows.read(facts)
        targets = {fact: self._comparison.target(entries.get(fact), rows.get(fact)) for fact in facts}
        kept = doubtful_rows.preserve(self.tx, targets, rows, {})
        right = {fact for fact in facts if matches(kept[fact], rows.get(fact))}
        reasons = parked.reasons(self.session.connection(), facts)
        self.left.update(
            (fact, reasons.get(fact, "its row cannot be made to match the catalogue")) for fact in facts - right
        )
        LOG.info("%d rows that drifted match the catalogue again; %d are left", len(right), len(self.left))
        return right

    # ---- leaves

    def _execute(self, statements: Sequence[TextClause], values: Sequence[Mapping[str, Any]]) -> None:
        """Runs each statement with all `values`, if there are any."""
        if values:
            for statement in statements:
                self.session.execute(statement, values)

    def _rse_ids(self, replicas: Collection[Replica]) -> dict[Replica, str]:
        """Returns those of `replicas` whose RSE this Rucio has, each with its id."""
        rses = {replica: self.tx.rows.rse_of(replica.rse) for replica in replicas}
        return {replica: rse.id for replica, rse in rses.items() if rse is not None}

    def _at_each(self, replicas: Collection[Replica]) -> list[dict[str, str]]:
        return [{**_at(replica.did), "rse": rse_id} for replica, rse_id in self._rse_ids(replicas).items()]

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
    "another change of it, made here, is not published yet, or waits for the owner of its scope: "
    "'nsync bridge audit' publishes it"
)
_OF_IDENTITY = {"bytes", "adler32", "md5"}
_OF_OPEN_DATA = {keys.OPENDATA, keys.DOI, fields.RECORD, fields.OPENDATA_META}
_SUMS = "bytes = COALESCE(:bytes, bytes), adler32 = COALESCE(:adler32, adler32), md5 = COALESCE(:md5, md5)"
_AT = "scope = :scope AND name = :name"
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
