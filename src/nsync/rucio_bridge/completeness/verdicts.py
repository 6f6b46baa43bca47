"""Tells commands how complete DIDs are at this moment. It writes nothing.

For a collection this is the node's last result, unless a user has changed the collection since. A
file is compared with the catalogue when it is asked for.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import NamedTuple, Optional

from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import is_compared
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import NoJsonEntry, agree
from nsync.rucio_access.tables.parents import PublicAncestors
from nsync.rucio_bridge.capture.captured_tables import RANGE, RSE
from nsync.rucio_bridge.capture.outbox import facts_in
from nsync.rucio_bridge.completeness.causes import Causes, Troubles, advice_for_unreadable, is_lost
from nsync.rucio_bridge.storage.readable import readable_rses
from nsync.rucio_bridge.sums.content import ChildDid, ContentReader
from nsync.rucio_bridge.sums.summing import Sums
from nsync.rucio_bridge.sums.table import ChangedRanges
from nsync.rucio_bridge.sums.values import PRIVATE, SHOWN, SUSPENDED
from nsync.store import comparisons, schema
from nsync.store.comparisons import COMPLETE, IS_DUE, Verdict

OUTBOX_MAX = 10_000
"""How many captured changes are read. With more, no result is valid."""
UNMARKED_MAX = 1000
"""How many of them are read for a reader's request. The others count once they are published."""


class Concerned(NamedTuple):
    """Holds the things that the node will mark as changed when it reads the outbox. Stored results
    about them are outdated."""

    collections: set[Did]
    """The public collections whose comparisons are concerned."""
    datasets: set[Did]
    """The DIDs whose counts are concerned, and each DID in the outbox: it may have become
    public."""


def concerned_by_outbox(tx: RucioTransaction) -> Optional[Concerned]:
    """Returns the things that the changes in the outbox concern; None if that can be anything."""
    box = schema.outbox.c
    rows = tx.session.execute(select(box.kind, box.a, box.b, box.c, box.d).limit(OUTBOX_MAX)).all()
    if len(rows) == OUTBOX_MAX or any(row.kind in (RSE, RANGE) for row in rows):
        return None
    facts = facts_in(tx, rows)
    above = PublicAncestors(tx.session)
    above.add(facts)
    named = {fact for fact in facts if isinstance(fact, Did)}
    return Concerned(above.compared, above.counted | named)


def current_sums(tx: RucioTransaction, read_s_max: float = math.inf, kind: type[Sums] = Sums) -> Sums:
    """Returns sums that include the newest changes in the outbox, which the node has yet to
    mark."""
    box = schema.outbox.c
    query = select(box.kind, box.a, box.b, box.c, box.d).order_by(box.id.desc()).limit(UNMARKED_MAX)
    ranges = ChangedRanges(tx)
    if rows := tx.session.execute(query).all():
        ranges.add(facts_in(tx, rows))
    return kind(tx, changed=ranges.keys(), read_s_max=read_s_max)


class CurrentVerdicts:
    """Answers within one snapshot of the database (`did_list.Verdicts`)."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx

    def __call__(self, entries: Mapping[Did, DidEntry]) -> dict[Did, Verdict]:
        """Returns the verdicts of the public collections and of the files among `entries`."""
        public = [did for did, entry in entries.items() if is_compared(entry)]
        stored = comparisons.verdicts(self._tx.connection, public)
        verdicts = {}
        for did in public:
            is_outdated = self._changed is None or did in self._changed
            verdicts[did] = IS_DUE if is_outdated else stored.get(did, IS_DUE)
        files = {did: entry for did, entry in entries.items() if entry.closed is None}
        return {**verdicts, **self._of_files(files)}

    @cached_property
    def _changed(self) -> Optional[set[Did]]:
        """Returns the public collections that the outbox concerns; None for all."""
        concerned = concerned_by_outbox(self._tx)
        return None if concerned is None else concerned.collections

    def _of_files(self, entries: Mapping[Did, DidEntry]) -> dict[Did, Verdict]:
        """Compares the rows of files with their entries now, and looks for a readable replica."""
        if not entries:
            return {}
        files = ContentReader(self._tx, with_entries=True).named(entries)
        readable = readable_rses(self._tx)
        troubles = Troubles(self._tx, entries)
        verdicts = {}
        for did, entry in entries.items():
            causes, file = Causes(), files.get(did)
            _compare_row(causes, troubles, did, entry, None if file is None else file.entry)
            if file is not None:
                self._check_replicas(causes, file, readable)
            verdicts[did] = causes.verdict(self._tx, did, 0 if file is None else 1) or Verdict(COMPLETE, files=1)
        return verdicts

    def _check_replicas(self, causes: Causes, file: ChildDid, readable_rse_ids: Collection[str]) -> None:
        """Adds a cause if a file is lost, or has no replica that users here can read."""
        did = file.did
        if not file.placement.replicas and is_lost(self._tx, did):
            causes.add_lost(self._tx, did, did)
        elif file.placement.available_at((SHOWN, SUSPENDED, PRIVATE)).isdisjoint(readable_rse_ids):
            text = f"{did} has no replica that users here can read"
            causes.add_unreadable(
                did, text, advice_for_unreadable(self._tx, did, file.placement, did, for_others=False)
            )


def _compare_row(causes: Causes, troubles: Troubles, did: Did, entry: DidEntry, row: Optional[DidEntry]) -> None:
    """Adds a cause if the row of a file is missing, or lacks a shared value."""
    if row is None:
        troubles.add(causes, did, f"{did} was removed from this Rucio", comparisons.REMOVED)
        return
    if troubles.add_withheld(causes, did):  # that explains any difference
        return
    in_row = row.stated()
    wrong = [field for field, value in entry.stated().items() if not agree(field, value, in_row.get(field))]
    if not row.identity.agrees(entry.identity):
        wrong.append("size or checksum")
    troubles.add_fields(causes, did, wrong, isinstance(row, NoJsonEntry))
