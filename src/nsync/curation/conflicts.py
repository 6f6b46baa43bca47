"""Reads the conflicts, each with its merge rule and with the instances that can resolve it.

A conflict is the same at every instance, and mostly only one of them can end it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Flag, auto
from typing import Any, NamedTuple, Optional

from sqlalchemy import func, select

from nsync.core.catalogue import collections, derive, dids, identity, large_fields, opendata, readings
from nsync.core.catalogue.entries import Conflict
from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Attachment, Constituent, Key, Rse, ends_of, fact_of, scope_of
from nsync.store import schema
from nsync.store.logs import progress
from nsync.store.sql.long_keys import key_in
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Transaction

_CONFLICT = schema.conflict.c


class Party(Flag):
    """Names an instance by its part in a conflict."""

    LOSER = auto()
    """Holds the instance whose statement was overruled."""
    WINNER = auto()
    HOME = auto()
    """Holds the instances of the home of the DID; for an attachment, of the collection."""
    HOME_OF_CHILD = auto()
    LINKER = auto()
    """Holds the instances that made an attachment. The texts of these conflicts name no
    instance."""


RESOLVED_BY = {
    identity.RULE: Party.LOSER,
    readings.NEWEST_RULE: Party.LOSER | Party.WINNER,
    large_fields.RULE: Party.LOSER,
    dids.META_RULE: Party.HOME,
    collections.TYPES_RULE: Party.LINKER,
    collections.MIXED_RULE: Party.LOSER,
    collections.CYCLE_RULE: Party.LOSER,
    collections.ATTACHABLE_RULE: Party.LOSER | Party.HOME_OF_CHILD,
    collections.CLOSED_RULE: Party.LOSER | Party.HOME,
    derive.MARK_RULE: Party.HOME,
    opendata.CLOSE_RULE: Party.HOME,
    opendata.REOPEN_RULE: Party.LOSER,
    opendata.STATE_RULE: Party.HOME,
    **dict.fromkeys(opendata.UNIQUE_RULES.values(), Party.LOSER),
}
"""Lists who can end a conflict, by its merge rule. The home takes the part of an instance that has
left the federation."""


class OpenConflict(NamedTuple):
    """Holds a conflict, what it is about, and who can end it."""

    key: Key
    conflict: Conflict
    who: tuple[str, ...]
    """Holds the instances of which one must act. It is empty if all that could have left."""

    @property
    def subject(self) -> str:
        """Returns the name by which an operator finds it: that of the DID, the collection or the
        RSE."""
        return subject_of(self.key)

    def as_json(self) -> dict[str, Any]:
        """Returns the conflict as `nsync conflict list --json` prints it."""
        return {"about": str(self.key), **self.conflict._asdict(), "who": self.who}


def listing(tx: Transaction, name: Optional[str] = None) -> list[OpenConflict]:
    """Returns all conflicts, or those of which `name` is one of the `names_of`."""
    return _with_who(tx, [one for one in progress.conflicts(tx.connection) if name is None or name in names_of(one[0])])


def first_of_each_rule(tx: Transaction, me: str, most: int) -> Iterator[tuple[list[OpenConflict], int]]:
    """Yields for each merge rule at most `most` conflicts, and the number of the others. Those that
    the instance `me` has lost come first."""
    is_lost_here = _CONFLICT.loser.startswith(f"{me}: ", autoescape=True)
    query = select(schema.conflict).order_by(is_lost_here.desc(), _CONFLICT.key, _CONFLICT.loser).limit(most)
    counts = select(_CONFLICT.rule, func.count()).group_by(_CONFLICT.rule).order_by(_CONFLICT.rule)
    for rule, count in tx.connection.execute(counts).all():
        rows = tx.connection.execute(query.where(_CONFLICT.rule == rule))
        found = [(key_in(row), Conflict(*(getattr(row, name) for name in Conflict._fields))) for row in rows]
        yield _with_who(tx, found), count - len(found)


def names_of(key: Key) -> set[str]:
    """Returns the names by which an operator may ask for a key: those of the DIDs and RSEs that it
    is or links, and their scopes."""
    nodes = _nodes(key)
    return {*map(_name, nodes), *(str(node[1]) for node in nodes if not isinstance(node, Rse))}


def subject_of(key: Key) -> str:
    """Returns the name of the DID, scope or RSE that a key is about; for an attachment, that of the
    collection."""
    return _name(_nodes(key)[0])


def home_instances(charter: Charter, scope: Optional[str]) -> list[str]:
    """Returns the instances of the home of `scope` that have not left."""
    home = None if scope is None else charter.home(scope)
    return [] if home is None else [one.name for one in home.instances if not one.is_closed]


def _nodes(key: Key) -> tuple[Key, ...]:
    fact = fact_of(key)
    return ends_of(fact) or (fact,)


def _name(node: Key) -> str:
    return f"{node[1]}/{node[2]}" if isinstance(node, Rse) else str(node[1]) if len(node) == 2 else str(node)


def _with_who(tx: Transaction, found: Sequence[tuple[Key, Conflict]]) -> list[OpenConflict]:
    linkers: dict[Key, list[str]] = {}
    for links in chunks([key for key, one in found if RESOLVED_BY.get(one.rule) is Party.LINKER]):
        for key, slots in tx.catalogue.slots(links).items():
            linkers[key] = [tx.charter.name_of(slot.dot.author) for slot in slots if not slot.retract]
    return [OpenConflict(key, one, _who(tx.charter, key, one, linkers.get(key, []))) for key, one in found]


def _who(charter: Charter, key: Key, conflict: Conflict, linkers: list[str]) -> tuple[str, ...]:
    child = key.child.scope if isinstance(key, (Attachment, Constituent)) else None
    parties = {
        Party.LOSER: [conflict.loser.partition(": ")[0]],
        Party.WINNER: [conflict.winner.partition(": ")[0]],
        Party.HOME: home_instances(charter, scope_of(key)),
        Party.HOME_OF_CHILD: home_instances(charter, child),
        Party.LINKER: linkers,
    }
    able = RESOLVED_BY.get(conflict.rule, Party.LOSER)
    named = (charter.by_name(name) for party, its in parties.items() if party in able for name in its)
    return tuple(sorted({one.name for one in named if one is not None and not one.is_closed} or parties[Party.HOME]))
