"""Removes the rows that no item lists any more, unless something here uses them. It deletes no
bytes.

| what no item lists    | is used by                                   | then                      |
|-----------------------|----------------------------------------------|---------------------------|
| a file                | a rule, a collection, an archive, open data  | it stays with its replicas|
| a file                | replicas or JSON keys that others added      | only its replicas go      |
| a collection          | a rule, attachments or JSON keys of others   | it stays, and is suspended|

What stays is looked at again with each import or removal of its item.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from typing import Optional

from sqlalchemy import text

from nsync.common.failpoints import failpoint
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.importing.writer import states
from nsync.importing.writer.desired_state import AT
from nsync.importing.writer.items import UNCHANGED
from nsync.importing.writer.merging import MergedValues
from nsync.importing.writer.parts import AT_ROW, ImportCase, ImportedPart
from nsync.importing.writer.reports import ChangeKind, ItemReport
from nsync.importing.writer.writing import ImportWriter
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store.sql.queries import using_indexes

_OWN_ROWS = {"replicas", "metadata"}
"""The uses of a DID that `Removal` reports, and that may be the import's own rows."""

_Unlisted = Mapping[Did, Collection[int]]
"""DIDs, each with the items that list it no more."""


class Pruner:
    """Removes rows within one transaction."""

    def __init__(self, writer: ImportWriter) -> None:
        self._writer, self._session, self._reports = writer, writer.tx.session, writer.reports

    def remove_unlisted(self, items: Collection[int]) -> None:
        """Removes what these items list no more."""
        writer = self._writer
        # All attachments go first, since each would count as a use of its file.
        for unlisted in writer.parts.unlisted(items):
            self._detach(unlisted)
        failpoint("import-detached")
        # The keeper attaches the files that rules protect to its containers, so that they stay.
        writer.keeper.finish(f"an import of {writer.source}"[:64], int(time.time() * 1000))
        for unlisted in writer.parts.unlisted(items):
            self._remove(unlisted)

    def _detach(self, unlisted: Mapping[Did, Mapping[int, bool]]) -> None:
        """Detaches DIDs from the items that have dropped them, if an import has attached them."""
        reports: dict[Attachment, ItemReport] = {}
        for did, items in unlisted.items():
            for item, is_attached in items.items():
                if is_attached:
                    report = self._reports[item]
                    reports[Attachment(report.did, did)] = report
        with using_indexes(self._writer.tx.connection):
            rows = self._writer.tx.rows.read(list(reports))
        attached = [link for link in reports if link in rows]
        self._writer.detach(attached)
        for link in attached:
            reports[link].shrunk.add(link.parent)
            if link.child in reports[link].replaced:
                reports[link].count("file", "replaced")
            else:
                reports[link].count(reports[link].child_noun, "removed", ChangeKind.LOSS)

    def _remove(self, unlisted: _Unlisted) -> None:
        """Removes the values that items have dropped, and deletes the DIDs that nothing uses."""
        all_cases = self._writer.parts.read([ImportCase(did) for did in unlisted])
        cases = [case for case in all_cases if _loses_values(case, unlisted)]
        retained = self._local_uses([case for case in cases if _is_orphan(case)])
        changing = [case for case in cases if case.did not in retained]
        results = [self._without_values(case, unlisted) for case in changing]
        self._writer.write_values(changing, results)

        # Only now is it known which replicas could go: a rule or a transfer may need one.
        deletable, with_replica_in_use = [], set()
        for case, result in zip(changing, results):
            if any(result.stated.values()):
                with_replica_in_use.add(case.did)
            if _is_orphan(case) and case.is_made_by_import():
                if remainder := _remainder(case, result):
                    retained[case.did] = remainder
                else:
                    deletable.append(case)
        self._delete(deletable)
        self._update_parts(unlisted, cases, retained, with_replica_in_use)

    def _without_values(self, case: ImportCase, unlisted: _Unlisted) -> MergedValues:
        """Decides which values a DID loses with the items that have dropped it."""
        result = self._writer.merge(case, {item: {} for item in _dropped_by(case, unlisted)})
        changed = dict(result.changed)
        changed.pop(fields.OPENDATA, None)  # open data are suspended instead
        if _is_orphan(case):  # it keeps its metadata while it stays
            changed = {key: value for key, value in changed.items() if key.startswith(AT)}
        return result._replace(changed=changed)

    def _update_parts(
        self, unlisted: _Unlisted, cases: Sequence[ImportCase], retained: Mapping[Did, str], in_use: Collection[Did]
    ) -> None:
        """Forgets the unlisted parts, except those that a later import must look at again.
        `retained` says why each DID stays, and `in_use` has those with a replica that had to
        stay."""
        updates: dict[tuple[Did, int], Optional[ImportedPart]] = {
            (did, item): None for did, items in unlisted.items() for item in items
        }
        for case in cases:
            for item in _dropped_by(case, unlisted):
                part = case.parts[item]
                is_suspended = fields.OPENDATA in part.values and not _is_orphan(case)
                if not (case.did in retained or case.did in in_use or is_suspended):
                    continue
                if part.is_attached:
                    updates[case.did, item] = part._replace(is_attached=False)
                else:
                    del updates[case.did, item]  # the stored part is right as it is
                if case.did in retained and self._reports[item].result != UNCHANGED:
                    self._reports[item].count("file", f"retained for {retained[case.did]}", ChangeKind.RETAINED)
        self._writer.parts.write(updates)

    def _local_uses(self, cases: Sequence[ImportCase]) -> dict[Did, str]:
        """Returns those of the DIDs that stay whole, each with a description of what uses it."""
        uses = {
            did: kinds - _OWN_ROWS
            for did, kinds in self._writer.removal.local_uses([case.did for case in cases]).items()
        }
        for case in cases:
            if fields.OPENDATA in case.values and fields.OPENDATA not in case.imported_keys():
                uses.setdefault(case.did, set()).add("open data")
        return {did: f"local {' and '.join(sorted(kinds))}" for did, kinds in uses.items() if kinds}

    def _delete(self, cases: Sequence[ImportCase]) -> None:
        """Deletes DIDs, after the rows of their JSON metadata, and announces the deleted
        collections."""
        names = [names_of(case.did) for case in cases]
        if with_json := [
            row._asdict() for row in look_up(self._session, "c.scope, c.name", "did_meta c", AT_ROW, names)
        ]:
            self._session.execute(_DELETE_JSON, with_json)
        self._writer.removal.dids([case.did for case in cases])
        self._writer.daemons.erased([case.did for case in cases if fields.CLOSED in case.values])

    # ---- whole items

    def prepare_removal(self, reports: Sequence[ItemReport]) -> None:
        """Suspends the items that are open data. Refuses the collections that something here uses,
        and takes the others out of the containers of their source."""
        writer = self._writer
        collections = [(report, case) for report, case in suspend(writer, reports) if fields.CLOSED in case.values]
        uses_by_did = writer.removal.local_uses([case.did for _, case in collections])
        links: dict[tuple[Did, int], Attachment] = {}
        for report, case in collections:
            # `Removal` also counts the import's own attachments. Those of others are found below.
            uses = uses_by_did.get(case.did, set()) - _OWN_ROWS - {"attachments"}
            if _has_other_keys(case):
                uses.add("added metadata")
            values = dict(zip(("scope", "name"), names_of(case.did)), source=writer.source, item=report.id)
            with using_indexes(writer.tx.connection):
                parents = self._session.execute(_PARENTS, values).all()
                if self._session.execute(_ADDED, values).first() or any(row.id is None for row in parents):
                    uses.add("attachments")
            if uses:
                why = f"the source no longer has it, but {' and '.join(sorted(uses))} of other users still need it here"
                report.refuse("held", f"{why}; it is not PUBLIC, and an import removes it once nothing needs it")
            else:
                for row in parents:
                    parent = Did(external(row.scope), row.name)
                    links[case.did, row.id] = Attachment(parent, case.did)
                    report.shrunk.add(parent)
        writer.detach(links.values())
        writer.parts.write(dict.fromkeys(links))


def suspend(writer: ImportWriter, reports: Sequence[ItemReport]) -> list[tuple[ItemReport, ImportCase]]:
    """Suspends those items that are PUBLIC. Returns all whose imported rows are still there."""
    if not reports:
        return []
    imported = [report for report in reports if report.id]
    cases = writer.parts.read([ImportCase(report.did) for report in imported])
    present = [(report, case) for report, case in zip(imported, cases) if report.id in case.parts]
    public = [(report, case) for report, case in present if case.values.get(fields.OPENDATA) == fields.PUBLIC]
    states.write(writer, [case for _, case in public], fields.SUSPENDED)
    for report, _ in public:
        report.change(f"set to {fields.SUSPENDED}")
    return present


def _dropped_by(case: ImportCase, unlisted: _Unlisted) -> list[int]:
    """Returns the items that have written a DID, and list it no more."""
    return [item for item in unlisted[case.did] if item in case.parts]


def _is_orphan(case: ImportCase) -> bool:
    """Tells whether no item gives values to a DID any more."""
    return not any(part.is_listed and part.values for part in case.parts.values())


def _loses_values(case: ImportCase, unlisted: _Unlisted) -> bool:
    """Tells whether an item that has dropped a DID had written more of it than an attachment."""
    return any(case.parts[item].values for item in _dropped_by(case, unlisted))


def _remainder(case: ImportCase, result: MergedValues) -> Optional[str]:
    """Describes what a DID still has after `result` was written; None if it can be deleted."""
    if any(key not in result.changed for key in case.values if key.startswith(AT)):
        return "other replicas"
    if _has_other_keys(case):
        return "added metadata"
    return None


def _has_other_keys(case: ImportCase) -> bool:
    """Tells whether a DID has JSON metadata that no import has written."""
    imported = case.imported_keys()
    return any(key.startswith(fields.JSON_PREFIX) and key not in imported for key in case.values)


_DELETE_JSON = text("DELETE FROM did_meta WHERE scope = :scope AND name = :name")
_PARENTS = text(
    """
    SELECT c.scope, c.name, (
        SELECT i.id FROM nsync_imported_part p JOIN nsync_imported i ON i.id = p.item + 0
        WHERE p.scope = :scope AND p.name = :name AND p.is_attached
            AND i.source = :source AND i.scope = c.scope AND i.name = c.name
    ) AS id
    FROM contents c WHERE c.child_scope = :scope AND c.child_name = :name
    """
)
"""Finds the containers of a collection, each with its item if this source has attached it there."""
_ADDED = text(
    """
    SELECT 1 FROM contents c WHERE c.scope = :scope AND c.name = :name AND (
        SELECT count(*) FROM nsync_imported_part p
        WHERE p.scope = c.child_scope AND p.name = c.child_name AND p.item + 0 = :item AND p.is_attached
    ) = 0 LIMIT 1
    """
)
"""Finds a child that somebody else has attached. With `+ 0`, parts are found by their names."""
