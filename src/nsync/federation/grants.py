"""Manages what other instances may do in the scopes of this instance's organisation (R5.2)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from operator import attrgetter
from typing import NamedTuple, Optional

from sqlalchemy import select

from nsync.common.clocks import wall_ms
from nsync.common.wording import choices, hint, slip_of
from nsync.core.charter.charter import Charter, Instance
from nsync.core.charter.permissions import RecordedGrant, Ruling
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.ops import Grant, encode_grant, encode_revoke
from nsync.errors import ConfigError
from nsync.instance import config, mirrors_option, names
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.host.naming_rules import name_problem
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.outgoing.grants import mirror_grants
from nsync.store import schema
from nsync.store.transaction import Transaction

CURATING = ("write", "publish", "remove")


class ListedGrant(NamedTuple):
    """Describes a grant, and what `[nsync] mirrors` has to do with it."""

    home: str
    recorded: RecordedGrant
    maintained_by: Optional[str]
    """The instance whose option has made it; None if it was made by hand. In JSON: `kept_by`."""
    is_refused: bool
    """Tells whether it was revoked by hand, so that the option makes no equal one."""


def add(
    instance: str,
    scope: str,
    rights: Collection[str],
    dialogue: Dialogue,
    prefix: str = "",
    until: Optional[datetime] = None,
    new_scope: bool = False,
) -> RecordedGrant:
    """Publishes a grant. `rights` are verbs, or names of sets of verbs. `new_scope` says that the
    scope does not exist yet, and is not mistyped. Raises ConfigError."""
    if is_sidecar():
        _check_on_sidecar(scope, rights)
    settings = config.read()
    bridge, charter = bridge_of(settings), settings.charter
    with bridge.engine.connect() as connection:
        existing_scopes = names.scopes(connection, charter)
        is_shared = scope in {*settings.shared_scopes, *Transaction(connection, charter).catalogue.names.scopes()}

    _require_own_scope(charter, settings.me, scope, existing_scopes)
    grantee = names.instance(charter, instance)
    if scope not in existing_scopes:
        if not new_scope:
            _question_scope(scope, existing_scopes, dialogue)
    elif not is_shared and not is_sidecar():
        dialogue.warn(
            f"nothing of {scope} is shared, so the Rucio of {instance} does not have this scope, and its users can use"
            " the grant only as guests here; to share the scope, add it to [nsync] shared_scopes"
        )
    if grantee.is_closed:
        dialogue.warn(f"the key of {instance} is revoked, so nothing that it writes is valid; see 'nsync charter show'")

    end_ms = None if until is None else int(until.timestamp() * 1000)
    return _publish(bridge, settings.me.organisation, Grant(instance, scope, prefix, _verbs(rights), end_ms))


def _require_own_scope(charter: Charter, me: Instance, scope: str, existing_scopes: Collection[str]) -> None:
    """Raises ConfigError unless `scope` belongs to this organisation."""
    if charter.is_home(me, scope):
        return
    home = charter.home(scope)
    whose = "delegated to nobody" if home is None else f"{home.name}'s"
    own_scopes = [name for name in existing_scopes if charter.is_home(me, name)]
    raise ConfigError(
        f"scope {scope!r} is {whose}; only the owner of a scope can grant access to it{hint(scope, own_scopes)}"
    )


def _publish(bridge: Bridge, organisation: str, grant: Grant) -> RecordedGrant:
    """Signs a grant, and reads it back for the name that its position in the log gives it."""
    changeset, *_ = bridge.publish_ops([encode_grant(grant)], wall_ms()).applied
    (published,) = [
        recorded
        for recorded in _recorded_grants(bridge.database, organisation)
        if (recorded.dot.author, recorded.dot.seq) == (changeset.author, changeset.first)
    ]
    return published


def _verbs(rights: Collection[str]) -> tuple[str, ...]:
    """Returns the verbs that `rights` stand for, each once."""
    return tuple(sorted({verb for right in rights for verb in VERB_SETS.get(right, (right,))}))


def _check_on_sidecar(scope: str, rights: Collection[str]) -> None:
    """Raises ConfigError for a grant that a sidecar cannot honour."""
    if set(_verbs(rights)) & set(VERB_SETS["read"]):
        raise ConfigError("a sidecar cannot grant 'read': it has no server at which guests could log in")
    if set(rights) != {"replica"} and _is_imported(scope):
        raise ConfigError(f"a sidecar grants only 'replica' in {scope}: imported data are changed at their source")


def _is_imported(scope: str) -> bool:
    query = select(schema.imported.c.id).where(schema.imported.c.scope == scope).limit(1)
    with get_engine().connect() as connection:
        return connection.execute(query).first() is not None


def appoint_curator(bridge: Bridge, instance: str, dialogue: Dialogue) -> None:
    """Grants `instance` the CURATING rights in each scope of this organisation that has shared
    data, unless it has them already."""
    with bridge.database.quick_read() as tx:
        scopes = [scope for scope in tx.catalogue.names.scopes() if tx.charter.is_home(bridge.me, scope)]
        unrevoked = {given.grant for given in tx.grants_of(bridge.me.organisation) if not given.revocations}
    curator_grants = []
    for scope in scopes:
        if is_sidecar() and _is_imported(scope):
            dialogue.warn(f"{instance} gets no grant in {scope}: imported data are changed at their source")
        else:
            curator_grants.append(Grant(instance, scope, "", _verbs(CURATING), None))
    if ops := [encode_grant(grant) for grant in curator_grants if grant not in unrevoked]:
        bridge.publish_ops(ops, wall_ms())
    dialogue.note(f"{instance} may curate in {', '.join(grant.scope for grant in curator_grants) or 'no scope'}.")


def revoke(name: str, dialogue: Dialogue) -> RecordedGrant:
    """Revokes the grant of this organisation that has this name, and the equal ones that `[nsync]
    mirrors` has made at other instances. Raises ConfigError."""
    bridge = bridge_of(config.read())
    organisation = bridge.me.organisation
    with bridge.database.quick_read() as tx:
        valid = {grant.recorded.name: grant for grant in _listed(tx, organisation) if not grant.recorded.revocations}
    if name not in valid:
        raise ConfigError(
            f"{organisation} has made no grant {name}, or has revoked it; 'nsync grant list' shows all grants. Not"
            f" revoked: {choices(name, valid)}"
        )
    revoked = valid.pop(name).recorded
    duplicates, remaining = [], []
    for grant in valid.values():
        if grant.maintained_by and grant.recorded.grant == revoked.grant:
            duplicates.append(grant.recorded)
        else:
            remaining.append(grant)

    bridge.publish_ops([encode_revoke(recorded.revoke) for recorded in (revoked, *duplicates)], wall_ms())
    for duplicate in duplicates:
        dialogue.note(f"The equal grant {duplicate.name}, which the option [nsync] mirrors has made, is revoked too.")
    for text in _about_replicas(revoked.grant, remaining):
        dialogue.note(text)
    return revoked


def _about_replicas(revoked: Grant, remaining: Sequence[ListedGrant]) -> Iterator[str]:
    """Says what a revocation means for the replicas of the grantee. The `remaining` grants are
    still valid."""
    if "replica" not in revoked.verbs:
        return
    to, scope = revoked.to, revoked.scope
    may_still_publish = False
    for other in remaining:
        grant = other.recorded.grant
        if grant.to == to and grant.scope == scope and "replica" in grant.verbs:
            may_still_publish = True
            origin = (
                f", which the option [nsync] mirrors at {other.maintained_by} maintains" if other.maintained_by else ""
            )
            yield f"{to} may still publish replicas in {scope}, by the grant {other.recorded.name}{origin}."
    if not may_still_publish:
        yield (
            f"Any replicas that {to} has published in {scope} stay listed, also if it deletes them: it cannot remove "
            "them from the namespace now. They no longer count as copies."
        )
    if revoked == mirror_grants.grant_for(to, scope):
        yield f"[nsync] mirrors does not renew this grant. To give it back: 'nsync grant add {to} {scope} replica'"


def listing() -> list[ListedGrant]:
    """Returns the grants of all organisations. It needs no key."""
    database = _open_to_read()
    with database.quick_read() as tx:
        return [grant for home in database.charter.organisations for grant in _listed(tx, home.name)]


def not_renewed(grants: Sequence[ListedGrant]) -> list[Grant]:
    """Returns the grants of this organisation that `[nsync] mirrors` would make, if they had not
    been revoked by hand."""
    settings = config.read_public()
    option = mirrors_option.read(settings.charter, settings.me) or ()
    mirrors = {
        instance.name
        for instance in mirror_grants.named(option, settings.charter, settings.me)
        if not instance.is_closed
    }
    to_mirrors = [
        grant for grant in grants if grant.home == settings.me.organisation and grant.recorded.grant.to in mirrors
    ]
    unrevoked = {grant.recorded.grant for grant in to_mirrors if not grant.recorded.revocations}
    return sorted(
        {grant.recorded.grant for grant in to_mirrors if grant.is_refused} - unrevoked, key=attrgetter("to", "scope")
    )


def _listed(tx: Transaction, organisation: str) -> Iterator[ListedGrant]:
    """Yields the grants of an organisation, revoked ones included."""
    of_mirrors = {grant.recorded.name: grant for grant in mirror_grants.of(tx, organisation)}
    for recorded in tx.grants_of(organisation):
        mirror_grant = of_mirrors.get(recorded.name)
        if mirror_grant is None:
            yield ListedGrant(organisation, recorded, maintained_by=None, is_refused=False)
            continue
        maintainer = mirror_grant.maintained_by
        maintained_by = None if maintainer is None else maintainer.name
        yield ListedGrant(organisation, recorded, maintained_by, is_refused=mirror_grant.is_revoked_by_hand)


def ruling(instance: str, scope: str, name: Optional[str], verb: str, dialogue: Dialogue) -> Ruling:
    """Tells whether `instance` may do `verb` with a DID or in a scope, and why. It needs no key."""
    database = _open_to_read()
    who = names.instance(database.charter, instance)
    with database.quick_read() as tx:
        if (unknown := names.no_scope(tx.connection, database.charter, scope)) is not None:
            dialogue.warn(unknown)
        return tx.catalogue.rulings.may(who, scope, name, verb, wall_ms())


def _open_to_read() -> RucioDatabase:
    settings = config.read_public()
    return RucioDatabase(get_engine(), settings.charter, settings.me)


def _question_scope(scope: str, existing_scopes: Collection[str], dialogue: Dialogue) -> None:
    """Raises ConfigError if a scope that does not exist is probably mistyped, and warns otherwise:
    a grant may come before its scope."""
    if (meant := slip_of(scope, existing_scopes)) is not None:
        raise ConfigError(
            f"there is no scope {scope!r} here. Did you mean {meant!r}? If it is still to be made, add --new-scope"
        )
    if (problem := name_problem("scope", scope)) is not None:
        raise ConfigError(f"there is no scope {scope!r} here, and there can be none: {problem}")
    dialogue.warn(
        f"there is no scope {scope!r} here yet; the grant is for exactly this name{hint(scope, existing_scopes)}"
    )


def _recorded_grants(database: RucioDatabase, organisation: str) -> list[RecordedGrant]:
    """Returns all grants of an organisation."""
    with database.quick_read() as tx:
        return list(tx.grants_of(organisation))
