"""Compares records with what earlier imports have made of them. It writes nothing."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy.orm import Session

from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import ImportedDid, ImportedFile
from nsync.importing.writer.parts import AT_ROW
from nsync.importing.writer.prefixes import ON_DEMAND
from nsync.importing.writer.refusals import is_same, shared_identities
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import DOIS, OPEN
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.completeness import current_sums
from nsync.rucio_bridge.sums import files_in
from nsync.store.records.rows import document_of
from nsync.store.sql.queries import chunks


class EarlierImport(NamedTuple):
    """Describes the dataset of a record as it is now."""

    state: Optional[str] = None
    document: Any = None
    is_published: bool = False
    """Tells whether others may mirror it. They may if it is a draft in a PUBLIC container."""


def earlier_imports(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, EarlierImport]:
    """Describes those of these datasets that exist."""
    rows = tx.rows.read_dids(dids)
    drafts = [did for did, row in rows.items() if row.opendata is None]
    shown = tx.visibility(Audience.PRESERVATION).state(tx.catalogue, drafts) if drafts else {}
    within = {did for did, located in shown.items() if located.state is not None}
    return {
        did: EarlierImport(row.opendata, document_of(row), row.opendata is not None or did in within)
        for did, row in rows.items()
    }


def corrected_paths(tx: RucioTransaction, files: Mapping[str, ImportedFile]) -> list[str]:
    """Returns the paths whose names were shared with other content. The first claim counts, since
    it stays when the row goes (R3.6)."""
    corrected = []
    for chunk in chunks(files):
        paths = {Did(files[path].scope, files[path].name): path for path in chunk}
        identities = {did: _identity(files[path]) for did, path in paths.items()}
        rows = tx.rows.read_dids(paths)
        differing = [did for did in paths if did not in rows or rows[did].identity != identities[did]]
        for did, shared in shared_identities(tx, differing).items():
            if _is_other_content(shared, identities[did]):
                corrected.append(paths[did])
    return corrected


def _is_other_content(shared: Identity, in_record: Identity) -> bool:
    """Tells whether a record contradicts a shared file, or has only checksums that it lacks."""
    if not shared.agrees(in_record):
        return True
    has_checksum = bool(in_record.adler32 or in_record.md5)
    return has_checksum and not is_same(shared, in_record)


def _identity(file: ImportedFile) -> Identity:
    adler32, md5 = (bytes.fromhex(text) if text else None for text in (file.adler32, file.md5))
    return Identity(fields.FILE, file.bytes, adler32, md5)


def mirrors_of(tx: RucioTransaction, did: Did) -> list[str]:
    """Names the other instances with replicas of a dataset's files, and the local rules on it."""
    ranges = current_sums(tx).of({did: fields.DATASET}).get(did, ())
    rses = tx.rows.rses({replica.rse_id for placement, _ in files_in(ranges) for replica in placement.replicas})
    rules = look_up(tx.session, "c.rse_expression", "rules c", AT_ROW, [names_of(did)])
    instances = {rse.fact.instance for rse in rses.values()} - {tx.me.name}
    return [*sorted(instances), *sorted({f"a local rule at {expression}" for (expression,) in rules})]


_COLUMNS = "o.scope, o.name, i.doi, c.child_scope, c.child_name AS file, s.rse, p.path"
_PUBLISHED = f"""
    (SELECT scope, name FROM {OPEN.name} WHERE state <> 'D') o
    LEFT JOIN {DOIS.name} i ON i.scope = o.scope AND i.name = o.name
    LEFT JOIN contents c ON c.scope = o.scope AND c.name = o.name
    LEFT JOIN replicas p ON p.scope = c.child_scope AND p.name = c.child_name AND p.lock_cnt > 0
    LEFT JOIN rses s ON s.id = p.rse_id
    """


def shrinking(session: Session, items: Sequence[ImportedDid]) -> list[ImportedDid]:
    """Returns the items whose published datasets have a file, a locked replica or a DOI that the
    item lacks. These are only candidates: what a curator has added stays."""
    files = {item.did: {names_of(Did(file.scope, file.name)): file for file in item.files} for item in items}
    dois = {item.did: item.opendata and item.opendata.doi for item in items}
    candidates = set()
    rows = look_up(session, _COLUMNS, _PUBLISHED, ("o.scope", "o.name"), list(map(names_of, files)))
    for scope, name, doi, file_scope, file_name, rse, path in rows:
        did = Did(external(scope), name)
        file = files[did].get((file_scope, file_name))
        if file is None:
            if file_name is not None:  # an empty dataset has one row without a file
                candidates.add(did)
        elif path is not None and not _has_address(file, rse, path):
            candidates.add(did)
        if doi not in (None, dois[did]):
            candidates.add(did)
    return [item for item in items if item.did in candidates]


def _has_address(file: ImportedFile, rse: str, path: str) -> bool:
    """Tells whether a file has a replica at this address. An RSE shares its addresses with the
    tape RSE beside it."""
    disk = rse.removesuffix(ON_DEMAND)
    return any(replica.rse.removesuffix(ON_DEMAND) == disk and replica.path == path for replica in file.replicas)
