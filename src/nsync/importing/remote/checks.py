"""Checks the other Rucios that this instance imports."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.common.wording import counted
from nsync.importing.remote import tables
from nsync.importing.writer import states
from nsync.instance.checks import Fault, Subject

STALE_S = 24 * 3600
"""How much older than two pauses the data of a followed source may be."""


def sources(subject: Subject) -> list[tables.SourceRecord]:
    """Reads the other Rucios that are imported here."""
    return tables.listing(subject.connection)


def waiting(subject: Subject) -> Iterator[Fault]:
    """Finds the sources whose removals wait for consent."""
    for source in subject.cached(sources):
        if source.waits:
            text = (
                f"source {source.name}: the removal of {source.waiting} waits for your approval (the import has"
                f" {source.holds})"
            )
            if hidden := states.hidden(subject.connection, source.name):
                text += f"; until then the import keeps {counted(len(hidden), 'DID')} SUSPENDED, such as {min(hidden)}"
            yield Fault(text, f"nsync import source approve {source.name}")


def failing(subject: Subject) -> Iterator[Fault]:
    """Finds the sources whose last round has failed, wholly or in part."""
    return (Fault(f"source {source.name}: {source.problem}") for source in subject.cached(sources) if source.problem)


def stale(subject: Subject) -> Iterator[Fault]:
    """Finds the sources that should be followed and are not, the imports that were stopped, and the
    followed sources whose data are too old."""
    for source in subject.cached(sources):
        is_followed = source.every_s is not None
        is_unfinished = source.pass_ms and not source.problem  # `failing` reports one with a problem
        if not source.runs(subject.now_ms) and (is_followed or is_unfinished):
            what = "no running import follows it any more" if is_followed else "its import was stopped"
            way = f"start that import again, with its options, or run 'nsync import source forget {source.name}'"
            yield Fault(f"source {source.name}: {what}, and {source.said_age(subject.now_ms)}; {way}")
        elif source.every_s is not None and (source.age_s(subject.now_ms) or 0) > STALE_S + 2 * source.every_s:
            way = "" if source.problem or source.waits else "; raise --rate, or narrow the selection"
            yield Fault(f"source {source.name}: {source.said_age(subject.now_ms)}{way}")
