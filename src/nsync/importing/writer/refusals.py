"""Finds the items that cannot be written whole, before any row is written.

A name keeps its content for ever once it was shared, also after its removal (R3.6). So a corrected
size or checksum is written only while peers have never seen the file, and nobody else uses it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Optional

from nsync.core.catalogue.identity import first_claim
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.importing.writer.desired_state import AT, MADE, DesiredState, can_be_stored
from nsync.importing.writer.items import ImportedDid
from nsync.importing.writer.parts import AT_ROW, ImportCase
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store.sql.queries import using_indexes

_CHILD = ("c.child_scope", "c.child_name")
_SHOWN = (fields.PUBLIC, fields.SUSPENDED)


class Refusals:
    """Checks the items of one batch."""

    def __init__(self, tx: RucioTransaction, items: Sequence[ImportedDid], reports: Sequence[ItemReport]) -> None:
        self._tx, self._reports = tx, reports
        self._items = {item.did: item for item in items}
        self._collections = {item.did for item in items if item.did_type != fields.FILE}
        self.corrected: dict[Did, Identity] = {}
        """The files whose rows get another size or checksum."""

    def check(self, cases: Sequence[ImportCase]) -> None:
        """Refuses the items whose desired states for these DIDs cannot be written."""
        differing = [case for case in cases if _differs_from_row(case)]
        shared = shared_identities(self._tx, [case.did for case in differing])
        # Corrections are noted first, since a corrected file may differ from its row.
        self._note_corrections([case for case in differing if case.did not in shared and self._is_correction(case)])
        for case in cases:
            self._check_case(case, shared.get(case.did))

    def _check_case(self, case: ImportCase, shared: Optional[Identity]) -> None:
        """Checks each item that lists a DID: against the rows, and against the items before it."""
        accepted: Optional[DesiredState] = None
        accepted_index = 0
        for index, state in case.desired:
            report = self._reports[index]
            try:
                self._check_against_rows(case, report, state, shared)
                if accepted is not None and accepted != state:
                    self._check_disagreement(case, accepted_index, accepted, index, state)
            except ItemRefused as refusal:
                report.refuse(*refusal.args)
            if not report.is_refused:
                # The first accepted identity stays, since a new row gets that one.
                accepted = state if accepted is None else state._replace(identity=accepted.identity)
                accepted_index = index

    def _check_against_rows(
        self, case: ImportCase, report: ItemReport, state: DesiredState, shared: Optional[Identity]
    ) -> None:
        """Raises ItemRefused if a desired state contradicts Rucio's rows, or the identity with
        which the DID was `shared`."""
        did, identity = case.did, state.identity
        if identity is None:  # the child of a container, which `check_container` has checked
            return
        if did == report.did and case.row is not None:
            _check_own(case, report, state)
        if case.row is None and identity.type == fields.FILE and did in self._collections:
            advice = self._items[report.did].how_to_separate
            raise ItemRefused("content", f"{did} is both a file and a collection; {advice}")
        if case.is_lost:
            raise ItemRefused("lost", f"{did} is LOST in this Rucio; restore it there, or take it out at the source")
        if shared is not None and not shared.agrees(identity):
            why = f"{did} is a {identity} at the source, and was shared as a {shared}"
            advice = self._items[report.did].how_to_rename
            raise ItemRefused("content", f"{why}; the content of a shared name can never change, so {advice}")
        if case.row is not None and did not in self.corrected:
            _check_content(case, report, case.row.identity, identity, self._items[report.did].how_to_separate)

    def _check_disagreement(
        self, case: ImportCase, earlier_index: int, earlier: DesiredState, index: int, state: DesiredState
    ) -> None:
        """Raises ItemRefused if two different desired states of a DID come from one item, or give
        a new file different content. Merging settles all other differences."""
        if earlier_index == index:
            raise ItemRefused("twice", f"it lists {case.did} twice, with different values; keep one at the source")
        if case.row is None and state.identity and earlier.identity and not is_same(earlier.identity, state.identity):
            other_item = self._reports[earlier_index].did
            why = f"{case.did} is a {state.identity} in it, and a {earlier.identity} in {other_item}"
            raise ItemRefused("content", f"{why}; {self._items[self._reports[index].did].how_to_separate}")

    def _is_correction(self, case: ImportCase) -> bool:
        """Tells whether an import has made this file, and all items that list it now give it the
        same new content."""
        if case.row is None or case.row.identity.type != fields.FILE:
            return False
        identity = case.desired_identity
        if identity is None or identity.type != fields.FILE:
            return False
        if any(state.identity != identity for _, state in case.desired):
            return False
        in_batch = {self._reports[index].id for index, _ in case.desired}
        makers = {item for item, part in case.parts.items() if part.is_listed and MADE in part.values}
        return bool(makers) and makers <= in_batch

    def _note_corrections(self, cases: Sequence[ImportCase]) -> None:
        """Notes the corrections of those files that have only imported replicas and attachments."""
        names = [names_of(case.did) for case in cases]
        rows = look_up(self._tx.session, ", ".join(_CHILD), "contents c", _CHILD, names)
        parent_counts = Counter(Did(external(scope), name) for scope, name in rows)
        for case in cases:
            imported_attachments = [part for part in case.parts.values() if part.is_attached]
            if parent_counts[case.did] > len(imported_attachments):
                continue
            replica_keys = {key for key in case.values if key.startswith(AT)}
            if case.desired_identity is not None and replica_keys <= case.imported_keys():
                self.corrected[case.did] = case.desired_identity

    def check_container(self, item: ImportedDid, report: ItemReport) -> None:
        """Refuses a container whose children are missing or do not fit (R6.1, R6.3)."""
        child_rows = self._tx.rows.read_dids([child for child in item.children if can_be_stored(child)])
        if missing := [child for child in item.children if child not in child_rows]:
            report.refuse("child", f"it contains {fields.show(str(missing[0]))}, which is not here; import that first")
        if any(row.identity.type == fields.FILE for row in child_rows.values()):
            report.refuse("child", "a container holds no files; import them in a dataset")
        if cycle := {item.did, *self._tx.rows.ancestors_of([item.did])}.intersection(item.children):
            report.refuse("child", f"it would contain itself through {min(cycle)}; detach that first")


def shared_identities(tx: RucioTransaction, dids: Sequence[Did]) -> dict[Did, Identity]:
    """Returns the identity that was first stated for each of `dids`. A DID that no instance has
    ever stated is left out."""
    with using_indexes(tx.connection):
        rows = list(look_up(tx.session, "c.scope, c.name", "nsync_did c", AT_ROW, list(map(names_of, dids))))
    if not rows:
        return {}
    about = tx.catalogue.about([Did(*row) for row in rows])
    reader = SlotReader(tx.catalogue.rulings)
    return {
        did: first_claim(reader, did, statements.claims).value for did, statements in about.items() if statements.claims
    }


def _check_own(case: ImportCase, report: ItemReport, state: DesiredState) -> None:
    """Raises ItemRefused if the existing row of an item's own DID is not the item's to change."""
    part = case.parts.get(report.id)
    if case.row is not None and case.row.identity.type == fields.FILE:
        is_ours = case.is_made_by_import()  # perhaps as a file of a dataset
    else:
        is_ours = part is not None and MADE in part.values
    if not is_ours:
        raise ItemRefused("taken", f"{case.did} exists here, and is not from this source; choose another name")
    is_shown = case.values.get(fields.OPENDATA) in _SHOWN or state.values.get(fields.OPENDATA) in _SHOWN
    was_reopened = part is not None and part.values.get(fields.CLOSED) and not case.values.get(fields.CLOSED)
    if is_shown and was_reopened:
        why = f"somebody has reopened {case.did} here"
        raise ItemRefused("reopened", f"{why}; close it ('rucio did update --close'), and import it again")


def _check_content(case: ImportCase, report: ItemReport, in_row: Identity, at_source: Identity, advice: str) -> None:
    """Raises ItemRefused unless a row that is not corrected can stand for the source's content."""
    if is_same(in_row, at_source):
        return
    # Without a common checksum, the row counts only if this item has listed it before.
    if not (in_row.agrees(at_source) and report.id in case.parts):
        why = f"{case.did} is a {at_source} at the source, and a {in_row} here"
        raise ItemRefused("content", f"{why}, which others use or have made, so the import cannot change it; {advice}")
    if any(new and not old for old, new in zip(_checksums(in_row), _checksums(at_source))):
        report.note("checksum", f"{case.did} does not get its new checksum, since it is shared or others use it")


def _differs_from_row(case: ImportCase) -> bool:
    """Tells whether an item gives the DID an identity that its row does not have."""
    in_row = None if case.row is None else case.row.identity
    return any(state.identity is not None and state.identity != in_row for _, state in case.desired)


def is_same(one: Identity, other: Identity) -> bool:
    """Tells whether two files have the same content: they are equal, or agree in a checksum that
    both have."""
    return one == other or (one.agrees(other) and any(a and b for a, b in zip(_checksums(one), _checksums(other))))


def _checksums(identity: Identity) -> tuple[Optional[bytes], Optional[bytes]]:
    return identity.adler32, identity.md5
