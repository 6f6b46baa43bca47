"""Finds what belongs to some collections alone, and so can be taken back with them (R7.10)."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from sqlalchemy import select

from nsync.core.namespace.keys import Attachment, Did
from nsync.records.true_names import is_named_after, mark_in, may_have_true_name, uncorrected
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store import withdrawn
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.sql.queries import chunks

_FORMER = models.DataIdentifierAssociationHistory


class OwnContent(NamedTuple):
    """Divides what lies in some collections, at any depth."""

    own: dict[Did, Did]
    """Each DID that nothing else needs, with the first of these collections that has it."""
    needed: dict[Did, str]
    """Each other DID, with the reason."""


def own_content(tx: RucioTransaction, roots: Collection[Did], to_delete: bool = False) -> OwnContent:
    """A deletion cannot be undone, so with `to_delete` less counts as own. Another withdrawn
    collection needs its content for an undo, and a user may have detached a file to save it."""
    content: dict[Did, Did] = {}
    detached: dict[Did, Did] = {}
    for root in sorted(roots, reverse=True):
        inside, datasets = tx.rows.with_content(root), tx.rows.collections_below([root], set)
        ever = _history(tx, datasets)
        ever.update(link for link in tx.catalogue.links_to(datasets) if isinstance(link, Attachment))
        uploaded = {link.child for link in ever if is_named_after(link.child.name, link.parent.name)}
        if to_delete:
            files = set(map(_first_version, inside))
            uploaded = {did for did in uploaded if _first_version(did) in files}
        content.update(dict.fromkeys(inside.union(uploaded).difference(roots), root))
        detached.update({link.child: link.parent for link in sorted(ever)})
    needed, links = {}, set()
    for dids in chunks(sorted(content)):
        links |= tx.inheritance.passing(tx.rows.links_above(dids))
        needed.update({did: "is open data itself" for did, row in tx.rows.read_states(dids).items() if row.opendata})
        needed.update({did: "belongs to another home" for did in dids if not tx.charter.is_home(tx.me, did.scope)})
    children = children_by_parent(links)
    holders = (children.keys() - content.keys() - set(roots)) | needed.keys()
    if not to_delete:
        holders -= withdrawn.among(tx.connection, holders)
    # What holds a root does not hold the content of that root.
    children = {parent: its.intersection(content) for parent, its in children.items()}
    for holder in sorted(holders):
        for did in reached_from([holder], children) - {holder}:
            needed.setdefault(did, f"is also in {holder}")
    for dids in chunks(sorted(detached.keys() - content.keys() - set(roots))):
        needed.update({did: f"was detached from {detached[did]} before" for did in tx.rows.read_states(dids)})
    needed.update({did: why for did, why in _other_versions(tx, roots).items() if did not in content})
    return OwnContent({did: root for did, root in content.items() if did not in needed}, needed)


def _other_versions(tx: RucioTransaction, roots: Collection[Did]) -> dict[Did, str]:
    """Returns the files that uploads have replaced at the true name of a root, with the reason."""
    roots = [root for root in roots if may_have_true_name(root.name)]
    if not roots:
        return {}
    named = {mark_in(root.name): root for root in roots}
    datasets = {link.parent for link in attachments_ever(tx, roots)}
    versions = {link.child for link in _history(tx, datasets) if mark_in(link.child.name) in named}
    existing = tx.rows.read_states(versions.difference(roots))
    return {did: f"is another version of {named[mark_in(did.name)]}" for did in existing}


def attachments_ever(tx: RucioTransaction, dids: Collection[Did]) -> set[Attachment]:
    """Returns the links to the parents of `dids`, and the former ones of uploaded files within
    their scope. Rucio's history has no index by child, so this reads that of the scope."""
    links = {link for link in tx.rows.links_of(dids) if isinstance(link, Attachment)}
    files = [did for did in dids if may_have_true_name(did.name)]
    for scope in {file.scope for file in files}:
        local = InternalScope(swapped(scope))
        query = select(_FORMER.name, _FORMER.child_name).filter_by(scope=local, child_scope=local)
        for names in chunks([file.name for file in files if file.scope == scope]):
            rows = tx.session.execute(query.where(_FORMER.child_name.in_(names)))
            links.update(Attachment(Did(scope, row.name), Did(scope, row.child_name)) for row in rows)
    return links


def _first_version(did: Did) -> Did:
    return Did(did.scope, uncorrected(did.name))


def _history(tx: RucioTransaction, datasets: Collection[Did]) -> set[Attachment]:
    """Returns the links that Rucio has detached from `datasets`."""
    columns, names = "scope, name, child_scope, child_name", list(map(names_of, datasets))
    return {
        Attachment(Did(external(row.scope), row.name), Did(external(row.child_scope), row.child_name))
        for row in look_up(tx.session, columns, "contents_history", ("scope", "name"), names, many=True)
    }
