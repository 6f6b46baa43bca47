"""Checks what waits for an operator: a stamp that is far ahead, what is parked, here or at a peer,
and what stays here although it has left the shared namespace (R3.7, R5.7, R5.8, R7.6)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from shlex import quote

from nsync.instance.checks import NAMED_MAX, Fault, Subject
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.keeping.kept_copies import COUNT_MAX, KeptGroup
from nsync.store.logs import stamps
from nsync.store.logs.branches import Branches
from nsync.store.parked_codes import POLICIES, ReasonCode, code_from_peer


def stamps_ahead(subject: Subject) -> Iterator[Fault]:
    """Finds the logs that wait for the time of a stamp."""
    me, branches = subject.settings.me.name, Branches(subject.connection, subject.settings.charter)
    for text, instance in stamps.problems(subject.connection, branches, me, subject.now_ms, "'nsync key rotate'"):
        if instance == me:
            yield Fault(text, "nsync key rotate")
        else:
            yield Fault(text, who=instance or "")


def who_can_unpark(batch: str, code: ReasonCode, instance: str) -> tuple[str, ...]:
    """Returns who can remove the reason for which `instance` has parked a batch: that instance, the
    author of the batch, or either."""
    who = set()
    if POLICIES[code].operator_acts:
        who.add(instance)
    if POLICIES[code].author_acts:
        author, _, _ = batch.partition(" ")
        who.add(author)
    return tuple(sorted(who))


def parked_facts(subject: Subject) -> Iterator[Fault]:
    """Counts the facts that do not fit into this Rucio, and gives the newest reason."""
    total = subject.report.found.parked
    if total and (count := total - parked.count_kept(subject.connection)) > 0:
        cause = parked.newest_cause(subject.connection)
        why = "" if cause is None else f". Last parked: {cause.changeset}: {cause.reason}"
        yield Fault(f"this Rucio cannot store {count} of the shared facts{why}", things=count)


def parked_at_peers(subject: Subject) -> Iterator[Fault]:
    """Finds the peers that report that they have parked something of this instance."""
    for peer in subject.summary.peers if subject.summary.runs else ():
        if peer.parked is not None:
            batch, reason = peer.parked
            what = f"{batch}: {reason}" if reason else batch
            author_acts = POLICIES[code_from_peer(peer.parked_code, reason)].author_acts
            text = f"{peer.name} has parked {what}. There may be more; ask its operator"
            yield Fault(text, who="" if author_acts else peer.name)


def kept_rows(subject: Subject) -> Iterator[Fault]:
    """Finds the rows that stay because something here needs them."""
    count = parked.count_kept(subject.connection) if subject.report.found.parked else 0
    named = parked.first_kept(subject.connection, NAMED_MAX) if count else []
    yield from map(Fault, named)
    if (more := count - len(named)) > 0:
        yield Fault(f"{more} more rows left the shared namespace but remain here", things=more, is_rest=True)


def last_copies(subject: Subject) -> Iterator[Fault]:
    """Finds the kept files of which no other instance offers a replica."""
    advice = (
        "No other instance offers a replica, so this may be the last copy. The home has taken the files out,"
        " perhaps on purpose ('nsync log' shows who and when): ask it. Then keep them under a rule of your own, or"
        " release them: 'nsync did release'"
    )
    return _kept(subject, lambda group: group.last, advice)


def kept_copies(subject: Subject) -> Iterator[Fault]:
    """Finds the kept files that other instances still offer."""
    advice = "Other instances offer replicas too; 'nsync did release' releases the copies here"
    return _kept(subject, lambda group: 0 if group.last else group.files, advice)


def withdrawn_copies(subject: Subject) -> Iterator[Fault]:
    """Finds the kept files that their home has withdrawn."""
    advice = (
        "The home has withdrawn these files on purpose; 'nsync did withdrawn' shows its reason. To delete them, run"
        " 'nsync did release --last-copies {rule_did}'. If the rule is on the withdrawn DID, also end it:"
        " 'rucio rule update {rule} --lifetime 1'"
    )
    return _kept(subject, lambda group: group.files, advice, withdrawn=True)


def _kept(
    subject: Subject, count_of: Callable[[KeptGroup], int], advice: str, withdrawn: bool = False
) -> Iterator[Fault]:
    groups = [group for group in subject.kept if count_of(group) and group.example.withdrawn == withdrawn]
    for group in groups[:NAMED_MAX]:
        file, count = group.example, count_of(group)
        at_least = "at least " if count == COUNT_MAX else ""
        others = f" and {at_least}{count - 1} more" if count > 1 else ""
        yield Fault(
            f"rule {file.rule} of {file.account} keeps {file.did}{others} at {', '.join(file.rses) or 'no RSE'}, which"
            f" changeset {file.changeset} took out of {file.taken_from}."
            f" {advice.format(rule=file.rule, rule_did=quote(file.rule_did))}",
            f"nsync did kept {quote(file.rule_did)}",
            count,
        )
    if rest := groups[NAMED_MAX:]:
        yield Fault(f"{len(rest)} more rules keep such files", things=sum(map(count_of, rest)), is_rest=True)
