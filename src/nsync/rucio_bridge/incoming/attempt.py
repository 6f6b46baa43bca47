"""Makes one attempt to write the changed entries of the catalogue into Rucio's rows (R7.3).

`Materialise` has locked the rows, and decides what follows if the attempt fails. An attempt
compares the entries with the rows, and writes the differences within a savepoint. Of an existing
DID it writes only the fields that have changed (`changed_fields`). `removals` decides which rows go
and which stay (R5.7).

After the first fact that does not fit, nothing more is written. The remaining facts are only
checked, so that the operator learns all reasons at once. Then the savepoint is rolled back.

The writer of each kind of fact gets three arguments: `desired` has the entries to write, `gone` the
facts that have left the namespace, and `actual` the present rows.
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
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.findings import Refusals
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.incoming.local_changes import LocalChanges
from nsync.rucio_bridge.incoming.parking import Parking
from nsync.rucio_bridge.incoming.prerequisites import Prerequisites
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.incoming.sheet_rows import SheetRows
from nsync.rucio_bridge.status import waiting_states, withdrawal_parts
from nsync.rucio_bridge.status.changed_fields import ChangedFields, RowTargets
from nsync.rucio_bridge.storage import dataset_replicas
from nsync.store import withdrawn
from nsync.store.catalogue.changes import PART_FACTS, ChangedEntries
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import using_indexes

T = TypeVar("T", bound=Fact)
_ReplicasByRse = dict[Rse, dict[Replica, ReplicaEntry]]


class _Later(IntEnum):
    """The lists of DIDs whose work must wait until all links are written. They are stored in
    `Changes`, where the smaller numbers are the kinds of facts."""

    COLLECTIONS = 20
    """Collections to close or reopen."""
    OPEN_DATA = 21
    """Open data to write."""
    GONE = 22
    """DIDs to delete."""


class DoesNotFit(Exception):
    """A fact does not fit this Rucio, so all that was written is undone."""


class Attempt:
    """Tries once to write a batch. It cannot run twice, since a failure rolls back all its work."""

    def __init__(
        self,
        tx: RucioTransaction,
        parking: Parking,
        refusals: Refusals,
        checks: EntryChecks,
        changed: ChangedFields,
        prerequisites: Prerequisites,
        is_new: bool,
    ) -> None:
        """Prepares the attempt, which adds the facts that do not fit to `refusals`. `is_new`: local
        subscriptions are to match the new collections."""
        self.tx, self.instance = tx, tx.me.name
        self.session, self.catalogue, self.rows, self.charter = tx.session, tx.catalogue, tx.rows, tx.charter
        self.parking, self.refusals, self.checks, self.changed = parking, refusals, checks, changed
        self.prerequisites, self.is_captured = prerequisites, changed.is_captured
        stage = Stage(self.session)
        self.inserts = Inserts(self.session, stage, is_new)
        self.sheet_rows = SheetRows(tx, self.inserts, self.checks, prerequisites)
        self.collections = CollectionWriter(self.session, stage)
        self.removal = Removal(tx, stage)
        self.keeper = Keeper(tx, stage)
        self.to_read_again: set[Fact] = set()
        """The facts whose rows the next drain must read: drafts here that others have made open
        data, suspensions that were never published, and own replicas that have changed while their
        files were not shared."""
        self.made_public: set[Did] = set()
        """The DIDs whose rows this attempt has made PUBLIC."""
        self._added: dict[Fact, DidEntry] = {}
        """The rows of up to PART_FACTS DIDs that this attempt has added, and that are still to
        be closed or to become open data. They need not be read."""
        self.catalogue.changes.forget(*_Later)  # a rollback does not empty the lists of an earlier attempt

    def run(self) -> None:
        """Writes all facts except those that wait alone, or writes nothing. Raises DoesNotFit,
        or an error of Rucio or the database."""
        with self.session.begin_nested():
            self.session.connection()  # only this sends the SAVEPOINT, and not all writers use the session
            self._write()
            if self._has_refused:
                raise DoesNotFit
            with using_indexes(self.session.connection()):  # Rucio reads one option by its key
                self._announce()
            failures.raise_deferred(self.session.connection())

    @property
    def has_changed_rows(self) -> bool:
        """Tells whether a row was added or removed."""
        return any(self.inserts.written.values()) or any(self.removal.removed.values())

    @property
    def _has_refused(self) -> bool:
        """Tells whether the attempt will be rolled back, so that further writing is useless."""
        return bool(self.refusals.reasons)

    def _refuse_for_missing_end(self, link: Optional[Fact]) -> None:
        """Refuses `link`, unless it is None, because a DID or RSE that it needs has no row."""
        if link is not None:
            self.parking.findings.refuse_link(link, self.refusals)

    def _write(self) -> None:
        """Writes in the order of Rucio's foreign keys: a row is added before the rows that refer to
        it, and is removed after them."""
        self._write_kind(fields.SCOPE)
        self._write_kind(fields.RSE)
        self._write_kind(fields.DID)
        self._write_sheets()
        if not run_rows.write_columns(self.tx):  # after the sheets, since their JSON keys come in runs
            raise DoesNotFit
        failpoint("rows-dids")

        self._write_kind(fields.ATTACHMENT)
        # Copies are kept only after all attachments, since a detached file may only have moved.
        if not self._has_refused:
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
        """Removes the DIDs that have left the namespace, and notes the leftovers among them.

        atlas erases the files f and g. At cms the row of f is deleted. A local rule names g, so its
        row stays as a leftover.
        """
        for part in self._later_parts(_Later.GONE):
            dids = _of(Did, part)
            if not self.is_captured:
                dataset_replicas.remove(self.tx, dids)
            own_records = self.removal.spare_records(dids)
            leaving = self.removal.removable(dids) - own_records.keys()
            if self.is_captured:  # the home retains the rows of what it retracts (R7.10)
                leaving -= self.removal.retracted(dids)

            # No log has the values of local users, so a row with such a value stays.
            private = self.removal.with_private_values(leaving)
            local = local_values.of_equal_files(self.tx, leaving)
            with_only_shared_values = leaving - private - local.keys()
            # The shared JSON goes before the DIDs, since a row of metadata counts as a local use.
            metadata.delete_json(self.session, self.catalogue.about, with_only_shared_values)

            made_here: dict[Fact, Reason] = {}
            if not self.is_captured:
                made_here = self.removal.made_here(self._read(set(dids) - leaving))
            self._suspend_if_taken_back(_of(Did, made_here))
            still_used = self.removal.dids(leaving, private, local)
            self.parking.note_leftovers({**still_used, **made_here, **own_records}, dids)

    def _suspend_if_taken_back(self, made_here: Collection[Did]) -> None:
        """Suspends the rows of own DIDs that stay here, if their home has taken them back."""
        self.removal.suspend_restored(made_here)
        if self.parking.joining.has_joined_locked_batch:  # then `own_withdrawals` may have left them PUBLIC
            states = self.rows.read_states(withdrawn.among(self.tx.connection, made_here))
            opendata.suspend(self.session, [did for did, row in states.items() if row.opendata is not None])

    def _write_sheets(self) -> None:
        """Writes the new files that came in sheets. Captured files have their rows already."""
        if not self._has_refused and not self.is_captured:
            all_fit = self.sheet_rows.add(self.catalogue.changes.sheets)
            if not all_fit:
                raise DoesNotFit
        self.collections.filled(self.sheet_rows.datasets)

    @collector_paused()
    def _write_part(self, kind: int, part: ChangedEntries) -> None:
        """Compares one part with its rows, checks what differs, and writes it if all fits."""
        self.parking.take_out_alone(part)
        private = self.checks.in_private_scopes(part.keys())
        self.refusals.add({fact: reason for fact, reason in private.items() if part[fact] is not None})

        targets, actual = self._compare(kind, part, private)
        desired = {fact: entry for fact, entry in targets.items() if entry is not None}
        gone = self.parking.were_here([fact for fact, entry in targets.items() if entry is None])
        self.refusals.add(self.checks.reasons(kind, desired, actual))
        if self._has_refused:  # of this part or an earlier one: everything will be undone
            return

        waiting: Collection[Fact] = ()
        if kind == fields.RSE:
            desired, waiting = self._park_harmful_changes(desired, actual)
        # A fact that is gone is unparked by its writer, which alone knows whether the row stays.
        self.parking.unpark_part(part, actual, but=[*gone, *waiting])
        if kind == fields.DID:
            # A user may have made a DID of the same name since the rows were locked and checked.
            with_rows = desired.keys() & actual.keys()
            LocalChanges(self.tx).require_not_new(with_rows - part.before.keys())
            self.changed.note_written(part)
            self.to_read_again |= self.changed.to_read_again
        _WRITERS[kind](self, desired, gone, actual)

    def _park_harmful_changes(
        self, desired: Mapping[Fact, Entry], actual: Mapping[Fact, Entry]
    ) -> tuple[dict[Fact, Entry], Collection[Fact]]:
        """Parks the changes of existing RSEs that would break a subscription (R7.6). Returns the
        entries that are still to be written, and the parked RSEs.

        atlas changes an attribute and the address of its RSE. With the new attribute, a
        subscription of cms would break. The attribute waits, but the address is written.
        """
        harmless = dict(desired)
        reasons: dict[Fact, Reason] = {}
        for rse in _of(Rse, desired):
            entry, local = desired[rse], self.rows.rse_of(rse)
            if rse.instance == self.instance or local is None:
                continue
            assert isinstance(entry, RseEntry)
            harmless[rse], why = harmless_entry(self.session, rse, entry, local.id)
            if why is not None:
                reasons[rse] = Reason(ReasonCode.LOCAL, f"{rse}: {why}")
                if matches(harmless[rse], actual.get(rse)):
                    del harmless[rse]
        self.parking.park_partly_written(reasons)
        return harmless, reasons

    def _compare(
        self, kind: int, part: ChangedEntries, private: Mapping[Fact, Reason]
    ) -> tuple[RowTargets, Mapping[Fact, Entry]]:
        """Returns the entries that the rows of a part are to get, and the rows that were read to
        decide that. The facts in `private` scopes are left out of both."""
        targets: RowTargets = part
        actual: Mapping[Fact, Entry] = {}
        must_read_rows = kind not in _COMPARED_IN_SQL or (self.is_captured and kind == fields.ATTACHMENT)
        if must_read_rows:
            actual = self._read(part.keys() - private.keys())
            targets = self.changed.targets(part, actual)
        if kind == fields.DID:
            if not self.is_captured and not self.changed.is_repair:
                targets = local_values.preserve(self.tx, targets, actual)
            targets = self._without_erased(targets, part, actual)
        if private:
            targets = {fact: entry for fact, entry in targets.items() if fact not in private}
        return targets, actual

    def _without_erased(self, targets: RowTargets, part: ChangedEntries, actual: Mapping[Fact, Entry]) -> RowTargets:
        """Leaves out the DIDs that were erased here and are still shown, so that they get no row.

        A user of atlas erases a large dataset. Its content leaves the namespace in several
        changesets, and the catalogue shows the dataset until the last one. A change of its entry in
        that time must not bring its row back.
        """
        shown_before = targets.keys() & part.before.keys()
        without_row = shown_before - actual.keys()
        if not without_row:
            return targets
        erased = without_row & withdrawal_parts.waiting_for(self.tx.connection, withdrawal_parts.EMPTIED)
        if self.is_captured:  # the first of these changesets suspends an erased record
            erased.update(did for did in without_row if _is_suspension(part.before[did], part[did]))
        return {fact: entry for fact, entry in targets.items() if entry is None or fact not in erased}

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
                self.refusals.add({rse: Reason(reason.code, f"{reason.text} ({rse})")})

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
        # This includes each new collection, since a missing row counts as neither open nor closed.
        to_check = (did for did, entry in entries.items() if entry.closed != getattr(actual.get(did), "closed", None))
        changes.add(to_check, _Later.COLLECTIONS.value)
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
        for fact in actual:  # a DID that is listed a second time may have changed since it was cached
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
        """Detaches and attaches. It notes the parents whose sizes change, and tells the keeper
        of copies about both."""
        detached = _of(Attachment, self._leaving(gone))
        attached = _of(Attachment, desired)
        self.collections.changed({link.parent for link in (*detached, *attached)})
        self.keeper.note_detaching(detached)  # first, since it finds the protected files by these rows
        self.removal.attachments(detached)
        failpoint("rows-detached")
        if not self.is_captured:
            self.keeper.note_attached(attached)
        self._refuse_for_missing_end(self.inserts.attach(attached))

    def _leaving(self, gone: Collection[Fact]) -> list[Fact]:
        """Returns the attachments or constituents among `gone` whose rows are to be removed. The
        others are noted as leftovers, unless this instance has just retracted them itself."""
        # A link to a twin never stays. If it did, undoing a withdrawal would publish the twin.
        between_shared_dids = [link for link in gone if not self.parking.findings.links_a_twin(link)]
        staying = self.removal.own_links(between_shared_dids, self.is_captured)
        leftovers = {} if self.is_captured else self.removal.made_here(staying)
        self.parking.note_leftovers(leftovers, gone)
        return [link for link in gone if link not in staying]

    def _write_constituents(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Removes and adds the members of archives. It refuses one whose archive or file is not
        here."""
        archives.remove(self.session, _of(Constituent, self._leaving(gone)))
        added = _of(Constituent, desired)
        ends_here = self._read({link.archive for link in added} | {link.child for link in added})
        without_an_end = (link for link in added if link.archive not in ends_here or link.child not in ends_here)
        self._refuse_for_missing_end(next(without_an_end, None))
        if not self._has_refused:
            self.inserts.constituents(added)

    def _write_replicas(
        self, desired: Mapping[Fact, Entry], gone: Collection[Fact], actual: Mapping[Fact, Entry]
    ) -> None:
        """Removes and adds replicas.

        For an own RSE, the rows are the truth and the statements follow them. So it adds a replica
        there only if that comes back in the own log, as after a restore of the database.
        """
        self.parking.note_leftovers(self.removal.replicas(_of(Replica, gone)), gone)
        by_rse = _by_rse(desired)
        own_rses = {rse for rse in by_rse if rse.instance == self.instance}
        foreign_rses = by_rse.keys() - own_rses

        author = self.parking.batch.author
        if self.is_captured:
            own_rses = set()  # their statements were just made from the rows
        elif author and author != self.instance:
            # atlas shares a file again, and so an old statement of cms about its replica is shown
            # again. cms may have deleted that copy meanwhile (R7.17).
            for rse in own_rses:
                self._note_differing_statements(by_rse[rse])
            own_rses = set()

        if self._ensure_rses(foreign_rses | own_rses):
            self._insert_replicas(by_rse, foreign_rses, is_own=False)
            self._insert_replicas(by_rse, own_rses, is_own=True)

    def _note_differing_statements(self, own_replicas: Mapping[Replica, ReplicaEntry]) -> None:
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
        self._refuse_for_missing_end(self.inserts.replicas(replicas, local_rses, is_own))

    def _ensure_rses(self, rses: set[Rse]) -> bool:
        """Makes the foreign RSEs that are missing, and refuses those that cannot be made. Tells
        whether the writing can go on."""
        with using_indexes(self.session.connection()):  # as the statements before and after
            missing = {rse for rse in rses if self.rows.rse_of(rse) is None}
        if not missing:
            return not self._has_refused
        entries = self.catalogue.entries(missing)
        self.refusals.add(self.checks.reasons(fields.RSE, entries, {}))
        own = {rse for rse in missing if rse.instance == self.instance}
        for rse in missing - entries.keys() - own:
            self.refusals.add({rse: Reason(ReasonCode.LOCAL, f"{rse} is not in this Rucio")})
        for rse in own:
            text = f"{rse} is not in this Rucio any more, but the signed log has replicas there; add it again"
            self.refusals.add({rse: Reason(ReasonCode.LOCAL, text)})
        if self._has_refused:
            return False
        self._create(entries, {})
        self.parking.unpark(missing)
        return not self._has_refused

    def _close(self) -> None:
        """Closes and reopens collections, and computes the sizes of closed ones again."""
        for part in self._later_parts(_Later.COLLECTIONS):
            to_reopen, to_close = self._with_another_state(part)
            if to_reopen:
                to_reopen -= self._closed_by_me(to_reopen)
            self.collections.set_open(to_reopen, True)
            self.collections.set_open(to_close, False)
        if not self._has_refused:
            # `recount` asks Rucio's judge to evaluate rules, so those that must wait go out first.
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
        """Returns the DIDs that this instance has closed or published as a grantee, and whose home
        has not acknowledged that yet (R5.6).

        cms closes atlas:d under a grant. The catalogue shows d as open until atlas acknowledges the
        close. The row at cms must not be reopened meanwhile.
        """
        me = self.charter.by_name(self.instance)
        assert me is not None, "the configuration names an instance of the charter"
        closing_keys = []
        for did in dids:
            closing_keys += [close_key(did), open_data_key(did)]
        return {key.fact for key in self.catalogue.waiting_statements(me, closing_keys) if isinstance(key, Attribute)}

    def _write_open_data(self) -> None:
        """Writes the states, DOIs, record ids and documents of open data."""
        # All DOIs and record ids that change are cleared first, so that two DIDs can swap theirs.
        for part in self._later_parts(_Later.OPEN_DATA):
            rows = self._rows_of(part)
            opendata.free_names(self.session, self.changed.later(part, rows), rows, self.removal.is_own)

        for part in self._later_parts(_Later.OPEN_DATA):
            rows = self._rows_of(part)
            shown = {did: entry for did, entry in self.changed.later(part, rows).items() if isinstance(entry, DidEntry)}
            self.refusals.add(self.checks.taken_names(shown, fields.DOI))
            # A node that is behind makes nothing PUBLIC yet (R7.21). This changes `shown`.
            waiting_states.postpone(self.tx, shown, rows)
            self.made_public.update(waiting_states.becoming_public_among(shown, rows))
            # A record id that does not fit delays only that id, and parks nothing (R7.6).
            for did, reason in self.checks.unfit_record_ids(shown, rows).items():
                self.changed.note_record_id(did, reason)
                shown[did] = shown[did]._replace(record=None)
            if not self._has_refused:
                opendata.write(self.session, shown, rows)
                foreign = {did: entry for did, entry in shown.items() if not self.removal.is_own(did_of(did))}
                opendata.end_records(self.session, foreign, rows)

    def _announce(self) -> None:
        """Sends one message for the whole batch through Rucio's daemon hermes, so that listeners
        learn what others have shared. Rucio itself would send one for each DID."""
        added, removed = +self.inserts.written, +self.removal.removed  # "+" drops the counts that are 0
        if added or removed:
            add_message(
                "NSYNC_CHANGESET",
                {"changeset": self.parking.batch.name, "added": added, "removed": removed},
                session=self.session,
            )

    def _later_parts(self, list_: _Later) -> Iterable[ChangedEntries]:
        """Returns the parts of a list of later work; none once a fact is refused."""
        return self.catalogue.changes.parts(list_.value) if not self._has_refused else ()


_WRITERS = {
    fields.SCOPE: Attempt._write_prerequisites,
    fields.RSE: Attempt._write_prerequisites,
    fields.DID: Attempt._write_dids,
    fields.ATTACHMENT: Attempt._write_attachments,
    fields.CONSTITUENT: Attempt._write_constituents,
    fields.REPLICA: Attempt._write_replicas,
}

_COMPARED_IN_SQL = (fields.ATTACHMENT, fields.REPLICA)
"""The kinds of facts whose rows are compared by the SQL statement that writes them. An existing row
of these kinds is never a reason to refuse a fact, so it need not be read before."""


def _is_suspension(was: Entry, entry: Optional[Entry]) -> bool:
    if not isinstance(was, DidEntry) or not isinstance(entry, DidEntry):
        return False
    return (was.opendata, entry.opendata) == (fields.PUBLIC, fields.SUSPENDED)


def _ends_a_draft(row: Entry, entry: DidEntry) -> bool:
    """Tells whether a draft becomes open data, and has a DOI, record id or document. These were
    private so far, and the next drain must publish them (R7.2)."""
    if not isinstance(row, DidEntry) or row.opendata is not None or entry.opendata is None:
        return False
    return any(getattr(row, field) for field in OF_DRAFTS)


def _by_rse(replicas: Mapping[Fact, Entry]) -> _ReplicasByRse:
    by_rse: _ReplicasByRse = {}
    for replica, entry in replicas.items():
        assert isinstance(replica, Replica) and isinstance(entry, ReplicaEntry)
        by_rse.setdefault(replica.rse, {})[replica] = entry
    return by_rse


def _of(kind: type[T], facts: Collection[Fact]) -> list[T]:
    """Returns the facts of one kind."""
    return [fact for fact in facts if isinstance(fact, kind)]
