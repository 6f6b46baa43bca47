"""Checks the node, its peers, its clock, its keys, and the charter and manifests."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.core.charter.amendments import changed_in, open_proposals, title
from nsync.node.checks.subject import Fault, Subject
from nsync.node.summary import PeerSummary
from nsync.store import documents, join_requests
from nsync.wording import age

# ---- the node


def node_down(subject: Subject) -> Iterator[Fault]:
    """Finds that no node runs on this database."""
    here = subject.summary
    if not here.runs and not here.has_left:
        seen = "it has never run here" if here.seen_s is None else f"last seen {age(here.seen_s)} ago"
        yield Fault(f"the node does not run ({seen})")


def rolled_back(subject: Subject) -> Iterator[Fault]:
    """Finds the nodes whose last transaction failed. A node reports only its own."""
    for failure in [subject.live.failure] if subject.live else subject.report.failures:
        if failure:
            yield Fault(f"a transaction was rolled back, and is tried again: {failure}")


def wrong_clock(subject: Subject) -> Iterator[Fault]:
    """Finds that the clock here is ahead of the peers' clocks (R3.7)."""
    if problem := (subject.live or subject.report).clock:
        yield Fault(f"nothing is published: {problem}")


# ---- the peers


def silent_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that do not answer."""
    return _failing(subject, "has had no answer", answers=False)


def failing_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that answer, and with which each exchange fails."""
    return _failing(subject, "fails", answers=True)


def _failing(subject: Subject, what: str, answers: bool) -> Iterator[Fault]:
    is_isolated = len(_peers(subject)) > 1 and subject.summary.is_cut_off  # then the cause is probably here
    for peer in _peers(subject):
        if peer.failing_s is not None and peer.answers is answers:
            text = f"the exchange with {peer.name} {what} for {age(peer.failing_s)}: {peer.reason}"
            yield Fault(text, f"nsync peer ping {peer.name}", who="" if answers or is_isolated else peer.name)


def unreached(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that this node reaches, and that cannot reach it."""
    for peer in _peers(subject):
        if peer.failing_s is None and peer.unreached:
            yield Fault(f"{peer.name} cannot reach this node: {peer.unreached}; check firewalls and host names")


def _peers(subject: Subject) -> tuple[PeerSummary, ...]:
    """Returns the peers. There are none if no node runs, since what is known of them is old, and
    none after leaving."""
    return subject.summary.peers if subject.summary.runs and not subject.summary.has_left else ()


# ---- keys, charter and manifests


def closed_key(subject: Subject) -> Iterator[Fault]:
    """Finds that nothing is valid that this instance signs."""
    me = subject.settings.me
    if subject.has_left:
        text = (
            f"{me.name} has left the federation, or was expelled; stop its node. 'nsync charter show' has the details"
        )
        yield Fault(text, "nsync bridge remove --tables")
    elif me.is_closed or subject.settings.charter.key_of(me.author) is None:
        yield Fault("nothing is published: the manifest in effect has revoked the key of this instance")


def old_keys(subject: Subject) -> Iterator[Fault]:
    """Finds that a rotation of the key has not ended."""
    me = subject.settings.me
    if old := [one.key.hex()[:12] for one in me.keys if one.ends is None and one.key != me.key]:
        yield Fault(f"the old key {', '.join(old)} of {me.name} is not revoked yet")


def approvals(subject: Subject) -> Iterator[Fault]:
    """Finds the requests and proposals that this organisation has not answered."""
    organisation, known = subject.settings.me.organisation, documents.known(subject.connection)
    requests = join_requests.waiting(subject.connection, subject.now_ms)
    asked = {name: f"{name} asks to join the federation" for name in requests}
    for proposal in open_proposals(known):
        what = title(proposal.document)
        if organisation in proposal.asked:
            asked[what] = f"{what} needs the signature of {organisation}"
        else:
            asked = {name: text for name, text in asked.items() if name not in changed_in(proposal.document, known)}
    return map(Fault, asked.values())


def unsigned(subject: Subject) -> Iterator[Fault]:
    """Finds the proposals that this organisation has signed, and others have not."""
    return map(Fault, subject.report.unsigned)


def waiting_documents(subject: Subject) -> Iterator[Fault]:
    """Finds a charter or manifest that is stored here, and not in effect."""
    if subject.report.documents_wait:
        yield Fault("a new charter or manifest waits. Start the node, and see the check rucio_schema of 'nsync doctor'")
