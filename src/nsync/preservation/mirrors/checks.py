"""Checks the mirrors of this instance."""

from __future__ import annotations

from collections.abc import Iterator

from nsync.instance.checks import Fault, Subject


def held_up(subject: Subject) -> Iterator[Fault]:
    """Finds the mirrors that are stuck, or beyond their budget."""
    return _faults(subject, is_note=False)


def partial(subject: Subject) -> Iterator[Fault]:
    """Finds the mirrors that leave something out, or hold what is not public any more."""
    return _faults(subject, is_note=True)


def _faults(subject: Subject, is_note: bool) -> Iterator[Fault]:
    for name, problems in subject.mirror_problems.items():
        if its := [one for one in problems if one.is_note == is_note]:
            yield Fault(f"mirror {name}: " + ". Also ".join(f"{one.text}; {one.fix}" for one in its))
