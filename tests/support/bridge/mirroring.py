"""Runs the grants of in-process instances as their nodes do."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import select

from nsync.core.namespace.ops import encode_revoke
from nsync.rucio_bridge.outgoing.grants import mirror_grants
from nsync.rucio_bridge.outgoing.grants.mirror_grants import MirrorGrant
from nsync.store import schema
from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import SHARED


def update_grants(at: Instance) -> int:
    """Does the node's step for grants. Returns how many ops it has published."""
    at.now_ms += 60_000
    return at.bridge.update_grants(SHARED[at.name], at.now_ms).published


def run_nodes(instances: Sequence[Instance]) -> None:
    """Lets all instances work, keep their grants and follow those of others."""
    for _ in range(2):
        now_ms = max(one.now_ms for one in instances)
        for one in instances:
            one.now_ms = now_ms
        settle(instances)
        for one in instances:
            update_grants(one)
    settle(instances)


def grants_at(at: Instance) -> list[MirrorGrant]:
    """Returns the mirror grants of the instance's organisation."""
    with at.bridge.database.quick_read() as tx:
        return mirror_grants.of(tx, at.bridge.me.organisation)


def in_force(at: Instance) -> list[tuple[str, str]]:
    """Returns the instance and the scope of each mirror grant that is not revoked."""
    return sorted(one.pair for one in grants_at(at) if one.is_in_force)


def revoke_by_hand(at: Instance, to: str, scope: str) -> None:
    """Revokes one mirror grant, as every release of nsync can."""
    one = next(one for one in grants_at(at) if one.is_in_force and one.pair == (to, scope))
    at.bridge.publish_ops([encode_revoke(one.recorded.revoke)], at.now_ms)


def shared_scopes(at: Instance) -> set[str]:
    """Returns the scopes that the instance shares as a whole."""
    with at.engine.connect() as connection:
        return set(connection.execute(select(schema.shared_scope.c.scope)).scalars())
