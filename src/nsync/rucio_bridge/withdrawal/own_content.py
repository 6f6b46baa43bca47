"""Finds the *own content* of collections: the DIDs that belong to them alone, and so leave the
shared namespace when they are withdrawn (R7.10).

For example, atlas withdraws the dataset d1 with the files f1 and f2, and f2 also lies in the PUBLIC
dataset d2. Only f1 is own content, and f2 stays shared. The collections that the operator names are
the *roots*.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime, timezone
from typing import NamedTuple

from sqlalchemy import select

from nsync.core.namespace.keys import Attachment, Constituent, Did, did_of
from nsync.records.true_names import datasets_in, is_named_after, mark_in, may_have_true_name, uncorrected
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external, internal, look_up, names_of
from nsync.rucio_bridge.outgoing.sharing import shown_records
from nsync.rucio_bridge.status import outdated, parked
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.store import schema, withdrawn
from nsync.store.inheritance import ContentLink, children_by_parent, reached_from
from nsync.store.sql.queries import chunks


class OwnContent(NamedTuple):
    """Divides the DIDs in the roots, at any depth, into those that leave and those that stay."""

    own: dict[Did, Did]
    """Each DID that nothing else needs, with the first of these collections that has it."""
    needed: dict[Did, str]
    """Each other DID, with the reason."""


def own_content(tx: RucioTransaction, roots: Collection[Did], deleted: Collection[Did] = ()) -> OwnContent:
    """Returns the content that leaves with `roots`, and the content that stays.

    It follows the rule for sharing, so it must not decide a deletion: `deletion_plan` does. Another
    member that may publish a DID does not hold back the DIDs that are to be `deleted`.
    """
    content: dict[Did, Did] = {}
    rows, former = SharedRows(tx), links_ever(tx, roots)
    below, once_below = children_by_parent(_links_below(tx, rows, roots)), children_by_parent(_uploaded(former))
    for root in sorted(roots, reverse=True):
        inside = reached_from([root], below)
        content.update(dict.fromkeys(inside.union(*(once_below.get(did, ()) for did in inside)), root))
    for root in roots:
        content.pop(root, None)
    needed, links = {}, set()
    for dids in chunks(sorted(content)):
        links |= tx.inheritance.passing(rows.links_above(dids) | _waiting_links_above(tx, set(dids)))
        records = {did for did, row in rows.read_states(dids).items() if row.opendata}
        records |= shown_records(tx, set(dids) - rows.without_twins(dids))
        needed.update(dict.fromkeys(records, "is open data itself"))
        needed.update({did: "belongs to another home" for did in dids if not tx.charter.is_home(tx.me, did.scope)})
    links -= tx.inheritance.of_other_members(link for link in links if link.child in deleted)
    children = children_by_parent(links)
    holders = (children.keys() - content.keys() - set(roots)) | needed.keys()
    holders -= withdrawn.among(tx.connection, holders)
    # What holds a root does not hold the content of that root.
    children = {parent: its.intersection(content) for parent, its in children.items()}
    for holder in sorted(holders):
        for did in reached_from([holder], children) - {holder}:
            needed.setdefault(did, f"is also in {holder}")
    needed.update(left_behind(tx, roots, former, {*roots, *content}))
    return OwnContent({did: root for did, root in content.items() if did not in needed}, needed)


def _links_below(tx: RucioTransaction, rows: SharedRows, roots: Collection[Did]) -> set[ContentLink]:
    """Returns the links in `roots`, at any depth. The row of a twin is not the shared DID (R7.27),
    so the catalogue says what that contains, and in which collections it lies."""
    links: set[ContentLink] = set()
    reached, level = set(roots), set(roots)
    while level:
        links.update(rows.links_in(level))
        if stated := level if parked.has_twins(tx.connection) else level - rows.without_twins(level):
            shown = tx.catalogue.entries(list(tx.catalogue.links_to(stated)))
            links.update(link for link in shown if isinstance(link, (Attachment, Constituent)))
        level = {link.child for link in links} - reached
        reached |= level
    return links


def _waiting_links_above(tx: RucioTransaction, dids: set[Did]) -> set[Attachment]:
    """Returns the links above DIDs that may lack their rows, since one end has a twin."""
    return outdated.shown_links_above(tx.catalogue, dids) if parked.has_twins(tx.connection) else set()


def leaving_with(tx: RucioTransaction, roots: Collection[Did], deleted: Collection[Did]) -> set[Did]:
    """Foretells which shared DIDs leave if `roots` are withdrawn with their own content. The drain
    adds the content that only private collections need (R7.10)."""
    own, needed = own_content(tx, roots, deleted)
    listed = set(shared_among(tx, {*roots, *own}))
    children = children_by_parent(tx.inheritance.passing(tx.rows.links_above(needed)))
    shared, scopes = set(shared_among(tx, {*needed, *children})), shared_scopes(tx)
    children = {parent: (its & shared) - listed for parent, its in children.items()}
    in_doubt = {
        did
        for did, state in tx.rows.read_states(reached_from(listed, children) - listed).items()
        if tx.charter.is_home(tx.me, did.scope) and did.scope not in scopes and not state.opendata
    }
    return listed | (in_doubt - reached_from(shared - listed - in_doubt, children))


def shared_scopes(tx: RucioTransaction) -> set[str]:
    """Returns the scopes of which every DID is shared."""
    return set(tx.connection.scalars(select(schema.shared_scope.c.scope)))


def shared_among(tx: RucioTransaction, dids: Collection[Did]) -> list[Did]:
    """Returns the DIDs among `dids` that the shared namespace shows, sorted."""
    return [did for some in chunks(sorted(dids)) for did in sorted(map(did_of, tx.catalogue.entries(some)))]


def ever_shared(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that the shared namespace shows, or has ever shown."""
    return {did for some in chunks(list(dids)) for did, about in tx.catalogue.about(some).items() if about.claims}


def links_ever(tx: RucioTransaction, roots: Collection[Did]) -> set[Attachment]:
    """Returns the links that Rucio's history or the logs have in `roots` and their collections."""
    collections = SharedRows(tx).collections_below(roots)
    stated = (link for link in tx.catalogue.links_to(collections) if isinstance(link, Attachment))
    return {*_history(tx, collections), *stated}


def replaced_versions(former: Collection[Attachment], files: Collection[Did]) -> set[Did]:
    """Returns the children of `former` that are uploaded versions of one of `files`."""
    first_versions = set(map(_first_version, files))
    return {link.child for link in _uploaded(former) if _first_version(link.child) in first_versions}


def left_behind(
    tx: RucioTransaction, roots: Collection[Did], former: Collection[Attachment], inside: set[Did]
) -> dict[Did, str]:
    """Returns the DIDs that once belonged to `roots` and are not `inside`, each with the reason."""
    parents = {link.child: link.parent for link in sorted(link for link in former if link.child not in inside)}
    detached = {did: f"was detached from {parents[did]} before" for did in tx.rows.read_states(parents)}
    return detached | {did: why for did, why in _other_versions(tx, roots).items() if did not in inside}


def content_since(tx: RucioTransaction, root: Did, since_ms: int) -> set[Did]:
    """Returns `root` with all that it has contained at some time since then, except twins."""
    since = datetime.fromtimestamp(since_ms // 1000, timezone.utc).replace(tzinfo=None)
    reached: set[Did] = set()
    rows, level = SharedRows(tx), {root}
    while level := rows.without_twins(level):
        reached |= level
        present = rows.links_in(level)
        files = {did for did, state in rows.read_states(level).items() if state.closed is None}
        level = {link.child for link in (*present, *_history(tx, level - files, since))} - reached
    return reached


def _uploaded(links: Collection[Attachment]) -> set[Attachment]:
    return {link for link in links if is_named_after(link.child.name, link.parent.name)}


def _other_versions(tx: RucioTransaction, roots: Collection[Did]) -> dict[Did, str]:
    """Returns the files that uploads have replaced at the true name of a root, with the reason."""
    roots = [root for root in roots if may_have_true_name(root.name)]
    if not roots:
        return {}
    named = {mark_in(root.name): root for root in roots}
    datasets = {link.parent for link in attachments_ever(tx, roots)}
    versions = {link.child for link in _history(tx, datasets) if mark_in(link.child.name) in named}
    existing = tx.rows.read_states(versions)
    return {did: f"is another version of {named[mark_in(did.name)]}" for did in existing}


def attachments_ever(tx: RucioTransaction, dids: Collection[Did]) -> set[Attachment]:
    """Returns the links to the parents of `dids`, and the former ones of uploaded files. Rucio's
    history has no index by child. So this reads that of the records in their scopes, and of the
    datasets after which they may be named."""
    files = {did for did in dids if may_have_true_name(did.name)}
    datasets = {Did(file.scope, name) for file in files for name in datasets_in(file.name)}
    scopes = {(internal(file.scope),) for file in files}
    records = look_up(tx.session, "scope, name", OPEN.name, ("scope",), scopes)
    datasets.update(Did(external(scope), name) for scope, name in records)
    former = {link for link in _history(tx, datasets) if link.child in files}
    return former.union(link for link in SharedRows(tx).links_of(dids) if isinstance(link, Attachment))


def _first_version(did: Did) -> Did:
    return Did(did.scope, uncorrected(did.name))


def _history(tx: RucioTransaction, datasets: Collection[Did], since: datetime = datetime.min) -> Iterator[Attachment]:
    """Yields the links that Rucio has detached from `datasets`."""
    columns, names = "scope, name, child_scope, child_name, deleted_at", list(map(names_of, datasets))
    for row in look_up(tx.session, columns, "contents_history", ("scope", "name"), names, many=True):
        if row.deleted_at is None or str(row.deleted_at) >= str(since):  # SQLite gives text
            yield Attachment(Did(external(row.scope), row.name), Did(external(row.child_scope), row.child_name))
