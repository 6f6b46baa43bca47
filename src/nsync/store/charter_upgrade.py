"""Gives the database of a release without an anchor its first one. The upgrade changes no entry
unless the operator has agreed (docs/operator/upgrading.md)."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import Connection

from nsync.errors import ConfigError
from nsync.store import documents
from nsync.store.logs.branches import Branches
from nsync.store.sql import named_values

_DROPPED = "dropped by upgrade"


def upgrade(connection: Connection, drop: Collection[str] = ()) -> None:
    """Lets the node judge by the present rules from its next step on. `drop` has the keys and
    versions, in hex, that may become void by that. Raises ConfigError if others would."""
    losses = _losses(connection)
    dropped = set((named_values.read(connection, _DROPPED) or b"").decode().split())
    if unknown := sorted(set(drop) - losses.keys() - dropped):
        raise ConfigError(f"--drop {unknown[0]}: the upgrade invalidates no such key or version; run it without --drop")
    dropped.update(drop)
    if undecided := {name: text for name, text in losses.items() if name not in dropped}:
        names = " --drop ".join(losses)
        raise ConfigError(
            "the upgrade has stopped, because it would change shared data. No entry has changed, and the node does not"
            f" start until you decide. {' '.join(undecided.values())} To drop all this, with what depends on it:"
            f" 'nsync bridge install --drop {names}'"
        )
    if drop:
        named_values.write(connection, _DROPPED, " ".join(sorted(dropped)).encode())
    documents.store_first_anchor(connection)


def _losses(connection: Connection) -> dict[str, str]:
    """Returns what counts here and would be void, each with a text that says how to keep it."""
    in_effect = documents.in_effect_without_anchor(connection)
    if in_effect is None:
        return {}
    by_new_rules, losses = documents.known(connection), {}
    # Both read all known documents, since what the waiting ones change is not due to the upgrade.
    by_old_rules = documents.without_anchor(connection, by_new_rules)
    line, version = by_new_rules.charter_chain(), in_effect.charter_chain()[-1]
    if version not in line and by_old_rules.charter_chain() != line:
        losses[version.hex()] = (
            f"The charter in effect, {version.hex()}, is not in the chain of charters that your organisation follows,"
            " and may be forged. To keep it, run 'nsync join INVITATION' with a new invitation of a member that follows"
            " it."
        )
    branches, before, after = Branches(connection, in_effect.charter()), by_old_rules.charter(), by_new_rules.charter()
    for instance in branches.charter.instances:
        for key in instance.keys:
            has_signed = key.ends != () and bool(branches.of(key.author))
            was, now = ((charter.name_of(key.author), charter.key_of(key.author)) for charter in (before, after))
            if has_signed and was != now:
                losses[key.key.hex()] = (
                    f"The key {key.key.hex()} has signed as {instance.name}, but the newest root keys of"
                    f" {instance.organisation} have not listed it so. To keep it, {instance.organisation} runs 'nsync"
                    f" key relist {key.key.hex()}' and starts its node, and others fetch that with 'nsync join"
                    " INVITATION'. That command also helps if the root keys in 'nsync charter show --json' are forged."
                )
    return losses
