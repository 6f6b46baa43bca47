"""Checks the node, its peers, its clock, its keys, and the charter and manifests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nsync.common.wording import age
from nsync.core.charter import departures, requests
from nsync.core.charter.amendments import open_proposals, title
from nsync.core.charter.charter import Organisation
from nsync.core.charter.documents import MANIFEST, CharterBody
from nsync.core.charter.listed_keys import unlisted_keys
from nsync.core.charter.prefixes import lost_prefixes
from nsync.core.charter.roots import has_new_heir, heir_of, needs_manifest
from nsync.core.charter.splits import member_changes, unsettled_lines
from nsync.errors import some_of
from nsync.instance import names
from nsync.instance.checks import Fault, Subject
from nsync.instance.state import PeerSummary
from nsync.store import documents, join_requests, own_keys
from nsync.store.logs import stamps
from nsync.store.logs.revoked_keys import not_in_effect
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import OLDEST_SERVED, UNNAMED_RELEASE

SILENT_S = 900
"""For how long a peer may be silent without being a problem here. An upgrade takes less."""

# ---- the node


def node_down(subject: Subject) -> Iterator[Fault]:
    """Finds that no node runs on this database."""
    here = subject.summary
    if not here.runs and not here.is_stalled and not here.has_left:
        seen = "it has never run here" if here.seen_s is None else f"last seen {age(here.seen_s)} ago"
        or_cannot_write = ", or cannot write to the database" if here.may_run_elsewhere else ""
        clock = _unless_ahead(subject) if here.may_run_elsewhere else ""
        yield Fault(f"the node is not running{or_cannot_write} ({seen}{clock})")


def _unless_ahead(subject: Subject) -> str:
    """Says so if the clock of this host makes the node's record look old."""
    ahead_ms = subject.now_ms - (stamps.database_ms(subject.connection) or subject.now_ms)
    if ahead_ms < running_nodes.STALLED_MS:
        return ""
    return f"; but the clock of this host is {age(ahead_ms // 1000)} ahead of the database's, so correct that first"


def stalled(subject: Subject) -> Iterator[Fault]:
    """Finds a database that takes no writes, and a node that lives and has stopped writing."""
    if (why := running_nodes.why_read_only(subject.connection)) is not None:
        yield Fault.advising(f"the database is read-only: {why}", "A running node resumes when it can write again")
        return
    if subject.live is not None:
        silent_s = subject.live.stalled_s
    else:
        silent_s = subject.summary.seen_s if subject.summary.is_stalled else None
    if silent_s is not None:
        why = (_unless_ahead(subject) if subject.live is None else "") or "; its log output says why"
        yield Fault(f"it runs, but has written nothing to the database for {age(silent_s)}{why}")


def rolled_back(subject: Subject) -> Iterator[Fault]:
    """Finds the nodes whose last transaction failed. A node reports only its own."""
    for failure in [subject.live.failure] if subject.live else subject.report.failures:
        if failure:
            yield Fault(f"a transaction was rolled back, and will be retried: {failure}")


def wrong_clock(subject: Subject) -> Iterator[Fault]:
    """Finds that the clock here is ahead of the peers' clocks (R3.7)."""
    if problem := (subject.live or subject.report).clock:
        yield Fault(f"nothing is published: {problem}", names_fix=True)


# ---- the peers


def silent_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that do not answer. That is their own affair, until a suspension could be
    missed: here, if no peer passes one on, or at a peer that lacks changes."""
    is_cut_off = subject.summary.is_cut_off
    for peer in _peers(subject):
        if peer.failing_s is None or peer.answers:
            continue
        finding = f"{peer.name} has not answered for {age(peer.failing_s)}: {peer.reason}"
        ping = f"nsync peer ping {peer.name}"
        if peer.failing_s < SILENT_S or (peer.has_all and not is_cut_off):
            yield Fault.advising(finding, "The node keeps trying, and nothing is lost", ping, who=peer.name)
        else:
            yield Fault.advising(
                finding,
                "Until the exchange works again, suspended data can stay public. Check your network, and tell the"
                " peer's operator",
                ping,
            )


def failing_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that answer, and with which each exchange fails."""
    for peer in _peers(subject):
        if peer.failing_s is not None and peer.answers:
            yield Fault.advising(
                f"{peer.name} answers, but each exchange has failed for {age(peer.failing_s)}: {peer.reason}",
                f"If the cause is at {peer.name}, 'nsync status' there says what to do",  # a ping may show nothing
                f"nsync peer ping {peer.name}",
            )


def unreached(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that this node reaches, and that cannot reach it."""
    for peer in _peers(subject):
        if peer.failing_s is None and peer.unreached:
            yield Fault.advising(
                f"{peer.name} cannot reach this node: {peer.unreached}",
                "If the node has just started, this ends within two minutes. Otherwise check your firewall and DNS",
            )


def older_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that are known to run a release which this one does not serve."""
    if subject.has_left:
        return
    for peer in peer_table.of_members(subject.connection, subject.settings.charter, subject.settings.me.name):
        if peer.is_older:
            release = peer.version or f"{UNNAMED_RELEASE}, or a proxy hides its release"
            yield Fault.advising(
                f"{peer.name} runs nsync {release}, and must be upgraded to {OLDEST_SERVED} or later",
                "Ask its operator. Until then it cannot confirm a withdrawal, and no redaction can be signed",
                who=peer.name,
            )


def _peers(subject: Subject) -> tuple[PeerSummary, ...]:
    """Returns the peers. There are none if no node runs, since what is known of them is old, and
    none after leaving."""
    return subject.summary.peers if subject.summary.runs and not subject.summary.has_left else ()


# ---- keys, charter and manifests


def closed_key(subject: Subject) -> Iterator[Fault]:
    """Finds that nothing is valid that this instance signs."""
    me, known_documents = subject.settings.me, documents.known(subject.connection)
    member = known_documents.member(me.organisation)
    if member is not None and not member.has_left and me.key in unlisted_keys(known_documents, member.name):
        text = f"nothing is published: the newest root keys of {member.name} have not listed the key of this instance"
        yield Fault(text, f"nsync key relist {me.key.hex()}")
    elif (
        subject.has_left
        and member is not None
        and not member.has_left
        and (heir := heir_of(known_documents, member.name))
    ):
        text = f"{me.name} is retired, and {heir} has taken over {member.name} as its heir; stop this node"
        yield Fault(text, "nsync bridge remove --tables")
    elif subject.has_left:
        text = (
            f"{me.name} has left the federation, or was expelled; stop its node. 'nsync charter show' has the details"
        )
        yield Fault(text, "nsync bridge remove --tables")
    elif me.is_closed:
        newest = names.instance(subject.settings.charter, me.name).key
        yield Fault.advising(
            f"nothing is published: the key on this host is revoked, and {me.name} has the newer key {newest.hex()}",
            "Copy the newer private key to the file that [nsync] key names; a running node loads it automatically. "
            "Only if that key is lost, run 'nsync key rotate'",
        )
    elif subject.settings.charter.key_of(me.author) is None:
        yield Fault("nothing is published until the node has read the new manifest, which lists the key on this host")


def old_keys(subject: Subject) -> Iterator[Fault]:
    """Finds that a rotation of the key has not ended."""
    me = subject.settings.me
    in_charter = subject.settings.charter.by_name(me.name) or me  # it has the keys in the order of their age
    *old, newest = [key.key for key in in_charter.keys if key.ends is None] or [me.key]
    if not old:
        return
    text = f"the old key {', '.join(key.hex()[:12] for key in old)} of {me.name} is not revoked yet"
    if newest == me.key:
        yield Fault(text)
    else:  # here a plain rotation would revoke the new key
        text += (
            f", and this host does not have the new one, {newest.hex()}. Give that key to the node; FILE is its file"
        )
        yield Fault(text, "nsync key rotate --to FILE")


def old_roots(subject: Subject) -> Iterator[Fault]:
    """Finds the members whose new root keys have not signed a manifest yet."""
    known_documents, own_organisation = documents.known(subject.connection), subject.settings.me.organisation
    # The newest charter has the new keys. It may not be in effect here yet.
    for member in known_documents.charter().organisations if len(known_documents) else ():
        if not needs_manifest(known_documents, member.name):
            continue
        text = f"the replaced root keys of {member.name} can add keys to it until a new root key signs a manifest"
        key_owner = heir_of(known_documents, member.name) or member.name
        if key_owner == own_organisation and has_new_heir(known_documents, member.name):
            yield Fault.advising(
                text,
                f"{own_organisation} is its heir, so get an invitation here, and start a sidecar with it"
                f" (docs/operator/ending.md): 'nsync join INVITATION --sidecar DATABASE --url URL --name"
                f" {member.name}-heir --root KEY --mirrors all --serve'",
                "nsync invite",
            )
        elif key_owner == own_organisation or (
            member.name == own_organisation and not has_new_heir(known_documents, member.name)
        ):
            # Each key must be named. Otherwise the command would propose to drop the others.
            keys = " ".join(f"--root {root.hex()}" for root in sorted(member.roots))
            if len(member.roots) == 1:
                yield Fault.advising(
                    text, "KEY is the file of the new root key", f"nsync charter roots {member.name} --root KEY"
                )
            else:
                advice = "In the command, replace one of the public keys by the file of its private key"
                yield Fault.advising(text, advice, f"nsync charter roots {member.name} {keys}")
        else:
            yield Fault.advising(text, f"{key_owner} has to sign that manifest", who=key_owner)


def other_lines(subject: Subject) -> Iterator[Fault]:
    """Finds another line of charters that members may follow, on either side of a split."""
    known_documents, organisation = documents.known(subject.connection), subject.settings.me.organisation
    unsettled = unsettled_lines(known_documents)
    if not unsettled or subject.has_left:
        return
    own_line, other_line = known_documents.charter_chain(), known_documents.lines.line_to(unsettled[0])
    own, other = known_documents.lines.versions[own_line[-1]], known_documents.lines.versions[other_line[-1]]
    text = (
        f"the charter has split after version {len(set(own_line) & set(other_line))}. This node follows"
        f" {_line_text(own, other)}. The other line reaches {_line_text(other, own)}"
    )
    if other.organisation(organisation) is None:
        advice = (
            f"Members on that line refuse {organisation}, and report its key as revoked. Ask the member that invited "
            "you for a new invitation, once the members have agreed on a line. They may have to approve you again; "
            "your keys and data stay"
        )
    else:
        advice = (
            "Agree with the members on one line (series of versions). Each member that reports this problem then "
            "joins again, with a new invitation from that line. If the members did not sign both lines, a root key is "
            "misused"
        )
    yield Fault.advising(text, advice)


def _line_text(end: CharterBody, other_end: CharterBody) -> str:
    changes = member_changes(end, other_end)
    return f"version {end.version}, which {' and '.join(changes)}" if changes else f"version {end.version}"


def ineffective_revocations(subject: Subject) -> Iterator[Fault]:
    """Finds the revoked keys whose whole logs still count."""
    for revocation in not_in_effect(subject.connection, documents.known(subject.connection)):
        if not (revocation.may_arrive and subject.summary.waiting):
            if revocation.instance.organisation == subject.settings.me.organisation:
                yield Fault(revocation.text, revocation.fix, names_fix=revocation.fix is not None)
            else:
                yield Fault(revocation.text, who=revocation.instance.name)


def void_keys(subject: Subject) -> Iterator[Fault]:
    """Finds the keys that somebody has named for a member without its newest root keys."""
    known_documents = documents.known(subject.connection)
    for member in subject.settings.charter.organisations:
        if len(known_documents) and not member.has_left and (keys := unlisted_keys(known_documents, member.name)):
            yield Fault.advising(
                f"only replaced or foreign root keys have listed {some_of(sorted(key.hex() for key in keys))} for"
                f" {member.name}, so nothing signed with it is valid",
                f"If it is a key of {member.name}, that organisation runs 'nsync key relist KEY'; otherwise a root"
                " key is misused",
                things=len(keys),
            )


def keys_listed_elsewhere(subject: Subject) -> Iterator[Fault]:
    """Finds the instances and keys of this organisation for which this site has not signed."""
    me = subject.settings.me
    for name, keys in own_keys.listed_elsewhere(subject.connection, me.name).items():
        where = "this instance"
        if name != me.name:
            where = f"the instance {name} at {names.instance(documents.newest(subject.connection), name).url}"
        named = [key.key.hex()[:12] + ("" if key.ends is None else " (revoked since)") for key in reversed(keys)]
        yield Fault.advising(
            f"a root key of {me.organisation} was used elsewhere to list the key {some_of(named)} for {where}",
            f"If nobody of {me.organisation} has done that, the root key is stolen: replace it now"
            " (docs/operator/keys.md). Otherwise confirm each key with 'nsync key relist KEY'",
            things=len(keys),
        )


def approvals(subject: Subject) -> Iterator[Fault]:
    """Finds the requests and proposals that this organisation has not answered."""
    organisation, known_documents = subject.settings.me.organisation, documents.known(subject.connection)
    awaiting_us = {
        proposal.document.hash for proposal in open_proposals(known_documents) if organisation in proposal.asked
    }
    for request in requests.waiting(known_documents, join_requests.waiting(subject.connection, subject.now_ms)):
        if request.obstacle is not None:
            continue
        what, askers = title(request.document), " and ".join(request.entries)
        if request.order is not None:
            if organisation not in request.proposers and not subject.has_left:
                yield Fault(f"{what} needs the signature of {organisation}, to redact old values of {askers}")
        elif not request.proposers:
            yield Fault(f"{askers} asks to join the federation")
        elif request.document.hash in awaiting_us or (organisation not in request.proposers and not subject.has_left):
            yield Fault(f"{what} needs the signature of {organisation}, for {askers}")
    for manifest in map(known_documents.document, sorted(awaiting_us)):
        if manifest.kind == MANIFEST:
            yield Fault(f"{title(manifest)} needs the signature of {organisation}")


def unsigned(subject: Subject) -> Iterator[Fault]:
    """Finds the proposals that this organisation has signed, and others have not."""
    return map(Fault, subject.report.unsigned)


def lost_versions(subject: Subject) -> Iterator[Fault]:
    """Finds the changes of this organisation's prefixes that a concurrent version has undone."""
    for lost in lost_prefixes(documents.known(subject.connection), subject.settings.me.organisation):
        yield Fault.advising(
            f"version {lost.version} of the charter, which changed your prefixes, has lost against a concurrent"
            " version",
            "Propose the change again, and ask the members to approve it",
            lost.command,
        )


def narrow_majority(subject: Subject) -> Iterator[Fault]:
    """Finds that one more silent member would end the majority, or that it has ended. That is so in
    each new federation of two, so only `doctor` says it while all members answer."""
    known_documents = documents.known(subject.connection)
    if not len(known_documents) or subject.has_left:
        return
    members = [member for member in subject.settings.charter.organisations if not member.has_left]
    silent, at_risk = _without_spare_key(subject, members)
    votes, needed = len(members) - len(silent), departures.majority(known_documents)
    can_lose_a_vote = votes > needed
    no_vote_can_be_lost = votes == needed and not at_risk
    if len(members) == 1 or can_lose_a_vote or no_vote_can_be_lost or not (silent or subject.is_thorough):
        return
    text = f"a change of the charter needs {needed} of the {len(members)} members"
    if silent:
        text += f" (silent or leaving: {', '.join(silent)})"
    if votes < needed:
        yield Fault.advising(
            f"{text}, and too few answer", "Ask those members not to discard their root keys", "nsync charter show"
        )
    else:
        yield Fault.advising(
            f"{text}, so losing a voter would block all changes",
            f"To prevent that, let {', '.join(at_risk)} list a spare root key that somebody else holds:"
            " 'nsync charter roots ORG --root KEY --root SPARE'",
        )


def _without_spare_key(subject: Subject, members: Iterable[Organisation]) -> tuple[list[str], list[str]]:
    """Returns the members without a spare root key: those whose instances are all silent or closed,
    and the others. A member with a spare root key can vote even while it is silent."""
    silent_peers = {peer.name for peer in _peers(subject) if (peer.failing_s or 0) >= SILENT_S and not peer.answers}
    silent, answering = [], []
    for member in members:
        if len(member.roots) > member.threshold:
            continue
        if all(instance.is_closed or instance.name in silent_peers for instance in member.instances):
            silent.append(member.name)
        else:
            answering.append(member.name)
    return silent, answering


def waiting_documents(subject: Subject) -> Iterator[Fault]:
    """Finds a charter or manifest that is stored here, and not in effect."""
    if not subject.report.documents_wait:
        return
    text = "the node has not read the newest charter or manifest yet"
    if subject.schema_problem:
        yield Fault(f"{text}, since nothing is written into this Rucio (unknown-schema)")
    elif not subject.summary.runs:
        yield Fault(f"{text}, since it is not running", "nsync serve")
    else:
        yield Fault.advising(text, "This takes seconds; if not, the node's log output says why", "nsync status")
