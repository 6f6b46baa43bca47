"""Manages what other instances may do in the scopes of this instance's organisation (R5.2)."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import Optional

from nsync.admin import names
from nsync.admin.dialogue import Dialogue
from nsync.clocks import wall_ms
from nsync.core.charter.permissions import RecordedGrant, Ruling
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.ops import Grant, encode_grant, encode_revoke
from nsync.errors import ConfigError
from nsync.node import config
from nsync.node.start import bridge_of
from nsync.rucio_bridge.capture import granted_scopes
from nsync.rucio_bridge.database import RucioDatabase
from nsync.rucio_bridge.host.engine import get_engine
from nsync.rucio_bridge.host.naming_rules import name_problem
from nsync.store.transaction import Transaction
from nsync.wording import choices, hint, slip_of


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
    settings = config.read()
    bridge, charter, me = bridge_of(settings), settings.charter, settings.me
    with bridge.engine.connect() as connection:
        known = names.scopes(connection, charter)
        is_shared = scope in {*settings.shared_scopes, *Transaction(connection, charter).catalogue.names.scopes()}
    home = charter.home(scope)
    if home is None or home.name != me.organisation:
        whose = "delegated to nobody" if home is None else f"{home.name}'s"
        own = [one for one in known if charter.is_home(me, one)]
        raise ConfigError(
            f"scope {scope!r} is {whose}; only the owner of a scope can grant access to it{hint(scope, own)}"
        )
    to = names.instance(charter, instance)
    if scope not in known and not new_scope:
        _question_scope(scope, known, dialogue)
    if scope in known and not is_shared:
        dialogue.warn(
            f"nothing of {scope} is shared, so the Rucio of {instance} does not have this scope, and its users can use"
            " the grant only as guests here; to share the scope, add it to [nsync] shared_scopes"
        )
    if to.is_closed:
        dialogue.warn(f"the key of {instance} is revoked, so nothing that it writes is valid; see 'nsync charter show'")
    verbs = tuple(sorted({verb for word in rights for verb in VERB_SETS.get(word, (word,))}))
    end_ms = None if until is None else int(until.timestamp() * 1000)
    (changeset,) = bridge.publish_ops([encode_grant(Grant(instance, scope, prefix, verbs, end_ms))], wall_ms()).applied
    (recorded,) = [
        one
        for one in _recorded_grants(bridge.database, me.organisation)
        if (one.dot.author, one.dot.seq) == (changeset.author, changeset.first)
    ]
    return recorded


def revoke(name: str) -> RecordedGrant:
    """Revokes the grant of this organisation that has this name. Raises ConfigError."""
    bridge = bridge_of(config.read())
    organisation = bridge.me.organisation
    valid = {one.name: one for one in _recorded_grants(bridge.database, organisation) if not one.revocations}
    if (given := valid.get(name)) is None:
        raise ConfigError(
            f"{organisation} has made no grant {name}, or has revoked it; 'nsync grant list' shows all grants. Not"
            f" revoked: {choices(name, valid)}"
        )
    bridge.publish_ops([encode_revoke(given.revoke)], wall_ms())
    return given


def by_organisation() -> dict[str, list[RecordedGrant]]:
    """Returns the grants that each organisation has made. It needs no key."""
    database = _open_to_read()
    return {one.name: _recorded_grants(database, one.name) for one in database.charter.organisations}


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


def _question_scope(scope: str, known: Collection[str], dialogue: Dialogue) -> None:
    """Raises ConfigError if a scope that does not exist is probably mistyped, and warns otherwise:
    a grant may come before its scope."""
    if (right := slip_of(scope, known)) is not None:
        raise ConfigError(
            f"there is no scope {scope!r} here. Did you mean {right!r}? If it is still to be made, add --new-scope"
        )
    if (problem := name_problem("scope", scope)) is not None:
        raise ConfigError(f"there is no scope {scope!r} here, and there can be none: {problem}")
    dialogue.warn(f"there is no scope {scope!r} here yet; the grant is for exactly this name{hint(scope, known)}")


def _recorded_grants(database: RucioDatabase, organisation: str) -> list[RecordedGrant]:
    """Returns all grants of an organisation."""
    with database.quick_read() as tx:
        return list(granted_scopes.grants_of(tx, organisation))
