"""Ends the part of this instance in the federation."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from nsync.clocks import wall_ms
from nsync.core.charter import amendments
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.federation import revocations, stored
from nsync.federation.key_rotation import await_peers
from nsync.federation.signing import Signing, check_competing, sign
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
    if not all("ends" in listed_key for listed_key in entry["keys"]):
        try:
            _prepare(settings, bridge, known, signing, dialogue, forget)
            _end_log(settings, bridge, dialogue, forget)
            made = _last_documents(settings, bridge, known, dialogue)
            signed = sign(known, made, signing, settings.root_key, dialogue)
            known = stored.save(bridge.engine, signed, settings.key_file, checked=known)
        except BaseException:  # also Ctrl-C, a "no", and an export
            _warn_if_not_capturing(settings, bridge, dialogue)
            raise
    stored.send(
        known,
        [instance for instance in settings.charter.instances if instance.name != me.name and not instance.is_closed],
    )
    return Departure(me.name, stored.states(known, made))


def _prepare(
    settings: Settings, bridge: Bridge, known: KnownDocuments, signing: Signing, dialogue: Dialogue, forget: bool
) -> None:
    """Asks the operator, and raises ConfigError for each obstacle that shows before anything has
    changed."""
    me = settings.me
    with bridge.engine.connect() as connection:
        revocations.require_in_effect(connection, known, me.organisation)
    if signing.export is None and signing.imported is None:
        signing.keys(settings.root_key)  # fails without a root key
    fate = "stays with the others"
    if forget:
        _require_retraction(bridge)
        fate = "is retracted: it vanishes from the Rucios of the others, but stays in their logs"
    dialogue.note(f"What {me.name} has published {fate}.")
    if _is_last_instance(settings):
        draft = amendments.charter_with(known, [amendments.leaving(known, me.organisation, {})])
        check_competing(known, [draft], me.organisation, signing, dialogue)
        dialogue.note(f"{me.organisation} can never come back with this name or its scope prefixes.")
    dialogue.confirm(f"Leave the federation {settings.charter.name!r}?")
    dialogue.note("waiting until every peer answers")
    _require_peers(settings, authors=())  # the logs still grow, so they cannot be compared yet


def _last_documents(settings: Settings, bridge: Bridge, known: KnownDocuments, dialogue: Dialogue) -> list[Document]:
    """Returns the manifest that revokes all keys, and for a last instance the next charter."""
    me = settings.me
    with bridge.engine.connect() as connection:
        ends = revocations.final_ends(connection, known, me.organisation, dialogue)
    entry = amendments.instance_entry(known, me.name, me.organisation)
    amendments.close_keys(entry, ends)
    made = [amendments.manifest_with(known, me.organisation, entry)]
    if _is_last_instance(settings):
        made.append(amendments.charter_with(known, [amendments.leaving(known, me.organisation, ends)]))
    return made


def _warn_if_not_capturing(settings: Settings, bridge: Bridge, dialogue: Dialogue) -> None:
    with bridge.engine.connect() as connection:
        if settings.polling is None and triggers.missing(connection):
            dialogue.warn(
                f"{settings.me.name} has not left, but its triggers are removed, so changes in this Rucio are not"
                " captured. To finish, run 'nsync leave' again. To stay, run 'nsync bridge install'"
            )


def _is_last_instance(settings: Settings) -> bool:
    """Tells whether the organisation has no other instance that signs."""
    me, organisation = settings.me, settings.charter.organisation(settings.me.organisation)
    return organisation is not None and all(
        instance.is_closed or instance.name == me.name for instance in organisation.instances
    )


def _end_log(settings: Settings, bridge: Bridge, dialogue: Dialogue, forget: bool) -> None:
    """Stops publishing, and waits until every peer has the logs of this instance."""
    triggers.remove_live(bridge.engine)
    if forget:
        dialogue.note(f"retracted with {bridge.withdraw(wall_ms())} ops")
    _require_peers(settings, {key.author for key in settings.me.keys})


def _require_peers(settings: Settings, authors: Collection[bytes]) -> None:
    """Raises ConfigError unless every peer answers, and has the whole logs of `authors`."""
    if (lacking := await_peers(settings, authors)) is not None:
        raise ConfigError(
            f"not left yet: {lacking}. Let the node run, and run this again. If a member is gone for good, the others"
            " expel it first: 'nsync charter expel NAME'"
        )


def _require_retraction(bridge: Bridge) -> None:
    """Raises ConfigError if the bridge would refuse to retract. The triggers are removed before it
    is asked, and an instance that stays must keep them."""
    with bridge.engine.connect() as connection:
        reason = bridge.publisher.held_back or unknown_schema(connection)
    if bridge.me.is_closed:
        reason = "the key on this host is revoked; run this where the newest key of the instance is"
    if reason is not None:
        raise ConfigError(f"nothing is retracted, and {bridge.me.name} has not left: {reason}")
