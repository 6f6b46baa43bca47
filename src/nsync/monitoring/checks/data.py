"""Checks the data: the stored logs, what did not get into Rucio, and what others cannot read."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress

from sqlalchemy.orm import Session

from nsync.common.net import DIRECT
from nsync.core.namespace.keys import Did
from nsync.curation import exposed_data
from nsync.curation.conflicts import OpenConflict, first_of_each_rule
from nsync.curation.exposed_data import ExposedData
from nsync.errors import ConfigError, some_of
from nsync.federation.other_branches import OtherBranch, other_branches
from nsync.instance import config, rucio_server
from nsync.instance.checks import Fault, Needs, Subject
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_bridge.capture import at_private_rses, shared_rses
from nsync.rucio_bridge.completeness import current_sums
from nsync.rucio_bridge.diagnosis import reasons
from nsync.rucio_bridge.upgrades import earlier_faults
from nsync.rucio_bridge.upgrades.earlier_faults import Cause, Leak
from nsync.store import documents, restores
from nsync.store.logs.branches import Branches
from nsync.store.logs.damage import list_damage
from nsync.store.transaction import Transaction
from nsync.transport.clone_check import CloneCheck

CLONE_CHECK_S_MAX = 3.0
"""How long a report waits for the node at the own URL."""
CONFLICTS_READ_MAX = 500
"""Limits the conflicts that are read of each merge rule, since the node checks itself often."""

# ---- the logs


def restored(subject: Subject) -> Iterator[Fault]:
    """Finds that readers wait, since the database may be restored (R7.30)."""
    if restores.must_wait(subject.connection, subject.settings.me):
        yield Fault(restores.WHY_WAIT, names_fix=True)


def branched_logs(subject: Subject) -> Iterator[Fault]:
    """Finds the logs that their instance has continued in several ways (R4.5)."""
    me = subject.settings.me
    signed_elsewhere = other_branches(subject.connection, subject.settings.charter, me)
    for log in subject.report.branched:
        if log.instance != me.name:
            yield Fault(str(log), who=log.instance)
        elif not signed_elsewhere:  # they are not applied yet
            yield Fault(str(log), "nsync key rotate", names_fix=True)
    if signed_elsewhere:
        choices = " ".join(_choice(branch, signed_elsewhere) for branch in signed_elsewhere)
        yield Fault(
            f"another database has signed as {me.name}: your own before it was restored, a copy of yours, or that of "
            f"a thief. All that it has signed is in effect, here and at the peers. {choices} To keep all changes: "
            "'nsync key rotate'",
            "nsync key rotate",
            names_fix=True,
        )


def _choice(branch: OtherBranch, all_branches: Sequence[OtherBranch]) -> str:
    keep_options = [f"--keep {other.end.text()}" for other in all_branches if other is not branch]
    command = " ".join(["nsync key rotate --stolen", *keep_options])
    return f"{branch}. To invalidate these changes: '{command}'."


def clone(subject: Subject) -> Iterator[Fault]:
    """Finds that this database is a clone, and that the original runs (R4.5)."""
    settings = subject.settings
    proxy = DIRECT
    with suppress(ConfigError):  # another check reports that
        proxy = config.egress_proxy()
    check = CloneCheck(subject.connection.engine, settings.charter, settings.me, proxy).recall(subject.connection)
    # A node checks by itself, so within one only its last result is read.
    reason = check.reason(CLONE_CHECK_S_MAX) if subject.live is None else check.known_reason()
    if reason is not None:
        yield Fault(reason)


def refused_logs(subject: Subject) -> Iterator[Fault]:
    """Finds the logs of which nothing more is applied, unless they are revoked before that."""
    charter, me = subject.settings.charter, subject.settings.me
    for name, log in subject.report.logs.items():
        if not log.refused or Branches(subject.connection, charter).is_finished(log.author):
            continue
        text, author = f"nothing more of {name} is applied: {log.refused}", charter.by_author(log.author)
        cure = "'nsync key rotate', with --stolen unless one of its own programs has signed the refused changeset"
        if author is None:
            yield Fault(text)
        elif author.name == me.name:
            yield Fault(f"{text}. This instance begins a new log with {cure}", "nsync key rotate", names_fix=True)
        else:
            yield Fault.advising(text, f"{author.name} begins a new log with {cure}", who=author.name)


def retried_changesets(subject: Subject) -> Iterator[Fault]:
    """Finds the logs whose next changeset fails again and again (R7.1)."""
    return (Fault(str(wait)) for wait in subject.waits.why(causes=[reasons.Cause.RETRIED]))


def damaged_segments(subject: Subject) -> Iterator[Fault]:
    """Finds the segments that are known to differ from what their author signed."""
    if subject.has(Needs.SETTINGS):
        damages = subject.report.damaged
    else:
        charter = documents.in_effect(subject.connection)
        damages = () if charter is None else list_damage(subject.connection, charter)
    for damage in damages:
        yield Fault(str(damage))


def corrected_logs(subject: Subject) -> Iterator[Fault]:
    """Reports what the reading of all segments has corrected."""
    return map(Fault, subject.corrected)


# ---- what came from others


def conflicts(subject: Subject) -> Iterator[Fault]:
    """Finds the changes that lost against others, by merge rule and by who can resolve them."""
    if not subject.report.counts.conflicts:
        return
    me, tx = subject.settings.me.name, Transaction(subject.connection, subject.settings.charter)
    for of_rule, unread in first_of_each_rule(tx, me, CONFLICTS_READ_MAX):
        by_who: dict[tuple[str, ...], list[OpenConflict]] = {}
        for conflict in of_rule:
            by_who.setdefault((me,) if me in conflict.who else conflict.who, []).append(conflict)
        for who, alike in by_who.items():
            first, names = alike[0], list(dict.fromkeys(conflict.subject for conflict in alike))
            finding = f"changes of {some_of(names)} conflict, and this merge rule has decided: {first.conflict.rule}"
            advice = f"To do at {' or '.join(who)}, for {first.subject}: {first.conflict.resolve}"
            if who:
                yield Fault.advising(finding, advice, things=len(alike), who="" if me in who else who[0])
            else:  # all who could resolve it have left
                yield Fault(finding, things=len(alike), is_note=True)
        if unread:
            yield Fault(f"{unread} more conflicts were not examined", things=unread, is_rest=True)


def unprotected_replicas(subject: Subject) -> Iterator[Fault]:
    """Finds the replicas that a restored Rucio got back, and that no rule protects."""
    for returned_files in subject.report.returned:
        command = ["rucio", "rule", "add", returned_files.did, "--copies", "1", "--rses", returned_files.rse]
        yield Fault(str(returned_files), shlex.join(command))


# ---- what others get from here


def misnamed_rses(subject: Subject) -> Iterator[Fault]:
    """Finds shared RSEs whose names other instances cannot take, or that Rucio cannot read the
    expression."""
    expression = subject.settings.rse_expression
    try:
        chosen = shared_rses.selected(Session(bind=subject.connection), expression)
    except ConfigError as error:
        yield Fault(str(error))
        return
    if wrong := shared_rses.misnamed(chosen):
        yield Fault(f"[nsync] rse_expression = {expression} {wrong}")


def leaked_data(subject: Subject) -> Iterator[Fault]:
    """Finds own data that are shared only because another member's collection contained them
    (R5.9), or that the drain of an earlier release has let out (R7.10)."""
    yield from map(_leak_fault, _earlier_leaks(subject))
    exposed = subject.cached(_exposed_data)
    by_collection: dict[Did, list[str]] = {}
    for case in exposed.leaked:
        by_collection.setdefault(case.collection, []).append(str(case.did))
    for collection, names in by_collection.items():
        quoted = shlex.join(names)
        withdraw_each = f'for did in {quoted}; do nsync did withdraw "$did"; done'
        yield Fault.advising(
            f"{some_of(names)}: shared only because of {collection}, a collection of another member",
            "All members have the names and addresses, and readers may have got them (docs/operator/taking_back.md)",
            f"nsync did withdraw {quoted}" if len(names) == 1 else withdraw_each,
            len(names),
        )
    if more := exposed.further_leaked:
        yield Fault(
            f"{more} more DIDs were shared in that way; they are named after those above", things=more, is_rest=True
        )


def _earlier_leaks(subject: Subject) -> list[Leak]:
    leaks = earlier_faults.stored_leaks(subject.connection)
    if not leaks:
        return []
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    with scope_names.in_effect(subject.connection):
        return earlier_faults.unsettled(tx, leaks)


def _leak_fault(leak: Leak) -> Fault:
    did, collection = shlex.quote(str(leak.did)), shlex.quote(str(leak.collection))
    if leak.cause is Cause.CAME_BACK:
        return Fault.advising(
            f"{leak.did}: a user had detached it from {leak.collection}, and an earlier nsync attached it again",
            "Readers may have got it. Detach it again, unless it is meant to stay (docs/operator/upgrading.md)",
            f"rucio did update --open {collection} && rucio did content remove --from-did {collection} {did}"
            f" && rucio did update --close {collection}",
        )
    if leak.cause is Cause.TOOK_STATE:
        return Fault.advising(
            f"{leak.did}: an earlier nsync shared it and its content as open data, under the name of an erased record",
            "The node removes it from the shared namespace, but others may have copies. A withdrawal asks them to "
            "delete these copies, and also their copies of the erased record. To leave those alone, withdraw each DID "
            "of the content instead (docs/operator/upgrading.md)",
            f"nsync did withdraw {did}",
        )
    return Fault.advising(
        f"{leak.did}: it is open data at the other members, but not here; it may have the name of an erased record",
        "Withdraw it if it is private, or else make it open data here (docs/operator/upgrading.md)",
        f"nsync explain {did}",
    )


def listed_by_rucio(subject: Subject) -> Iterator[Fault]:
    """Finds data that are not public, and that Rucio's own public route lists (R5.9)."""
    cases = subject.cached(_exposed_data).listed
    if cases and rucio_server.has_unfiltered_route(subject.connection, subject.now_ms):
        named = some_of([f"{case.did} in {case.collection}" for case in cases])
        yield Fault.advising(
            f"Rucio's /opendata/public lists data that their owner has not made public, with all their files: {named}",
            rucio_server.HOW_TO_LOAD,
        )


def _exposed_data(subject: Subject) -> ExposedData:
    """Returns those of the cases that the node has stored which still apply."""
    stored = exposed_data.stored(subject.connection)
    if not stored.leaked and not stored.listed:
        return stored
    tx = RucioTransaction(Session(bind=subject.connection), subject.settings.charter, subject.settings.me)
    with scope_names.in_effect(subject.connection):
        leaked, listed = exposed_data.still_leaked(tx, stored.leaked), exposed_data.still_listed(tx, stored.listed)
    return stored._replace(leaked=leaked, listed=listed)


def unreadable_files(subject: Subject) -> Iterator[Fault]:
    """Finds public files that are at no shared RSE."""
    settings = subject.settings
    tx = RucioTransaction(Session(bind=subject.connection), settings.charter, settings.me)
    try:
        with scope_names.in_effect(subject.connection):
            at_unshared_rses = at_private_rses(current_sums(tx), settings.rse_expression)
    except ConfigError as error:
        yield Fault(f"this check could not run: {error}", "nsync doctor")
        return
    for unshared in at_unshared_rses:
        yield Fault.advising(
            f"others cannot read {unshared.files} of the public files, which are only at {unshared.rse}:"
            f" '{settings.rse_expression}' does not select it",
            "Correct that expression, or share the RSE",
            shared_rses.how_to_share(unshared.rse, settings.rse_expression),
            unshared.files,
        )
