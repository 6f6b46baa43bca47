"""Marks stored results as *stale* when a change makes them outdated, so that the node computes them
again.

There are three kinds of results: sums (R7.15), the comparisons that say whether a collection is
complete (R7.9), and counts of copies (R7.13). If atlas attaches a file to a PUBLIC dataset, all
three are marked for that dataset.

The node derives all three from Rucio's rows, and renews what is marked. Code that reads or writes
rows knows nothing of them. The marks follow from two lists, each of which has single facts, sheets
and runs:

    mark_changes   `Catalogue.changes`, whose rows nsync has written or parked
    mark_drained   the names that a drain has read, whose rows users may have changed

The other functions are for causes that are in neither list. All marks are written in the
transaction of their cause. The same lists tell the search for exposed data of links between two
homes (`crossings_noted`).

A new reader of the outbox must add what it has read to the drained names (`drained_names`);
tests/rucio_bridge/capture/test_stale.py compares the marks. No other code may mark, with two
exceptions for counts: the store marks a dataset when a check or a hold state about it arrives, and
the table of counts marks the datasets that a container gains or loses.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from typing import Optional

from sqlalchemy import Connection, select, text

from nsync.core.catalogue.entries import DidEntry, Entry, values_without_inventory
from nsync.core.catalogue.inventory import inventory_author, is_compared
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, did_of
from nsync.core.namespace.sheets import SheetParent
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata, scope_names
from nsync.rucio_access.tables.parents import PublicAncestors, parents_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.rucio_bridge.storage import readable
from nsync.rucio_bridge.sums import Sums, files_in
from nsync.rucio_bridge.sums import table as sums
from nsync.rucio_bridge.sums.table import ChangedRanges
from nsync.store import comparisons, schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.due import COMPARISONS, COUNTS, add_to_counts, recount_all
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks

_KINDS = (fields.SCOPE, fields.RSE, fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
_CROSSINGS = "links between homes"


# ---- the two lists


def mark_changes(tx: RucioTransaction) -> None:
    """Marks the results that the changes of the catalogue concern. Call it after their rows are
    written."""
    changes, marks = tx.catalogue.changes, _Marks(tx)
    for files in changes.sheets:
        sheet, _ = tx.catalogue.packed.read_sheet(files)
        marks.add_sheet(sheet.scope, sheet.parents, sheet.names)
    for run in changes.runs:
        names, *_ = run.columns()
        marks.ranges.add_files(run.topic.scope, names)
        marks.ancestors.add(parents_of(tx.connection, run.topic.scope, names, with_content=run.topic.rse is not None))
    for kind in _KINDS:
        for part in changes.parts(kind):
            marks.add_entries(part)
    marks.write()
    if changes.count(fields.RSE):
        note_rses(tx)


def mark_drained(tx: RucioTransaction, drained: DrainedNames) -> None:
    """Marks the results that the rows read by a drain concern. Call it before its changeset is
    applied, which may remove the links by which the collections are found."""
    marks = _Marks(tx)
    for scope, parents, names in drained.sheets():
        marks.add_sheet(scope, parents, names)
    for scope, names in drained.runs():
        marks.ranges.add_files(scope, names)
    marks.ancestors.add(drained.with_changed_files | drained.with_changed_replicas)
    for facts in drained.facts():
        marks.add_facts(facts)
    for dids in drained.retracted():
        marks.ranges.add_whole(dids)
    marks.public.update(drained.public)
    for did, was in tx.catalogue.outlines(drained.with_states).items():
        marks.add_state(did, was, is_public=did in drained.public)
    marks.write()


class _Marks:
    """Collects marks within one transaction. It writes nothing before `write`."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self.ranges = ChangedRanges(tx)
        self.ancestors = PublicAncestors(tx.session)
        self._linked_scopes: set[tuple[str, str]] = set()
        """The scopes of the parent and the child of each link."""
        self._with_new_inventory: set[Did] = set()
        self._restated: dict[Did, str] = {}
        """The types of the collections whose inventory has changed."""
        self._with_new_state: dict[Did, str] = {}
        """The types of the shared DIDs that have become PUBLIC, or are so no longer."""
        self.public: dict[Did, str] = {}
        """The types of the PUBLIC DIDs, which may have no comparison and no count yet."""

    def add_facts(self, facts: Collection[Fact]) -> None:
        """Adds the ranges in which these facts are summed, and the public DIDs above them."""
        self.ranges.add(facts)
        self.ancestors.add(facts)
        links = (fact for fact in facts if isinstance(fact, (Attachment, Constituent)))
        self._linked_scopes.update((did_of(link).scope, link.child.scope) for link in links)

    def add_sheet(self, scope: str, parents: Sequence[SheetParent], names: Sequence[str]) -> None:
        """Adds the ranges in which the files `names` are summed, and the public DIDs above them.
        `parents` must be all their shared parents."""
        dids = [parent.did for parent in parents]
        self.ranges.add_sheet(scope, dids, names)
        self.ancestors.add(dids)
        self._linked_scopes.update((did.scope, scope) for did in dids)

    def add_state(self, fact: Fact, was: Optional[Entry], is_public: bool) -> None:
        """Adds a DID whose entry was `was`, if it has become PUBLIC or is so no longer."""
        if isinstance(fact, Did) and isinstance(was, DidEntry) and (was.opendata == fields.PUBLIC) != is_public:
            self._with_new_state[fact] = was.identity.type

    def add_entries(self, part: ChangedEntries) -> None:
        """Adds changed entries. A new inventory concerns only comparisons, and none at the instance
        that has just stated it."""
        tx, changed_rows = self._tx, set(part)
        for did, was in part.before.items():
            entry = part[did]
            self.add_state(did, was, is_public=isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC)
            if (
                isinstance(did, Did)
                and isinstance(entry, DidEntry)
                and values_without_inventory(was) == values_without_inventory(entry)
            ):
                changed_rows.remove(did)
                if entry.inventory is None or inventory_author(tx.charter, did, entry) != tx.me.name:
                    self._with_new_inventory.add(did)
                self._restated[did] = entry.identity.type
        self.add_facts(changed_rows)
        self.public.update(opendata.public_among(part))
        self.ranges.add_whole([did for did, entry in part.items() if isinstance(did, Did) and entry is None])

    def write(self) -> None:
        """Marks all that was added."""
        connection = self._tx.connection
        self.ranges.mark()
        if self._with_new_state:
            COMPARISONS.mark(connection, self._with_parts_of_new_states())
        COMPARISONS.mark(connection, self.ancestors.compared | self._with_new_inventory | self._containers_of_others())
        comparisons.add(connection, [did for did, kind in self.public.items() if kind != fields.FILE])
        COUNTS.mark(connection, self.ancestors.counted)
        add_to_counts(connection, self._tx.charter, self.public)
        if any(self._tx.inheritance.crosses(*scopes) for scopes in self._linked_scopes):
            _note_crossing(self._tx)

    def _with_parts_of_new_states(self) -> set[Did]:
        """Returns the collections of other homes that hold a part of a DID with a new state. That
        part may have been public only through this DID (R5.9)."""
        tx, inside = self._tx, set(self._with_new_state)
        for did, did_type in self._with_new_state.items():
            if did_type == fields.CONTAINER:
                inside.update(tx.visibility(Audience.PRESERVATION).collections_in(did))
        stored = chain.from_iterable(Sums(tx).as_stored(inside).values())
        files = files_in(summed.sums for summed in stored if summed.sums is not None)
        above = PublicAncestors(tx.session, counted_too=False)
        above.add((inside - self._with_new_state.keys()).union(*(placement.datasets for placement, _ in files)))
        scopes = {did.scope for did in inside}
        return {did for did in above.compared if any(tx.inheritance.crosses(did.scope, scope) for scope in scopes)}

    def _containers_of_others(self) -> set[Did]:
        """Returns the containers that are judged by a changed inventory: those with its collection,
        or with a part of it (`completeness.parts`). A home judges its own by its rows."""
        tx, above = self._tx, PublicAncestors(self._tx.session, counted_too=False)
        above.add(self._restated)
        for did, did_type in self._restated.items():
            if did_type == fields.CONTAINER:
                inside = tx.visibility(Audience.PRESERVATION).collections_in(did)
                above.add(inside.keys() - comparisons.verdicts(tx.connection, inside).keys())
        if all(tx.charter.is_home(tx.me, did.scope) for did in self._restated):
            return {did for did in above.compared if not tx.charter.is_home(tx.me, did.scope)}
        return above.compared


def crossings_noted(connection: Connection) -> int:
    """Returns a number that grows whenever a link between two homes may have changed."""
    return int(named_values.read(connection, _CROSSINGS) or 0)


def _note_crossing(tx: RucioTransaction) -> None:
    named_values.write(tx.connection, _CROSSINGS, b"%d" % (crossings_noted(tx.connection) + 1))


# ---- other causes that concern some DIDs


def mark_facts(tx: RucioTransaction, facts: Collection[Fact]) -> None:
    """Marks the results that these facts concern, although their entries are as before and no drain
    has read them."""
    marks = _Marks(tx)
    marks.add_facts(facts)
    marks.write()


def mark_hidden(tx: RucioTransaction, did: Did) -> None:
    """Marks the results that concern a DID which the operator hides. Call it before its rows are
    removed."""
    marks = _Marks(tx)
    marks.add_facts([did])
    marks.ranges.add_whole([did])
    marks.write()


def mark_comparisons(tx: RucioTransaction, dids: Iterable[Did]) -> None:
    """Marks only the comparisons of these DIDs and of the collections above them."""
    above = PublicAncestors(tx.session, counted_too=False)
    above.add(dids)
    COMPARISONS.mark(tx.connection, above.compared)


def mark_counts(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Marks only the counts of these DIDs."""
    COUNTS.mark(tx.connection, dids)


# ---- causes that concern some RSEs


def note_rses(tx: RucioTransaction) -> None:
    """Marks the comparisons of the collections with files at RSEs that can be read now, or no
    longer."""
    now, before = readable.readable_rses(tx), readable.noted(tx.connection)
    if now == before:
        return
    changed = {rse_id for rse_id, _ in now.items() ^ before.items()}
    # The sums of those that are due may not name the RSE yet, and may be being compared.
    COMPARISONS.mark_all(tx.connection, schema.comparison.c.due > 0)
    with scope_names.in_effect(tx.connection):
        mark_comparisons(tx, sums.parents_at(tx.connection, changed))
    readable.note(tx.connection, now)


def mark_counts_at(tx: RucioTransaction, rse_ids: Collection[str]) -> None:
    """Marks the counts of what may have a replica at these RSEs."""
    # A single file has no sums, and those of a dataset that is due may not name the RSE yet.
    COUNTS.mark_all(tx.connection, (schema.dataset.c.type == fields.FILE) | (schema.dataset.c.due > 0))
    COUNTS.mark(tx.connection, sums.parents_at(tx.connection, rse_ids))


# ---- causes that can concern anything


def mark_all(tx: RucioTransaction) -> None:
    """Marks all stored results, without reading a row of Rucio. Readers do not use the stored sums
    until they are renewed."""
    comparisons.mark_all_due(tx.connection)
    recount_all(tx.connection)
    sums.mark_all(tx.connection)


def mark_all_counts(tx: RucioTransaction) -> None:
    """Marks the counts of all that is PUBLIC in this Rucio, or was counted before."""
    COUNTS.mark_all(tx.connection)
    add_to_counts(tx.connection, tx.charter, opendata.public_dids(tx.connection))


def mark_all_comparisons(tx: RucioTransaction) -> None:
    """Marks the comparisons of all collections."""
    comparisons.mark_all_due(tx.connection)


def mark_not_complete(tx: RucioTransaction) -> None:
    """Marks the comparisons of all collections that are not known to be complete."""
    comparisons.mark_all_due(tx.connection, complete_too=False)


def renew_all(tx: RucioTransaction) -> None:
    """Marks all sums, and all collections that are PUBLIC in this Rucio or in the catalogue.
    Readers go on using the stored results, until the node finds that their sums have changed."""
    COMPARISONS.renew_all(tx.connection)
    COUNTS.renew_all(tx.connection)
    _note_crossing(tx)
    public = opendata.public_dids(tx.connection)
    add_to_counts(tx.connection, tx.charter, public)
    comparisons.add(tx.connection, [did for did, kind in public.items() if kind != fields.FILE])
    named = select(schema.did.c.scope, schema.did.c.name).where(text("type IN ('C', 'D')"))
    collections = [Did(*row) for row in tx.session.execute(named)]
    sums.renew_all(tx.connection, collections)
    for some in chunks(collections):
        entries = tx.catalogue.outlines(some)
        comparisons.add(tx.connection, [did for did in some if is_compared(entries.get(did))])


def begin_sums(tx: RucioTransaction) -> None:
    """Marks everything if the sums must be made anew."""
    if sums.must_begin_again(tx.connection):
        mark_all(tx)
        renew_all(tx)
        sums.note_begun(tx.connection)
