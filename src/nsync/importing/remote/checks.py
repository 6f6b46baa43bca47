"""Checks the other Rucios that this instance imports."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.importing.remote import tables
from nsync.instance.checks import Fault, Subject

STALE_S = 24 * 3600
"""Says how much older than two pauses the data of a followed source may be."""


def sources(subject: Subject) -> list[tables.SourceRecord]:
    """Reads the other Rucios that are imported here."""
    return tables.listing(subject.connection)


def waiting(subject: Subject) -> Iterator[Fault]:
    """Finds the sources whose removals wait for consent."""
    for one in subject.cached(sources):
        if one.waits:
            text = f"source {one.name}: the removal of {one.waiting} waits for your consent (it has {one.holds})"
            yield Fault(text, f"nsync import source approve {one.name}")


def failing(subject: Subject) -> Iterator[Fault]:
    """Finds the sources whose last round has failed, wholly or in part."""
    return (Fault(f"source {one.name}: {one.problem}") for one in subject.cached(sources) if one.problem)


def stale(subject: Subject) -> Iterator[Fault]:
    """Finds the sources that should be followed and are not, and the imports that were stopped."""
    for one in subject.cached(sources):
        if not one.runs(subject.now_ms) and (one.every_s is not None or (one.pass_ms and not one.problem)):
            what = "its import was stopped" if one.every_s is None else "nothing follows it any more"
            way = f"run 'nsync import rucio' for it again, or 'nsync import source forget {one.name}'"
            yield Fault(f"source {one.name}: {what}, and {one.said_age(subject.now_ms)}; {way}")
        elif one.every_s is not None and (one.age_s(subject.now_ms) or 0) > STALE_S + 2 * one.every_s:
            way = "" if one.problem or one.waits else "; raise --rate, or narrow the choice"
            yield Fault(f"source {one.name}: {one.said_age(subject.now_ms)}{way}")
