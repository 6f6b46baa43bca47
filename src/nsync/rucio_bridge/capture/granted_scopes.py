"""Decides what this instance shares in the scopes of other organisations in which it has a grant
(R5.2).

For example, atlas lets cms write in one of its scopes. From then on cms publishes what its users do
in that scope, provided that nsync has made the scope at cms. The owner shows that: it is then the
account `nsync-atlas`. A scope that cms had before may hold private data, so its operator must add
it to `[nsync] shared_scopes`.

A grant of only `replica` shares no scope. It lets cms publish just its own replicas of the files
there. The triggers report each change of a replica whose file is in the catalogue, but cms may have
made replicas before the grant. So whenever such a grant comes or goes, an audit reads the replicas
of cms in that scope.

`outgoing.grants.upkeep` asks here whether the grants have changed, and `outgoing.options` puts the
shared scopes into effect.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from rucio.common.types import InternalScope
from sqlalchemy import select

from nsync.core.charter.charter import Charter
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.rows import SCOPES
from nsync.rucio_bridge.capture import audit
from nsync.store import schema
from nsync.store.sql import named_values

_FOLLOWED = "replica grants"
"""Names the stored value that has the result of `_replica_grants` at the last `audit_replicas`."""


def shared(tx: RucioTransaction) -> set[str]:
    """Returns the granted scopes that nsync made in this Rucio."""
    granted = tx.catalogue.rulings.granted_scopes(tx.me)
    if not granted:
        return set()
    is_granted = SCOPES.c.scope.in_([InternalScope(scope) for scope in granted])
    owners = tx.session.execute(select(SCOPES.c.scope, SCOPES.c.account).where(is_granted))
    names = [(scope.external, account.external) for scope, account in owners]
    return {scope for scope, account in names if account == account_of(_home(tx.charter, scope))}


def with_other_replica_grants(tx: RucioTransaction) -> list[str]:
    """Returns the scopes in which a grant of `replica` has come or gone since `audit_replicas`."""
    followed = json.loads(named_values.read(tx.connection, _FOLLOWED) or b"{}")
    return sorted(scope for scope, names in _replica_grants(tx).items() if names != followed.get(scope))


def audit_replicas(tx: RucioTransaction, scopes: Iterable[str]) -> None:
    """Requests audits of this instance's replicas in `scopes`, and notes the present grants."""
    for scope in scopes:
        audit.request_for_replicas(tx.connection, scope)
    named_values.write(tx.connection, _FOLLOWED, json.dumps(_replica_grants(tx)).encode())


def audit_unparked(tx: RucioTransaction) -> None:
    """Requests audits of the replicas that were not published because their files were parked.

    It is called after a retry has written parked rows. It audits each scope that has had a grant of
    `replica`, and is not shared as a whole.
    """
    shared_here = set(tx.connection.execute(select(schema.shared_scope.c.scope)).scalars())
    for scope in sorted(_replica_grants(tx).keys() - shared_here):
        audit.request_for_replicas(tx.connection, scope)


def _replica_grants(tx: RucioTransaction) -> dict[str, list[str]]:
    """Returns the scopes in which this instance has had a grant of `replica`, each with the names
    of the valid ones."""
    names_by_scope: dict[str, list[str]] = {}
    for grant in tx.catalogue.rulings.grants_to(tx.me):
        if "replica" in grant.grant.verbs:
            valid_names = names_by_scope.setdefault(grant.grant.scope, [])
            if not grant.revocations:
                valid_names.append(grant.name)
    return names_by_scope


def _home(charter: Charter, scope: str) -> str:
    home = charter.home(scope)
    return home.name if home is not None else ""
