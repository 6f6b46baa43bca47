"""Finds what the operator must do about withdrawn data. It only reads, so it waits for no lock."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from functools import cache, partial

from rucio.db.sqla.models import ConstituentAssociation, RSEAttrAssociation
from sqlalchemy import select

from nsync import Did
from nsync.follower import links, replicas
from nsync.follower.site import ORIGIN, Site, child_of, did_of
from nsync.follower.state import Code, Kind, Misfit, digest


def duties(site: Site, withdrawn: Mapping[Did, Did]) -> dict[Did, Misfit]:
    """Returns the withdrawn DIDs that a local rule, copy, archive or transfer holds. `withdrawn`
    has for each the DID that its withdrawal names."""
    if not withdrawn:
        return {}
    followed = [did for did, row in site.did_rows(withdrawn).items() if site.is_followed(row)]
    misfits = {}
    held = _held_replicas(site, followed) | _held_links(site, list(withdrawn))
    for did, reason in (_held_in_archives(site, list(withdrawn), followed) | held).items():
        if (named := withdrawn.get(did)) is not None:
            text = f"its home has withdrawn {'it' if named == did else named}; {reason}"
            misfits[did] = Misfit(Kind.DID, did.scope, did.name, Code.WITHDRAWN, text, digest(named.names))
    return misfits


def _held_replicas(site: Site, files: list[Did]) -> dict[Did, str]:
    held = {did: "a rule or a transfer still uses its remote replica" for did, _ in replicas.in_use(site, files)}
    return held | dict.fromkeys(_stored(site, files), "the reaper deletes its replica once no rule locks it")


def _stored(site: Site, files: Collection[Did]) -> set[Did]:
    """Returns the files that have a replica at the site's own storage, in any state."""
    if not (rows := replicas.rows_of(site, files)):
        return set()
    foreign_ids = set(site.session.scalars(select(RSEAttrAssociation.rse_id).where(RSEAttrAssociation.key == ORIGIN)))
    return {did_of(row) for row in rows if row.rse_id not in foreign_ids}


def _held_in_archives(site: Site, withdrawn: list[Did], followed: list[Did]) -> dict[Did, str]:
    """The namespace knows the links that the follower has deleted, and Rucio those of local users.
    A withdrawn foreign archive is listed under its own name."""
    stated = site.namespace.archives_of(withdrawn)
    foreign = {did for did, row in site.did_rows(set().union(*stated.values())).items() if site.is_followed(row)}
    around = {file: {file} for file in followed}
    for file, archives in stated.items():
        around.setdefault(file, set()).update(archives & foreign)
    _add_archives_above(site, around)
    stored = _stored(site, {archive for file, archives in around.items() for archive in archives - {file}})
    stored -= site.namespace.withdrawn(stored & foreign)
    return {
        file: f"the archive {min(kept)} has its bytes; the reaper deletes that archive once no rule locks it"
        for file, archives in around.items()
        if (kept := archives & stored)
    }


def _add_archives_above(site: Site, groups: Mapping[Did, set[Did]]) -> None:
    """Adds to each group of files the archives that contain one of them here, at any depth."""
    link = ConstituentAssociation
    query = select(link.scope, link.name, link.child_scope, link.child_name)
    levels = {name: set(files) for name, files in groups.items()}
    while rows := site.rows(query, link.child_scope, link.child_name, set().union(*levels.values())):
        parents = defaultdict(set)
        for row in rows:
            parents[child_of(row)].add(did_of(row))
        for name, files in groups.items():
            levels[name] = {archive for file in levels[name] for archive in parents[file]} - files
            files.update(levels[name])


def _held_links(site: Site, children: list[Did]) -> dict[Did, str]:
    held, rule_above = {}, cache(partial(links.rule_above, site))
    for child, parents in links.parents_here(site, children).items():
        for parent in sorted(parents):
            if parent.scope in site.scopes.owners and (rule := rule_above(parent)) is not None:
                held[child] = f"it stays in {parent} until {rule} ends"
    return held
