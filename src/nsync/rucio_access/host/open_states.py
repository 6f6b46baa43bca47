"""Says what Rucio's open-data states mean to nsync (R7.11).

    in Rucio         to nsync
    DRAFT, or none   no state
    PUBLIC           PUBLIC
    SUSPENDED        SUSPENDED
    any other        SUSPENDED; nothing enters the namespace with or through it, and peers keep
                     the document, DOI and record id that they had

A later Rucio may add a state, such as an embargo. It cannot travel, since released nodes refuse it.
As no state it would leave a record PUBLIC at all peers, and visible in a PUBLIC container.
"""

from __future__ import annotations

from typing import Optional, cast

from nsync.core.namespace.fields import PUBLIC, SUSPENDED, OpenDataState

DRAFT = "DRAFT"

LETTERS = {DRAFT: "D", PUBLIC: "P", SUSPENDED: "S"}
"""The known states: the names of Rucio's REST interface, and the values of its column."""

_NAMES: dict[Optional[str], str] = {letter: name for name, letter in LETTERS.items()}
_NAMES[None] = DRAFT


def of_name(name: str) -> str:
    """Returns DRAFT, PUBLIC or SUSPENDED for the name of any state."""
    return name if name in LETTERS else SUSPENDED


def of_letter(letter: Optional[str]) -> Optional[OpenDataState]:
    """Returns the state of the catalogue for a value of the column."""
    name = _NAMES.get(letter, SUSPENDED)
    return None if name == DRAFT else cast(OpenDataState, name)


def is_unknown(letter: Optional[str]) -> bool:
    return letter not in _NAMES


def is_suspended_sql(column: str) -> str:
    """Returns the condition for a state that counts as SUSPENDED. It is NULL without a state."""
    return f"{column} NOT IN ('{LETTERS[DRAFT]}', '{LETTERS[PUBLIC]}')"


def state_sql(column: str, if_public: str) -> str:
    """Returns `of_letter` in SQL, with another expression for PUBLIC. It reads the column once."""
    draft, public = LETTERS[DRAFT], LETTERS[PUBLIC]
    letter = f"coalesce({column}, '{draft}')"
    return f"CASE {letter} WHEN '{draft}' THEN NULL WHEN '{public}' THEN {if_public} ELSE '{SUSPENDED}' END"
