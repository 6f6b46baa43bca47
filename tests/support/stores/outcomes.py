"""Brings what nsync shows and what the reference says into one form, so that tests can compare
them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from nsync.core.catalogue import collections, derive, dids, identity, large_fields, opendata, readings
from nsync.core.catalogue.entries import Conflict, Entry, stamps_of
from nsync.core.namespace.keys import Fact
from tests.models.reference.catalogue import Catalogue, Overruled
from tests.models.reference.world import History

RULES = {
    readings.NEWEST_RULE: "newest",
    identity.RULE: "content",
    large_fields.RULE: "large",
    dids.META_RULE: "limit",
    derive.MARK_RULE: "mark",
    collections.ATTACHABLE_RULE: "attachable",
    collections.TYPES_RULE: "types",
    collections.MIXED_RULE: "mixed",
    collections.CLOSED_RULE: "closed",
    collections.CYCLE_RULE: "cycle",
    opendata.CLOSE_RULE: "close",
    opendata.STATE_RULE: "suspended",
    opendata.REOPEN_RULE: "reopened",
    **{sentence: field for field, sentence in opendata.UNIQUE_RULES.items()},
}
"""The reference's name for each rule that a conflict can cite."""


class Report(NamedTuple):
    """Holds a conflict without its wording: the rule, the instance that lost, and the stamps."""

    rule: str
    loser: str = ""
    stamps: str = ""


class Outcome(NamedTuple):
    """Holds the fields of each fact that is shown, and the conflicts of each fact that has any."""

    shown: dict[Fact, dict[str, Any]]
    reports: dict[Fact, list[Report]]


def outcome_of(entries: Mapping[Fact, Entry], conflicts: Mapping[Fact, Sequence[Conflict]]) -> Outcome:
    """Returns the outcome that a catalogue of nsync has."""
    return Outcome(
        {fact: entry._asdict() for fact, entry in entries.items()},
        {fact: sorted(map(_report_of, found)) for fact, found in conflicts.items() if found},
    )


def _report_of(conflict: Conflict) -> Report:
    rule = RULES[conflict.rule]
    if rule in ("types", "limit"):  # no instance has lost to another
        return Report(rule)
    return Report(rule, conflict.loser_instance, conflict.stamps)


def by_the_rules(history: History) -> Outcome:
    """Returns the outcome that the reference gives a history."""

    def report(conflict: Overruled) -> Report:
        if conflict.loser is None:
            return Report(conflict.rule)
        loser = history.instance_of(conflict.loser).name
        return Report(conflict.rule, loser, stamps_of(conflict.winner, conflict.loser))

    catalogue = Catalogue(history)
    return Outcome(catalogue.shown, {fact: sorted(map(report, found)) for fact, found in catalogue.conflicts.items()})
