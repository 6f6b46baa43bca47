"""Checks the data: the stored logs, what did not get into Rucio, and what others cannot read."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.orm import Session

from nsync.errors import ConfigError
from nsync.instance.checks import Fault, Needs, Subject
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.capture.outgoing import at_private_rses
from nsync.rucio_bridge.completeness.verdicts import current_sums
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables import scope_names
from nsync.store import documents
from nsync.store.logs import retries
from nsync.store.logs.damage import list_damage

# ---- the logs


def branched_logs(subject: Subject) -> Iterator[Fault]:
    """Finds the logs that their instance has continued in several ways (R4.5)."""
    for log in subject.report.branched:
        if log.instance == subject.settings.me.name:
            yield Fault(f"{log}. With --stolen, add --keep SEQ:HASH for each branch that is yours", "nsync key rotate")
        else:
            yield Fault(str(log), who=log.instance)


def refused_logs(subject: Subject) -> Iterator[Fault]:
    """Finds the logs of which nothing more is applied."""
    for name, log in subject.report.logs.items():
        if log.refused:
            author = subject.settings.charter.by_author(log.author)
            who = "" if author is None or author.name == subject.settings.me.name else author.name
            yield Fault(f"nothing more of {name} is applied: {log.refused}", who=who)


def retried_changesets(subject: Subject) -> Iterator[Fault]:
    """Finds the logs whose next changeset fails again and again (R7.1)."""
    for name, log in subject.report.logs.items():
        if not log.refused and (reason := retries.reason(subject.connection, log.author)) is not None:
            yield Fault(
                f"the next changeset of {name} fails repeatedly and is being retried, so its later changesets wait:"
                f" {reason}"
            )


def damaged_segments(subject: Subject) -> Iterator[Fault]:
    """Finds the segments that are known to differ from what their author signed."""
    charter = subject.settings.charter if subject.has(Needs.SETTINGS) else documents.in_effect(subject.connection)
    for damage in () if charter is None else list_damage(subject.connection, charter):
        yield Fault(str(damage))


def corrected_logs(subject: Subject) -> Iterator[Fault]:
    """Reports what the reading of all segments has corrected."""
    return map(Fault, subject.corrected)


# ---- what came from others


def conflicts(subject: Subject) -> Iterator[Fault]:
    """Counts the statements that lost against others."""
    if count := subject.report.found.conflicts:
        yield Fault(f"statements that a merge rule overruled: {count}", things=count)


def unprotected_replicas(subject: Subject) -> Iterator[Fault]:
    """Finds the replicas that a restored Rucio got back, and that no rule protects."""
    for returned_files in subject.report.returned:
        yield Fault(str(returned_files), f"rucio rule add {returned_files.did} --copies 1 --rses {returned_files.rse}")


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


def unreadable_files(subject: Subject) -> Iterator[Fault]:
    """Finds public files that are at no shared RSE."""
    settings = subject.settings
    tx = RucioTransaction(Session(bind=subject.connection), settings.charter, settings.me)
    try:
        with scope_names.in_effect(subject.connection):
            found = at_private_rses(current_sums(tx), settings.rse_expression)
    except ConfigError as error:
        yield Fault(f"this check could not run: {error}", "nsync doctor")
        return
    for unshared in found:
        yield Fault(
            f"others cannot read {unshared.files} of the public files, which are only at {unshared.rse}:"
            f" '{settings.rse_expression}' does not select it",
            shared_rses.how_to_share(unshared.rse, settings.rse_expression),
            unshared.files,
        )
