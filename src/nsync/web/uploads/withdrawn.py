"""Tells uploads and releases which of their records, files and bytes are withdrawn (R9.9)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.records.same_bytes import Content, SameBytes
from nsync.rucio_access.tables import scope_names, withdrawn_bytes
from nsync.rucio_access.tables.lookup import look_up
from nsync.rucio_access.tables.metadata import checksum
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.web.auth.rights import DidName
from nsync.web.uploads import context
from nsync.web.uploads.request import is_guest

Described = dict[str, Any]
"""The `did`, size and checksums of a withdrawn file. Unless it was withdrawn by name, also the
collection `within` which it has left."""


class Withdrawal(NamedTuple):
    """Says why a record is out of the shared namespace."""

    cause: str
    did: Did
    """The withdrawn DID, which may be a collection above the record."""


def collections(session: Session, dids: Collection[DidName]) -> dict[DidName, Withdrawal]:
    """Returns those of `dids` that a withdrawal covers."""
    here = context.of(session)
    if here.catalogue is None:
        return {}
    common = list(map(here.common, dids))
    # No log names a private draft.
    found = {
        did: Withdrawal(f"the operator has withdrawn {did}", did) for did in withdrawn.among(here.connection, common)
    }
    for did, stated in withdrawals.covering(here.catalogue, common).items():
        found[did] = Withdrawal(str(stated), stated.did)
    return {here.local(did): withdrawal for did, withdrawal in found.items()}


def named_among(session: Session, files: Iterable[str]) -> set[str]:
    """Returns those of these DIDs that were withdrawn by name."""
    here = context.of(session)
    if here.catalogue is None or not withdrawn_bytes.has_any(here.catalogue):
        return set()
    dids = [here.common(DidName(*file.split(":", 1))) for file in files]
    return {str(here.local(did)) for did in withdrawn_bytes.named_among(here.catalogue, dids)}


def about(session: Session, dataset: DidName) -> dict[str, Any]:
    """Returns the `withdrawn` files that are or were in a dataset, and whether the client must ask
    for those of other datasets. A guest is told only of the first, since a short secret can be
    guessed from its checksum."""
    here = context.of(session)
    if here.catalogue is None or not withdrawn_bytes.has_any(here.catalogue):
        return {"withdrawn": [], "asks_sizes": False}
    columns, home, links = "c.child_scope, c.child_name, c.bytes, c.adler32, c.md5", here.home(dataset), set()
    # A former link keeps its size and checksums, also after the deletion of the file.
    for table in ("contents", "contents_history"):
        for link in look_up(session, columns, f"{table} c", ("c.scope", "c.name"), [dataset]):
            if link.bytes and here.home(file := DidName(link.child_scope, link.child_name)) == home:
                links.add((here.common(file), content_of(link._asdict())))
    named = withdrawn_bytes.named_among(here.catalogue, {did for did, _ in links})
    named = withdrawn_bytes.without_corrected(here.catalogue, named)
    told = [_described(here.local(did), content) for did, content in links if did in named]
    return {"withdrawn": told, "asks_sizes": not is_guest()}


def like(session: Session, dataset: DidName, contents: Collection[Content]) -> list[Described]:
    """Returns the withdrawn files of the home of a dataset that fit one of `contents`."""
    here = context.of(session)
    if here.catalogue is None:
        return []
    with scope_names.using(here.swaps):
        files = withdrawn_bytes.like(session, here.catalogue, here.home(dataset), contents)
    found = []
    for did, identity, root in files:
        described = _described(here.local(did), withdrawn_bytes.content_of(identity))
        found.append(described if root is None else {**described, "within": str(here.local(root))})
    return found


def by_content(files: Iterable[Described]) -> SameBytes[Described]:
    return SameBytes((content_of(file), file) for file in files)


def content_of(file: Mapping[str, Any]) -> Content:
    """Reads a size and checksums. Rucio keeps these as they were given, also in upper case."""
    return file["bytes"], checksum(file["adler32"], 4), checksum(file["md5"], 16)


def _described(did: DidName, content: Content) -> Described:
    size, *checksums = content
    adler32, md5 = (None if value is None else value.hex() for value in checksums)
    return {"did": str(did), "bytes": size, "adler32": adler32, "md5": md5}
