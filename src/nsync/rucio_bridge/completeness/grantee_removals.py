"""Reports the own records that a grantee has erased or shrunk, until the operator decides (R5.7).

For example, cms has added files to a record of atlas, and later removes them. atlas stores a *note*
about that record. Its operator then restores the files, or accepts the removal.

A grantee may retract what it has made (R3.4). Its home cannot tell whether a user has meant that,
or whether a daemon has deleted a row there. So the removal takes effect, and is reported.

It takes effect with whatever changeset of the home has seen it first (R5.6), so only the statements
tell its author. A note says since when they count, and `Retractions.missing` reads the rest from
the logs. A *record* is here an own DID that is open data, or a draft.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from shlex import quote
from typing import NamedTuple, Optional

from more_itertools import chunked
from sqlalchemy import Connection

from nsync.core.catalogue.readings import SlotReader, open_data_key
from nsync.core.charter.verbs import WRITING_VERBS
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Did, Fact, did_of, ends_of, fact_of, key_bytes, typed_key
from nsync.crdt import Slot, maximal
from nsync.crdt.clock import Stamp
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.store import schema, withdrawn
from nsync.store.catalogue.changes import PART_FACTS
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.sql import named_values, query_cache
from nsync.store.sql.queries import chunks, using_indexes

_STORED = "removals by grantees"
_KINDS = (fields.DID, fields.ATTACHMENT, fields.CONSTITUENT)

Removals = dict[Fact, Slot]
"""DIDs and links that have left the namespace, each with the retraction that has caused this."""


class RemovalNote(NamedTuple):
    """Says that a record lacks something."""

    record: Did
    example: Fact
    """One missing fact; the record itself if it was erased."""
    since: Mapping[str, Stamp]
    """The instances that have removed something, each with the stamp of its first retraction."""

    def __str__(self) -> str:
        authors = ", ".join(sorted(self.since))
        if self.example == self.record:
            return f"{self.record} was erased by {authors}"
        return f"content of {self.record} was removed by {authors}, such as {self.example}"

    def command(self, verb: str) -> str:
        """Returns the `nsync conflict` command with this verb for the record."""
        return f"nsync conflict {verb} {quote(str(self.record))}"

    @property
    def advice(self) -> str:
        """Returns what the operator can do."""
        return (
            f"Ask that instance whether a user did this on purpose, or a daemon did. '{self.command('publish')}'"
            f" restores the record, and '{self.command('accept')}' accepts the removal"
        )


class Retractions:
    """Reads what other organisations have removed in the scopes of this one."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx, self._catalogue = tx, tx.catalogue
        self._reader = SlotReader(tx.catalogue.rulings)

    def of(self, gone: Collection[Fact]) -> Removals:
        """Returns the facts that other organisations have retracted, among the given facts that the
        catalogue does not show. A link also goes with one of its ends."""
        own = [fact for fact in gone if self._is_own(fact)]
        named = {*own, *(end for fact in own for end in ends_of(fact))}
        slots = self._catalogue.slots(named) if named else {}
        last = {fact: slot for fact in named if (slot := self._last_retraction(fact, list(slots.get(fact, ()))))}
        removals = {}
        for fact in own:
            of_fact, of_ends = last.get(fact), [last[end] for end in ends_of(fact) if end in last]
            if not all(map(self._is_foreign, of_ends)):
                continue  # the home itself has removed one end
            if of_fact is not None and self._is_foreign(of_fact):
                removals[fact] = of_fact
                continue
            is_link_of_home = not all(map(self._is_foreign, slots.get(fact, ())))
            if is_link_of_home and not all(self._is_own(end) for end in ends_of(fact) if end in last):
                continue  # another home has removed its own DID, and the link is a leftover
            for of_end in of_ends:
                # An audit retracts the home's link once its row has gone. That is no detachment.
                if of_fact is None or self._reader.saw(of_fact, of_end):
                    removals[fact] = of_end
        return removals

    def missing(self, note: RemovalNote) -> Removals:
        """Returns the facts that the record of `note` still lacks. It reads all its links."""

        def is_noted(slot: Slot) -> bool:
            since = note.since.get(self._reader.name(slot.dot.author))
            return since is not None and slot.stamp >= since

        return self._below(note.record, is_noted)

    def since_publication(self, record: Did) -> Removals:
        """Returns the facts that `record` has lost since it first became open data."""
        history = self._catalogue.history(open_data_key(record))
        first = next(statement.slot for statement, ruling in history if ruling and ruling.effective)
        return self._below(record, lambda slot: not self._reader.saw(first, slot))

    def _below(self, record: Did, counts: Callable[[Slot], bool]) -> Removals:
        """Walks down from `record`, also through removed links, but not into withdrawn DIDs."""
        connection, removals = self._tx.connection, Removals()

        def shown_or_removed(facts: Collection[Fact]) -> set[Fact]:
            shown = self._catalogue.entries(facts)
            removed = {fact: slot for fact, slot in self.of(set(facts) - shown.keys()).items() if counts(slot)}
            removals.update(removed)
            return {*shown, *removed}

        seen, level = set[Did](), {record}
        while level := level - seen - withdrawn.among(connection, level):
            seen |= level
            parents, level = level, set()
            for dids in chunks(sorted(parents)):
                shown_or_removed(dids)
                level.update(link.child for link in self._tx.rows.links_in(dids))  # no log has those of a draft
                for links in chunked(self._catalogue.links_to(dids), PART_FACTS):
                    level.update(end for link in shown_or_removed(links) for end in _dids_in(link))
        return {fact: slot for fact, slot in removals.items() if seen.issuperset(_dids_in(fact))}

    def records_among(self, dids: Collection[Did]) -> set[Did]:
        """Returns the own DIDs that have an open-data row, even that of a draft."""
        return opendata.among(self._tx.session, list(filter(self._is_own, dids)))

    def stated_records_among(self, dids: Collection[Did]) -> set[Did]:
        """Returns the own DIDs that have a state in the logs. Their rows may lack it (R7.21)."""
        slots = self._catalogue.slots([open_data_key(did) for did in dids if self._is_own(did)])
        return {did_of(fact_of(key)) for key in slots if self._reader.standing(key, slots[key])}

    def _last_retraction(self, fact: Fact, slots: list[Slot]) -> Optional[Slot]:
        """Returns the retraction that has ended a fact; of concurrent ones, that of the home."""
        if self._reader.standing(fact, slots):
            return None
        return min(maximal(slots, self._reader.past), key=self._is_foreign, default=None)

    def _is_foreign(self, slot: Slot) -> bool:
        return self._reader.organisation(slot.dot.author) != self._tx.me.organisation

    def _is_own(self, fact: Fact) -> bool:
        return self._tx.charter.is_home(self._tx.me, did_of(fact).scope)


def erased_records(tx: RucioTransaction, gone: Collection[Did]) -> dict[Did, str]:
    """Returns the records among `gone` that grantees have erased, each with that instance."""
    if not gone or not has_grantees(tx):
        return {}
    retractions = Retractions(tx)
    removals = retractions.of(retractions.records_among(gone))
    return {did_of(did): tx.charter.name_of(slot.dot.author) for did, slot in removals.items()}


def follow_changes(tx: RucioTransaction) -> bool:
    """Brings the notes up to date with `Catalogue.changes`, and tells whether grantees have removed
    anything by these. Call it while the rows of the removed links are still there."""
    changes = tx.catalogue.changes
    if not any(map(changes.count, _KINDS)) or not has_grantees(tx):
        return False
    retractions, before = Retractions(tx), removal_notes(tx.connection)
    notes, to_review, has_removals = dict(before), set[Did](), False
    for part in (part for kind in _KINDS for part in changes.parts(kind)):
        gone = {fact for fact, entry in part.items() if entry is None}
        # A whole record is read only when its example returns, or when it leaves itself.
        to_review.update(did for did, note in before.items() if part.get(note.example) is not None or did in gone)
        if removals := retractions.of(gone):
            has_removals = True
            for record, its_removals in _by_record(tx, retractions, removals).items():
                notes[record] = note_of(tx, record, its_removals, notes.get(record))
    for record in to_review:
        if missing := retractions.missing(notes.pop(record)):
            notes[record] = note_of(tx, record, missing)
    if notes != before:
        store_notes(tx.connection, notes.values())
    return has_removals


def _by_record(tx: RucioTransaction, retractions: Retractions, removals: Removals) -> dict[Did, Removals]:
    """Returns the records at or above some removals, each with those below it."""
    by_did: dict[Did, Removals] = {}
    for fact, slot in removals.items():
        by_did.setdefault(did_of(fact), {})[fact] = slot
    with using_indexes(tx.connection):
        children = children_by_parent(tx.rows.links_above(by_did))
        dids = {*by_did, *children}
        records = retractions.records_among(dids) | retractions.stated_records_among(dids)
    return {
        record: {fact: slot for did in reached_from([record], children) for fact, slot in by_did.get(did, {}).items()}
        for record in records - withdrawn.among(tx.connection, records)
    }


def has_grantees(tx: RucioTransaction) -> bool:
    """Tells whether this organisation has ever let another one write more than replicas."""
    home = tx.charter.organisation(tx.me.organisation)
    if home is None or query_cache.is_known_empty(tx.connection, schema.decider):
        return False
    return any(not WRITING_VERBS.isdisjoint(recorded.grant.verbs) for recorded in tx.branches.grants_of(home))


# ---- the stored notes


def removal_notes(connection: Connection) -> dict[Did, RemovalNote]:
    """Returns the notes by their records, the oldest first."""
    notes = {}
    for names, example, since in json.loads(named_values.read(connection, _STORED) or b"[]"):
        stamps = {author: Stamp(*stamp) for author, stamp in since.items()}
        notes[Did(*names)] = RemovalNote(Did(*names), fact_of(typed_key(codec.load(bytes.fromhex(example)))), stamps)
    return notes


def forget_removal(connection: Connection, record: Did) -> None:
    """Deletes the note about `record`."""
    store_notes(connection, [note for note in removal_notes(connection).values() if note.record != record])


def note_of(
    tx: RucioTransaction, record: Did, removals: Removals, earlier: Optional[RemovalNote] = None
) -> RemovalNote:
    """Returns the note about `removals`, together with those of an `earlier` one."""
    since, examples = (dict(earlier.since), {earlier.example, *removals}) if earlier else ({}, set(removals))
    for slot in removals.values():
        author = tx.charter.name_of(slot.dot.author)
        since[author] = min(slot.stamp, since.get(author, slot.stamp))
    # The last name, since files that return one by one mostly do so in their order.
    return RemovalNote(record, record if record in examples else max(examples), since)


def store_notes(connection: Connection, notes: Iterable[RemovalNote]) -> None:
    """Stores `notes` in place of all others."""
    stored = [(note.record.names, key_bytes(note.example).hex(), note.since) for note in notes]
    named_values.write(connection, _STORED, json.dumps(stored).encode())


def _dids_in(fact: Fact) -> list[Did]:
    return [did for did in (fact, *ends_of(fact)) if isinstance(did, Did)]
