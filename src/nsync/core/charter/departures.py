"""Decides which versions of the charter a leaving organisation signs (R5.1).

A member counts for the majority until its departure is in effect. So members that leave at about
the same time may need each other's signatures, and each can sign only one version of a number.

    an earlier departure that       the leaving organisation signs
    lacks only its signature        that version, and the next one with its own departure
    needs it, and lacks others too  that version. Its own departure has to wait
    can do without it               one version with all pending departures
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from nsync.core.charter import amendments
from nsync.core.charter.documents import CHARTER, Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry
from nsync.core.charter.quorum import Proposal, has_signed


def voters(known: KnownDocuments) -> set[str]:
    """Returns the members of the charter in effect that have not left."""
    return {member.name for member in known.current_version().present}


def majority(known: KnownDocuments) -> int:
    """Returns how many members must sign the next version."""
    return len(voters(known)) // 2 + 1


def staying(known: KnownDocuments) -> set[str]:
    """Returns the voters that have not revoked the keys of all their instances."""
    closed = {
        member.name
        for member in known.charter().organisations
        if member.instances and all(instance.is_closed for instance in member.instances)
    }
    return voters(known) - closed


def pending(known: KnownDocuments) -> dict[str, ListedEntry]:
    """Returns the next entry of each member that has signed its own departure, and still waits."""
    current = {entry["name"]: entry for entry in known.current_document().body["organisations"]}
    leaving = voters(known) - staying(known)
    entries: dict[str, ListedEntry] = {}
    for proposal in amendments.open_proposals(known):
        if proposal.document.kind != CHARTER:
            continue
        for entry in proposal.document.body["organisations"]:
            member = known.member(entry["name"]) if entry["name"] in leaving else None
            if member is not None and "left" in entry and has_signed(proposal.document, member):
                entries[member.name] = {**current[member.name], "left": entry["left"]}
    return entries


def to_sign(known: KnownDocuments, own: ListedEntry, earlier: Sequence[ListedEntry]) -> list[Document]:
    """Returns the versions to sign, in order, by the table above. `own` is the entry of the leaving
    organisation, and `earlier` has those of the other pending departures."""
    name, entries = own["name"], [*earlier, own]
    all_departures = amendments.charter_with(known, entries)
    proposals = _with_only(known, entries)
    if not proposals:
        return [all_departures]
    preferred = proposals[0]
    proposed = replace(preferred.document, signatures={})
    if name in amendments.changed_in(proposed, known):  # it has this departure too
        return [proposed]

    signers = voters(known).difference(preferred.asked)
    lacks_only_this_vote = len(signers | {name}) >= majority(known)
    if lacks_only_this_vote:
        following = {**all_departures.body, "version": proposed.body["version"] + 1, "previous": proposed.hash.hex()}
        return [proposed, Document(CHARTER, following, {})]
    needs_this_vote = len((signers | staying(known)) - {name}) < majority(known)
    if needs_this_vote:
        return [proposed]
    return [all_departures]


def has_voted(known: KnownDocuments, organisation: str) -> bool:
    """Tells whether an organisation has signed a proposal for the next version. A redaction does
    not count, since it gives way (`open_orders`)."""
    current = known.charter_chain()[-1].hex()
    following = (proposal for proposal in known.proposals if proposal.document.body.get("previous") == current)
    return any(organisation not in vote.asked and known.new_order(vote.document) is None for vote in following)


def is_needed(known: KnownDocuments, organisation: str) -> bool:
    """Tells whether the members that stay may still need a signature of one that leaves."""
    staying_members = staying(known)
    return organisation in voters(known) - staying_members and 0 < len(staying_members) < majority(known)


def preference(known: KnownDocuments, proposal: Document) -> tuple[int, int, bytes]:
    """Returns the sort key by which all members choose the same of competing proposals: the most
    signatures first, and then the most pending departures."""
    included = amendments.changed_in(proposal, known) & pending(known).keys()
    return -len(proposal.signatures), -len(included), proposal.hash


def _with_only(known: KnownDocuments, entries: Sequence[ListedEntry]) -> list[Proposal]:
    """Returns the proposals for the next version that change nothing but some of `entries`, the
    preferred one first."""
    proposals = []
    for proposal in amendments.open_proposals(known):
        changed = amendments.changed_in(proposal.document, known)
        expected = amendments.charter_with(known, [entry for entry in entries if entry["name"] in changed])
        if proposal.document.hash == expected.hash:
            proposals.append(proposal)
    return sorted(proposals, key=lambda proposal: preference(known, proposal.document))
