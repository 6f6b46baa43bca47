"""Asks the source for the lifetimes of data that the import is about to publish (R9.9)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from more_itertools import chunked

from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, RucioCalls
from nsync.records.doubts import Lifetime


def lifetimes_of(calls: RucioCalls, did: Did, files: Iterable[Did]) -> Iterator[Lifetime]:
    """Yields the lifetimes of a DID and of its files, by their names at the source. Raises
    SourceError.

    Rucio tells the rules of only one file in a request, so the first one stands for all. That finds
    each rule on the DID or above it.
    """
    first: list[Did] = []
    for some in chunked(files, DIDS_MAX - 1):
        yield from _of_dids(calls, some if first else sorted({did, *some}))
        first = first or some[:1]
    if not first:
        yield from _of_dids(calls, [did])
    for file in first:
        rules = calls.rules_of(file)
        if rules and all(rule["expires_at"] and not (rule["locked"] or rule["child_rule_id"]) for rule in rules):
            remedy = f"ask the source to take the lifetime from rule {rules[0]['id']}"
            yield Lifetime(str(file), rules[0]["expires_at"], remedy, is_of_rule=True)


def _of_dids(calls: RucioCalls, dids: list[Did]) -> Iterator[Lifetime]:
    for did, columns in calls.columns(dids).items():
        if columns.get("expired_at"):
            yield Lifetime(str(did), columns["expired_at"], "ask the source to take its lifetime away")
