"""Lists what waits for approval, each request as the one document that a vote would sign (R5.1).

    what waits                          the document
    a proposal for the next version     that proposal
    a proposal that was overtaken       the next version, with those of its changes that are open
    a request to join                   the next version, with the newcomer
    an order of redaction               the next version, with that order alone (`open_orders`)

The hash of the document is the id of the request. So a request that changes gets another id, and
two with the same content are one.

If a request replaced the last one of its name, anybody with the invitation could swap the key after
an operator has compared it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional

from nsync.common.wording import choices, quoted
from nsync.core.charter import amendments, departures, differences, open_orders, prefixes, roots
from nsync.core.charter.documents import CHARTER, Document, charter_body, check_succession, config_error_if_malformed
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.prefixes import ListedEntry, entries_of
from nsync.core.charter.redactions import FIELD, Order
from nsync.core.charter.votes import Votes
from nsync.errors import ConfigError

ID_DIGITS_MIN = 8
"""How much of an id must be typed. The list shows all digits, since an applicant could make two
requests whose ids begin alike."""


class JoinRequest(NamedTuple):
    """Holds what an organisation says about itself that wants to join."""

    organisation: dict[str, Any]
    """Its entry for the charter."""
    url: str
    """Where its node will answer."""


class Request(NamedTuple):
    """Holds one version of the charter that waits for approval."""

    document: Document
    """What a vote signs, with the signatures that it has so far."""
    entries: Mapping[str, ListedEntry]
    """The new entries of the organisations that it concerns."""
    proposers: Sequence[str]
    """The members that have signed one of these entries, in this document or another."""
    description: Sequence[str]
    """Sentences that say all that it changes."""
    url: Optional[str] = None
    """Where the node of a newcomer will answer, if it has asked at this node."""
    obstacle: Optional[str] = None
    """Says why it cannot be approved."""
    order: Optional[Order] = None
    """The redaction that it orders. Then `entries` has the home, whose entry does not change."""

    @property
    def id(self) -> str:
        """Returns the hash of the document."""
        return self.document.hash.hex()

    def text(self) -> str:
        """Returns the request as a list shows it, with the command that approves it."""
        lines = [*self.description]
        if self.url is not None:
            lines.append(f"Its node will answer at {quoted(self.url)}")
        if self.obstacle is None:
            lines.append(f"To approve: nsync approve {' '.join(self.entries)} --proposal {self.id}")
        else:
            lines.append(f"Request {self.id} cannot be approved: {self.obstacle}")
        return "\n  ".join(lines)


# ---- the list


def waiting(known: KnownDocuments, joining: Iterable[JoinRequest] = ()) -> list[Request]:
    """Returns each distinct request once: the open proposals, then those who are `joining`, and
    last the redactions."""
    proposals = _open_charters(known)
    documents = {proposal.hash: proposal for proposal in proposals if _is_next(known, proposal)}
    # `setdefault` lets a stored proposal win over an equal one made here, which has no signatures.
    for proposal in proposals:
        if not _is_next(known, proposal):
            renewed = amendments.charter_with(known, _open_entries(known, proposal).values())
            documents.setdefault(renewed.hash, renewed)
    applicants = {}
    for applicant in joining:
        admitting = amendments.charter_with(known, [applicant.organisation])
        documents.setdefault(admitting.hash, admitting)
        applicants[admitting.hash] = applicant
    signed = _signed_entries(known)
    changes = [_request(known, document, signed, applicants.get(hash_)) for hash_, document in documents.items()]
    return [*changes, *(_redaction_request(known, order) for order in open_orders.waiting(known))]


def _redaction_request(known: KnownDocuments, order: Order) -> Request:
    document = open_orders.version_with(known, order)
    entries = {order.home: entries_of(document)[order.home]}
    description = _description(known, document, (), [order.home])
    return Request(document, entries, signers(known, document.signatures), description, order=order)


class _SignedEntry(NamedTuple):
    entry: ListedEntry
    signers: Sequence[str]


def _request(
    known: KnownDocuments, document: Document, signed: Sequence[_SignedEntry], applicant: Optional[JoinRequest]
) -> Request:
    """Describes one version that waits, and says why it cannot be approved if that is so."""
    obstacle = None
    try:
        # A peer or an older release may have stored it unchecked, and the charter may have changed.
        if applicant is None:
            check_version(known, document)
        else:
            check_applicant(known, applicant)
    except ConfigError as error:
        obstacle = str(error)
    entries = _open_entries(known, document)
    proposers = _proposers(entries.values(), signed)
    url = None if applicant is None else applicant.url
    return Request(document, entries, proposers, _description(known, document, signed, ()), url, obstacle)


def _open_charters(known: KnownDocuments) -> list[Document]:
    return [proposal.document for proposal in amendments.open_proposals(known) if proposal.document.kind == CHARTER]


def _is_next(known: KnownDocuments, charter: Document) -> bool:
    return bool(charter.body["previous"] == known.charter_chain()[-1].hex())


def _open_entries(known: KnownDocuments, charter: Document) -> dict[str, ListedEntry]:
    """Returns the entries that a proposal wants in the next version."""
    changed, current = amendments.changed_in(charter, known), entries_of(known.current_document())
    entries = {name: entry for name, entry in entries_of(charter).items() if name in changed}
    if not _is_next(known, charter):
        for name, entry in entries.items():
            if "left" in entry and name in current:  # a departure undoes no later change
                entries[name] = {**current[name], "left": entry["left"]}
    return entries


def _signed_entries(known: KnownDocuments) -> list[_SignedEntry]:
    """Returns each entry that an open proposal asks for, with the members who have signed that
    proposal."""
    signed = []
    for proposal in _open_charters(known):
        signed_by = signers(known, proposal.signatures)
        signed += [_SignedEntry(entry, signed_by) for entry in _open_entries(known, proposal).values()]
    return signed


def _proposers(entries: Collection[ListedEntry], signed: Sequence[_SignedEntry]) -> list[str]:
    return sorted({name for entry, signed_by in signed if entry in entries for name in signed_by})


def signers(known: KnownDocuments, keys: Collection[bytes]) -> list[str]:
    """Names the organisations that have one of `keys` as a root key."""
    return [member.name for member in known.charter().organisations if not member.roots.isdisjoint(keys)]


# ---- the description


def describe(known: KnownDocuments, charter: Document, keys: Collection[bytes]) -> list[str]:
    """Says all that a later version of the charter changes, and how many votes its proposers would
    hold. The owner of the root keys `keys` proposes what nobody has signed yet."""
    return _description(known, charter, _signed_entries(known), signers(known, keys))


def _description(
    known: KnownDocuments, charter: Document, signed: Sequence[_SignedEntry], about_to_sign: Sequence[str]
) -> list[str]:
    """Returns a sentence for each change, with who proposes it, and then their numbers of votes."""
    before = known.document(bytes.fromhex(charter.body["previous"]))
    old, new = entries_of(before), entries_of(charter)
    signatures = _signatures(known, charter)
    default_proposers = signers(known, signatures) or about_to_sign

    lines: list[str] = []
    all_proposers: list[str] = []
    for difference in differences.between(before, charter):
        name = difference.organisation
        # The same entry may have been signed in another document, such as one that was overtaken.
        signers_of_entry = _proposers([new[name]], signed) if name in new else []
        proposers = list(signers_of_entry or default_proposers)
        if name is not None and name not in old:  # a newcomer asks for its own admission
            proposers = [*signers_of_entry, name]
        lines.append(difference.describe(proposers))
        all_proposers += proposers
        if name in old and name in new:
            lines += roots.remarks(known, old[name], new[name], signatures)
    return [*lines, *Votes(before, charter).describe(all_proposers)]


def _signatures(known: KnownDocuments, charter: Document) -> set[bytes]:
    """Returns the keys that have signed. Those in `charter` itself may come from a file, in which
    nobody has verified them."""
    return {key for stored in known if stored.hash == charter.hash for key in stored.signatures}


# ---- checks


def check_version(known: KnownDocuments, charter: Document) -> None:
    """Raises ConfigError if `charter` cannot be the next version, or if an entry that it changes is
    malformed. Nodes accept such an entry once a majority has signed it, so voters must refuse it.
    """
    current, after = known.current_document(), charter_body(charter)
    before, entries = charter_body(current), entries_of(charter)
    check_succession(before, after)
    if charter.order is not None and charter.body[FIELD] != current.body.get(FIELD):
        raise ConfigError("it also requests a redaction, which needs a version of the charter of its own")
    changed = {difference.organisation for difference in differences.between(current, charter)}
    for member in after.organisations:
        if member.name not in changed:
            continue
        for field in ("roots", "scopes", "dois", "left"):
            if not isinstance(entries[member.name].get(field, []), list):
                raise ConfigError(f"the field {field!r} of {member.name} must be a list")
        _require_own_logs(known, entries[member.name])
        prefixes.check_added(before.organisation(member.name), member)


def _require_own_logs(known: KnownDocuments, entry: ListedEntry) -> None:
    """Raises ConfigError if a departure names a key twice, or one of another organisation. The last
    mention of a key in the charter decides where its log ends."""
    named = [bytes.fromhex(key["key"]) for key in entry.get("left", ())]
    if len(set(named)) < len(named):
        raise ConfigError(f"the departure of {entry['name']} names a key twice")
    keys = {member.name: {key.key for key in member.keys} for member in known.charter().organisations}
    foreign = set(named) - keys.get(entry["name"], set())
    for name, its_keys in keys.items():
        if foreign & its_keys:
            raise ConfigError(f"the departure of {entry['name']} would set a last valid position in a log of {name}")


def check_applicant(known: KnownDocuments, applicant: JoinRequest) -> None:
    """Raises ConfigError unless an organisation can join as it asks."""
    entry = applicant.organisation
    for field, value in entry.items():
        if field in ("left", roots.HEIR, roots.STOLEN):
            raise ConfigError(f"a request to join cannot have the field {field!r}; leave it out")
        # A later release may add fields. Nested ones could be too deep to be read again.
        if any(isinstance(item, (list, dict)) for item in (value if isinstance(value, list) else [value])):
            raise ConfigError(f"the field {field!a} of a request to join must be a plain value, or a list of them")
    if not re.fullmatch(r"https?://\S+", applicant.url) or not applicant.url.isprintable():
        raise ConfigError(f"the address {quoted(applicant.url)} should be https://HOST[:PORT][/PATH]")
    with config_error_if_malformed("the request"):
        admitting = amendments.charter_with(known, [entry])
    check_version(known, admitting)


# ---- the choice


def with_id(requests: Sequence[Request], id_: str) -> Optional[Request]:
    """Returns the one request whose id is or begins with `id_`, or None. Raises ConfigError if it
    cannot be approved."""
    matching = [request for request in requests if len(id_) >= ID_DIGITS_MIN and request.id.startswith(id_)]
    if len(matching) != 1:
        return None
    _require_approvable(matching)
    return matching[0]


def to_sign(known: KnownDocuments, requests: Sequence[Request], names: Sequence[str], id_: Optional[str]) -> Document:
    """Returns the version that approves the requests of the organisations `names`. Without an id
    it changes nothing else. Raises ConfigError unless the choice is clear."""
    _require_pending(requests, names)
    fitting = [request for request in requests if not request.entries.keys().isdisjoint(names)]
    if id_ is not None:
        return _chosen_by_id(fitting, names, id_)

    # A redaction has a version of its own, and waits for all other changes. Of several, all members
    # choose the same one.
    if all(request.order is not None for request in fitting):
        return min(fitting, key=lambda request: -len(request.document.signatures)).document
    fitting = [request for request in fitting if request.order is None]
    names = [name for name in names if any(name in request.entries for request in fitting)]

    # Without an id, the names must determine all that is signed.
    entries = [_only_entry(fitting, name) for name in names]
    _require_only_named(known, fitting, names)
    _require_approvable(fitting)

    # With a version of its own for each member, none would get enough signatures.
    signed_by_others = [request.document for request in fitting if request.document.signatures]
    if signed_by_others:
        return min(signed_by_others, key=lambda document: departures.preference(known, document))
    combined = fitting[0].document if len(fitting) == 1 else amendments.charter_with(known, entries)
    check_version(known, combined)  # requests that are each right may contradict each other
    return combined


def _require_pending(requests: Sequence[Request], names: Sequence[str]) -> None:
    """Raises ConfigError unless there is a request for each of `names`."""
    pending = dict.fromkeys(name for request in requests for name in request.entries)
    for name in names:
        if name not in pending:
            raise ConfigError(
                f"{name} has no pending request. Pending: {choices(name, pending)}. A new one needs some seconds to"
                " arrive, and one with a majority needs no further vote"
            )


def _chosen_by_id(fitting: Sequence[Request], names: Sequence[str], id_: str) -> Document:
    """Returns the version with this id. Raises ConfigError unless it concerns all of `names`."""
    concerning_all = [request for request in fitting if request.entries.keys() >= set(names)]
    chosen = with_id(concerning_all, id_)
    if chosen is None:
        raise _refusal(f"{quoted(id_)} is not the id of a request of {' and '.join(names)}, or it has changed", fitting)
    return chosen.document


def departures_to_sign(known: KnownDocuments) -> dict[str, ListedEntry]:
    """Returns the pending departures that are well formed, so that a leaving member may sign them
    with its own."""
    well_formed = {}
    for name, entry in departures.pending(known).items():
        with suppress(ConfigError):
            check_version(known, amendments.charter_with(known, [entry]))
            well_formed[name] = entry
    return well_formed


def _only_entry(fitting: Sequence[Request], name: str) -> ListedEntry:
    first, *others = (request.entries[name] for request in fitting if name in request.entries)
    if not all(differences.is_same(first, other) for other in others):
        raise _refusal(f"there are several requests for {name}", fitting)
    return first


def _require_only_named(known: KnownDocuments, fitting: Sequence[Request], names: Sequence[str]) -> None:
    current = known.current_document()
    for request in fitting:
        if any(difference.organisation not in names for difference in differences.between(current, request.document)):
            raise _refusal(f"a request for {' and '.join(names)} has other changes too", fitting)


def _require_approvable(requests: Sequence[Request]) -> None:
    for request in requests:
        if request.obstacle is not None:
            raise ConfigError(f"nothing is signed: {request.obstacle}. Its proposer has to make a new request")


def _refusal(reason: str, fitting: Sequence[Request]) -> ConfigError:
    listed = "\n".join(request.text() for request in fitting)
    return ConfigError(f"nothing is signed: {reason}. Choose by the id:\n{listed}")
