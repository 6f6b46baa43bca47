"""Declares a replica bad, so that Rucio's conveyor fetches the file again, and never so that it is
lost.

Rucio's necromancer takes a BAD replica minutes or hours later. If by then no other replica is
AVAILABLE or TEMPORARY_UNAVAILABLE, it marks the file LOST and detaches it from all datasets. If no
rule locks the replica, it has it deleted. Neither can be ruled out beforehand: a mirror may leave,
or begin its own repair.

So one transaction tests the conditions, declares, and takes the necromancer's step for a file that
can be recovered, both with Rucio's own functions. The replica goes from AVAILABLE to COPYING with a
request, and no necromancer ever sees it BAD. If the source goes later, the rule is STUCK, and
nothing is lost. These functions are the same in Rucio 38 to 42.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Optional

from rucio.common.constants import RseAttr
from rucio.common.types import InternalAccount, InternalScope
from rucio.common.utils import construct_non_deterministic_pfn
from rucio.core.replica import declare_bad_file_replicas, update_replicas_states
from rucio.core.rule import update_rules_for_bad_replica
from rucio.core.transfer import list_transfer_admin_accounts
from rucio.db.sqla import models
from rucio.db.sqla.constants import BadFilesStatus, ReplicaState
from sqlalchemy import or_, select

from nsync.common.failpoints import failpoint
from nsync.core.namespace.keys import Did
from nsync.preservation.verify.local_copies import FileCopy
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import replica_marks, rse_rows
from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_access.tables.scope_names import swapped

ISSUER = "root"
"""Names the account that Rucio records for the declaration. Each Rucio has it."""

_TOOLS = (RseAttr.FTS, RseAttr.GLOBUS_ENDPOINT_ID)
"""The attributes of which both ends of a transfer need one."""


def lock_rows(tx: RucioTransaction, did: Did, rse_ids: Collection[str]) -> None:
    """Keeps others from changing these replicas, their locks and their rules until the transaction
    ends. Raises OperationalError at once if somebody is changing them."""
    lock, rule = models.ReplicaLock, models.ReplicationRule
    locking = select(lock.rule_id).where(lock.scope == _scope(did), lock.name == did.name, lock.rse_id.in_(rse_ids))
    tx.session.execute(select(rule.id).where(rule.id.in_(locking)).with_for_update(nowait=True)).all()
    for table in (lock, models.RSEFileAssociation):
        named = (table.scope == _scope(did), table.name == did.name, table.rse_id.in_(rse_ids))
        tx.session.execute(select(table.rse_id).where(*named).with_for_update(nowait=True)).all()


def why_not_at(tx: RucioTransaction, bad: FileCopy, target: LocalRse) -> Optional[str]:
    """Says why Rucio would not bring a new copy to this RSE, and what to do; None if it would."""
    if is_sidecar():
        return "a sidecar cannot declare files bad or copy them"
    # These two come first: where they apply, the advice below would be refused, or lead nowhere.
    if not _is_fetched_to_same_path(tx, bad, target):
        return (
            f"{target.name} is not deterministic, and Rucio would write the file to another address than the published"
            " one"
        )
    if not tx.session.execute(select(models.RSE.availability_write).where(models.RSE.id == target.id)).scalar():
        return f"{target.name} is closed for writing"
    accounts = _locking_accounts(tx, bad)
    if not accounts:
        name = Did(swapped(bad.did.scope), bad.did.name)
        return (
            "no rule locks it, so Rucio would delete it and fetch nothing; add a rule, preferably on its dataset:"
            f" 'rucio rule add {name} --copies 1 --rses {target.name}'"
        )
    if not bad.agrees:
        return "its row in Rucio has another size or checksum than the file; correct the table replicas"
    if target.attributes.get(RseAttr.RESTRICTED_WRITE) and not _are_admins(tx, accounts):
        return (
            f"{target.name} has restricted_write, and a rule of an account without the attribute admin locks the file"
        )
    if not any(map(target.attributes.get, _TOOLS)):
        return f"{target.name} has no FTS server; {_how_to_set_fts(target)}"
    return None


def _how_to_set_fts(rse: LocalRse) -> str:
    return f"run '{release.set_command('rse attribute')} {rse.name} --key fts --value URL'"


def why_distrusted(tx: RucioTransaction, bad: FileCopy, source: LocalRse) -> Optional[str]:
    """Says why nobody should copy from `source`, not even by hand; None if it is trusted."""
    if source.fact.instance == tx.me.name:
        return None
    owner = tx.charter.by_name(source.fact.instance)
    if owner and tx.catalogue.rulings.may(owner, bad.did.scope, bad.did.name, "replica").effective:
        return None
    grant = f"nsync grant add {source.fact.instance} {bad.did.scope} replica"
    return (
        "its replica grant is revoked, and a checksum cannot detect a forgery; if the owner of the data trusts that "
        f"holder, the owner runs '{grant}'"
    )


def why_not_from(tx: RucioTransaction, bad: FileCopy, target: LocalRse, source: LocalRse) -> Optional[str]:
    """Says why Rucio's conveyor would not copy from `source` to `target`, and what to do; None if
    it would."""
    if why := why_distrusted(tx, bad, source):
        return why
    if source.attributes.get(RseAttr.RESTRICTED_READ) and not _are_admins(tx, _locking_accounts(tx, bad)):
        return "it has restricted_read, and a rule of an account without the attribute admin locks the file"
    if not any(source.attributes.get(tool) and target.attributes.get(tool) for tool in _TOOLS):
        if source.fact.instance == tx.me.name:
            return f"it has no attribute fts; {_how_to_set_fts(source)}"
        return "it has no attribute fts; set [nsync] fts in rucio.cfg, and restart the node"
    ends = (models.Distance.src_rse_id == source.id, models.Distance.dest_rse_id == target.id)
    if tx.session.execute(select(models.Distance.distance).where(*ends)).scalar() is None:
        command = f"{release.set_command('rse distance')} {source.name} {target.name} --distance 1"
        return f"it has no distance; run '{command}'"
    if not _have_common_protocol(tx, source, target):
        return f"it and {target.name} have no protocol for third-party copies in common; add one"
    return None


def _have_common_protocol(tx: RucioTransaction, source: LocalRse, target: LocalRse) -> bool:
    """Tells whether `source` offers third-party copies by a scheme that `target` accepts, or by one
    that Rucio takes for compatible."""
    protocols = rse_rows.protocol_rows(tx.session, [source.id, target.id])
    similar_schemes = release.similar_schemes()
    offered = {row.scheme for row in protocols[source.id] if row.third_party_copy_read is not None}
    accepted = set()
    for row in protocols[target.id]:
        if row.third_party_copy_write is not None:
            accepted.update([row.scheme, *similar_schemes.get(row.scheme, ())])
    return not offered.isdisjoint(accepted)


def declare(tx: RucioTransaction, bad: FileCopy, finding: str) -> None:
    """Declares a replica bad, and requests its transfer. Call it after `lock_rows`, and only if
    nothing above has a reason against it."""
    named = {"scope": _scope(bad.did), "name": bad.did.name, "rse_id": bad.rse_id}
    reason, issuer = f"nsync verify: {finding}", InternalAccount(ISSUER)
    declare_bad_file_replicas([dict(named)], reason, issuer, BadFilesStatus.BAD, force=True, session=tx.session)
    replica_marks.confirm(tx.connection, bad.rse_id, [bad.did])  # its state says the rest
    failpoint("verify-declared")
    update_rules_for_bad_replica(**named, nowait=True, session=tx.session, logger=lambda *_: None)
    tx.session.flush()


def take_back(tx: RucioTransaction, copy: FileCopy) -> None:
    """Makes a declared replica AVAILABLE, as a transfer does. Call it only for one that was just
    read and found right, and that Rucio has given up."""
    named = {"scope": _scope(copy.did), "name": copy.did.name, "rse_id": copy.rse_id}
    update_replicas_states([{**named, "state": ReplicaState.AVAILABLE}], session=tx.session)


def locking_rules(tx: RucioTransaction, copy: FileCopy) -> list[str]:
    """Returns the ids of the rules that lock a replica."""
    lock = models.ReplicaLock
    named = (lock.scope == _scope(copy.did), lock.name == copy.did.name, lock.rse_id == copy.rse_id)
    return sorted(tx.session.execute(select(lock.rule_id).where(*named)).scalars())


def _is_fetched_to_same_path(tx: RucioTransaction, bad: FileCopy, target: LocalRse) -> bool:
    """Tells whether the conveyor would write to the present path of a replica. At an RSE that is
    not deterministic, it makes a path from the name of a rule's DID (rucio/core/transfer.py)."""
    if target.deterministic:
        return True
    rule = models.ReplicationRule
    collections = tx.session.execute(select(rule.name).where(rule.id.in_(locking_rules(tx, bad)))).scalars().all()
    scope, convention = swapped(bad.did.scope), target.attributes.get(RseAttr.NAMING_CONVENTION)
    try:
        paths = {
            construct_non_deterministic_pfn(name, scope, bad.did.name, convention).lstrip("/") for name in collections
        }
    except Exception:  # of a policy package
        return False
    return paths == {(bad.path or "").lstrip("/")}


def _locking_accounts(tx: RucioTransaction, copy: FileCopy) -> set[Any]:
    """Returns the accounts whose rules lock a replica, and have not expired."""
    lock, rule = models.ReplicaLock, models.ReplicationRule
    named = (lock.scope == _scope(copy.did), lock.name == copy.did.name, lock.rse_id == copy.rse_id)
    lasts = or_(rule.expires_at.is_(None), rule.expires_at > utc_now(), rule.locked)
    query = select(rule.account).join(lock, lock.rule_id == rule.id).where(*named, lasts)
    return set(tx.session.execute(query).scalars())


def _are_admins(tx: RucioTransaction, accounts: set[Any]) -> bool:
    return bool(accounts <= list_transfer_admin_accounts(session=tx.session))


def _scope(did: Did) -> Any:
    return InternalScope(swapped(did.scope))
