"""Lets Rucio's daemons lose a file at the source of an import."""

from __future__ import annotations

from rucio.common.types import InternalScope
from rucio.core import replica, rule
from rucio.core.rse import get_rse_id


def necromancer(site, scope, name):
    with site.source.session() as session:
        rse_id = get_rse_id(site.rse, session=session)
        rule.update_rules_for_lost_replica(InternalScope(scope), name, rse_id, session=session)


def reaper(site, scope, name):
    with site.source.session() as session:
        for rse in (site.rse, "DISK"):
            files = [{"scope": InternalScope(scope), "name": name}]
            replica.delete_replicas(get_rse_id(rse, session=session), files, session=session)
