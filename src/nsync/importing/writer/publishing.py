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
from shlex import quote
from typing import Any, Optional

from more_itertools import chunked

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.entries import DidEntry, ReplicaEntry
from nsync.core.namespace import blanks
from nsync.core.namespace.fields import CONTAINER, FILE, OPENDATA, OPENDATA_META, PUBLIC, SUSPENDED, Identity
from nsync.core.namespace.keys import Attachment, Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.errors import some_of
from nsync.importing.writer.desired_state import AT, Values
from nsync.importing.writer.items import ImportedDid
from nsync.importing.writer.parts import AT_ROW, DIDS_MAX, ImportCase, PartStore, remembered
from nsync.importing.writer.reports import ItemReport
from nsync.records.doubts import File, Kind, Lifetime, Publication, causes, doubt_about, doubts
from nsync.records.same_bytes import SameBytes
from nsync.records.true_names import TrueNames
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import lifetimes, withdrawn_bytes
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.withdrawn_bytes import WithdrawnFile, content_of
from nsync.rucio_bridge.operations.own_rows import corrected_among
from nsync.store import restores, withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.inheritance import reached_from
from nsync.store.records.rows import document_of, metadata_of
from nsync.store.redaction import barred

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
    returning: dict[Did, WithdrawnFile] = field(default_factory=dict)
    """The DIDs that it would add although they are withdrawn, or have the bytes of such a file."""
    adds_dids: bool = False


def _originals(tx: RucioTransaction, added: Mapping[Did, Identity]) -> dict[Did, WithdrawnFile]:
    """Returns those of some DIDs that are withdrawn, or have the bytes of a withdrawn file, each
    with that. A file that was withdrawn by name goes before other content."""
    home = tx.charter.organisation(tx.me.organisation)
    files = withdrawn_bytes.like(tx.session, tx.catalogue, home, set(map(content_of, added.values())))
    listed = withdrawn.among(tx.connection, added)
    covered = withdrawals.covering(tx.catalogue, added.keys() - listed)
    roots = {stated.did for stated in covered.values() if tx.charter.is_home(tx.me, stated.did.scope)}
    roots = withdrawn_bytes.named_among(tx.catalogue, roots)
    corrected = corrected_among(tx, {*listed, *roots, *(file.did for file in files if file.within is None)})
    by_bytes = SameBytes((content_of(file.identity), file) for file in files if file.did not in corrected)

    originals = {}
    for did, identity in added.items():
        found = list(by_bytes.fitting(content_of(identity)))
        # The node keeps a withdrawn collection at home, and no document has its address.
        if did in listed and did not in corrected and identity.type == FILE:
            found.append(WithdrawnFile(did, identity))
        if did in covered and (root := covered[did].did) in roots and root not in corrected:
            found.append(WithdrawnFile(did, identity, root))
        if found:
            originals[did] = min(found, key=lambda file: (file.within is not None, file.did != did, file.did))
    return originals


class PublishingChecks:
    """Checks one batch: `add` gets all its cases, and then `refuse` decides."""

    def __init__(
        self, tx: RucioTransaction, parts: PartStore, items: Sequence[ImportedDid], reports: Sequence[ItemReport]
    ) -> None:
        self._tx, self._parts = tx, parts
        self._is_restored = tx.may_be_restored  # then any file may be withdrawn (R7.30)
        self._has_withdrawn = withdrawn.has_any(tx.connection) or self._is_restored
        checked = {
            index: item
            for index, item in enumerate(items)
            if (item.is_checked or self._has_withdrawn) and not reports[index].is_refused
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
        reviewed = [(self._reviews[index], by_item[index]) for index in by_item.keys() & self._reviews.keys()]
        for review, its_cases in reviewed:
            self._look_at(review, its_cases)
        self._find_returning([(review, case) for review, its_cases in reviewed for case, _ in its_cases])
        written = [
            (review, statement)
            for review, its_cases in reviewed
            if review.item.is_checked
            for case, desired in its_cases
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
            self._find_returning([(review, case) for case in cases])
        for review in self._reviews.values():
            item, row, before = review.item, review.row, None
            if review.is_correction and row is not None:
                before = Publication(document_of(row), review.files_before, metadata=metadata_of(row))
            ending = [*review.lifetimes, *item.lifetimes]
            publication = Publication(
                review.document, review.files, lifetimes=ending, metadata=item.metadata, quotes_values=False
            )
            found = doubts(publication, wall_ms(), before) if item.is_checked else []
            if self._is_restored and review.adds_dids:
                review.report.refuse(DOUBT, restores.WHY_WAIT)
            elif found or review.redacted or review.returning:
                sentences = causes(found)
                if review.returning:
                    sentences += _about_returning(review)
                if review.redacted:
                    sentences.append(f"{some_of(review.redacted)}: {barred.REASON}; {_CORRECT_THE_SOURCE}")
                if any(doubt.kind in (Kind.SECRET, Kind.HIDDEN) for doubt in found):
                    sentences.append("take such files out of the record")
                if review.is_correction:
                    sentences.append("it stays public as it was, unless you suspend it")
                review.report.refuse(DOUBT, "; ".join(sentences))

    def _find_returning(self, cases: Sequence[tuple[_Review, ImportCase]]) -> None:
        """Notes the withdrawn data among what the items would add to public data. The links decide
        what is there already, since the operator detaches a withdrawn file."""
        if not self._has_withdrawn:
            return
        links = [Attachment(review.item.did, case.did) for review, case in cases if case.row and review.row]
        attached = self._tx.rows.read(links) if links else {}
        added, identities = [], {}
        for review, case in cases:
            is_own = case.did == review.item.did
            is_there = is_own or Attachment(review.item.did, case.did) in attached
            identity = case.desired_identity if case.row is None else case.row.identity
            if identity and not (is_there and review.is_correction) and (identity.type == FILE or not is_own):
                added.append((review, case.did, is_there))
                identities[case.did], review.adds_dids = identity, True
        originals = _originals(self._tx, identities) if identities else {}
        for review, did, is_there in added:
            # A dataset without a state does not publish the files that it has. Its container does.
            if did in originals and not (is_there and review.item.opendata is None and originals[did].did == did):
                review.returning[did] = originals[did]

    def _look_at(self, review: _Review, cases: Sequence[tuple[ImportCase, Values]]) -> None:
        """Notes the doubtful names and the lifetimes of DIDs, each with its desired values."""
        existing, unprotected = [], []
        for case, desired in cases:
            was_published = review.is_correction and review.report.id in case.parts
            review.adds_dids = review.adds_dids or not was_published
            if not review.item.is_checked:
                continue
            identity = case.desired_identity if case.row is None else case.row.identity
            is_file = identity is not None and identity.type == FILE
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


def _about_returning(review: _Review) -> Iterator[str]:
    """Names the withdrawn data of an item, and says how harmless ones can be published."""
    named, content, roots = [], [], set()
    for did, original in sorted(review.returning.items()):
        text = str(did) if original.did == did else f"{did} (as {original.did})"
        if original.within is None:
            named.append(text)
        else:
            content.append(text)
            roots.add(str(original.within))
    if named:
        yield f"it has withdrawn files or their bytes: {some_of(named)}; {_TAKE_OUT}"
    if content:
        has = f"it has content of the withdrawn {some_of(sorted(roots))}: {some_of(content)}"
        if named:  # each way forward would publish these too
            yield has
        elif review.item.is_checked and review.item.opendata and not review.is_correction:
            yield (
                f"{has}; take the secret files out at the source. If all others are harmless, import it without"
                f" --publish, and run: rucio opendata did update --state public {quote(str(review.item.did))}"
            )
        else:
            yield (
                f"{has}; take that content out at the source. To keep harmless files, withdraw the secret ones by "
                "name, suspend the old record, and run 'nsync did withdraw --undo' for it"
            )


def public_among(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are PUBLIC or inherit that state. Only the rows count, since the
    node may not have published them yet."""
    if not dids:
        return set()
    content = tx.rows.ancestors_of(dids)
    states = {did: row.opendata for did, row in tx.rows.read_states({*dids, *content}).items() if row.opendata}
    inheriting = {parent: children - states.keys() for parent, children in content.items()}
    return reached_from([did for did, state in states.items() if state == PUBLIC], inheriting).intersection(dids)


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
