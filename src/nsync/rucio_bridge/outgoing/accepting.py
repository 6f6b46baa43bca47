"""Decides the statements by which a changeset accepts the links of a collection (R6.1, R6.2, R6.5).

A closed collection shows only the attachments that a close or a reopening of its home has seen. No
late link is signed, so each signed one is accepted at once. A container shows both datasets and
containers only if its home says so.

Open data are shown as closed all the time. Their home accepts links by stating what its row says.
A grantee asks the home for a close (R5.6), which counts only right after a reopening. So it states
both together, and never a reopening alone, which would cancel its request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from nsync.core.catalogue.collections import CLOSED_RULE, may_be_mixed
from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader, close_key, mixed_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, did_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.outgoing.sharing import shown_records, stale_links
from nsync.rucio_bridge.status import parked


class HiddenLinks:
    """Collects, in one drain, the shared links in own collections that the catalogue does not show
    yet."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._child_types: dict[Did, set[str]] = defaultdict(set)
        self._unaccepted: set[Attachment] = set()
        """The signed links that still wait for a close, though their rows are not late."""

    def add(self, rows: Mapping[Fact, Entry], shown: Collection[Fact]) -> None:
        """Takes the links from one part of the shared `rows`."""
        tx = self._tx
        links = {link for link in rows if isinstance(link, Attachment) and link not in shown}
        own = _own(tx, {link.parent for link in links})
        links = {link for link in links if link.parent in own}
        links -= parked.among(tx.session, links)
        for link in links:
            if isinstance(child := rows.get(link.child), DidEntry) and child.identity.type != fields.FILE:
                self._child_types[link.parent].add(child.identity.type)
        hidden = tx.signed_here(links & tx.catalogue.tables.attachment_conflicts(own))
        conflicts = tx.catalogue.conflicts(hidden) if hidden else {}
        self._unaccepted.update(link for link in hidden if CLOSED_RULE in {found.rule for found in conflicts[link]})

    def statements(self) -> list[Statement]:
        """Returns what shows these links, beside the closes that come with new ones."""
        return [*closes(self._tx, list(self._unaccepted)), *self._mixed_containers()]

    def _mixed_containers(self) -> list[Statement]:
        tx = self._tx
        entries = tx.catalogue.outlines(self._child_types) if self._child_types else {}
        contents = {did: entry.content for did, entry in entries.items() if isinstance(entry, DidEntry)}
        # Rucio has no index on the types, so its rows are read only if the logs will have both.
        mixed = [did for did, types in self._child_types.items() if len(types.union(contents.get(did, ""))) > 1]
        if not mixed:
            return []
        reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(list(map(mixed_key, mixed)))
        unstated = [did for did in mixed if not may_be_mixed(reader, did, slots)]
        return [Assert(mixed_key(did), True) for did in tx.rows.with_both_types(unstated)]


def closes(tx: RucioTransaction, asserted: Sequence[Key]) -> list[Statement]:
    """Returns a close for each closed collection to which `asserted` attaches something, and for
    each open one that it makes open data. For reopened open data, the home repeats the
    reopening.

    A user reopens the dataset d, attaches f and closes d, all between two drains. The row is closed
    as before, so it shows no difference. But peers hide what a close has not seen (R6.2), so f
    needs a new one.
    """
    parents = {key.parent for key in asserted if isinstance(key, Attachment)}
    records = _with_field(asserted, fields.OPENDATA)
    new_records = records - shown_records(tx, records)
    statements: list[Statement] = []
    for did, row in tx.rows.read_states(parents | new_records).items():
        if row.closed is False and row.opendata is not None:
            statements.append(Assert(close_key(did), not tx.charter.is_home(tx.me, did.scope)))
        elif (row.closed and did in parents) or (row.closed is False and did in new_records):
            statements.append(Assert(close_key(did), True))
    return statements


def needed_first(tx: RucioTransaction, stated: Mapping[Key, Statement]) -> list[Statement]:
    """Returns what must come before the statements that accept links: the retractions
    of stale links at the home, and the reopenings of a grantee."""
    dids = _with_field(stated, fields.CLOSED, fields.MIXED)
    own = _own(tx, dids)
    records = shown_records(tx, dids - own)
    reopenings = [Assert(close_key(did), False) for did in records if isinstance(stated[close_key(did)], Assert)]
    return [*map(Retract, stale_links(tx, own)), *reopenings]


def is_reopening_of_grantee(tx: RucioTransaction, statement: Statement, shown: Mapping[Fact, Entry]) -> bool:
    """Tells whether a statement reopens the open data of another organisation."""
    key = statement.key
    if not isinstance(key, Attribute) or key.field != fields.CLOSED or statement != Assert(key, False):
        return False
    return _is_record(shown.get(key.fact)) and not tx.charter.is_home(tx.me, did_of(key.fact).scope)


def with_own_reopenings(tx: RucioTransaction, shown: Mapping[Fact, Entry]) -> dict[Fact, Entry]:
    """Returns `shown`, in which the open data are open that this instance has reopened.

    The catalogue shows them closed all the time. Compared with this, each reopening and each close
    of a row is stated once, whatever other instances have stated in between. A reopening that has
    come back from the own log has opened no row, so a closed row is no close after it.
    """
    records = {close_key(did_of(did)): entry for did, entry in shown.items() if _is_record(entry)}
    entries = dict(shown)
    reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(records) if records else {}
    for key, entry in records.items():
        own = [slot for slot in reader.standing(key, slots.get(key, ())) if reader.name(slot.dot.author) == tx.me.name]
        if isinstance(entry, DidEntry) and {slot.value for slot in own} == {False}:
            # A grantee's close is only a request to the home (R5.6), and so is in no slot.
            entries[key.fact] = entry._replace(closed=not tx.signed_here([key]))
    return entries


def _with_field(keys: Iterable[Key], *names: str) -> set[Did]:
    return {did_of(key.fact) for key in keys if isinstance(key, Attribute) and key.field in names}


def _own(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    return {did for did in dids if tx.charter.is_home(tx.me, did.scope)}


def _is_record(entry: object) -> bool:
    return isinstance(entry, DidEntry) and entry.opendata is not None
