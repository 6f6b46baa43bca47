"""Ends the part of this instance in the federation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nsync.clocks import wall_ms
from nsync.core.charter import amendments
from nsync.core.charter.documents import Document
from nsync.errors import ConfigError
from nsync.federation import revocations, stored
from nsync.federation.key_rotation import await_peers
from nsync.federation.signing import Signing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config
from nsync.instance.config import Settings
from nsync.instance.dialogue import Dialogue
from nsync.instance.open import bridge_of
from nsync.rucio_bridge.bridge import Bridge
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.host.schema_version import unknown_schema


class Departure(NamedTuple):
    """Names the instance that has left, and what it has signed for that."""

    instance: str
    signed: Sequence[DocumentState]


def leave(signing: Signing, dialogue: Dialogue, forget: bool = False) -> Departure:
    """Stops capturing, waits until the peers have the whole log, and revokes all keys. The last
    instance of an organisation also proposes that it leaves the charter.

    With `forget`, everything that this instance has published is retracted first. If it has left
    already, the peers are only notified again. Raises ConfigError and TransportError.
    """
    settings = config.read()
    me, bridge = settings.me, bridge_of(settings)
    known = stored.known(bridge.engine)
    entry = amendments.instance_entry(known, me.name, me.organisation)
    made: list[Document] = []
    if not all("ends" in one for one in entry["keys"]):
        with bridge.engine.connect() as connection:
            revocations.require_in_effect(connection, known, me.organisation)
        if forget:
            _require_retraction(bridge)
        if signing.export is None and signing.imported is None:
            signing.keys(settings.root_key)  # fails without a root key, before anything has changed
        fate = (
            "is retracted: it vanishes from the Rucios of the others, but stays in their logs"
            if forget
            else "stays with the others"
        )
        dialogue.note(f"What {me.name} has published {fate}.")
        if is_last := _is_last_instance(settings):
            dialogue.note(f"{me.organisation} can never come back with this name or its scope prefixes.")
        dialogue.confirm(f"Leave the federation {settings.charter.name!r}?")
        _end_log(settings, bridge, dialogue, forget)
        with bridge.engine.connect() as connection:
            ends = revocations.final_ends(connection, known, me.organisation, dialogue)
        amendments.close_keys(entry, ends)
        made.append(amendments.manifest_with(known, me.organisation, entry))
        if is_last:
            made.append(amendments.charter_with(known, [amendments.leaving(known, me.organisation, ends)]))
        known = stored.save(bridge.engine, sign(known, made, signing, settings.root_key, dialogue), settings.key_file)
    stored.send(known, [one for one in settings.charter.instances if one.name != me.name and not one.is_closed])
    return Departure(me.name, stored.states(known, made))


def _is_last_instance(settings: Settings) -> bool:
    """Tells whether the organisation has no other instance that signs."""
    me, organisation = settings.me, settings.charter.organisation(settings.me.organisation)
    return organisation is not None and all(one.is_closed or one.name == me.name for one in organisation.instances)


def _end_log(settings: Settings, bridge: Bridge, dialogue: Dialogue, forget: bool) -> None:
    """Stops publishing, and waits until every peer has the logs of this instance."""
    triggers.remove_live(bridge.engine)
    if forget:
        dialogue.note(f"retracted with {bridge.withdraw(wall_ms())} ops")
    if (lacking := await_peers(settings, {one.author for one in settings.me.keys})) is not None:
        raise ConfigError(f"not left yet: {lacking}. Let the node run, and run this again")


def _require_retraction(bridge: Bridge) -> None:
    """Raises ConfigError if the bridge would refuse to retract. The triggers are removed before it
    is asked, and an instance that stays must keep them."""
    with bridge.engine.connect() as connection:
        reason = bridge.publisher.held_back or unknown_schema(connection)
    if bridge.me.is_closed:
        reason = "the key on this host is revoked; run this where the newest key of the instance is"
    if reason is not None:
        raise ConfigError(f"nothing is retracted, and {bridge.me.name} has not left: {reason}")
