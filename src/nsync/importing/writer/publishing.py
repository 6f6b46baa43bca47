"""Gathers what items would publish, and refuses those about which there is a doubt (R9.9).

the item                                             is refused for
is or stays SUSPENDED                                nothing
becomes PUBLIC                                       each doubt
is PUBLIC already, or lies in PUBLIC data            the doubts that it adds
has no state, and is meant for a PUBLIC container    each doubt
is a draft                                           nothing

What a curator has published at the source is not *checked*. Its only doubt is a withdrawal here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Optional

from more_itertools import chunked

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry
from nsync.core.namespace import blanks
from nsync.core.namespace.fields import CONTAINER, FILE, OPENDATA, OPENDATA_META, PUBLIC, SUSPENDED, Identity
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.errors import some_of
from nsync.importing.writer.desired_state import AT, Values
from nsync.importing.writer.items import ImportedDid
from nsync.importing.writer.parts import AT_ROW, DIDS_MAX, ImportCase, PartStore, remembered
from nsync.importing.writer.refusals import is_same
from nsync.importing.writer.reports import ItemReport
from nsync.records.doubts import File, Kind, Lifetime, Publication, causes, doubt_about, doubts
from nsync.records.true_names import TrueNames
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import lifetimes
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store import restores, withdrawn, withdrawn_bytes
from nsync.store.inheritance import reached_from
from nsync.store.records.rows import document_of, metadata_of
from nsync.store.redaction import barred
from nsync.store.sql.queries import chunks

DOUBT = "doubt"
"""The code of the refusal."""
_CORRECT_THE_SOURCE = "correct the source. If the value is harmless, set it in Rucio, and see 'nsync did withheld'"
_TAKE_OUT = "take them out at the source, or if they are harmless, run 'nsync did withdraw --undo' for the old DIDs"

_ADDED_HERE = """(
    SELECT c.scope, c.name, c.child_scope, c.child_name
    FROM contents c JOIN nsync_imported i ON i.scope = c.scope AND i.name = c.name
    WHERE NOT EXISTS (
        SELECT 1 FROM nsync_imported_part p WHERE p.item = i.id AND p.scope = c.child_scope AND p.name = c.child_name
    )) c"""
"""The content of items that users here have attached."""


@dataclass
class _Review:
    """Collects what one item would publish. Of its files, it keeps only the doubtful ones."""

    item: ImportedDid
    report: ItemReport
    row: Optional[DidEntry]
    is_correction: bool
    document: Any
    names: TrueNames
    names_before: TrueNames
    files: list[File] = field(default_factory=list)
    files_before: list[File] = field(default_factory=list)
    lifetimes: list[Lifetime] = field(default_factory=list)
    redacted: list[str] = field(default_factory=list)
    """The fields to which the item would give a value that an order bars (R5.10)."""
    returning: list[str] = field(default_factory=list)
    """The files that have the bytes of a withdrawn one, each with that."""
    adds_dids: bool = False


class WithdrawnFiles:
    """Knows the files whose bytes must not return. It outlives a transaction, since finding them
    reads all withdrawals."""

    def __init__(self) -> None:
        self._newest: Optional[list[Did]] = None
        self._by_size: dict[tuple[str, Optional[int]], list[tuple[Did, Identity]]] = {}

    def renew(self, tx: RucioTransaction) -> bool:
        """Reads them again if the operator has withdrawn more. Tells whether there are any."""
        if (newest := withdrawn.newest(tx.connection, 1)) != self._newest:
            own = [did for did in withdrawn_bytes.named(tx.catalogue) if tx.charter.is_home(tx.me, did.scope)]
            dids = withdrawn_bytes.without_corrected(tx.catalogue, own)
            files = set(withdrawn_bytes.claimed(tx.catalogue, dids))
            for some in chunks(dids):  # no log has those that never left
                files.update((did, row.identity) for did, row in tx.rows.read_dids(some).items())
            self._newest, self._by_size = newest, {}
            for did, identity in files:
                if withdrawn_bytes.is_telling(identity):
                    self._by_size.setdefault((did.scope, identity.size), []).append((did, identity))
        return bool(self._by_size)

    def original_of(self, file: Did, identity: Identity) -> Optional[Did]:
        """Returns a withdrawn file of the same scope with these bytes. One that is withdrawn itself
        has none, since the node keeps it at home."""
        same = {did for did, other in self._by_size.get((file.scope, identity.size), ()) if is_same(identity, other)}
        return None if file in same else min(same, default=None)


class PublishingChecks:
    """Checks one batch: `add` gets all its cases, and then `refuse` decides."""

    def __init__(
        self,
        tx: RucioTransaction,
        parts: PartStore,
        items: Sequence[ImportedDid],
        reports: Sequence[ItemReport],
        withdrawn_files: WithdrawnFiles,
    ) -> None:
        self._tx, self._parts, self._withdrawn = tx, parts, withdrawn_files
        self._is_restored = restores.must_wait(tx.connection, tx.me)  # then any file may be withdrawn (R7.30)
        has_withdrawn = self._is_restored or withdrawn_files.renew(tx)
        checked = {
            index: item
            for index, item in enumerate(items)
            if (item.is_checked or has_withdrawn) and not reports[index].is_refused
        }
        own_cases = parts.read([ImportCase(item.did) for item in checked.values()]) if checked else []
        stateless = [case.did for case in own_cases if case.row is not None and case.row.opendata is None]
        in_public = public_among(tx, stateless)
        self._reviews = {
            index: review
            for (index, item), case in zip(checked.items(), own_cases)
            if (review := _review(item, reports[index], case, case.did in in_public)) is not None
        }

    def add(self, cases: Sequence[ImportCase]) -> None:
        """Looks at some DIDs of the items."""
        by_item: dict[int, list[tuple[ImportCase, Values]]] = defaultdict(list)
        for case in cases if self._reviews else ():
            for index, state in case.desired:
                by_item[index].append((case, state.values))
        for index in by_item.keys() & self._reviews.keys():
            self._look_at(self._reviews[index], by_item[index])
        written = [
            (self._reviews[index], statement)
            for index in by_item.keys() & self._reviews.keys()
            if self._reviews[index].item.is_checked
            for case, desired in by_item[index]
            for statement in _new_json_values(case, desired)
        ]
        found = set(barred.among(self._tx.catalogue, (statement for _, statement in written))) if written else ()
        for review, statement in written:
            if statement in found:
                review.redacted.append(str(statement.key))

    def refuse(self) -> None:
        """Refuses each doubtful item, with all its causes."""
        for review, cases in self._added_here():
            self._look_at(review, [(case, {}) for case in cases])
        for review in self._reviews.values():
            item, row, before = review.item, review.row, None
            if review.is_correction and row is not None:
                before = Publication(document_of(row), review.files_before, metadata=metadata_of(row))
            ending = [*review.lifetimes, *item.lifetimes]
            publication = Publication(
                review.document, review.files, lifetimes=ending, metadata=item.metadata, quotes_values=False
            )
            found = doubts(publication, today(), before) if item.is_checked else []
            if self._is_restored and review.adds_dids:
                review.report.refuse(DOUBT, restores.WHY_WAIT)
            elif found or review.redacted or review.returning:
                sentences = causes(found)
                if review.returning:
                    sentences.append(f"it has the bytes of withdrawn files: {some_of(review.returning)}; {_TAKE_OUT}")
                if review.redacted:
                    sentences.append(f"{some_of(review.redacted)}: {barred.REASON}; {_CORRECT_THE_SOURCE}")
                if any(doubt.kind in (Kind.SECRET, Kind.HIDDEN) for doubt in found):
                    sentences.append("take such files out of it")
                if review.is_correction:
                    sentences.append("it stays public as it was, unless you suspend it")
                review.report.refuse(DOUBT, "; ".join(sentences))

    def _look_at(self, review: _Review, cases: Sequence[tuple[ImportCase, Values]]) -> None:
        """Notes the doubtful names and the lifetimes of DIDs, each with its desired values."""
        existing, unprotected = [], []
        for case, desired in cases:
            was_published = review.is_correction and review.report.id in case.parts
            review.adds_dids = review.adds_dids or not was_published
            identity = case.desired_identity if case.row is None else case.row.identity
            is_file = identity is not None and identity.type == FILE
            if identity and not was_published and (original := self._withdrawn.original_of(case.did, identity)):
                review.returning.append(f"{case.did} (as {original})")
            if not review.item.is_checked:
                continue
            if is_file and doubt_about(file := _file(review.names, case.did, desired)):
                review.files.append(file)
                if was_published:
                    review.files_before.append(_file(review.names_before, case.did, case.values))
            if case.row is not None and not was_published:
                existing.append(case.did)
                if is_file and not _has_imported_replica(case, desired):
                    unprotected.append(case.did)
        if existing:
            review.lifetimes += lifetimes.of_dids(self._tx.session, existing)
        if unprotected:
            review.lifetimes += lifetimes.of_last_rules(self._tx.session, unprotected)

    def _added_here(self) -> Iterator[tuple[_Review, list[ImportCase]]]:
        """Yields in parts what users have put into the items that are about to be published."""
        reviews = self._reviews.values()
        drafts = {names_of(review.item.did): review for review in reviews if review.row and not review.is_correction}
        added: dict[Any, set[Did]] = defaultdict(set)
        columns = "c.scope, c.name, c.child_scope, c.child_name"
        for row in list(look_up(self._tx.session, columns, _ADDED_HERE, AT_ROW, list(drafts))):
            child, draft = Did(external(row.child_scope), row.child_name), (row.scope, row.name)
            added[draft] |= self._tx.rows.with_content(child) if drafts[draft].item.did_type == CONTAINER else {child}
        for draft, dids in added.items():
            for some in chunked(sorted(dids), DIDS_MAX):
                yield drafts[draft], self._parts.read(list(map(ImportCase, some)))


def public_among(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are PUBLIC or inherit that state. Only the rows count, since the
    node may not have published them yet."""
    if not dids:
        return set()
    content = tx.rows.ancestors_of(dids)
    states = {did: row.opendata for did, row in tx.rows.read_states({*dids, *content}).items() if row.opendata}
    inheriting = {parent: children - states.keys() for parent, children in content.items()}
    return reached_from([did for did, state in states.items() if state == PUBLIC], inheriting).intersection(dids)


def today() -> str:
    """Returns the date by which embargoes are judged."""
    return datetime.now(timezone.utc).date().isoformat()


def _review(item: ImportedDid, report: ItemReport, own: ImportCase, is_in_public: bool) -> Optional[_Review]:
    """Begins the review of an item, by the table above; None if it publishes nothing."""
    state, asked = own.row and own.row.opendata, item.opendata and item.opendata.state
    can_lift = asked == PUBLIC and any(part.values.get(OPENDATA) == SUSPENDED for part in own.parts.values())
    if asked == SUSPENDED or (state == SUSPENDED and not can_lift):
        return None
    is_correction = state == PUBLIC or (is_in_public and asked != PUBLIC)
    if not (asked == PUBLIC or is_correction or item.opendata is None):
        return None
    stored: Mapping[str, Any] = document_of(own.row) if own.row else {}
    written = own.parts[report.id].values if report.id in own.parts else {}
    is_edited = bool(stored) and remembered(OPENDATA_META, own.values.get(OPENDATA_META)) != written.get(OPENDATA_META)
    document = stored if is_edited else item.opendata and item.opendata.document  # a curator's document stays
    published = document if PUBLIC in (state, asked) else None
    return _Review(item, report, own.row, is_correction, published, TrueNames(document), TrueNames(stored))


def _new_json_values(case: ImportCase, desired: Values) -> Iterator[Assert]:
    """Yields the documents and JSON values that an item would write. A user's value stays."""
    for key, value in desired.items():
        if blanks.is_json(key) and value not in (None, blanks.BLANK, case.values.get(key)):
            in_row = remembered(key, case.values.get(key))
            if in_row is None or any(part.values.get(key) == in_row for part in case.parts.values()):
                yield Assert(Attribute(case.did, key), value)


def _file(names: TrueNames, did: Did, values: Values) -> File:
    """Describes a file by its true name, or by a doubtful path on storage: readers see that too."""
    paths = [ReplicaEntry(*value).path for key, value in values.items() if key.startswith(AT)]
    files = [File(names.of(did.name)), *map(File, paths)]
    return next(filter(doubt_about, files), files[0])


def _has_imported_replica(case: ImportCase, desired: Values) -> bool:
    """Tells whether an import has written a replica of the file, or is about to. No reaper deletes
    such a replica, whatever rules end."""
    return any(key.startswith(AT) for key in case.imported_keys() | (desired.keys() - case.values.keys()))
