"""Decides which DIDs are those of a source, also where no stored part says so.

The parts are in no log. After a restore, the node gets the newer rows back from its peers, and no
import remembers them. Two things still tell whose they are:

- A sidecar has no users, so an import has made each of its own DIDs and attachments.
- The replicas of imported files are at the RSEs of their source, or the logs say that they were.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property

from more_itertools import chunked
from sqlalchemy import select, text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Replica, Rse
from nsync.importing.writer.desired_state import MADE, can_be_stored
from nsync.importing.writer.parts import AT_ROW, DIDS_MAX, ImportCase, ImportedPart, PartStore, streamed
from nsync.importing.writer.rses import source_mark
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import sidecar
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rse_names import SOURCE
from nsync.rucio_bridge.operations.own_rows import capture_again
from nsync.rucio_bridge.status import parked
from nsync.store import schema
from nsync.store.parked_codes import BatchKind, ReasonCode
from nsync.store.sql.queries import chunks

HasScope = Callable[[str], bool]
"""Tells whether the options of a source select DIDs of a local scope."""

_OF_OPEN_DATA = (fields.OPENDATA, fields.OPENDATA_META, fields.DOI, fields.RECORD)


class Ownership:
    """Answers for one source, within one transaction."""

    def __init__(self, tx: RucioTransaction, parts: PartStore, source: str) -> None:
        self._tx, self._session, self._parts, self._source = tx, tx.session, parts, source

    @cached_property
    def is_sidecar(self) -> bool:
        return sidecar.id_in(self._tx.connection) is not None

    def trusted(self, dids: Collection[Did], has_scope: HasScope) -> set[Did]:
        """Returns those of `dids` that this source may suspend."""
        trusted = set()
        for case in self._available(dids):
            is_selected = self.is_sidecar and has_scope(case.did.scope)
            if self._source in _sources(case) or is_selected or self._has_file_at_source(case.did):
                trusted.add(case.did)
        return trusted

    def is_recovering(self, has_scope: HasScope) -> bool:
        """Tells whether the node of a sidecar has got DIDs back, and has not written their rows."""
        if not self.is_sidecar:
            return False
        row = schema.parked.c
        waits = (row.author == self._tx.me.name) & row.kind.in_([BatchKind.WHOLE.value, BatchKind.PARTIAL.value])
        scopes = self._session.scalars(select(row.scope).where(waits, row.name.is_not(None)).distinct())
        return any(self._is_own(scope) and has_scope(scope) for scope in scopes)

    def unclaimed(self, has_scope: HasScope) -> list[Did]:
        """Returns the open data that this sidecar has published, and that no import remembers."""
        if not self.is_sidecar:
            return []
        scopes = self._session.scalars(text("SELECT scope FROM scopes"))
        chosen = [scope for scope in scopes if self._is_own(external(scope)) and has_scope(external(scope))]
        records = [Did(external(scope), name) for scope, name in self._session.execute(_RECORDS, {"scopes": chosen})]
        return [case.did for case in self._available(records)]

    def share_again(self, facts: Iterable[Fact]) -> None:
        """An import lists these facts. If it had removed them after the backup of a sidecar, their
        restored rows are parked as leftovers."""
        if not self.is_sidecar or not parked.has_any(self._session):
            return
        row, tx = schema.parked.c, self._tx
        is_left = (row.kind == BatchKind.LEFTOVER.value) & (row.code == ReasonCode.LOCAL.value)
        if left := set(parked.coded_reasons(tx.connection, list(facts), is_left)):
            parked.unpark(self._session, left)
            links = tx.rows.links_of([fact for fact in left if isinstance(fact, Did)])
            capture_again(tx.connection, left | links, tx.me.name)
            replicas = replica_marks.by_row(tx.rows, [link for link in links if isinstance(link, Replica)])
            for (*_, rse_id), replica in replicas.items():  # the source has just listed them
                replica_marks.confirm(tx.connection, rse_id, [replica.did])

    def recovered(self, has_scope: HasScope) -> dict[Did, DidEntry]:
        """Returns the open data and collections of this source that are no items, on a sidecar."""
        if not self.is_sidecar:
            return {}
        level = {
            did for did in self.unclaimed(has_scope) if self._has_file_at_source(did) or self._had_file_at_source(did)
        }
        children = self._session.execute(_IN_CONTAINERS, {"source": self._source})
        level.update(Did(external(scope), name) for scope, name in children)
        recovered: dict[Did, DidEntry] = {}
        while rows := {case.did: case.row for case in self._without_item(level - recovered.keys()) if case.row}:
            recovered.update(rows)
            containers = [did for did, row in rows.items() if row.identity.type == fields.CONTAINER]
            level = {link.child for links in self._tx.rows.content_of(containers) for link in links}
        return recovered

    def claim(self, dids: Collection[Did]) -> None:
        """On a sidecar, stores the missing parts of these items as their rows are."""
        if not self.is_sidecar:
            return
        dids = list(filter(can_be_stored, dids))
        for case in self._without_item(dids):
            self.add_item(case, case.values)
        items = [item for item, source in self.items(dids).values() if source == self._source]
        links = streamed(self._session, _UNCLAIMED_LINKS, {"items": items})
        for chunk in chunked(((Did(external(scope), name), item) for scope, name, item in links), DIDS_MAX):
            cases = self._parts.read([ImportCase(child) for child, _ in chunk])
            self._parts.write({link: self._as_child(case) for link, case in zip(chunk, cases)})

    def add_item(self, case: ImportCase, values: Mapping[str, object]) -> None:
        """Makes an existing DID an item of this source, which has written these values."""
        assert case.row is not None
        scope, name = names_of(case.did)
        row = {"source": self._source, "scope": scope, "name": name, "type": case.row.identity.type}
        item = self._session.execute(_ADD_ITEM, row).scalar_one()
        self._parts.write({(case.did, item): ImportedPart(self._source, {**values, MADE: True})})

    def items(self, dids: Collection[Did]) -> dict[Did, tuple[int, str]]:
        """Returns the id and the source of those DIDs that are items."""
        columns, names = "c.scope, c.name, c.id, c.source, c.type", list(map(names_of, dids))
        rows = look_up(self._session, columns, "nsync_imported c", AT_ROW, names)
        return {Did(external(scope), name): (item, source) for scope, name, item, source, kind in rows if kind}

    def _as_child(self, case: ImportCase) -> ImportedPart:
        if fields.CLOSED in case.values:  # a container gives no values to its children
            return ImportedPart(self._source, {}, is_attached=True)
        values = {key: value for key, value in case.values.items() if key not in _OF_OPEN_DATA}
        return ImportedPart(self._source, {**values, MADE: True}, is_attached=True)

    def _without_item(self, dids: Collection[Did]) -> list[ImportCase]:
        return self._available(set(dids) - self.items(dids).keys())

    def _available(self, dids: Collection[Did]) -> list[ImportCase]:
        """Reads the DIDs that exist, except those of another source, instance or member."""
        cases = self._parts.read([ImportCase(did) for did in sorted(dids) if self._is_own(did.scope)])
        unknown = {case.did for case in cases if case.row is not None and not _sources(case)}
        for did, entry in self._tx.catalogue.entries(unknown).items():
            if isinstance(entry, DidEntry) and entry.origin != self._tx.me.name:
                unknown -= {did}
        return [case for case in cases if case.did in unknown or self._source in _sources(case)]

    def _is_own(self, scope: str) -> bool:
        return self._tx.charter.is_home(self._tx.me, scope)

    def _has_file_at_source(self, did: Did) -> bool:
        scope, name = names_of(did)
        values = {"scope": scope, "name": name, "key": SOURCE, "mark": source_mark(self._source)}
        return self._session.execute(_FILE_AT_SOURCE, values).first() is not None

    def _had_file_at_source(self, did: Did) -> bool:
        """Asks the logs. A backup that is older than an RSE gets none of its replicas back."""
        marked = self._session.scalars(_MARKED_RSES, {"key": SOURCE, "mark": source_mark(self._source)})
        rses = {Rse(self._tx.me.name, name) for name in marked}
        for dids in chunks(sorted(self._tx.rows.with_content(did))):
            keys = (key for about in self._tx.catalogue.about(dids).values() for key in about.slots)
            if any(isinstance(key, Replica) and key.rse in rses for key in keys):
                return True
        return False


def _sources(case: ImportCase) -> set[str]:
    """Returns the sources that have written more of a DID than an attachment."""
    return {part.source for part in case.parts.values() if part.values}


_RECORDS = text(
    f"""
    SELECT scope COLLATE "C", name COLLATE "C" FROM {OPEN.name} WHERE scope = ANY(CAST(:scopes AS text[]))
    EXCEPT SELECT scope, name FROM nsync_imported
    """
)
_MARKED_RSES = text(
    "SELECT r.rse FROM rses r JOIN rse_attr_map a ON a.rse_id = r.id WHERE key = :key AND value = :mark"
)
_OF_ITEM = 'c.scope = i.scope COLLATE "default" AND c.name = i.name COLLATE "default"'
"""Finds the attachments `c` of the item `i`. Rucio's index needs its own collation."""
_IN_CONTAINERS = text(
    f"""
    SELECT c.child_scope, c.child_name FROM nsync_imported i JOIN contents c ON {_OF_ITEM}
    WHERE i.source = :source AND i.type = '{fields.CONTAINER}'
    """
)
_UNCLAIMED_LINKS = text(
    f"""
    SELECT c.child_scope COLLATE "C", c.child_name COLLATE "C", i.id
    FROM nsync_imported i CROSS JOIN LATERAL (SELECT * FROM contents c WHERE {_OF_ITEM} OFFSET 0) c
    WHERE i.id = ANY(CAST(:items AS bigint[]))
    EXCEPT SELECT scope, name, item FROM nsync_imported_part WHERE item = ANY(CAST(:items AS bigint[])) AND is_attached
    """
)
_ADD_ITEM = text(
    """
    INSERT INTO nsync_imported (source, scope, name, type) VALUES (:source, :scope, :name, :type)
    ON CONFLICT (scope, name) DO UPDATE SET source = excluded.source, type = excluded.type RETURNING id
    """
)
_FILE_AT_SOURCE = text(
    """
    WITH RECURSIVE below (scope, name) AS (
        SELECT CAST(:scope AS text), CAST(:name AS text)
        UNION
        SELECT c.child_scope, c.child_name FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
    )
    SELECT 1 FROM below b CROSS JOIN LATERAL (
        SELECT rse_id FROM replicas r WHERE r.scope = b.scope AND r.name = b.name OFFSET 0
    ) r WHERE r.rse_id IN (SELECT rse_id FROM rse_attr_map WHERE key = :key AND value = :mark) LIMIT 1
    """
)
