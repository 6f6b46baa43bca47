"""Signs changes of the charter: an organisation joins, leaves, is expelled, changes its entry, or
redacts old values.

Each takes effect when more than half of the members have signed it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.common.clocks import wall_ms
from nsync.core.charter import amendments, requests
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.federation import proposals, redaction_votes, revocations, stored
from nsync.federation.signing import Signing, check_competing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.store import join_requests


def pending() -> tuple[KnownDocuments, list[requests.Request]]:
    """Returns all documents, and the changes that wait for approval. It needs no key."""
    known = stored.known(get_engine())
    with get_engine().connect() as connection:
        return known, requests.waiting(known, join_requests.waiting(connection, wall_ms()))


def approve(
    organisations: Sequence[str],
    signing: Signing,
    dialogue: Dialogue,
    proposal: Optional[str] = None,
) -> list[DocumentState]:
    """Signs what `organisations` have asked for. `proposal` is the id of a request. It is needed
    if a name fits several, or if the request has other changes too. Raises ConfigError."""
    settings = config.read()
    known, waiting = pending()
    to_approve = _without_departed(known, waiting, organisations, dialogue)
    if not to_approve:
        return []

    # This may be a version that others have signed already, and that has only some of the changes.
    charter = requests.to_sign(known, waiting, to_approve, proposal)
    order = known.new_order(charter)
    changed = amendments.changed_in(charter, known) if order is None else {order.home}
    left_out = sorted(set(to_approve) - changed)
    for name in left_out:
        dialogue.warn(
            f"the version of the charter that others have signed lacks {name}; approve {name} when that version is in "
            "effect"
        )

    with get_engine().connect() as connection:
        proposals.review(connection, known, charter, dialogue)
        if order is not None:
            redaction_votes.review(connection, known, charter, settings.me.name, dialogue)
    check_competing(known, [charter], settings.me.organisation, signing, dialogue)
    signed = sign(known, [charter], signing, settings.root_key, dialogue)
    (state,) = stored.states(stored.save(get_engine(), signed, settings.key_file, checked=known), [charter])
    if not left_out:
        return [state]

    states = [state._replace(title=f"{state.title} (only for {' and '.join(sorted(changed))})")]
    for name in left_out:
        missing = [f"a later version; run 'nsync approve {name}' again"]
        states.append(DocumentState(f"the change for {name}", is_in_effect=False, missing=missing))
    return states


def _without_departed(
    known: KnownDocuments, waiting: Sequence[requests.Request], organisations: Sequence[str], dialogue: Dialogue
) -> list[str]:
    """Returns each of `organisations` once, except those that have left. Reports these."""
    with_lost_order = {request.order.home for request in waiting if request.order is not None}
    remaining: list[str] = []
    for name in organisations:
        member = known.member(name)
        if member is not None and member.has_left and name not in with_lost_order:
            dialogue.note(f"{name} has left already")
        elif name not in remaining:
            remaining.append(name)
    return remaining


def expel(organisation: str, signing: Signing, dialogue: Dialogue) -> list[DocumentState]:
    """Proposes that `organisation` leaves. What is applied of its logs here stays valid. Raises
    ConfigError."""
    settings, engine = config.read(), get_engine()
    known = stored.known(engine)
    if (unknown := names.no_member(known.charter(), organisation)) is not None:
        raise ConfigError(unknown)
    with engine.connect() as connection:
        ends = revocations.final_ends(connection, known, organisation, dialogue)
    made = [amendments.charter_with(known, [amendments.leaving(known, organisation, ends)])]
    dialogue.note(f"Once it is expelled, {organisation} can never come back with this name or its scope prefixes.")
    check_competing(known, made, settings.me.organisation, signing, dialogue)
    signed = sign(known, made, signing, settings.root_key, dialogue)
    return stored.states(stored.save(engine, signed, settings.key_file, checked=known), made)
