"""Signs changes of the charter: an organisation joins, leaves, is expelled, or changes its entry.

Each takes effect when more than half of the members have signed it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.clocks import wall_ms
from nsync.core.charter import amendments, departures, prefixes
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.federation import proposals, revocations, stored
from nsync.federation.proposals import Asked
from nsync.federation.signing import Signing, check_competing, sign
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.host.engine import get_engine
from nsync.store import join_requests
from nsync.wording import choices


def pending() -> tuple[KnownDocuments, list[Asked]]:
    """Returns all documents, and the changes that wait for approval. It needs no key."""
    known = stored.known(get_engine())
    with get_engine().connect() as connection:
        return known, proposals.waiting(known, join_requests.waiting(connection, wall_ms()))


def approve(
    organisations: Sequence[str], signing: Signing, dialogue: Dialogue, proposal: Optional[str] = None
) -> list[DocumentState]:
    """Signs what `organisations` have asked for. `proposal` chooses among several changes of one
    organisation. Raises ConfigError."""
    settings = config.read()
    known, waiting = pending()
    gone = [name for name in organisations if (member := known.member(name)) is not None and member.has_left]
    for name in gone:
        dialogue.note(f"{name} has left already")
    chosen = [_chosen(waiting, name, proposal) for name in organisations if name not in gone]
    if not chosen:
        return []
    for request in chosen:
        dialogue.note(str(request) if request.url is None else f"{request.entry['name']} will answer at {request.url}")
    made = [_signed_by_others(known, chosen) or amendments.charter_with(known, [request.entry for request in chosen])]
    changed = amendments.changed_in(made[0], known)
    for name in sorted(changed.intersection(departures.pending(known)).difference(organisations)):
        dialogue.note(f"this version also has the departure of {name}")
    left_out = sorted(set(organisations).difference(gone, changed))
    for name in left_out:
        dialogue.warn(f"the version that others have signed lacks {name}; approve it when that one is in effect")
    with get_engine().connect() as connection:
        proposals.review(connection, known, made[0], dialogue)
    check_competing(known, made, settings.me.organisation, signing, dialogue)
    signed = sign(known, made, signing, settings.root_key, dialogue)
    (state,) = stored.states(stored.save(get_engine(), signed, settings.key_file, checked=known), made)
    if not left_out:
        return [state]
    unsigned = [
        DocumentState(f"the change for {name}", False, [f"a later version; run 'nsync approve {name}' again"])
        for name in left_out
    ]
    return [state._replace(title=f"{state.title} (only for {' and '.join(sorted(changed))})"), *unsigned]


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


def _chosen(waiting: Sequence[Asked], name: str, proposal: Optional[str]) -> Asked:
    """Returns what is approved for the organisation `name`. Raises ConfigError unless that is
    clear."""
    requests = [request for request in waiting if request.entry["name"] == name]
    if not requests:
        asking = dict.fromkeys(request.entry["name"] for request in waiting)
        raise ConfigError(f"{name} has no pending request. Pending: {choices(name, asking) if asking else 'none'}")
    chosen = [request for request in requests if proposal in (None, request.proposal)]
    if len(chosen) != 1:
        ways = "; ".join(
            f"{request}: 'nsync approve {name}{f' --proposal {request.proposal}' if request.proposal else ''}'"
            for request in requests
        )
        raise ConfigError(f"choose what to approve for {name}. {ways}")
    return chosen[0]


def _signed_by_others(known: KnownDocuments, chosen: Sequence[Asked]) -> Optional[Document]:
    """Returns the next version of the charter that others have signed for one of `chosen`, or None.
    With a version of its own for each, none would get enough signatures."""
    current, wanted = known.charter_chain()[-1].hex(), {(request.entry["name"], request.change) for request in chosen}
    following = [proposal.document for proposal in known.proposals if proposal.document.body.get("previous") == current]
    for document in sorted(following, key=lambda document: departures.preference(known, document)):
        words = prefixes.proposed_changes(document, known)
        if wanted.intersection((name, words.get(name, "")) for name in amendments.changed_in(document, known)):
            return document
    return None
