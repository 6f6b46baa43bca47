"""Refuses the records that would join two files which only have the same path and size.

The file of a record is named after its path, without its server. `refusals` compares the checksums
that Rucio stores. A file that has none is the same as another only at the same address, or if both
documents state an equal checksum of another kind, such as SHA-256.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional

from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import ImportedDid
from nsync.importing.writer.parts import AT_ROW
from nsync.importing.writer.prefixes import ON_DEMAND
from nsync.importing.writer.reports import ItemReport
from nsync.records import addresses
from nsync.records.file_lists import OtherChecksum, contradict, objects_in, other_checksum
from nsync.records.true_names import mark_in, mark_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.rse_names import SOURCE
from nsync.store.records.rows import document_of
from nsync.store.sql.queries import using_indexes

OTHER_SCOPE = "if they are different files, import this record into another --scope"
_JOINED = (
    "an earlier import has joined its file {} and a file at another server into one DID, and no checksum shows that "
    "both are the same; if they are, give both the same checksum, and otherwise import one of the records without "
    "that file and with --allow-removals"
)

_Places = frozenset[tuple[str, str]]
"""The RSE and the path of each replica."""


class _Listing(NamedTuple):
    """Says where one dataset has a file."""

    dataset: Optional[Did]
    places: _Places
    checksum: Optional[OtherChecksum]


def refuse_namesakes(tx: RucioTransaction, items: Sequence[ImportedDid], reports: Sequence[ItemReport]) -> None:
    """Refuses each of these records that has a file whose name another file has."""
    report_of = {report.did: report for report in reports}
    listings: dict[Did, list[_Listing]] = defaultdict(list)
    for item in items:
        if unchecked := [file for file in item.files if not (file.adler32 or file.md5)]:
            checksums = _checksums_in(item.opendata and item.opendata.document)
            for stated in unchecked:
                places = frozenset(_place(replica.rse, replica.path) for replica in stated.replicas)
                listing = _Listing(item.did, places, checksums.get(mark_in(stated.name)))
                listings[Did(stated.scope, stated.name)].append(listing)
    if not listings:
        return

    with using_indexes(tx.connection):
        present, parents = _places_of(tx, listings), _parents_of(tx, listings)
    others = tx.rows.read_dids({did for dids in parents.values() for did in dids} - report_of.keys())
    in_other = {did: _checksums_in(document_of(row)) for did, row in others.items()}
    imported_rses = {rse.name.removesuffix(ON_DEMAND) for rse in tx.rows.all_rses() if SOURCE in rse.attributes}
    for file, new in listings.items():
        here = present.get(file, frozenset())
        accepted = [
            _Listing(did, here, in_other[did].get(mark_in(file.name))) for did in parents[file] if did in in_other
        ]
        if here and not parents[file]:
            accepted.append(_Listing(None, here, None))
        is_proven = len([listing for listing in (*accepted, *new) if listing.checksum]) > 1
        imported = {place for place in here if place[0] in imported_rses}
        # A record that has the file already keeps it, wherever it stands in the batch.
        for listing in sorted(new, key=lambda listing: not listing.places <= here):
            if listing.places <= here:  # it joins nothing that is not joined yet
                if listing.places < imported and len(parents[file]) > 1 and not is_proven:
                    assert listing.dataset is not None
                    report_of[listing.dataset].note("same-path", _JOINED.format(file))
                listing = listing._replace(places=here)
            if why := _why_not_same(file, listing, accepted):
                assert listing.dataset is not None
                report_of[listing.dataset].refuse("same-path", why)
            else:
                accepted.append(listing)


def _why_not_same(file: Did, listing: _Listing, accepted: Sequence[_Listing]) -> Optional[str]:
    """Says why a listing may be of another file than the `accepted` ones, which are all of one."""
    for other in accepted:
        if contradict(listing.checksum, other.checksum):
            return f"its file {file} has the path of a file in {other.dataset}, and another checksum; {OTHER_SCOPE}"
    has_same_place = any(listing.places & other.places for other in accepted)
    has_same_checksum = listing.checksum is not None and any(listing.checksum == other.checksum for other in accepted)
    if not accepted or has_same_place or has_same_checksum:
        return None
    return (
        f"its file {file} is at another server in {accepted[0].dataset or 'this Rucio'}, and no checksum shows that "
        f"both are the same; if they are, give both the same checksum in their records; {OTHER_SCOPE}"
    )


def _checksums_in(document: Any) -> dict[str, OtherChecksum]:
    """Returns the checksums of other kinds that a document states, by the marks of their paths."""
    checksums = {}
    for entry in objects_in(document, "files"):
        if (checksum := other_checksum(entry)) is not None:
            with suppress(ValueError):
                checksums[mark_of(addresses.parse(str(entry.get("uri"))).path)] = checksum
    return checksums


def _place(rse: str, path: Optional[str]) -> tuple[str, str]:
    return rse.removesuffix(ON_DEMAND), (path or "").lstrip("/")


def _places_of(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, _Places]:
    rows = list(look_up(tx.session, f"c.scope, c.name, {RSE_ID}, c.path", "replicas c", AT_ROW, _keys(files)))
    rses = tx.rows.rses({rse_id for _, _, rse_id, _ in rows})
    places: dict[Did, _Places] = defaultdict(frozenset)
    for scope, name, rse_id, path in rows:
        places[Did(external(scope), name)] |= {_place(rses[rse_id].name, path)}
    return places


def _parents_of(tx: RucioTransaction, files: Collection[Did]) -> dict[Did, list[Did]]:
    child = ("c.child_scope", "c.child_name")
    parents = defaultdict(list)
    for scope, name, parent_scope, parent_name in look_up(
        tx.session, ", ".join((*child, *AT_ROW)), "contents c", child, _keys(files)
    ):
        parents[Did(external(scope), name)].append(Did(external(parent_scope), parent_name))
    return parents


def _keys(files: Collection[Did]) -> list[Any]:
    return list(map(names_of, files))
