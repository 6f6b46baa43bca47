"""Decides the statements that make peers show new links in a collection (R6.1, R6.2, R6.5).

To sign a link is not always enough. A closed collection shows only the links that a close or a
reopening by its home has seen: that statement *accepts* them. And a container shows both datasets
and containers only if its home states that it is *mixed*. A drain (`drain`) adds the statements of
this module to its changeset, so each link is accepted as soon as it is signed.

Records are shown as closed all the time. Their home accepts links by stating what its row says:
closed or open. A grantee can only ask the home for a close (R5.6), which counts only right after a
reopening. So it states both together, and never a reopening alone, which would cancel its request.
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
from nsync.rucio_bridge.outgoing.sharing import is_record, shown_records, unwanted_links
from nsync.rucio_bridge.status import parked


class HiddenLinks:
    """Collects, in one drain, the shared links in own collections that are not shown yet, and makes
    the statements that show them."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._child_types: dict[Did, set[str]] = defaultdict(set)
        """For each container, the types of its children that are not shown yet."""
        self._unaccepted: set[Attachment] = set()
        """The signed links that still wait for a close, though their rows are not late."""

    def add(self, rows: Mapping[Fact, Entry], shown: Collection[Fact]) -> None:
        """Collects the links in a portion of the shared `rows`."""
        tx = self._tx
        unshown = {link for link in rows if isinstance(link, Attachment) and link not in shown}
        own_parents = _own(tx, {link.parent for link in unshown})
        links = {link for link in unshown if link.parent in own_parents}
        links -= parked.among(tx.session, links)
        for link in links:
            child = rows.get(link.child)
            if isinstance(child, DidEntry) and child.identity.type != fields.FILE:
                self._child_types[link.parent].add(child.identity.type)

        hidden = tx.signed_here(links & tx.catalogue.tables.attachment_conflicts(own_parents))
        conflicts = tx.catalogue.conflicts(hidden) if hidden else {}
        for link in hidden:
            if any(conflict.rule == CLOSED_RULE for conflict in conflicts[link]):
                self._unaccepted.add(link)

    def statements(self) -> list[Statement]:
        """Returns the statements that show the collected links. The closes for links that are
        signed only now are not among them: they come with these links."""
        return [*closes(self._tx, list(self._unaccepted)), *self._mixed_containers()]

    def _mixed_containers(self) -> list[Statement]:
        """Returns the statements that containers are mixed.

        A shared container of atlas has datasets, and now its rows have a container in it too.
        Unless atlas states that this is meant, cms shows the children of only one type.
        """
        tx = self._tx
        entries = tx.catalogue.outlines(self._child_types) if self._child_types else {}
        # The `content` of an entry has one letter for each type of its children.
        shown_types = {did: entry.content for did, entry in entries.items() if isinstance(entry, DidEntry)}
        mixed = [did for did, types in self._child_types.items() if len(types.union(shown_types.get(did, ""))) > 1]
        if not mixed:
            return []
        reader = SlotReader(tx.catalogue.rulings)
        slots = tx.catalogue.slots([mixed_key(did) for did in mixed])
        unstated = [did for did in mixed if not may_be_mixed(reader, did, slots)]
        # Rucio has no index on the types, so its rows are read only if the logs will have both.
        return [Assert(mixed_key(did), True) for did in tx.rows.with_both_types(unstated)]


def closes(tx: RucioTransaction, asserted: Sequence[Key]) -> list[Statement]:
    """Returns the closes and reopenings that accept the links of a changeset, which asserts the
    keys in `asserted`. They concern the collections that get new links, or become records.

    A user reopens the dataset d, attaches f and closes d, all between two drains. The row is closed
    as before, so it shows no difference. But peers hide what a close has not seen (R6.2), so f
    needs a new one.
    """
    parents = {key.parent for key in asserted if isinstance(key, Attachment)}
    records = _with_field(asserted, fields.OPENDATA)
    new_records = records - shown_records(tx, records)
    statements: list[Statement] = []
    for did, row in tx.rows.read_states(parents | new_records).items():
        is_open = row.closed is False  # it is None for a file
        if is_open and row.opendata is not None:
            # The home repeats the reopening. A grantee asks for a close.
            is_grantee = not tx.charter.is_home(tx.me, did.scope)
            statements.append(Assert(close_key(did), is_grantee))
        elif (row.closed and did in parents) or (is_open and did in new_records):
            statements.append(Assert(close_key(did), True))
    return statements


def needed_first(tx: RucioTransaction, stated: Mapping[Key, Statement]) -> list[Statement]:
    """Returns the statements that must come before the `stated` ones that accept links.

    atlas closes its own dataset: it first retracts its unwanted links there, or the close would
    accept them. cms, a grantee, closes a record of atlas: it first states a reopening, or the close
    would not count.
    """
    dids = _with_field(stated, fields.CLOSED, fields.MIXED)
    own = _own(tx, dids)
    foreign_records = shown_records(tx, dids - own)
    closed_records = [did for did in foreign_records if isinstance(stated[close_key(did)], Assert)]
    reopenings = [Assert(close_key(did), False) for did in closed_records]
    return [*map(Retract, unwanted_links(tx, own)), *reopenings]


def is_reopening_of_grantee(tx: RucioTransaction, statement: Statement, shown: Mapping[Fact, Entry]) -> bool:
    """Tells whether a statement reopens a record of another organisation."""
    key = statement.key
    if not isinstance(key, Attribute) or key.field != fields.CLOSED or statement != Assert(key, False):
        return False
    return is_record(shown.get(key.fact)) and not tx.charter.is_home(tx.me, did_of(key.fact).scope)


def with_own_reopenings(tx: RucioTransaction, shown: Mapping[Fact, Entry]) -> dict[Fact, Entry]:
    """Returns a copy of `shown` in which the records that this instance has reopened are open.

    atlas reopens its record, and states that. The catalogue still shows the record as closed, so a
    later close of the row would look like no change. Compared with this copy, each reopening and
    each close of a row is stated once, whatever other instances have stated in between.

    A reopening that has come back from the own log, as after a restore, has opened no row. Such a
    record stays closed in the copy, so that its closed row is not taken for a new close.
    """
    records = {close_key(did_of(did)): entry for did, entry in shown.items() if is_record(entry)}
    entries = dict(shown)
    reader = SlotReader(tx.catalogue.rulings)
    slots = tx.catalogue.slots(records) if records else {}
    for key, entry in records.items():
        standing = reader.standing(key, slots.get(key, ()))
        own_values = {slot.value for slot in standing if reader.name(slot.dot.author) == tx.me.name}
        if isinstance(entry, DidEntry) and own_values == {False}:
            # A grantee's close is only a request to the home (R5.6), and so is in no slot. But then
            # the reopening is not the last statement that was signed here.
            is_reopened = bool(tx.signed_here([key]))
            entries[key.fact] = entry._replace(closed=not is_reopened)
    return entries


def _with_field(keys: Iterable[Key], *names: str) -> set[Did]:
    """Returns the DIDs of which `keys` has a field with one of these `names`."""
    return {did_of(key.fact) for key in keys if isinstance(key, Attribute) and key.field in names}


def _own(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    return {did for did in dids if tx.charter.is_home(tx.me, did.scope)}
