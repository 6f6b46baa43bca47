"""Reads and checks `[nsync] mirrors`: who may mirror the public data of this organisation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.common.option_lists import list_items
from nsync.common.wording import choices
from nsync.core.charter.charter import Charter, Instance, organisation_of
from nsync.errors import ConfigError
from nsync.instance import options
from nsync.rucio_bridge.outgoing.grants.mirror_grants import ALL, NONE


def read(charter: Charter, me: Instance) -> Optional[tuple[str, ...]]:
    """Returns the words of the option, and none for `none`; None if it is not set or misread.
    Raises ConfigError."""
    if options.problem_with_list("mirrors") or not (value := options.text("mirrors", "")).strip():
        return None
    return checked(f"[nsync] mirrors = {value}", value, charter, me.organisation)


def checked(source: str, value: str, charter: Optional[Charter], organisation: str) -> tuple[str, ...]:
    """Returns the words of a value for `organisation`. Raises ConfigError, whose text begins with
    `source`.

    A member stays in the charter when it leaves, so a value that was right stays right.
    """
    words = list_items(value, at_blanks=True)
    if words == (NONE,):
        return ()
    if words == (ALL,):
        return words
    possible_mirrors = set()
    for member in charter.organisations if charter else ():
        if member.name != organisation:
            possible_mirrors.add(member.name)
            possible_mirrors.update(instance.name for instance in member.instances)
    if (problem := _problem(words, sorted(possible_mirrors), organisation)) is not None:
        raise ConfigError(f"{source}: {problem}")
    return words


def _problem(words: Sequence[str], possible_mirrors: Sequence[str], organisation: str) -> Optional[str]:
    if not words or {ALL, NONE} & set(words):
        return f"it should be {ALL}, {NONE}, or only names of members, with commas between them"
    for word in words:
        if organisation_of(word) == organisation:
            return f"{word} is of your own organisation, which needs no grant; leave it out"
        if word not in possible_mirrors:
            return (
                f"no member is called {word!r}, and one can be named only once it has joined. You can write"
                f" {choices(word, [ALL, NONE, *possible_mirrors])}"
            )
    return None
