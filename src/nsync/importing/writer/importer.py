"""Writes the items of one source into this Rucio, and removes them again.

Each call is one transaction, so a process may end at any moment. Imports wait for each other. They
do not wait for the node, which publishes each transaction whole (R7.1), and the node does not wait
for them. Only the commit of a corrected file takes the write lock (R7.3).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Optional, TypeVar

from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountStatus
from sqlalchemy import delete, exists, insert, select, update
from sqlalchemy.exc import IntegrityError

from nsync.common.clocks import wall_ms
from nsync.common.failpoints import failpoint
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.importing.writer import corrections, prune, states
from nsync.importing.writer.desired_state import DesiredState, DesiredStates, can_be_stored
from nsync.importing.writer.dry_runs import DryRunMemory
from nsync.importing.writer.items import (
    CHANGED,
    CREATED,
    DRAFT,
    REFUSED,
    REMOVED,
    ImportedDid,
    ImportedRse,
    ImportedValues,
    ImportOutcome,
)
from nsync.importing.writer.ownership import HasScope
from nsync.importing.writer.parts import AT_ROW, ImportCase
from nsync.importing.writer.previews import ImportPreview
from nsync.importing.writer.publishing import PublishingChecks
from nsync.importing.writer.refusals import Refusals, shared_identities
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.importing.writer.rses import RECORDS, RseWriter, sharing_warnings, subscription_warnings, tape_warnings
from nsync.importing.writer.same_paths import refuse_namesakes
from nsync.importing.writer.writing import ImportWriter
from nsync.instance import config
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.operations.own_rows import PublishLimit, as_paused, undo_corrections, withdraw_corrected
from nsync.store import schema
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.transactions import StaleSnapshot, begin_writing_late, is_key_violation, retry_conflicts

ITEMS, PARTS = schema.imported, schema.imported_part

PATIENCE_S = 600
"""How long an import waits for rows that others have locked. Nothing waits for it meanwhile."""

T = TypeVar("T")
Guard = Callable[[RucioTransaction, Sequence[ImportedDid]], Collection[Did]]
"""Looks at the rows just before some items are written. Returns those that must lose nothing."""


class WouldLose(Exception):
    """Rolls back a transaction in which guarded items have lost something."""

    def __init__(self, outcomes: list[ImportOutcome]) -> None:
        self.outcomes = outcomes


class Importer:
    """Imports from one source, whose name must stay the same in each import. `account` owns the
    new scopes and DIDs. With `dry_run` the outcomes are the same, and no row stays.

    All methods raise ConfigError if this Rucio cannot take any import.
    """

    def __init__(self, database: RucioDatabase, source: str, account: str = "root", dry_run: bool = False) -> None:
        if database.engine.dialect.name != "postgresql":
            raise ConfigError(
                "this Rucio runs on SQLite, where it cannot store documents or JSON metadata; import into one on"
                " PostgreSQL, such as a sidecar"
            )
        if not fields.is_text(source, fields.TEXT_CHARS_MAX):
            raise ConfigError(f"the name of a source needs 1 to {fields.TEXT_CHARS_MAX} plain characters")
        self.database, self.source, self.account, self.dry_run = database, source, account, dry_run
        self._dry_run_memory = DryRunMemory() if dry_run else None
        self.preview: Optional[ImportPreview] = None
        """Lists what a dry run would publish, after `start_preview`."""

    def start_preview(self) -> Optional[ImportPreview]:
        """Lets a dry run list what it would publish from now on. Returns that list."""
        self.preview = ImportPreview() if self.dry_run else None
        return self.preview

    def storage(self, rses: Sequence[ImportedRse]) -> None:
        """Makes or changes these RSEs as read-only and non-deterministic, with `OpenData=True`.
        Raises ConfigError if a name is somebody else's."""

        def write_rses(steps: _Import) -> None:
            steps.storage(rses)
            steps.add_to(self.preview, [], rses)

        self._run(write_rses)
        if self._dry_run_memory is not None:
            self._dry_run_memory.rses.update((rse.name, rse) for rse in rses)

    def rse_warnings(self, rses: Sequence[str]) -> list[str]:
        """Returns warnings for RSEs that break a subscription, lack `istape`, or differ from their
        source. It is a step of the import, so that a dry run sees the RSEs that it would make."""
        return self._run(lambda steps: steps.rse_warnings(rses))

    def unshared(self, rses: Sequence[str]) -> list[str]:
        """Says for each of these RSEs that is not shared why others cannot read its files."""
        return self._run(lambda steps: steps.unshared(rses, config.rse_expression()))

    def write(
        self,
        items: Sequence[ImportedDid],
        rses: Sequence[ImportedRse] = (),
        suspended: Collection[Did] = (),
        guard: Optional[Guard] = None,
    ) -> list[ImportOutcome]:
        """Writes each item whole, or refuses it. Returns their outcomes, in their order. Of `rses`,
        it makes or changes those at which a written item has a file. The parts in `suspended` get
        that state in the same transaction. Raises WouldLose, and what `guard` raises."""
        if not items:
            return []
        # A dry run has rolled back its earlier batches, so it repeats what these items depend on.
        repeated = self._dry_run_memory.before(items) if self._dry_run_memory else []

        def write_batch(steps: _Import) -> list[ImportOutcome]:
            steps.write(repeated)
            outcomes = steps.write_at(rses, items, guard)
            if suspended:
                writer = steps.writer()
                states.follow_suspensions(writer, writer.ownership.trusted(suspended, lambda _: False))
            steps.add_to(self.preview, outcomes, rses)
            return outcomes

        try:
            outcomes = self._run(write_batch)
        except _StorageUnused as unused:
            return self._write_accepted(items, rses, unused.outcomes, guard)
        if self._dry_run_memory is not None:
            self._dry_run_memory.rses.update((rse.name, rse) for rse in rses)
            for item, outcome in zip(items, outcomes):
                if outcome.result in (CREATED, CHANGED):
                    self._dry_run_memory.add(item)
        return outcomes

    def _write_accepted(
        self,
        items: Sequence[ImportedDid],
        rses: Sequence[ImportedRse],
        rolled_back: Sequence[ImportOutcome],
        guard: Optional[Guard],
    ) -> list[ImportOutcome]:
        """Repeats a batch that was rolled back, without its refused items and the RSEs that only
        they use. Returns the outcomes of all items."""
        accepted = _accepted(items, rolled_back)
        # A refused item is still suspended if its source says so, and the rollback has undone that.
        self.suspend([item.did for item in items if _is_suspended(item) and item not in accepted])
        rewritten = iter(self.write(accepted, used_by(accepted, rses), guard=guard))
        return [outcome if outcome.result == REFUSED else next(rewritten) for outcome in rolled_back]

    def correct(self, values: Sequence[ImportedValues]) -> list[ImportOutcome]:
        """Writes only these values, into DIDs that their items have written before. Returns an
        outcome for each item of this source."""

        def write_values(steps: _Import) -> list[ImportOutcome]:
            outcomes = steps.correct(values)
            steps.add_to(self.preview, outcomes, [])
            return outcomes

        return self._run(write_values) if values else []

    def remove(self, dids: Sequence[Did]) -> list[ImportOutcome]:
        """Removes items that the source has no more. Returns their outcomes, in their order."""
        return self._run(lambda steps: steps.remove(dids)) if dids else []

    def suspend(self, dids: Sequence[Did]) -> list[ImportOutcome]:
        """Suspends those of these items that are PUBLIC, and changes nothing else. A later `write`
        can make them PUBLIC again."""
        return self._run(lambda steps: steps.suspend(dids)) if dids else []

    def trusted(self, dids: Collection[Did], has_scope: HasScope) -> set[Did]:
        """Returns those of `dids` that this source may suspend."""
        return self._run(lambda steps: steps.writer().ownership.trusted(dids, has_scope))

    def follow_suspensions(self, dids: Collection[Did]) -> list[Did]:
        """Suspends `trusted` DIDs, whether or not they are items. Returns the changed ones."""
        return self._run(lambda steps: states.follow_suspensions(steps.writer(), dids))

    def given_states(self, dids: Collection[Did]) -> dict[Did, str]:
        """Returns the states of some items (`states.given`)."""
        return self._run(lambda steps: states.given(steps.writer(), dids))

    def hidden(self) -> set[Did]:
        """Returns the items that `hide` has suspended."""
        with self.database.engine.connect() as connection:
            return states.hidden(connection, self.source)

    def hide(self, hiding: Collection[Did], showing: Collection[Did]) -> dict[Did, str]:
        """Hides some items, and shows others again (`states.hide`)."""
        return self._run(lambda steps: states.hide(steps.writer(), hiding, showing))

    def is_recovering(self, has_scope: HasScope) -> bool:
        """Tells whether a restored sidecar still lacks rows that this source may have."""
        return self._run(lambda steps: steps.writer().ownership.is_recovering(has_scope))

    def unclaimed(self, has_scope: HasScope) -> list[Did]:
        """Returns the open data of a restored sidecar that no import follows."""
        return self._run(lambda steps: steps.writer().ownership.unclaimed(has_scope))

    def recovered(self, has_scope: HasScope) -> dict[Did, DidEntry]:
        """Returns what a restored sidecar has got back of this source, and is no item yet."""
        return self._run(lambda steps: steps.writer().ownership.recovered(has_scope))

    def claim(self, dids: Collection[Did]) -> None:
        """On a sidecar, takes the rows of these items as written by this source."""
        self._run(lambda steps: steps.writer().ownership.claim(dids))

    def known(self) -> dict[Did, str]:
        """Returns the items that this source has imported, with their types."""
        query = select(ITEMS.c.scope, ITEMS.c.name, ITEMS.c.type)
        with self.database.quick_read() as tx:
            rows = tx.session.execute(query.where(ITEMS.c.source == self.source, ITEMS.c.type.is_not(None)))
            return {Did(external(scope), name): kind for scope, name, kind in rows}

    def _run(self, step: Callable[[_Import], T]) -> T:
        return retry_conflicts(lambda: self._try(step), PATIENCE_S)

    def _try(self, step: Callable[[_Import], T]) -> T:
        """Takes a step in one transaction, which a dry run rolls back. Raises StaleSnapshot if it
        must be repeated because others have written the same rows."""
        try:
            with suppress(_DryRunEnded), self.database.importing() as tx:
                steps = _Import(tx, self.source, _account(tx, self.account))
                steps.storage(list(self._dry_run_memory.rses.values()) if self._dry_run_memory else [])
                result = step(steps)
                failpoint("import-written")
                if self.dry_run:
                    raise _DryRunEnded
                # These two come last, since other writers wait from then until the commit.
                self._require_unshared(tx, steps.corrected)
                steps.rses.store_stated()
        except IntegrityError as error:
            if is_key_violation(error):
                raise StaleSnapshot(f"others changed the same rows during the import: {error.orig}") from error
            raise
        return result

    def _require_unshared(self, tx: RucioTransaction, corrected: Sequence[Did]) -> None:
        """Raises StaleSnapshot if the old content of a corrected file was shared during the import.
        Otherwise the write lock keeps it unshared until the commit (R3.6)."""
        if not corrected:
            return
        begin_writing_late(tx.connection)
        with self.database.reading() as now:  # the snapshot of `tx` is older than the lock
            if shared := shared_identities(now, corrected):
                raise StaleSnapshot(f"{min(shared)} was shared during the import, before the import could correct it")


class _DryRunEnded(Exception):
    """Rolls the transaction back."""


class _StorageUnused(Exception):
    """Rolls back a transaction that has made an RSE for refused items."""

    def __init__(self, outcomes: list[ImportOutcome]) -> None:
        self.outcomes = outcomes


def used_by(items: Iterable[ImportedDid], rses: Sequence[ImportedRse]) -> list[ImportedRse]:
    """Returns those RSEs at which these items have files."""
    if not rses:
        return []
    used = {replica.rse for item in items for file in item.files for replica in file.replicas}
    return [rse for rse in rses if rse.name in used]


def _accepted(items: Sequence[ImportedDid], outcomes: Sequence[ImportOutcome]) -> list[ImportedDid]:
    return [item for item, outcome in zip(items, outcomes) if outcome.result != REFUSED]


def _is_suspended(item: ImportedDid) -> bool:
    return item.opendata is not None and item.opendata.state == fields.SUSPENDED


def _account(tx: RucioTransaction, name: str) -> InternalAccount:
    account, table = InternalAccount(name), models.Account
    if tx.session.execute(select(table.status).where(table.account == account)).scalar() != AccountStatus.ACTIVE:
        raise ConfigError(f"this Rucio has no active account {name!r} that could own the data; name another one")
    return account


class _Import:
    """Takes the steps of an import within one transaction."""

    def __init__(self, tx: RucioTransaction, source: str, account: InternalAccount) -> None:
        self._tx, self._source, self._account = tx, source, account
        self.rses = RseWriter(tx, source)
        self.corrected: list[Did] = []
        """The files that have got another size or checksum."""
        self._types: dict[int, Optional[str]] = {}
        """The types of the known items, by their ids."""

    def storage(self, rses: Sequence[ImportedRse]) -> None:
        self.rses.write(rses)

    def unshared(self, rses: Sequence[str], expression: str) -> list[str]:
        return list(sharing_warnings(self._tx, rses, expression))

    def rse_warnings(self, rses: Sequence[str]) -> list[str]:
        warnings = [*subscription_warnings(self._tx, rses), *tape_warnings(self._tx, rses)]
        return [*warnings, *self.rses.protocol_warnings(rses)]

    def add_to(
        self, preview: Optional[ImportPreview], outcomes: Sequence[ImportOutcome], rses: Sequence[ImportedRse]
    ) -> None:
        """Adds what this transaction has written to the preview, if there is one."""
        changed = [outcome.did for outcome in outcomes if outcome.result in (CREATED, CHANGED)]
        if preview is not None and (changed or rses):
            preview.add(self._tx, self.writer().parts, changed, [rse.name for rse in rses])

    def correct(self, values: Sequence[ImportedValues]) -> list[ImportOutcome]:
        reports = self._reports(list(dict.fromkeys(given.item for given in values)))
        imported = {did: report for did, report in reports.items() if report.id}
        corrections.write(self.writer(), [given for given in values if given.item in imported], imported)
        return [report.outcome() for report in imported.values()]

    def write_at(
        self, rses: Sequence[ImportedRse], items: Sequence[ImportedDid], guard: Optional[Guard]
    ) -> list[ImportOutcome]:
        """Writes RSEs, and then items. Raises WouldLose, and _StorageUnused if no accepted item
        uses one of the RSEs."""
        guarded = guard(self._tx, items) if guard else ()
        self.storage(rses)
        outcomes = self.write(items)
        if losing := [outcome for outcome in outcomes if outcome.losses and outcome.did in guarded]:
            raise WouldLose(losing)
        if len(used_by(_accepted(items, outcomes), rses)) < len(rses):
            raise _StorageUnused(outcomes)
        return outcomes

    @collector_paused()
    def write(self, items: Sequence[ImportedDid]) -> list[ImportOutcome]:
        outcomes = []
        for batch in _independent(items):
            outcomes += [report.outcome() for report in self._write(batch)]
        return outcomes

    def _write(self, items: Sequence[ImportedDid]) -> list[ItemReport]:
        """Writes or refuses items that do not depend on each other. Returns a report for each."""
        writer = self.writer()
        writer.ownership.claim([item.did for item in items])
        reports = list(self._reports([item.did for item in items]).values())
        for item, report in zip(items, reports):
            report.replaced = item.replaced
        if self._source == RECORDS:
            refuse_namesakes(self._tx, items, reports)
        writer.parts.stage(self._desired_states(items, reports))
        # All checks precede the first write, so that nothing of a refused item is written.
        refusals = self._check(writer, items, reports)
        failpoint("import-checked")

        accepted = [(item, report) for item, report in zip(items, reports) if not report.is_refused]
        # Only an item that was imported before can have dropped a DID. So far only those have ids.
        earlier_ids = _ids_by_index(reports)
        self._register(accepted)
        writer.reports.update((report.id, report) for _, report in accepted)
        for cases in writer.parts.cases(without=_refused(reports)):
            self._correct_files(writer, cases, refusals.corrected, reports)
            writer.write(cases, reports)

        # Removals follow the writes, so a file that moves to another item keeps its row.
        writer.parts.unlist(earlier_ids)
        prune.Pruner(writer).remove_unlisted(earlier_ids.values())
        writer.close()  # now the content of each collection is final
        # A suspension must not wait until the source has corrected the rest of the item.
        prune.suspend(
            writer, [report for item, report in zip(items, reports) if report.is_refused and _is_suspended(item)]
        )
        without_state = [item.did for item, _ in accepted if item.opendata is None or item.opendata.state == DRAFT]
        states.keep_suspended(writer, without_state)
        self._follow_corrections([item for item, _ in accepted])
        self._note_paused(items, reports)
        return reports

    def _correct_files(
        self,
        writer: ImportWriter,
        cases: Sequence[ImportCase],
        new_identities: Mapping[Did, Identity],
        reports: Sequence[ItemReport],
    ) -> None:
        """Gives those of these files that are corrected their new size and checksums."""
        corrected = [case for case in cases if case.did in new_identities]
        writer.correct({case.did: new_identities[case.did] for case in corrected})
        for case in corrected:
            self.corrected.append(case.did)
            for index in dict(case.desired):  # once for each item
                reports[index].count("file", "corrected")

    def _follow_corrections(self, items: Sequence[ImportedDid]) -> None:
        """Withdraws the files that these items have replaced, and lifts that withdrawal from files
        that they list again. A file that is only dropped is never withdrawn."""
        if correcting := [item for item in items if item.replaced]:
            current_files = {Did(file.scope, file.name): item.did for item in correcting for file in item.files}
            undo_corrections(self._tx, current_files)
            withdraw_corrected(self._tx, {old: item.did for item in correcting for old in item.replaced}, wall_ms())

    def _note_paused(self, items: Sequence[ImportedDid], reports: Sequence[ItemReport]) -> None:
        """Notes the PUBLIC items that the node will not share because of `[nsync] publish_max`."""
        files_max, candidates = config.publish_max(), {}
        if not files_max:
            return
        for item, report in zip(items, reports):
            if not report.is_refused and (report.files > files_max or item.did_type == fields.CONTAINER):
                candidates[item.did] = report
        public = {did for did, row in self._tx.rows.read_states(candidates).items() if row.opendata == fields.PUBLIC}
        for did in PublishLimit(self._tx, files_max).above_limit(public):
            pause = as_paused(did, files_max)
            candidates[did].note(pause.code, f"{pause}; if they are meant to be public, run: {pause.allow_command}")

    def _desired_states(
        self, items: Sequence[ImportedDid], reports: Sequence[ItemReport]
    ) -> Iterator[tuple[int, Did, DesiredState]]:
        """Yields each part with the index of its item. An item with a malformed part is refused."""
        desired = DesiredStates(self._tx)
        for index, (item, report) in enumerate(zip(items, reports)):
            if report.is_refused:
                continue
            try:
                for did, state in desired.of(item, report):
                    yield index, did, state
            except ItemRefused as refusal:
                report.refuse(*refusal.args)

    def _check(self, writer: ImportWriter, items: Sequence[ImportedDid], reports: Sequence[ItemReport]) -> Refusals:
        """Refuses the items that are doubtful or cannot be written whole, and finds corrections.

        A file is corrected only if none of its items is refused. So with corrections, the checks
        are repeated until they refuse no further item.
        """
        while True:
            refusals, refused_before = Refusals(self._tx, items, reports), _refused(reports)
            for item, report in zip(items, reports):
                if item.did_type == fields.CONTAINER and not report.is_refused:
                    report.child_noun = "collection"
                    refusals.check_container(item, report)
            publishing = PublishingChecks(self._tx, writer.parts, items, reports)
            for cases in writer.parts.cases(without=refused_before):
                refusals.check(cases)
                publishing.add(cases)
            publishing.refuse()
            if not refusals.corrected or refused_before == _refused(reports):
                return refusals

    def suspend(self, dids: Sequence[Did]) -> list[ImportOutcome]:
        reports = self._reports(dids)
        prune.suspend(self.writer(), list(reports.values()))
        return [reports[did].outcome() for did in dids]

    def _reports(self, dids: Sequence[Did]) -> dict[Did, ItemReport]:
        """Returns a report for each DID. Those of other sources are refused."""
        reports = {did: ItemReport(did) for did in dids}
        for did, source in self._identify(list(reports.values())).items():
            why = f"{did} was imported from the source {source}"
            reports[did].refuse("taken", f"{why}; use the name of that source, or another scope")
        return reports

    @collector_paused()
    def remove(self, dids: Sequence[Did]) -> list[ImportOutcome]:
        """Removes items with their parts. Returns their outcomes, in their order."""
        session, writer = self._tx.session, self.writer()
        reports = self._reports(dids)
        imported = [report for report in reports.values() if report.id]
        pruner = prune.Pruner(writer)
        pruner.prepare_removal(imported)  # refuses the collections that are in use here
        ids = [report.id for report in imported if not report.is_refused]
        writer.reports.update((report.id, report) for report in imported)

        # An item without a type counts as removed, although some of its parts may have to stay.
        is_removed = ITEMS.c.id.in_(ids)
        clear_type = update(ITEMS).where(is_removed, ITEMS.c.type.is_not(None)).values(type=None)
        for row in session.execute(clear_type.returning(ITEMS.c.id)).all():
            writer.reports[row.id].result = REMOVED
        session.execute(update(PARTS).where(PARTS.c.item.in_(ids), PARTS.c.is_listed).values(is_listed=False))
        pruner.remove_unlisted(ids)
        writer.close()
        # The row of an item stays while it has parts, so that a later removal finds them.
        session.execute(delete(ITEMS).where(is_removed, ~exists().where(PARTS.c.item == ITEMS.c.id)))
        return [reports[did].outcome() for did in dids]

    def writer(self) -> ImportWriter:
        return ImportWriter(self._tx, Stage(self._tx.session), self._source, self._account)

    def _identify(self, reports: Sequence[ItemReport]) -> dict[Did, str]:
        """Sets the ids in the reports of items that were imported before. Returns the DIDs that
        belong to another source, each with the name of that source."""
        by_name = {names_of(report.did): report for report in reports if can_be_stored(report.did)}
        columns = "c.scope, c.name, c.id, c.source, c.type"
        other_sources: dict[Did, str] = {}
        for scope, name, item, source, kind in look_up(self._tx.session, columns, f"{ITEMS.name} c", AT_ROW, by_name):
            report = by_name[scope, name]
            if source == self._source or kind is None:  # a removed item is free for any source
                report.id, self._types[item] = item, kind
            else:
                other_sources[report.did] = source
        return other_sources

    def _register(self, items: Sequence[tuple[ImportedDid, ItemReport]]) -> None:
        """Records these items in `nsync_imported`, and sets the ids of the new ones."""
        session = self._tx.session
        new_rows, new_reports = [], {}
        for item, report in items:
            if not report.id:
                scope, name = names_of(item.did)
                new_rows.append({"source": self._source, "scope": scope, "name": name, "type": item.did_type})
                new_reports[scope, name] = report
            elif self._types[report.id] != item.did_type:
                values = {"type": item.did_type, "source": self._source}
                session.execute(update(ITEMS).where(ITEMS.c.id == report.id).values(values))
        if new_rows:
            for row in session.execute(insert(ITEMS).returning(ITEMS.c.id, ITEMS.c.scope, ITEMS.c.name), new_rows):
                new_reports[row.scope, row.name].id = row.id


def _refused(reports: Sequence[ItemReport]) -> set[int]:
    """Returns the indexes of the refused items."""
    return {index for index, report in enumerate(reports) if report.is_refused}


def _ids_by_index(reports: Sequence[ItemReport]) -> dict[int, int]:
    """Returns the ids of the accepted items that have one, by their indexes."""
    return {index: report.id for index, report in enumerate(reports) if report.id and not report.is_refused}


def _independent(items: Sequence[ImportedDid]) -> Iterator[list[ImportedDid]]:
    """Splits items into lists that are written one after the other. A container is alone in its
    list, since it needs those before it. No list has a DID twice."""
    batch: dict[Did, ImportedDid] = {}
    for item in items:
        if batch and (item.did in batch or item.did_type == fields.CONTAINER):
            yield list(batch.values())
            batch = {}
        if item.did_type == fields.CONTAINER:
            yield [item]
        else:
            batch[item.did] = item
    if batch:
        yield list(batch.values())
