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
from nsync.importing.writer.desired_state import AT, MADE, Wish, can_be_stored
from nsync.importing.writer.items import ImportedDid
from nsync.importing.writer.parts import AT_ROW, ImportCase
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store.sql.queries import using_indexes

RENAME = "give it a new name"
"""Ends the refusal of a shared file with other content."""

_CHILD = ("c.child_scope", "c.child_name")
_SHOWN = (fields.PUBLIC, fields.SUSPENDED)


class Refusals:
    """Checks the items of one batch."""

    def __init__(self, tx: RucioTransaction, items: Sequence[ImportedDid], reports: Sequence[ItemReport]) -> None:
        self._tx, self._reports = tx, reports
        self._collections = {item.did for item in items if item.did_type != fields.FILE}
        self.corrected: dict[Did, Identity] = {}
        """The files whose rows get another size or checksum."""

    def check(self, cases: Sequence[ImportCase]) -> None:
        """Refuses the items whose wishes for these DIDs cannot be followed."""
        unsure = [case for case in cases if any(_differs(case, wish) for _, wish in case.wishes)]
        shared = shared_identities(self._tx, [case.did for case in unsure])
        self._correct([case for case in unsure if case.did not in shared and self._is_corrected(case)])
        for case in cases:
            first: Optional[tuple[int, Wish]] = None
            for place, wish in case.wishes:
                try:
                    self._check(case, self._reports[place], wish, shared.get(case.did))
                    if first is not None and first[1] != wish:
                        self._compare(case, first, place, wish)
                    if not self._reports[place].is_refused:
                        first = (place, wish if first is None else wish._replace(identity=first[1].identity))
                except ItemRefused as refusal:
                    self._reports[place].refuse(*refusal.args)

    def _check(self, case: ImportCase, report: ItemReport, wish: Wish, shared: Optional[Identity]) -> None:
        did, wanted = case.did, wish.identity
        if wanted is None:
            return
        if did == report.did and case.row is not None:
            _check_own(case, report, wish)
        if case.row is None and wanted.type == fields.FILE and did in self._collections:
            raise ItemRefused("content", f"{did} is both a file and a collection; give one of them another name")
        if case.is_lost:
            raise ItemRefused("lost", f"{did} is LOST in this Rucio; restore it there, or take it out at the source")
        if shared is not None and not shared.agrees(wanted):
            why = f"{did} is a {wanted} at the source, and was shared as a {shared}"
            raise ItemRefused("content", f"{why}; the content of a shared name can never change, so {RENAME}")
        if case.row is None or did in self.corrected or is_same(case.row.identity, wanted):
            return
        if not (case.row.identity.agrees(wanted) and report.id in case.parts):
            why = f"{did} is a {wanted} at the source, and a {case.row.identity} here"
            raise ItemRefused("content", f"{why}, which others use or have made; give it another name")
        if any(new and not old for old, new in zip(_checksums(case.row.identity), _checksums(wanted))):
            report.note("checksum", f"{did} does not get its new checksum, since it is shared or others use it")

    def _compare(self, case: ImportCase, first: tuple[int, Wish], place: int, wish: Wish) -> None:
        if first[0] == place:
            raise ItemRefused("twice", f"it lists {case.did} twice, in different ways; keep one at the source")
        if case.row is None and wish.identity and first[1].identity and not is_same(first[1].identity, wish.identity):
            why = f"{case.did} is a {wish.identity} in it, and a {first[1].identity} in {self._reports[first[0]].did}"
            raise ItemRefused("content", f"{why}; give it another name")

    def _is_corrected(self, case: ImportCase) -> bool:
        """Tells whether an import has made this file, and all items that list it now give it the
        same new content."""
        wanted = {wish.identity for _, wish in case.wishes}
        items = {self._reports[place].id for place, _ in case.wishes}
        listing = {item for item, part in case.parts.items() if part.is_listed and MADE in part.values}
        is_file = case.row is not None and {
            case.row.identity.type,
            *(identity and identity.type for identity in wanted),
        } == {fields.FILE}
        return is_file and len(wanted) == 1 and bool(listing) and listing <= items

    def _correct(self, cases: Sequence[ImportCase]) -> None:
        """Notes the corrections of those files that have only imported replicas and attachments."""
        names = [names_of(case.did) for case in cases]
        rows = look_up(self._tx.session, ", ".join(_CHILD), "contents c", _CHILD, names)
        parents = Counter(Did(external(scope), name) for scope, name in rows)
        for case in cases:
            ours = {key for part in case.parts.values() for key in part.values}
            is_alone = parents[case.did] <= sum(part.is_attached for part in case.parts.values())
            wanted = case.wishes[0][1].identity
            if wanted is not None and is_alone and ours.issuperset(key for key in case.values if key.startswith(AT)):
                self.corrected[case.did] = wanted

    def check_container(self, item: ImportedDid, report: ItemReport) -> None:
        """Refuses a container whose children are missing or do not fit (R6.1, R6.3)."""
        found = self._tx.rows.read_dids([child for child in item.children if can_be_stored(child)])
        if missing := [child for child in item.children if child not in found]:
            report.refuse("child", f"it holds {fields.show(str(missing[0]))}, which is not here; import that first")
        added = look_up(
            self._tx.session, "c.child_type", _ADDED_BY_OTHERS, AT_ROW, [names_of(item.did)], item=report.id
        )
        types = {*(row.identity.type for row in found.values()), *(row[0] for row in added)}
        if len(types) > 1 or fields.FILE in types:
            report.refuse("child", "a container holds only datasets or only containers, also with what users attached")
        if cycle := {item.did, *self._tx.rows.ancestors_of([item.did])}.intersection(item.children):
            report.refuse("child", f"it would contain itself through {min(cycle)}; detach that first")


_ADDED_BY_OTHERS = """
    contents c JOIN (SELECT 1) o ON (
        SELECT count(*) FROM nsync_imported_part p
        WHERE p.scope = c.child_scope AND p.name = c.child_name AND p.item + 0 = :item AND p.is_attached
    ) = 0
    """


def shared_identities(tx: RucioTransaction, dids: Sequence[Did]) -> dict[Did, Identity]:
    """Returns what those of `dids` stand for that any instance has ever stated."""
    with using_indexes(tx.connection):
        rows = list(look_up(tx.session, "c.scope, c.name", "nsync_did c", AT_ROW, list(map(names_of, dids))))
    if not rows:
        return {}
    about = tx.catalogue.about([Did(*row) for row in rows])
    reader = SlotReader(tx.catalogue.rulings)
    return {
        did: first_claim(reader, did, statements.claims).value for did, statements in about.items() if statements.claims
    }


def _check_own(case: ImportCase, report: ItemReport, wish: Wish) -> None:
    """Checks an item whose DID has a row."""
    part = case.parts.get(report.id)
    is_file = case.row is not None and case.row.identity.type == fields.FILE
    makers = case.parts.values() if is_file else [part] if part is not None else []
    if not any(MADE in part.values for part in makers):
        raise ItemRefused("taken", f"{case.did} exists here, and this source has not made it; choose another name")
    is_shown = case.values.get(fields.OPENDATA) in _SHOWN or wish.values.get(fields.OPENDATA) in _SHOWN
    if is_shown and part is not None and part.values.get(fields.CLOSED) and not case.values.get(fields.CLOSED):
        why = f"somebody has reopened {case.did} here"
        raise ItemRefused("reopened", f"{why}; close it ('rucio did update --close'), and import it again")


def _differs(case: ImportCase, wish: Wish) -> bool:
    return wish.identity is not None and (case.row is None or case.row.identity != wish.identity)


def is_same(one: Identity, other: Identity) -> bool:
    """Tells whether two files have the same content: they are equal, or agree in a checksum that
    both have."""
    return one == other or (one.agrees(other) and any(a and b for a, b in zip(_checksums(one), _checksums(other))))


def _checksums(identity: Identity) -> tuple[Optional[bytes], Optional[bytes]]:
    return identity.adler32, identity.md5
