"""Finds what the operator must do about withdrawn data. It only reads, so it waits for no lock."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial

from rucio.db.sqla.models import RSEAttrAssociation
from sqlalchemy import select

from nsync import Did
from nsync.follower import links, replicas
from nsync.follower.rses import ORIGIN
from nsync.follower.site import Site, did_of
from nsync.follower.state import Code, Kind, Misfit, digest


def duties(site: Site, withdrawn: Mapping[Did, Did]) -> dict[Did, Misfit]:
    """Returns the withdrawn DIDs that a local rule, copy or transfer holds. `withdrawn` has for
    each the DID that its withdrawal names."""
    if not withdrawn:
        return {}
    followed = [did for did, row in site.did_rows(withdrawn).items() if site.is_followed(row)]
    misfits = {}
    for did, reason in (_held_replicas(site, followed) | _held_links(site, list(withdrawn))).items():
        if (named := withdrawn.get(did)) is not None:
            text = f"its home has withdrawn {'it' if named == did else named}; {reason}"
            misfits[did] = Misfit(Kind.DID, did.scope, did.name, Code.WITHDRAWN, text, digest(named.names))
    return misfits


def _held_replicas(site: Site, files: list[Did]) -> dict[Did, str]:
    held = {did: "a rule or a transfer still uses its foreign replica" for did, _ in replicas.in_use(site, files)}
    foreign_ids = set(site.session.scalars(select(RSEAttrAssociation.rse_id).where(RSEAttrAssociation.key == ORIGIN)))
    for row in replicas.rows_of(site, files):
        if row.rse_id not in foreign_ids:
            held[did_of(row)] = "the reaper deletes its replica once no rule locks it"
    return held


def _held_links(site: Site, children: list[Did]) -> dict[Did, str]:
    held, rule_above = {}, cache(partial(links.rule_above, site))
    for child, parents in links.parents_here(site, children).items():
        for parent in sorted(parents):
            if parent.scope in site.scopes.owners and (rule := rule_above(parent)) is not None:
                held[child] = f"it stays in {parent} until {rule} ends"
    return held
