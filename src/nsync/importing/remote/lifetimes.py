"""Asks the source for the lifetimes of data that the import is about to publish (R9.9)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from more_itertools import chunked

from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, RucioCalls, did_of
from nsync.records.doubts import Lifetime


def lifetimes_of(calls: RucioCalls, did: Did, files: Iterable[Did]) -> Iterator[Lifetime]:
    """Yields the lifetimes of a DID and of its files, by their names at the source. Raises
    SourceError.

    Rucio tells the rules of only one file in a request. So a file stands for all later ones, unless
    it depends on a rule of its own, as files do that were uploaded singly.
    """
    yield from _of_dids(calls, [did])
    asks_for_rules = True
    for some in chunked(files, DIDS_MAX):
        yield from _of_dids(calls, some)
        for file in some:
            if asks_for_rules:
                rules = calls.rules_of(file)
                yield from _of_last_rule(file, rules)
                asks_for_rules = _depends_on_own_rule(file, rules)


def _of_last_rule(file: Did, rules: Sequence[Any]) -> Iterator[Lifetime]:
    if rules and not any(map(_lasts, rules)):
        remedy = f"ask the source to remove the lifetime of rule {rules[0]['id']}"
        yield Lifetime(str(file), rules[0]["expires_at"], remedy, is_of_rule=True)


def _depends_on_own_rule(file: Did, rules: Sequence[Any]) -> bool:
    has_own_rule = any(did_of(rule) == file for rule in rules)
    is_kept_by_collection = any(did_of(rule) != file and _lasts(rule) for rule in rules)
    return has_own_rule and not is_kept_by_collection


def _lasts(rule: Any) -> bool:
    return bool(not rule["expires_at"] or rule["locked"] or rule["child_rule_id"])


def _of_dids(calls: RucioCalls, dids: list[Did]) -> Iterator[Lifetime]:
    for did, columns in calls.columns(dids).items():
        if columns.get("expired_at"):
            yield Lifetime(str(did), columns["expired_at"], "ask the source to take its lifetime away")
