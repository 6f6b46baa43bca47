"""Follows each statement of a transaction that holds the write lock.

So it knows which answers still hold (`query_cache`), and which settings of the planner are in
effect (`queries.avoiding_plans`). Both end with the transaction, or the rollback of a savepoint.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Hashable
from functools import lru_cache
from typing import Any, NamedTuple, Optional
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event

BY_KEY = "/* by key */"
"""Marks a statement that finds its rows by keys, or asks for any one row. It runs as well under
the settings BY_INDEX as under the USUAL ones, so they are not changed for it."""

NOT_BY_INDEX = frozenset({"hashjoin", "mergejoin", "seqscan", "bitmapscan", "sort"})
"""The methods of the planner that a search by keys does not need."""

_READING = {"SELECT", "WITH", "SET", "SAVEPOINT", "RELEASE", "ANALYZE"}
_WRITING = {"INSERT", "UPDATE", "DELETE", "MERGE"}
_CHOOSING = {"WHERE", "JOIN", "GROUP", "ORDER", "DISTINCT", "OVER", "UNION", "EXCEPT", "INTERSECT"}
"""The words without which a statement leaves the planner little choice."""

Tables = Optional[frozenset[str]]
"""Names the tables on which an answer depends. None stands for all tables."""


class PlannerSettings(NamedTuple):
    """Holds settings of PostgreSQL's planner."""

    avoided: frozenset[str]
    """The methods that it uses only where no other is possible."""
    plans: str
    """The `plan_cache_mode`."""

    def sql(self, before: frozenset[str]) -> str:
        """Returns the SQL that puts them in effect. The methods `before` may be avoided so far."""
        states = {**dict.fromkeys(before, "default"), **dict.fromkeys(self.avoided, "off")}
        methods = "".join(f"SET LOCAL enable_{name} = {state}; " for name, state in sorted(states.items()))
        return f"{methods}SET LOCAL plan_cache_mode = {self.plans}"


USUAL = PlannerSettings(frozenset(), "force_custom_plan")
"""The settings for a statement that asks for no others. Plans are made for the given
keys: a generic plan for 400 keys may compare each row with each key."""
BY_INDEX = PlannerSettings(NOT_BY_INDEX, "auto")
"""Those for searches by keys. PostgreSQL may keep their plans, which take longer to make than
to run."""


class _Effects(NamedTuple):
    """Says what the text of a statement tells about it."""

    may_write: frozenset[str]
    """All its words if it may write, and so the names of the tables. Else it is empty."""
    undoes: bool
    is_planned: bool
    """Tells whether settings of the planner can matter to it."""
    is_easy: bool
    """Tells whether its plan is good also while the methods NOT_BY_INDEX are avoided."""


@lru_cache(maxsize=1024)
def _effects(statement: str) -> _Effects:
    words = re.findall(r"\w+", statement.replace(BY_KEY, "")) or [""]
    verb, upper = words[0].upper(), set(map(str.upper, words))
    reads = verb in _READING and upper.isdisjoint(_WRITING)
    is_planned = "SELECT" in upper or not upper.isdisjoint(_WRITING)
    is_easy = BY_KEY in statement or upper.isdisjoint(_CHOOSING)
    return _Effects(frozenset(() if reads else words), verb == "ROLLBACK", is_planned, is_easy)


class WriterWatch:
    """Holds what is known within one transaction."""

    def __init__(self, sees_one_moment: bool, planner: PlannerSettings) -> None:
        self.sees_one_moment = sees_one_moment
        """Tells whether an answer holds until the transaction itself writes or locks its table."""
        self.is_read_committed = False
        """Whether each statement sees what others have committed since the one before."""
        self.statements = 0
        """How many statements it has sent."""
        self.ended = threading.Event()
        self.answers: dict[Tables, dict[Hashable, Any]] = {}
        self.wishes: list[PlannerSettings] = []
        """The settings that are asked for now, the innermost last."""
        self._in_effect: Optional[PlannerSettings] = planner
        self._ever_avoided = planner.avoided

    def before(self, connection: Connection, statement: str) -> None:
        """Prepares for a statement that is about to be sent."""
        self.statements += 1
        effects = _effects(statement)
        if effects.undoes:
            self.answers.clear()
            self._in_effect = None if self._ever_avoided else USUAL
        elif effects.may_write:
            for tables in [
                answer for answer in self.answers if answer is None or not answer.isdisjoint(effects.may_write)
            ]:
                del self.answers[tables]
        if effects.is_planned:
            self._set_planner(connection, effects.is_easy)

    def _set_planner(self, connection: Connection, is_easy: bool) -> None:
        now, wanted = self._in_effect, USUAL
        for wish in self.wishes:
            wanted = PlannerSettings(wanted.avoided | wish.avoided, wish.plans)
        if now == wanted or (is_easy and now is not None and wanted.avoided <= now.avoided <= NOT_BY_INDEX):
            return
        self._ever_avoided |= wanted.avoided
        connection.exec_driver_sql(wanted.sql(self._ever_avoided if now is None else now.avoided))
        self._in_effect = wanted


_WATCHES: WeakKeyDictionary[Connection, Optional[WriterWatch]] = WeakKeyDictionary()


def begin(connection: Connection, sees_one_moment: bool, planner: PlannerSettings = USUAL) -> WriterWatch:
    """Follows the present transaction of `connection` until its end. `planner` is in effect."""
    if connection not in _WATCHES:
        event.listen(connection, "before_cursor_execute", before_statement, retval=True)
        event.listen(connection, "commit", _end)
        event.listen(connection, "rollback", _end)
    _end(connection)
    begun = _WATCHES[connection] = WriterWatch(sees_one_moment, planner)
    return begun


def of(connection: Connection) -> Optional[WriterWatch]:
    """Returns what follows the transaction of `connection`; None if it has no write lock."""
    return _WATCHES.get(connection)


def before_statement(
    connection: Connection, _: object, statement: str, values: object, *__: object
) -> tuple[str, object]:
    """Listens to the statements that SQLAlchemy sends."""
    if (watch := of(connection)) is not None:
        watch.before(connection, statement)
    return statement, values


def _end(connection: Connection) -> None:
    if (watch := of(connection)) is not None:
        watch.ended.set()
        _WATCHES[connection] = None
