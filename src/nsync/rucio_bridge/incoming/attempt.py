"""Writes the changed entries of the catalogue into Rucio's rows once, within a savepoint (R7.3).

It compares the entries with the rows, and writes the differences; of a DID only the fields that
changed (`changed_fields`). It goes in foreign-key order and part by part, so a changeset of a
million files needs no more memory than one part.

Attachments that left the namespace are detached. `removals` decides what else goes and what stays
(R5.7).

The writer of each kind of fact gets three arguments: `desired` has the entries to write, `gone` the
facts that left the namespace, and `actual` the present rows, read as entries.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from itertools import chain, islice
from typing import Optional, TypeVar

from rucio.core.message import add_message

from nsync.common.failpoints import failpoint
from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.catalogue.readings import close_key, open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Replica, Rse, did_of
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import archives, metadata, opendata
from nsync.rucio_access.tables.private_values import OF_DRAFTS
from nsync.rucio_access.tables.rows import matches
from nsync.rucio_access.tables.rse_changes import harmless_entry
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming import local_values, run_rows, waiting_rules
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.incoming.local_changes import LocalChanges
from nsync.rucio_bridge.incoming.parking import Parking
from nsync.rucio_bridge.incoming.prerequisites import Prerequisites
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.incoming.sheet_rows import SheetRows
from nsync.rucio_bridge.status import waiting_states, withdrawal_parts
from nsync.rucio_bridge.status.changed_fields import RowTargets
from nsync.rucio_bridge.storage import dataset_replicas
from nsync.store import withdrawn
from nsync.store.catalogue.changes import PART_FACTS, ChangedEntries
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import using_indexes

T = TypeVar("T", bound=Fact)
_ReplicasByRse = dict[Rse, dict[Replica, ReplicaEntry]]


class _Later(IntEnum):
    """The lists of work that waits until all parts were read. They are stored in `Changes`, where
    the smaller numbers are the kinds of facts."""

    COLLECTIONS = 20
    """Collections to close or reopen."""
    OPEN_DATA = 21
    """Open data to write."""
    GONE = 22
    """DIDs to delete."""


class DoesNotFit(Exception):
    """A fact does not fit this Rucio, so all that was written is undone."""


class Attempt:
    """Tries once to write a batch. Make a new one for each try, since all that it staged is undone
    when it fails."""

    def __init__(
        self,
        tx: RucioTransaction,
        parking: Parking,
        prerequisites: Prerequisites,
        is_new: bool,
        is_captured: bool,
    ) -> None:
        """Prepares the try. `is_new` and `is_captured` are those of `Materialise`."""
        self.tx, self.instance = tx, tx.me.name
        self.session, self.catalogue, self.rows, self.charter = tx.session, tx.catalogue, tx.rows, tx.charter
        self.parking, self.checks, self.changed = parking, parking.checks, parking.changed
        self.prerequisites, self.is_captured = prerequisites, is_captured
        stage = Stage(self.session)
        self.inserts = Inserts(self.session, stage, is_new)
        self.sheet_rows = SheetRows(tx, self.inserts, self.checks, prerequisites)
        self.collections = CollectionWriter(self.session, stage)
        self.removal = Removal(tx, stage)
        self.keeper = Keeper(tx, stage)
        self.to_read_again: set[Fact] = set()
        """The drafts here that others have made open data, the suspensions that were never
        captured, and the own replicas that have changed while their files were not shown."""
        self.made_public: set[Did] = set()
        """The DIDs whose rows this try has made PUBLIC."""
        self._added: dict[Fact, DidEntry] = {}
        """The rows of up to PART_FACTS DIDs that this try has added, and that are still to be
        closed or to become open data. They need not be read."""
        # An earlier try was rolled back, with the accounts, scopes and RSEs that it had made.
        self.checks.forget_seen()
        self.rows.forget_rses()
        self.catalogue.changes.forget(*_Later)
        parking.begin()

    def run(self) -> None:
        """Writes everything except what waits alone, or nothing. Raises DoesNotFit, and what Rucio
        or the database raise."""
        with self.session.begin_nested():
            self.session.connection()  # only this sends the SAVEPOINT, and not all writers use the session
            self._write()
            if self.parking.reasons:
                raise DoesNotFit
            with using_indexes(self.session.connection()):  # Rucio reads one option by its key
                self._announce()
            failures.raise_deferred(self.session.connection())

    @property
    def has_changed_rows(self) -> bool:
        """Tells whether a row was added or removed."""
        return any(self.inserts.written.values()) or any(self.removal.removed.values())

    def _write(self) -> None:
        """Writes in foreign-key order: what others refer to comes first and goes last. Once a fact
        is refused, the later steps only look for more reasons."""
        if not run_rows.write_columns(self.tx):
            raise DoesNotFit
        self._write_kind(fields.SCOPE)
        self._write_kind(fields.RSE)
        self._write_kind(fields.DID)
        self._write_sheets()
        failpoint("rows-dids")

        self._write_kind(fields.ATTACHMENT)
        if not self.parking.reasons:  # after all attachments, since a file may only have moved
            self.keeper.finish(self.parking.batch.changeset, self.parking.now_ms)
        self._write_kind(fields.CONSTITUENT)
        failpoint("rows-contents")

        self._write_kind(fields.REPLICA, in_runs=run_rows.replicas(self.tx))
        failpoint("rows-replicas")

        self._close()  # it sums up the content, so that must be complete
        failpoint("rows-closed")

        self._write_open_data()
        failpoint("rows-open-data")
        self._remove_dids()
        failpoint("rows-removed")

    def _write_kind(self, kind: int, in_runs: Iterable[ChangedEntries] = ()) -> None:
        """Writes all changed facts of one kind, beginning with those that came in runs."""
        for part in chain(in_runs, self.catalogue.changes.parts(kind)):
            self._write_part(kind, part)

    def _remove_dids(self) -> None:
        """Removes the DIDs that left the namespace, and records those whose rows must stay."""
        for part in self._later_parts(_Later.GONE):
            dids = _of(Did, part)
            if not self.is_captured:
                dataset_replicas.remove(self.tx, dids)
            records = self.removal.spare_records(dids)
            leaving = self.removal.removable(dids) - records.keys()
            if self.is_captured:  # the home retains the rows of what it retracts (R7.10)
                leaving -= self.removal.retracted(dids)
            private = self.removal.with_private_values(leaving)
            local = local_values.of_equal_files(self.tx, leaving)
            # The shared JSON goes first, since a row of metadata counts as a use of its DID.
            metadata.delete_json(self.session, self.catalogue.about, leaving - private - local.keys())
            made_here: dict[Fact, Reason] = {}
            if not self.is_captured:
                made_here = self.removal.made_here(self._read(set(dids) - leaving))
            self.removal.suspend_restored(_of(Did, made_here))
            if self.parking.was_locked:  # then `own_withdrawals` may have left them PUBLIC
                states = self.rows.read_states(withdrawn.among(self.tx.connection, _of(Did, made_here)))
                opendata.suspend(self.session, [did for did, row in states.items() if row.opendata is not None])
            still_used = self.removal.dids(leaving, private, local)
            self.parking.note_leftovers({**still_used, **made_here, **records}, dids)

    def _write_sheets(self) -> None:
        """Writes the new files that came in sheets. Captured files have their rows already."""
        if not self.parking.reasons and not self.is_captured:
            all_fit = self.sheet_rows.add(self.catalogue.changes.sheets)
            if not all_fit:
                raise DoesNotFit
        self.collections.filled(self.sheet_rows.datasets)

    @collector_paused()
    def _write_part(self, kind: int, part: ChangedEntries) -> None:
        """Compares one part with its rows, checks what differs, and writes it if all fits."""
        self.parking.take_out_alone(part)
        private = self.checks.in_private_scopes(part.keys())
        self.parking.refuse({fact: reason for fact, reason in private.items() if part[fact] is not None})

        targets, actual = self._compare(kind, part, private)
        desired = {fact: entry for fact, entry in targets.items() if entry is not None}
        gone = self.parking.were_here([fact for fact, entry in targets.items() if entry is None])
        self.parking.refuse(self.checks.reasons(kind, desired, actual))
        if self.parking.reasons:  # of this part or an earlier one: everything will be undone
            return

        waiting = self._park_harmful_changes(desired, actual) if kind == fields.RSE else ()
        # What is gone is released by its writer, which alone knows whether the row stays.
        self.parking.unpark_part(part, actual, but=[*gone, *waiting])
        if kind == fields.DID:
            new_but_with_rows = (desired.keys() & actual.keys()) - part.before.keys()
            LocalChanges(self.tx).require_not_new(new_but_with_rows)
            self.changed.note_written(part)
            self.to_read_again |= self.changed.to_read_again
        _WRITERS[kind](self, desired, gone, actual)

    def _park_harmful_changes(self, desired: dict[Fact, Entry], actual: Mapping[Fact, Entry]) -> Collection[Fact]:
        """Parks the existing RSEs whose changes would break a subscription, and returns them. Their
        other changes stay in `desired`, since no address or downtime may wait for that (R7.6)."""
        reasons: dict[Fact, Reason] = {}
        for rse in _of(Rse, desired):
            entry, local = desired[rse], self.rows.rse_of(rse)
            if rse.instance == self.instance or local is None:
                continue
            assert isinstance(entry, RseEntry)
            desired[rse], why = harmless_entry(self.session, rse, entry, local.id)
            if why is not None:
                reasons[rse] = Reason(ReasonCode.LOCAL, f"{rse}: {why}")
                if matches(desired[rse], actual.get(rse)):
                    del desired[rse]
        self.parking.park_partly_written(reasons)
        return reasons

    def _compare(
        self, kind: int, part: ChangedEntries, private: Mapping[Fact, Reason]
    ) -> tuple[RowTargets, Mapping[Fact, Entry]]:
        """Returns what the rows of a part are to be, and the rows that were read to decide that.
        The facts in `private` scopes are left out of both."""
        targets: RowTargets = part
        actual: Mapping[Fact, Entry] = {}
        if kind not in _COMPARED_IN_SQL or (self.is_captured and kind == fields.ATTACHMENT):
            actual = self._read(part.keys() - private.keys())
            targets = self.changed.targets(part, actual)
            if kind == fields.DID and not self.is_captured and not self.changed.is_repair:
                targets = local_values.preserve(self.tx, targets, actual)
        if kind == fields.DID and (rowless := (targets.keys() & part.before.keys()) - actual.keys()):
            # An erased collection is shown until its content has left, and gets no row again.
            erased = rowless & withdrawal_parts.waiting_for(self.tx.connection, withdrawal_parts.EMPTIED)
            if self.is_captured:  # nor does an erased record that the node has just suspended
                erased.update(did for did in rowless if _is_suspension(part.before[did], part[did]))
            targets = {fact: entry for fact, entry in targets.items() if entry is None or fact not in erased}
        if private:
            targets = {fact: entry for fact, entry in targets.items() if fact not in private}
        return targets, actual

    def _write_prerequisites(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Writes scopes or RSEs. Those that left the namespace stay in Rucio."""
        self._create(desired, actual)
        self.parking.unpark(gone)

    def _create(self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]) -> None:
        """Makes scopes and RSEs. An RSE that Rucio does not take is refused by itself, so that it
        can wait alone."""
        self.prerequisites.create({fact: entry for fact, entry in desired.items() if not isinstance(fact, Rse)}, actual)
        for rse in _of(Rse, desired):
            try:
                with self.session.begin_nested():
                    self.prerequisites.create({rse: desired[rse]}, actual)
            except Exception as error:
                if failures.is_passing(error):
                    raise
                self.rows.forget_rses()
                reason = failures.reason_for(error)
                self.parking.refuse({rse: Reason(reason.code, f"{reason.text} ({rse})")})

    def _write_dids(self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]) -> None:
        """Adds new DIDs and writes metadata. Closes, open data and removals are only listed: they
        must wait for the attachments and replicas."""
        entries = {did: entry for did, entry in desired.items() if isinstance(did, Did) and isinstance(entry, DidEntry)}
        new = {did: entry for did, entry in entries.items() if did not in actual}
        self.prerequisites.create({did: entry for did, entry in new.items()}, {})  # their scopes
        self.inserts.dids(new, self.prerequisites.owner)
        metadata.write(self.session, desired, actual)

        for did in entries.keys() - new.keys():
            if _ends_a_draft(actual[did], entries[did]):
                self.to_read_again.add(did)

        changes = self.catalogue.changes
        closing = (did for did, entry in entries.items() if entry.closed != getattr(actual.get(did), "closed", None))
        changes.add(closing, _Later.COLLECTIONS.value)
        changes.add(opendata.changed(desired, gone, actual), _Later.OPEN_DATA.value)
        changes.add(gone, _Later.GONE.value)
        self._remember_added(new, actual)

    def _remember_added(self, new: Mapping[Did, DidEntry], actual: Collection[Fact]) -> None:
        """Caches the new rows as they were inserted: open, and no open data yet."""
        needed_later = (
            (did, entry) for did, entry in new.items() if entry.closed is not None or entry.opendata is not None
        )
        room = max(0, PART_FACTS - len(self._added))
        for did, entry in islice(needed_later, room):
            closed = None if entry.closed is None else False  # None stands for a file
            self._added[did] = DidEntry(entry.identity, "", closed, None, None)
        for fact in actual:  # it is listed a second time, so its cached row may be out of date
            self._added.pop(fact, None)

    def _rows_of(self, dids: Collection[Fact]) -> dict[Fact, Entry]:
        """Returns the rows of DIDs, as far as closing and open data need them."""
        added = {did: self._added[did] for did in dids if did in self._added}
        return {**added, **self._read([did for did in dids if did not in added])}

    def _read(self, facts: Collection[Fact]) -> dict[Fact, Entry]:
        with using_indexes(self.session.connection()):  # else a small table is read whole for each fact
            return self.rows.read(facts)

    def _write_attachments(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Detaches and attaches, and notes what the sizes and the kept copies must follow."""
        detached = _of(Attachment, self._leaving(gone))
        attached = _of(Attachment, desired)
        self.collections.changed({link.parent for link in (*detached, *attached)})
        self.keeper.note_detaching(detached)  # first, since it finds the protected files by these rows
        self.removal.attachments(detached)
        failpoint("rows-detached")
        if not self.is_captured:
            self.keeper.note_attached(attached)
        self.parking.refuse_missing(self.inserts.attach(attached))

    def _leaving(self, gone: Collection[Fact]) -> list[Fact]:
        """Returns the attachments or constituents whose rows go. The others are recorded as
        leftovers, unless this instance has just retracted them itself."""
        # If the link of others to an equal private file stayed, an undo would publish the file.
        of_shared = [link for link in gone if not self.parking.links_a_twin(link)]
        staying = self.removal.own_links(of_shared, self.is_captured)
        leftovers = {} if self.is_captured else self.removal.made_here(staying)
        self.parking.note_leftovers(leftovers, gone)
        return [link for link in gone if link not in staying]

    def _write_constituents(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Removes and adds the entries of archives. One whose archive or file is not here is
        refused."""
        archives.remove(self.session, _of(Constituent, self._leaving(gone)))
        added = _of(Constituent, desired)
        ends_here = self._read({end for link in added for end in (link.archive, link.child)})
        without_an_end = (link for link in added if link.archive not in ends_here or link.child not in ends_here)
        self.parking.refuse_missing(next(without_an_end, None))
        if not self.parking.reasons:
            self.inserts.constituents(added)

    def _write_replicas(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Removes and adds replicas. At an own RSE it adds only those that come back in the own
        log, as after a restore."""
        self.parking.note_leftovers(self.removal.replicas(_of(Replica, gone)), gone)
        by_rse = _by_rse(desired)
        own_rses = {rse for rse in by_rse if rse.instance == self.instance}
        foreign_rses = by_rse.keys() - own_rses

        author = self.parking.batch.author
        if self.is_captured:
            own_rses = set()  # their statements were just made from the rows
        elif author and author != self.instance:
            # Another instance has shown a file again, and with it an old statement (R7.17).
            for rse in own_rses:
                self._note_outdated_statements(by_rse[rse])
            own_rses = set()

        if self._ensure_rses(foreign_rses | own_rses):
            self._insert_replicas(by_rse, foreign_rses, is_own=False)
            self._insert_replicas(by_rse, own_rses, is_own=True)

    def _note_outdated_statements(self, own_replicas: Mapping[Replica, ReplicaEntry]) -> None:
        """Lets the next drain correct the statements that differ from the rows of own replicas."""
        rows = self._read(own_replicas)
        self.to_read_again.update(replica for replica, entry in own_replicas.items() if rows.get(replica) != entry)

    def _insert_replicas(self, by_rse: _ReplicasByRse, rses: Collection[Rse], is_own: bool) -> None:
        """Writes the replicas at `rses`, and refuses one whose file is not here."""
        replicas: dict[Replica, ReplicaEntry] = {}
        local_rses: dict[tuple[str, str], LocalRse] = {}
        for rse in rses:
            replicas.update(by_rse[rse])
            local = self.rows.rse_of(rse)
            if local is not None:
                local_rses[rse.instance, rse.rse] = local
        self.parking.refuse_missing(self.inserts.replicas(replicas, local_rses, is_own))

    def _ensure_rses(self, rses: set[Rse]) -> bool:
        """Makes the foreign RSEs that are missing, and refuses those that cannot be made. Tells
        whether the writing can go on."""
        with using_indexes(self.session.connection()):  # as the statements before and after
            missing = {rse for rse in rses if self.rows.rse_of(rse) is None}
        if not missing:
            return not self.parking.reasons
        entries = self.catalogue.entries(missing)
        self.parking.refuse(self.checks.reasons(fields.RSE, entries, {}))
        own = {rse for rse in missing if rse.instance == self.instance}
        for rse in missing - entries.keys() - own:
            self.parking.refuse({rse: Reason(ReasonCode.LOCAL, f"{rse} is not in this Rucio")})
        for rse in own:
            text = f"{rse} had replicas that come back, and is not in this Rucio any more; add it again"
            self.parking.refuse({rse: Reason(ReasonCode.LOCAL, text)})
        if self.parking.reasons:
            return False
        self._create(entries, {})
        self.parking.unpark(missing)
        return not self.parking.reasons

    def _close(self) -> None:
        """Closes and reopens collections, and computes the sizes of closed ones again."""
        for part in self._later_parts(_Later.COLLECTIONS):
            to_reopen, to_close = self._with_another_state(part)
            if to_reopen:
                to_reopen -= self._closed_by_me(to_reopen)
            self.collections.set_open(to_reopen, True)
            self.collections.set_open(to_close, False)
        if not self.parking.reasons:
            # `recount` gives the judge its work, so what must wait is taken out before.
            waiting_rules.postpone(self.tx, self.collections.stage)
            self.collections.recount()

    def _with_another_state(self, part: ChangedEntries) -> tuple[set[Did], list[Did]]:
        """Returns the collections whose rows are to be reopened, and those to be closed."""
        rows = {did: row for did, row in self._rows_of(part).items() if isinstance(row, DidEntry)}
        to_reopen: set[Did] = set()
        to_close: list[Did] = []
        for did, target in self.changed.later(part, rows).items():
            if not isinstance(did, Did) or not isinstance(target, DidEntry) or did not in rows:
                continue
            if rows[did].closed and not target.closed:
                to_reopen.add(did)
            elif target.closed and not rows[did].closed:
                to_close.append(did)
        return to_reopen, to_close

    def _closed_by_me(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the DIDs that this instance, as a grantee, closed or published, and whose home
        has not acknowledged it yet (R5.6). Their rows stay closed."""
        me = self.charter.by_name(self.instance)
        assert me is not None, "the configuration names an instance of the charter"
        closing_keys = [key(did) for did in dids for key in (close_key, open_data_key)]
        return {key.fact for key in self.catalogue.waiting_statements(me, closing_keys) if isinstance(key, Attribute)}

    def _write_open_data(self) -> None:
        """Writes the states, DOIs, record ids and documents of open data."""
        # All DOIs and record ids that change are released first, so that two DIDs can swap theirs.
        for part in self._later_parts(_Later.OPEN_DATA):
            rows = self._rows_of(part)
            opendata.free_names(self.session, self.changed.later(part, rows), rows, self.removal.is_own)

        for part in self._later_parts(_Later.OPEN_DATA):
            rows = self._rows_of(part)
            shown = {did: entry for did, entry in self.changed.later(part, rows).items() if isinstance(entry, DidEntry)}
            self.parking.refuse(self.checks.taken_names(shown, fields.DOI))
            waiting_states.postpone(self.tx, shown, rows)
            self.made_public.update(waiting_states.becoming_public_among(shown, rows))
            # A record id that does not fit delays only that id, and parks nothing (R7.6).
            for did, reason in self.checks.unfit_record_ids(shown, rows).items():
                self.changed.note_record_id(did, reason)
                shown[did] = shown[did]._replace(record=None)
            if not self.parking.reasons:
                opendata.write(self.session, shown, rows)
                foreign = {did: entry for did, entry in shown.items() if not self.removal.is_own(did_of(did))}
                opendata.end_records(self.session, foreign, rows)

    def _announce(self) -> None:
        """Sends one message through hermes, so that listeners learn what others shared. Rucio
        itself sends one for each DID."""
        added, removed = +self.inserts.written, +self.removal.removed  # "+" drops the counts that are 0
        if added or removed:
            add_message(
                "NSYNC_CHANGESET",
                {"changeset": self.parking.batch.name, "added": added, "removed": removed},
                session=self.session,
            )

    def _later_parts(self, list_: _Later) -> Iterable[ChangedEntries]:
        """Returns the parts of a list of later work; none once a fact is refused."""
        return self.catalogue.changes.parts(list_.value) if not self.parking.reasons else ()


_WRITERS = {
    fields.SCOPE: Attempt._write_prerequisites,
    fields.RSE: Attempt._write_prerequisites,
    fields.DID: Attempt._write_dids,
    fields.ATTACHMENT: Attempt._write_attachments,
    fields.CONSTITUENT: Attempt._write_constituents,
    fields.REPLICA: Attempt._write_replicas,
}

_COMPARED_IN_SQL = (fields.ATTACHMENT, fields.REPLICA)
"""Kinds whose rows are compared while they are written. Nothing of them can be in the way, so
nobody needs to read them before."""


def _is_suspension(was: Entry, entry: Optional[Entry]) -> bool:
    if not isinstance(was, DidEntry) or not isinstance(entry, DidEntry):
        return False
    return (was.opendata, entry.opendata) == (fields.PUBLIC, fields.SUSPENDED)


def _ends_a_draft(row: Entry, entry: DidEntry) -> bool:
    """Tells whether a draft becomes open data, and has a DOI, record id or document. These were
    private so far, and the next drain must publish them (R7.2)."""
    is_draft = isinstance(row, DidEntry) and row.opendata is None and any(getattr(row, field) for field in OF_DRAFTS)
    return is_draft and entry.opendata is not None


def _by_rse(replicas: Mapping[Fact, Entry]) -> _ReplicasByRse:
    by_rse: _ReplicasByRse = {}
    for replica, entry in replicas.items():
        assert isinstance(replica, Replica) and isinstance(entry, ReplicaEntry)
        by_rse.setdefault(replica.rse, {})[replica] = entry
    return by_rse


def _of(kind: type[T], facts: Collection[Fact]) -> list[T]:
    """Returns the facts of one kind."""
    return [fact for fact in facts if isinstance(fact, kind)]
