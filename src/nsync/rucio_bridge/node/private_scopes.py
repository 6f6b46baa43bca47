"""Finds the batches that wait only for a private scope with the name of a foreign one (R7.6).

For example, atlas shares the scope `data`, and cms has a private scope of that name. cms parks all
that atlas publishes in it.

Such batches may wait for years. So a round of retries asks once for each such scope, and leaves all
its batches alone for as long as the answer is their stored reason. A change at their home needs no
round: it tries the batch when it is applied (`incoming.joining`).

Nothing is read out of the stored reason. If the advice has changed, or a release words it
otherwise, the batch is tried once, which stores the new text.
"""

from __future__ import annotations

from sqlalchemy import select, text

from nsync.core.namespace.keys import Scope
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.store import schema
from nsync.store.parked_codes import BatchKind
from nsync.store.sql.queries import using_indexes

_ROW = schema.parked.c
_SCOPES = text(
    """
    WITH RECURSIVE s (scope) AS (
        SELECT min(scope) FROM nsync_parked WHERE name IS NOT NULL
        UNION ALL
        SELECT (SELECT min(scope) FROM nsync_parked WHERE name IS NOT NULL AND scope > s.scope)
        FROM s WHERE s.scope IS NOT NULL
    ) SELECT scope FROM s WHERE scope IS NOT NULL
    """
)
"""Asks for the scopes of the parked DIDs. It reads one entry of the index for each."""


def blocked_batches(tx: RucioTransaction) -> set[str]:
    """Returns the names of the batches in which a try would change nothing, since private scopes
    are still in the way. It reads no entry of the catalogue, and no DID of Rucio."""
    with using_indexes(tx.connection):
        scopes = list(map(Scope, tx.connection.execute(_SCOPES).scalars()))
        private = EntryChecks(tx).in_private_scopes(scopes)
        if not private:
            return set()
        is_private = _ROW.reason.in_([reason.text for reason in private.values()])
        other_scopes = [scope.scope for scope in scopes if scope not in private]
        batches = select(_ROW.batch)
        causes = batches.where(_ROW.is_cause, _ROW.kind.in_([BatchKind.WHOLE.value, BatchKind.PARTIAL.value]))
        blocked = causes.where(is_private).except_(
            causes.where(~is_private),
            # What waits alone may fit by now, and a DID with a row may have to be suspended.
            batches.where(~_ROW.is_cause, _ROW.kind == BatchKind.PARTIAL.value),
            batches.where(_ROW.scope.in_(other_scopes), _ROW.name.is_not(None), _ROW.had_row),
        )
        return set(tx.connection.execute(blocked).scalars())
