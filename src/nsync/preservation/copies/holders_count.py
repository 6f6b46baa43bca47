"""Decides who holds a dataset, from where its files are and what their owners have found (R7.13).

It does no I/O. Files that lie at the same RSEs are one `FileGroup`, so a dataset has a few groups
however large it is.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.store.copies import DISK, MIXED, TAPE, DamageReport, Holding, RseHolding


class CountedRse(NamedTuple):
    """Describes an RSE that others can read."""

    rse: Rse
    organisation: str
    is_tape: bool


class FileGroup(NamedTuple):
    """Describes files that are available at the same RSEs."""

    files: int
    bytes: int
    counted: frozenset[CountedRse]
    ungranted: frozenset[CountedRse]
    """Holds the RSEs whose instance may not state these replicas. Only own RSEs are in both."""
    known: frozenset[CountedRse]
    """Holds all these, and the RSEs where the files are bad."""


Checks = Mapping[Rse, SignedCheck]


def holdings(groups: Sequence[FileGroup], checks: Checks) -> tuple[Holding, ...]:
    """Returns what each organisation has, the one with the most files first."""
    by_organisation: dict[str, list[CountedRse]] = {}
    for one in sorted({one for group in groups for one in group.known}):
        by_organisation.setdefault(one.organisation, []).append(one)
    found = (_holding(name, rses, groups, checks) for name, rses in by_organisation.items())
    return tuple(sorted(found, key=lambda one: (-one.files, one.organisation)))


def bad_at(checks: Checks) -> dict[Did, set[Rse]]:
    """Returns the files that Rucio has as available, and that their owners or others have found
    bad."""
    found: dict[Did, set[Rse]] = {}
    for rse, check in checks.items():
        for one in check.bad:
            if not one.declared:
                found.setdefault(Did(one.scope, one.name), set()).add(rse)
    for rse, report in _unanswered(checks):
        found.setdefault(Did(report.scope, report.name), set()).add(rse)
    return found


def distrusted(checks: Checks) -> set[Rse]:
    """Returns the RSEs with more such files than their results name. No file counts there."""
    return {rse for rse, check in checks.items() if check.undeclared > sum(not one.declared for one in check.bad)}


def reports(checks: Checks, me: str) -> tuple[DamageReport, ...]:
    """Returns what others have found at the RSEs of `me` since it has checked them itself."""
    return tuple(sorted({report for rse, report in _unanswered(checks) if rse.instance == me}))


def _unanswered(checks: Checks) -> Iterator[tuple[Rse, DamageReport]]:
    """Yields what one instance has found bad at the RSE of another, which has not checked since."""
    for by, check in checks.items():
        for one, rse in ((bad, Rse(*other)) for bad in check.bad for other in bad.also_bad):
            if rse.instance != by.instance and (rse not in checks or checks[rse].checked_ms < check.checked_ms):
                yield rse, DamageReport(by.instance, check.checked_ms, rse.rse, one.scope, one.name)


def _holding(name: str, rses: Sequence[CountedRse], groups: Sequence[FileGroup], checks: Checks) -> Holding:
    def files_at(which: Callable[[CountedRse], bool]) -> int:
        return _held(groups, set(filter(which, rses)))[0]

    at = {
        one: RseHolding(
            one.rse.instance,
            one.rse.rse,
            one.is_tape,
            *_held(groups, {one}),
            sum(group.files for group in groups if one in group.ungranted),
            checks.get(one.rse),
        )
        for one in rses
    }
    files, size = _held(groups, rses)
    on_disk, on_tape = files_at(lambda one: not one.is_tape), files_at(lambda one: one.is_tape)
    medium = DISK if on_disk == files else TAPE if on_tape == files else MIXED
    is_whole = files == sum(group.files for group in groups)
    return Holding(name, files, size, is_whole, medium, _checked_ms(groups, at, files), tuple(at.values()))


def _checked_ms(groups: Sequence[FileGroup], at: Mapping[CountedRse, RseHolding], files: int) -> Optional[int]:
    """Returns the latest time since which all these files were checked. A check of fewer files than
    its RSE has now is older than some of them."""
    times = {one: its.check.checked_ms for one, its in at.items() if its.check and its.check.files >= its.files}
    for since_ms in sorted(times.values(), reverse=True):
        if _held(groups, {one for one, ms in times.items() if ms >= since_ms})[0] == files:
            return since_ms
    return None


def _held(groups: Sequence[FileGroup], rses: Collection[CountedRse]) -> tuple[int, int]:
    """Returns the files and bytes that count at any of these RSEs."""
    held = [group for group in groups if not group.counted.isdisjoint(rses)]
    return sum(group.files for group in held), sum(group.bytes for group in held)
