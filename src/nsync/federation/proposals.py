"""Lists the changes of the charter that wait for approval, and checks one before it is signed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.charter import amendments, prefixes, roots
from nsync.core.charter.charter import author_id, organisation_of
from nsync.core.charter.documents import CHARTER, Document, charter_body
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry
from nsync.errors import ConfigError
from nsync.federation.signing import signers
from nsync.instance.dialogue import Dialogue
from nsync.store.join_requests import JoinRequest
from nsync.store.logs.branches import Branches

ID_DIGITS = 8
"""Sets how many digits of its hash name a proposal. Few proposals are open at one time."""


class Asked(NamedTuple):
    """Holds one change of the charter that waits for approval."""

    entry: ListedEntry
    """The entry of the organisation after it."""
    change: str = ""
    """How it changes the prefixes or root keys of a member; empty if somebody joins or leaves."""
    proposal: Optional[str] = None
    """Names a proposal that has it; None for a request to join."""
    url: Optional[str] = None
    """Where the node of a newcomer will answer."""
    signers: Sequence[str] = ()
    """Names the organisations that have signed the proposal."""

    def __str__(self) -> str:
        if "left" in self.entry and self.entry["name"] not in self.signers:
            return f"{self.entry['name']} is to be EXPELLED, as {' and '.join(self.signers) or 'a member'} proposed"
        if self.change and self.entry["name"] not in self.signers:
            return f"{' and '.join(self.signers) or 'a member'} proposed for {self.entry['name']} to {self.change}"
        what = "leave" if "left" in self.entry else f"join, with the scopes {', '.join(self.entry['scopes'])}"
        return f"{self.entry['name']} wants to {self.change or what}"


def waiting(known: KnownDocuments, requests: Mapping[str, JoinRequest]) -> list[Asked]:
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
                asked = Asked(entry, words.get(entry["name"], ""), document.hash.hex()[:ID_DIGITS], signers=signed_by)
                before = found.get((entry["name"], asked.change))
                # A departure that its organisation has signed is no expulsion when others repeat
                # it.
                is_own_departure = before is not None and "left" in entry and entry["name"] in before.signers
                if not is_own_departure or entry["name"] in signed_by:
                    found[entry["name"], asked.change] = asked
    found.update({(name, ""): Asked(request.organisation, url=request.url) for name, request in requests.items()})
    return list(found.values())


def review(connection: Connection, known: KnownDocuments, charter: Document, dialogue: Dialogue) -> None:
    """Warns if a charter replaces root keys. Raises ConfigError if the new ones are unfit, or if it
    ends a log at an unknown position: the key would stay valid, and no later charter can take a
    position back."""
    branches, body = Branches(connection, known.charter()), charter_body(charter)
    before = known.lines.versions[known.charter_chain()[-1]].closed
    for key, ends in body.closed.items():
        if missing := branches.missing(author_id(key), sorted(set(ends) - set(before.get(key, ())))):
            name = branches.charter.name_of(author_id(key))
            raise ConfigError(
                f"this proposal ends the log of {name} at {missing[0].text()}, which is not applied here. Let the"
                f" node catch up. If it never comes, run 'nsync charter expel {organisation_of(name)}' instead"
            )
    for member, replaced in roots.replacements(known, charter):
        dialogue.warn(roots.in_words(known, charter, member, replaced))
        roots.require_usable(known, charter, replaced)
        roots.require_same_manifest(known, replaced)
