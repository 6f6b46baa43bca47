"""Attaches DIDs to foreign collections and archives, and detaches them.

Rows are attached through Rucio's models. `attach_dids` refuses a closed collection, skips the rest
of its call after an archive, and makes a temporary table in each call, of which Oracle has five.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.core.did import detach_dids, list_one_did_childs_stmt
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDReEvaluation, DIDType, ReplicaState
from rucio.db.sqla.models import ConstituentAssociation, DataIdentifier, DataIdentifierAssociation
from sqlalchemy import ColumnElement, and_, delete, func, insert, select, true, update

from nsync import Did, DidDetails
from nsync.follower.site import PAGE_DIDS, Followed, Note, Site, at, child_of, did_of, pages
from nsync.follower.state import Code

_TABLES = (DataIdentifierAssociation, ConstituentAssociation)


def write(site: Site, children: Followed, parents: Mapping[Did, DIDType], note: Note) -> list[tuple[Did, Did]]:
    """Gives `children` the foreign parents that the namespace shows. `parents` has those that have
    a usable row here. Returns the new links to collections and own files, as parent and child."""
    linked = parents_here(site, site.with_old_rows(children))
    extra: dict[Did, list[Did]] = defaultdict(list)
    missing: dict[Did, dict[Did, DidDetails]] = defaultdict(dict)
    for child, details in children.items():
        stated = set() if details is None else set(details.parents)
        for parent in linked[child] - stated:
            extra[parent].append(child)
        for parent in stated - linked[child]:
            if details is not None and parent in parents:
                missing[parent][child] = details
            elif parent.scope in site.scopes.owners:
                note(child, Code.WAITING, f"it waits for {parent}, which contains it and cannot be written here")
    # Old links go first, so that they form no cycle with the new ones.
    for parent, row in site.did_rows(extra).items():
        if site.is_followed(row):
            _detach(site, parent, row.did_type, extra[parent], note)
    # Archives come last, since `_add_constituents` marks the datasets that contain them.
    for parent, new_children in sorted(missing.items(), key=lambda item: parents[item[0]] == DIDType.FILE):
        if parents[parent] == DIDType.FILE:
            _add_constituents(site, parent, new_children)
        else:
            _attach(site, parent, parents[parent], new_children, note)
    return [
        (parent, child)
        for parent, new_children in missing.items()
        for child in new_children
        if parents[parent] == DIDType.CONTAINER
        or (parents[parent] == DIDType.DATASET and child.scope in site.scopes.own)
    ]


def parents_here(site: Site, children: list[Did]) -> dict[Did, set[Did]]:
    """Returns the collections and archives that directly contain each child here."""
    parents = defaultdict(set)
    for link in _TABLES:
        query = select(link.scope, link.name, link.child_scope, link.child_name)
        for row in site.rows(query, link.child_scope, link.child_name, children):
            parents[child_of(row)].add(did_of(row))
    return parents


def _child_key(site: Site, child: Did) -> dict[str, Any]:
    return {"child_scope": site.key(child)["scope"], "child_name": child.name}


# ---- the site's own DIDs in foreign collections and archives


def with_own_children(site: Site, dids: list[Did]) -> list[Did]:
    """Returns those of `dids` that directly contain a DID of this site, in the same order."""
    parents: set[Did] = set()
    for link in _TABLES:
        # Not EXISTS: by the statistics most links match, so the planner would scan for each DID.
        query = select(link.scope, link.name).where(_has_own_child(site, link)).distinct()
        parents.update(map(did_of, site.rows(query, link.scope, link.name, dids)))
    return [did for did in dids if did in parents]


def holders(site: Site) -> set[Did]:
    """Returns all foreign collections that directly contain a DID of this site. For that, the
    database reads the index of all foreign links."""
    link, found = DataIdentifierAssociation, set[Did]()
    query = select(link.scope, link.name).where(_has_own_child(site, link)).distinct()
    for scope in sorted(site.scopes.owners):
        found.update(map(did_of, site.session.execute(query.where(link.scope == InternalScope(scope, vo=site.vo)))))
    return {did for did, row in site.did_rows(found).items() if site.is_followed(row)}


def own_children(site: Site, parent: Did, after: Optional[Did]) -> list[Did]:
    """Returns the next page of this site's DIDs in `parent`, in the order of the database."""
    for link in _TABLES:
        if page := _next_children(site, link, parent, after, _has_own_child(site, link)):
            return page
    return []


def content(site: Site, collection: Did, after: Optional[Did], with_foreign_files: bool) -> list[Did]:
    """Returns the next page of a collection's content here, in the order of the database."""
    link = DataIdentifierAssociation
    is_wanted = true() if with_foreign_files else _has_own_child(site, link) | (link.child_type != DIDType.FILE)
    return _next_children(site, link, collection, after, is_wanted)


def _next_children(
    site: Site, link: Any, parent: Did, after: Optional[Did], condition: ColumnElement[bool]
) -> list[Did]:
    query = select(link.child_scope, link.child_name).where(*at(link, site.key(parent)), condition)
    query = query.order_by(link.child_scope, link.child_name).limit(PAGE_DIDS)
    queries = [query]
    if after is not None:  # Oracle cannot compare pairs, and an OR would read from the start
        scope = site.key(after)["scope"]
        in_same_scope = query.where(link.child_scope == scope, link.child_name > after.name)
        queries = [in_same_scope, query.where(link.child_scope > scope)]
    for later in queries:
        if rows := site.session.execute(later).all():
            return list(map(child_of, rows))
    return []


def _has_own_child(site: Site, link: Any) -> ColumnElement[bool]:
    """Holds for a child in any local scope, since a user may have attached a private DID."""
    foreign_scopes = [InternalScope(scope, vo=site.vo) for scope in sorted(site.scopes.owners)]
    return and_(true(), *(link.child_scope.not_in(page) for page in pages(foreign_scopes)))


# ---- detaching


def _detach(site: Site, parent: Did, parent_type: DIDType, children: list[Did], note: Note) -> None:
    if parent_type == DIDType.FILE:  # Rucio's core cannot take a file out of an archive
        for child in children:
            link = at(ConstituentAssociation, {**site.key(parent), **_child_key(site, child)})
            site.session.execute(delete(ConstituentAssociation).where(*link))
        site.reduced.update(children)
    elif (rule := rule_above(site, parent)) is None:
        detach_dids(**site.key(parent), dids=list(map(site.key, children)), session=site.session)
        site.resized.add(parent)
        site.reduced.add(parent)
    else:
        # Rucio's judge would unlock the local copies, and no other member may cause that.
        for child in children:
            note(child, Code.LOCAL_RULE, f"it was detached from {parent}, but stays in it here until {rule} ends")


def bystanders(site: Site) -> list[Did]:
    """Returns the collections of local users that have lost content or readable files in this
    round. `rucio_access.tables.bystanders` does the same with SQL that Oracle and MySQL lack."""
    link, replica = ConstituentAssociation, models.RSEFileAssociation
    lasting = select(replica.scope, replica.name).filter_by(state=ReplicaState.AVAILABLE, tombstone=None)

    def without_copy(dids: set[Did]) -> set[Did]:
        return dids - set(map(did_of, site.rows(lasting, replica.scope, replica.name, dids)))

    reduced = without_copy(site.reduced)
    members = site.rows(select(link.child_scope, link.child_name), link.scope, link.name, reduced)
    reduced |= without_copy(set(map(child_of, members)))
    return sorted(local_collections_above(site, reduced))


def local_collections_above(site: Site, dids: set[Did]) -> set[Did]:
    """Returns the collections of local users that contain one of `dids`, at any depth."""
    above = site.did_rows(site.with_ancestors(dids) - dids)
    return {did for did, row in above.items() if not site.is_followed(row)}


def rule_above(site: Site, did: Did) -> Optional[str]:
    """Names a rule on `did`, or on a collection that contains it."""
    rule = models.ReplicationRule
    rules = site.rows(select(rule.id, rule.scope, rule.name), rule.scope, rule.name, site.with_ancestors([did]))
    if not rules:
        return None
    first = min(rules, key=lambda row: row.id)
    return f"the rule {first.id} on {did_of(first)}"


# ---- attaching


def _attach(site: Site, parent: Did, parent_type: DIDType, children: dict[Did, DidDetails], note: Note) -> None:
    if parent_type == DIDType.CONTAINER:
        children = _without_cycles(site, parent, children, note)
    if not children:
        return
    needs_judge = parent not in site.created
    rows = []
    for child, details in children.items():
        types = {"did_type": parent_type, "child_type": DIDType[details.entry.did_type]}
        link = {**site.key(parent), **_child_key(site, child), **types, "rule_evaluation": needs_judge or None}
        rows.append({**link, **_copied_columns(details, "events")})
    site.session.execute(insert(DataIdentifierAssociation.__table__), rows)
    if needs_judge:  # a local rule covers what is attached later
        models.UpdatedDID(**site.key(parent), rule_evaluation_action=DIDReEvaluation.ATTACH).save(session=site.session)
    archives = select(DataIdentifier.name).where(DataIdentifier.is_archive, DataIdentifier.did_type == DIDType.FILE)
    if site.rows(archives, DataIdentifier.scope, DataIdentifier.name, site.with_old_rows(children)):
        _mark(site, [parent], "is_archive")
    site.resized.add(parent)


def _without_cycles(site: Site, container: Did, children: dict[Did, DidDetails], note: Note) -> dict[Did, DidDetails]:
    """Leaves out the children that would make a cycle. The namespace has none, but old links can
    stay here for a while, or below a rule."""
    above = site.with_ancestors([container])
    fitting = {}
    for child, details in children.items():
        if child in above:
            note(
                child, Code.WAITING, f"it cannot be attached to {container} yet, since it still contains that DID here"
            )
        else:
            fitting[child] = details
    return fitting


def _add_constituents(site: Site, archive: Did, children: dict[Did, DidDetails]) -> None:
    rows = []
    for child, details in children.items():
        rows.append({**site.key(archive), **_child_key(site, child), **_copied_columns(details, "length")})
    site.session.execute(insert(ConstituentAssociation.__table__), rows)
    _mark(site, list(children), "constituent")
    link = DataIdentifierAssociation
    datasets = site.rows(select(link.scope, link.name), link.child_scope, link.child_name, [archive])
    _mark(site, [archive, *map(did_of, datasets)], "is_archive")


def _copied_columns(child: DidDetails, events_column: str) -> dict[str, Any]:
    """Returns what Rucio copies from a file into its links."""
    entry, columns = child.entry, dict(child.entry.meta)
    is_file = entry.did_type == "FILE"
    return {
        "bytes": entry.size,
        "adler32": entry.adler32,
        "md5": entry.md5,
        "guid": columns["guid"].hex() if is_file and "guid" in columns else None,
        events_column: columns.get("events") if is_file else None,
    }


def _mark(site: Site, dids: list[Did], flag: str) -> None:
    """Sets a flag by which `list_replicas` finds the files in archives."""
    for did, row in site.did_rows(dids).items():
        if site.is_followed(row) and not getattr(row, flag):
            site.session.execute(update(DataIdentifier).where(*at(DataIdentifier, site.key(did))).values({flag: True}))


# ---- what follows from other changes


def copy_into_links(site: Site, file: Did, columns: Mapping[str, Any]) -> None:
    """Gives the attachments of a file its new GUID and events, as Rucio does."""
    link = DataIdentifierAssociation
    of_file = [*at(link, _child_key(site, file)), link.child_type == DIDType.FILE]
    site.session.execute(update(link).where(*of_file).values(guid=columns["guid"], events=columns.get("events")))
    site.resized.update(map(did_of, site.session.execute(select(link.scope, link.name).where(*of_file))))


def recount(site: Site) -> None:
    """Computes the sizes of the closed collections whose content has changed (R6.7). Rucio does
    that only when it closes one."""
    for collections in pages(site.with_ancestors(site.resized)):
        for did, row in site.did_rows(collections).items():
            if site.is_followed(row) and row.is_open is False:
                _recount(site, did, row.did_type)


def _recount(site: Site, collection: Did, did_type: DIDType) -> None:
    key, link = site.key(collection), DataIdentifierAssociation
    sums = select(func.count(), func.sum(link.bytes), func.sum(link.events)).select_from(link)
    if did_type == DIDType.DATASET:
        sums = sums.where(*at(link, key))
    else:
        datasets = list_one_did_childs_stmt(**key, did_type=DIDType.DATASET).subquery()
        sums = sums.join(datasets, (link.scope == datasets.c.scope) & (link.name == datasets.c.name))
    length, size, events = (int(value or 0) for value in site.session.execute(sums).one())
    locks = update(models.DatasetLock).where(*at(models.DatasetLock, key))
    site.session.execute(locks.values(length=length, bytes=size))
    row = update(DataIdentifier).where(*at(DataIdentifier, key))
    site.session.execute(row.values(length=length, bytes=size, events=events))
