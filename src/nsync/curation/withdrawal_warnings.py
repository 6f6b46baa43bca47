"""Finds what a withdrawal or its undo leaves for the operator to do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import product
from shlex import join, quote

from sqlalchemy import column, select, table

from nsync.common.wording import printable
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Constituent, Did
from nsync.errors import some_of
from nsync.records.relations import NEWER, OLDER
from nsync.records.true_names import TrueNames
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import internal
from nsync.rucio_bridge.status import public_containers, twins
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.rucio_bridge.withdrawal import own_content, stored_files
from nsync.rucio_bridge.withdrawal.deletion_plan import TWIN
from nsync.store import schema, withdrawn
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.peers import running_nodes
from nsync.store.records.documents import published_documents
from nsync.store.records.versions import Successions
from nsync.store.sql import time_budget
from nsync.store.sql.queries import chunks

SEARCH_S_MAX = 20.0
"""How long the search for other files with the same bytes may take. No index has checksums."""

_DIDS = table("dids", column("scope"), column("name"), column("bytes"))


def deleted_content(tx: RucioTransaction, root: Did) -> list[Did]:
    """Returns what a DID has lost since its withdrawal, or is about to lose."""
    content = own_content.content_since(tx, root, withdrawn.since_ms(tx.connection, root))
    links = tx.rows.links_in(content)
    replicas = [replica for replica in stored_files.replicas_of(tx, content) if replica.is_own]
    kept = {replica.did for replica in replicas if not replica.is_obsolete}
    kept = reached_from(kept, children_by_parent(links))  # with the members of archives
    states = tx.rows.read_states(content)
    files = {did for did in content if did not in states or states[did].closed is None}
    return sorted(did for did in files - kept if tx.charter.is_home(tx.me, did.scope))


def lost_dois(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[str]:
    """Names the DOIs that will lead to no page. Call it before the withdrawal."""
    for did, entry in sorted(tx.catalogue.outlines(dids).items()):
        if isinstance(entry, DidEntry) and entry.opendata and entry.doi:
            yield (
                f"the DOI {printable(entry.doi)} of {did} loses its page. If the record is wrong but not secret, "
                "retract it instead (suspend it with a tombstone), which keeps its citation: see "
                "docs/user/citing.md#a-retracted-record"
            )


def in_containers(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[str]:
    """Names the PUBLIC containers that will lack a DID. Call it before the withdrawal."""
    for did in sorted({link.child for link in SharedRows(tx).links_of(dids) if isinstance(link, Attachment)}):
        for container, sentence in public_containers.of_taken_back(tx, did).items():
            if container not in dids:
                yield sentence


def between_versions(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[str]:
    """Names the versions that only a DID links to each other. Call it before the withdrawal."""
    outlines = tx.catalogue.outlines(dids)
    records = sorted(did for did in dids if isinstance(entry := outlines.get(did), DidEntry) and entry.opendata)
    successions, going = Successions(tx.catalogue, records, public_among=set), set(map(str, dids))
    for did, document in published_documents(tx.catalogue, records):
        links = [link for link in successions.links(did, document) if link.did not in going]
        for older, newer in product(links, links):
            if (older.kind, newer.kind) == (OLDER, NEWER):
                yield (
                    f"without {did}, readers of {older.did} are not led to {newer.did}; to link them, run: nsync upload"
                    f" --publish --predecessor {quote(older.did)} {quote(newer.did)}"
                )


def may_return(tx: RucioTransaction, spared: Mapping[Did, str]) -> Iterator[str]:
    """Names the spared content that is out of the namespace only while what else has it is
    private. `spared` has the reason for each DID."""
    own = {did for did in spared if tx.charter.is_home(tx.me, did.scope)}
    by_reason: dict[str, list[str]] = {}
    for did in sorted(own - withdrawn.among(tx.connection, own)):
        by_reason.setdefault(spared[did], []).append(str(did))
    for why, dids in by_reason.items():
        yield (
            f"some content is not withdrawn, since it {why}: {some_of(dids)}. That content is not shared now, but can "
            "still be published later. To prevent that, add its DIDs to this command"
        )


def about_archives(tx: RucioTransaction, left: set[Did], links: Collection[Constituent]) -> Iterator[str]:
    """Names the archives that are parted from their members, since only one of them has `left`."""
    members = children_by_parent(links)
    shared = set(own_content.shared_among(tx, {*members, *(link.child for link in links)}))
    for archive in sorted(members):
        inside = reached_from([archive], members) - {archive}
        if archive not in left and (secret := sorted(map(str, inside & left))):
            finding = f"the archive {archive} still offers the bytes of {some_of(secret)}"
            if archive not in shared:
                yield f"{finding} to the users of this Rucio"
            elif tx.charter.is_home(tx.me, archive.scope):
                yield f"{finding}; to withdraw it too, run: nsync did withdraw {quote(str(archive))}"
            else:
                yield f"{finding}; ask the member that owns the archive to withdraw it"
        elif archive in left and (needing := (inside & shared) - stored_files.safely_stored(tx, inside & shared)):
            yield f"others can no longer read {some_of(sorted(map(str, needing)))} from the archive {archive}"


def still_shown(tx: RucioTransaction, dids: Collection[Did], now_ms: int) -> Iterator[str]:
    """Says what readers get of withdrawn DIDs until the operator acts."""
    if not running_nodes.any_works(tx.connection, now_ms):
        yield "no node is working here, so other members show the data until your node works again; see 'nsync status'"
    links = [key for about in tx.catalogue.about(dids).values() for key in about.slots if isinstance(key, Attachment)]
    links += own_content.attachments_ever(tx, list(dids))  # no log has the links of a file that never left
    for record, children in sorted(children_by_parent(links).items()):
        entry = tx.catalogue.entries([record]).get(record)
        names = TrueNames(entry.document if isinstance(entry, DidEntry) else {})
        for did in sorted(children.intersection(dids)):
            finding = f"the shared document of {record} still has the name of {did}"
            if names.lists(did.name):
                yield f"{finding}; take it out of the document's 'files' (if imported, at the source)"
            elif did.name in names.stored:
                option = "--record" if _is_suspended(tx, record) else "--publish"
                yield f"{finding}; detach the file, and then run: nsync upload {option} {quote(str(record))}"


def _is_suspended(tx: RucioTransaction, record: Did) -> bool:
    return any(state.opendata == fields.SUSPENDED for state in SharedRows(tx).read_states([record]).values())


def same_bytes(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[str]:
    """Names the shared files with the size and checksum of a withdrawn file of their scope, as in
    another version of its record."""
    named = {did: file for did, file in _contents(tx, dids).items() if file.size}
    for scope in sorted({did.scope for did in named}):
        try:
            others = _contents(tx, _shared_files(tx, scope, {file.size for file in named.values() if file.size}))
        except time_budget.OutOfTime:
            yield f"cannot tell whether other files in {scope} have the same bytes; check the record's other versions"
            continue
        for did, file in sorted(named.items()):
            if copies := sorted(str(other) for other in others if other != did and _is_same(file, others[other])):
                yield f"the bytes of {did} are still shared as {some_of(copies, 10)}; if secret, withdraw these too"


def _shared_files(tx: RucioTransaction, scope: str, sizes: Collection[int]) -> list[Did]:
    """Returns the shared files of a scope that have one of these sizes. Raises OutOfTime."""
    shared = schema.did.c
    name = shared.name.collate("default") if tx.connection.dialect.name == "postgresql" else shared.name
    size = select(_DIDS.c.bytes).where(_DIDS.c.scope == internal(scope), _DIDS.c.name == name).scalar_subquery()
    query = select(shared.name).where(shared.scope == scope, shared.type == "F", size.in_(sizes))
    with time_budget.limited(tx.connection, SEARCH_S_MAX) as budget:
        return [Did(scope, row.name) for row in budget.rows(query)]


def _contents(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, Identity]:
    """Returns what the logs say of the bytes of files, also after their deletion."""
    return {
        did: Identity(*claim.value)
        for some in chunks(dids)
        for did, about in tx.catalogue.about(some).items()
        for claim in about.claims
    }


def _is_same(file: Identity, other: Identity) -> bool:
    has_common_checksum = (file.adler32 and other.adler32) or (file.md5 and other.md5)
    return bool(has_common_checksum) and file.agrees(other)


def still_detached(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[str]:
    """Says how DIDs return to the own collections from which they were detached. A twin never lay
    there, and would be published by an attachment (R7.27)."""
    stated = {key for about in tx.catalogue.about(dids).values() for key in about.slots if isinstance(key, Attachment)}
    private = twins.among(tx, {*dids, *(link.parent for link in stated)})
    for did in sorted(private.intersection(dids)):
        yield (
            f"{did} {TWIN}. The undo does not bring back the shared DID; attaching the private DID to open data would "
            "publish its metadata, content and replicas"
        )
    stated = {link for link in stated if private.isdisjoint((link.parent, link.child))}
    children = children_by_parent(stated.difference(tx.rows.links_of(dids)))
    for record, state in sorted(tx.rows.read_states(children).items()):
        if tx.charter.is_home(tx.me, record.scope):
            parent, names = quote(str(record)), sorted(map(str, children[record]))
            command = f"rucio did content add --to-did {parent} {join(names)}"
            if state.closed:
                command = f"rucio did update --open {parent} && {command} && rucio did update --close {parent}"
            yield f"the undo does not attach {some_of(names)} to {record} again; to do that, run: {command}"
