"""Does what the grants ask of a node (R5.2).

It follows the grants that this instance has got, revokes those of its organisation whose time is
over, and keeps those of `[nsync] mirrors`. While nothing changes, a step is one short query.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import func, select

from nsync.core.namespace.ops import Grant
from nsync.rucio_bridge.capture import granted_scopes, triggers
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.grants import mirror_grants, public_scopes
from nsync.rucio_bridge.publisher import Publisher
from nsync.store import schema
from nsync.store.transaction import Applied

SEARCH_MS_FREE = 100
"""Says how long a search through public collections may take and still follow each change."""
SEARCH_PAUSES = 50
"""Says how many times its length the node waits after a longer search: it takes 2 % of the time."""

_COUNTS = select(
    select(func.count()).select_from(schema.grant).scalar_subquery(),
    select(func.count()).select_from(schema.revocation).scalar_subquery(),
    select(func.coalesce(func.sum(schema.branch.c.applied), 0)).scalar_subquery(),
)


class _Seen(NamedTuple):
    """Says what the last step has dealt with."""

    grants: object = None
    """Holds how many grants and revocations were applied, and the hash of the charter."""
    ops: int = 0
    """Says how many ops were applied."""
    next_ms: float = math.inf
    """Says when a grant ends, or a search is due."""


class GrantUpkeep:
    """Remembers between two steps what need not be read again."""

    def __init__(self, database: RucioDatabase, publisher: Publisher, option: Optional[Collection[str]]) -> None:
        """Takes the words of `[nsync] mirrors`. If it is not set, None leaves all as it is."""
        self._database, self._publisher, self.option = database, publisher, option
        self._seen = _Seen()
        self._search_ms = 0.0
        """Says from when the next search may run."""

    def step(self, shared_scopes: Sequence[str], now_ms: int) -> list[Applied]:
        """Does what is due, and returns what it has published."""
        with self._database.quick_read() as tx:
            grants, revocations, ops = tx.connection.execute(_COUNTS).one()
            seen = _Seen((grants, revocations, tx.charter.hash, self.option), 0 if self.option is None else ops)
            if seen[:2] == self._seen[:2] and now_ms < self._seen.next_ms:
                return []
            is_followed = seen.grants == self._seen.grants
            ended, end_ms = granted_scopes.ended(tx, now_ms)
            scopes, search_ms = self._public_scopes(tx, now_ms)
            has_work = bool(ended or self._mirror_ops(tx, scopes))
        if not is_followed:
            self._follow(shared_scopes)
        published = self._publish(scopes, now_ms) if has_work else []
        if published is not None:
            self._seen = seen._replace(next_ms=min(end_ms, search_ms))
        return published or []

    def _follow(self, shared_scopes: Sequence[str]) -> None:
        """Shares the scopes that were granted, and no longer those that were revoked."""
        with self._database.quick_read() as tx:
            scopes = set(shared_scopes) | granted_scopes.shared(tx)
            if scopes == set(tx.connection.execute(select(schema.shared_scope.c.scope)).scalars()):
                return
        with self._database.writing() as tx:
            triggers.share(tx.connection, scopes)

    def _public_scopes(self, tx: RucioTransaction, now_ms: int) -> tuple[set[str], float]:
        """Returns the own scopes that have or had public data, and when to search for the others if
        that must wait.

        A scope stays one of them when its data are suspended, so that mirrors can still retract.
        """
        if not (mirrors := mirror_grants.named(self.option or (), tx.charter, tx.me)):
            return set(), math.inf
        own, grants = public_scopes.own(tx), mirror_grants.of(tx, tx.me.organisation)
        found = own & {one.recorded.grant.scope for one in grants if one.kept_by is not None}
        unsettled = {one.scope for one in mirror_grants.to_make(grants, mirrors, own - found)}
        found |= public_scopes.with_records(tx, unsettled)
        if unsettled <= found:
            return found, math.inf
        if now_ms < self._search_ms:
            return found, self._search_ms
        began = time.monotonic()
        found |= public_scopes.with_content(tx, unsettled - found)
        took_ms = (time.monotonic() - began) * 1000
        self._search_ms = now_ms + took_ms * SEARCH_PAUSES if took_ms > SEARCH_MS_FREE else 0
        return found, math.inf

    def _mirror_ops(self, tx: RucioTransaction, scopes: Collection[str]) -> list[bytes]:
        if self.option is None:
            return []
        grants = mirror_grants.of(tx, tx.me.organisation)
        mirrors = mirror_grants.named(self.option, tx.charter, tx.me)
        made: list[Grant] = [] if _lacks_own_ops(tx) else mirror_grants.to_make(grants, mirrors, scopes)
        return list(mirror_grants.ops_of(made, mirror_grants.to_revoke(grants, mirrors, tx.me)))

    def _publish(self, scopes: Collection[str], now_ms: int) -> Optional[list[Applied]]:
        """Decides again under the write lock, and signs. Returns None if nothing may be signed."""
        if not self._publisher.may_sign():
            return None
        with self._database.writing_rucio() as tx:
            if not self._database.is_known(tx):
                return None
            ops = [*granted_scopes.ended(tx, now_ms)[0], *self._mirror_ops(tx, scopes)]
            return [self._publisher.publish_ops(tx, ops, now_ms)] if ops else []


def _lacks_own_ops(tx: RucioTransaction) -> bool:
    """Tells whether ops of this organisation wait to be applied, as after a restore. They may hold
    grants, and revocations by hand."""
    home = tx.charter.organisation(tx.me.organisation)
    return home is not None and any(one.applied < one.last and not one.refused for one in tx.branches.all_of(home))
