"""Signs changes of the charter: an organisation joins, leaves, is expelled, or gets other prefixes.

Each takes effect when more than half of the members have signed it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.clocks import wall_ms
from nsync.core.charter import amendments, prefixes
from nsync.core.charter.charter import author_id, organisation_of
from nsync.core.charter.documents import CHARTER, Document, charter_body
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry
from nsync.errors import ConfigError
from nsync.federation import revocations, stored
from nsync.federation.signing import Signing, check_competing, sign, signers
from nsync.federation.stored import DocumentState
from nsync.instance import config, names
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.host.engine import get_engine
from nsync.store import join_requests
from nsync.store.join_requests import JoinRequest
from nsync.store.logs.branches import Branches
from nsync.wording import choices

ID_DIGITS = 8
"""Sets how many digits of its hash name a proposal. Few proposals are open at one time."""


class Asked(NamedTuple):
    """Holds one change of the charter that waits for approval."""

    entry: ListedEntry
    """The entry of the organisation after it."""
    prefixes: str = ""
    """How it changes the prefixes of a member; empty if somebody joins or leaves."""
    proposal: Optional[str] = None
    """Names a proposal that has it; None for a request to join."""
    url: Optional[str] = None
    """Where the node of a newcomer will answer."""
    signers: Sequence[str] = ()
    """Names the organisations that have signed the proposal."""

    def __str__(self) -> str:
        if "left" in self.entry and self.entry["name"] not in self.signers:
            return f"{self.entry['name']} is to be EXPELLED, as {' and '.join(self.signers) or 'a member'} proposed"
        what = "leave" if "left" in self.entry else f"join, with the scopes {', '.join(self.entry['scopes'])}"
        return f"{self.entry['name']} wants to {self.prefixes or what}"


def pending() -> tuple[KnownDocuments, list[Asked]]:
    """Returns all documents, and the changes that wait for approval. It needs no key."""
    known = stored.known(get_engine())
    with get_engine().connect() as connection:
        return known, _waiting(known, join_requests.waiting(connection, wall_ms()))


def approve(
    organisations: Sequence[str], signing: Signing, dialogue: Dialogue, proposal: Optional[str] = None
) -> list[DocumentState]:
    """Signs what `organisations` have asked for. `proposal` chooses among several changes of one
    organisation. Raises ConfigError."""
    settings = config.read()
    known, waiting = pending()
    chosen = [_chosen(waiting, name, proposal) for name in organisations]
    for request in chosen:
        dialogue.note(str(request) if request.url is None else f"{request.entry['name']} will answer at {request.url}")
    made = [_signed_by_others(known, chosen) or amendments.charter_with(known, [request.entry for request in chosen])]
    for name in sorted(set(organisations) - amendments.changed_in(made[0], known)):
        dialogue.warn(f"the version that others have signed lacks {name}; approve it when that one is in effect")
    _review(known, made[0], dialogue)
    check_competing(known, made, settings.me.organisation, signing, dialogue)
    signed = sign(known, made, signing, settings.root_key, dialogue)
    return stored.states(stored.save(get_engine(), signed, settings.key_file, checked=known), made)


def _review(known: KnownDocuments, charter: Document, dialogue: Dialogue) -> None:
    """Warns if a charter also replaces root keys. Raises ConfigError if it ends a log at an unknown
    position: the key would stay valid, and no later charter can take a position back."""
    with get_engine().connect() as connection:
        branches, body = Branches(connection, known.charter()), charter_body(charter)
        before = known.lines.versions[known.charter_chain()[-1]].closed
        for key, ends in body.closed.items():
            if missing := branches.missing(author_id(key), sorted(set(ends) - set(before.get(key, ())))):
                name = branches.charter.name_of(author_id(key))
                raise ConfigError(
                    f"this proposal ends the log of {name} at {missing[0].text()}, which is not applied here. Let the"
                    f" node catch up. If it never comes, run 'nsync charter expel {organisation_of(name)}' instead"
                )
    for listed in body.organisations:
        member = known.member(listed.name)
        if member is not None and (member.roots, member.threshold) != (listed.roots, listed.threshold):
            dialogue.warn(f"this also CHANGES THE ROOT KEYS of {member.name}; whoever has the new ones acts as it")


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


def _waiting(known: KnownDocuments, requests: Mapping[str, JoinRequest]) -> list[Asked]:
    """Returns the requests to join, and what proposals change in the charter, also if they follow
    an older version. Each change is listed once."""
    found: dict[tuple[str, str], Asked] = {}
    for document in (
        proposal.document for proposal in amendments.open_proposals(known) if proposal.document.kind == CHARTER
    ):
        changed, words = amendments.changed_in(document, known), prefixes.proposed_changes(document, known)
        signed_by = signers(known, document)
        for entry in document.body["organisations"]:
            if entry["name"] in changed:
                one = Asked(entry, words.get(entry["name"], ""), document.hash.hex()[:ID_DIGITS], signers=signed_by)
                found[entry["name"], one.prefixes] = one
    found.update({(name, ""): Asked(request.organisation, url=request.url) for name, request in requests.items()})
    return list(found.values())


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
    current, wanted = known.charter_chain()[-1].hex(), {(request.entry["name"], request.prefixes) for request in chosen}
    following = [proposal.document for proposal in known.proposals if proposal.document.body.get("previous") == current]
    for document in sorted(following, key=lambda document: (-len(document.signatures), document.hash)):
        words = prefixes.proposed_changes(document, known)
        if wanted.intersection((name, words.get(name, "")) for name in amendments.changed_in(document, known)):
            return document
    return None
