"""Follows each statement of a transaction that holds the write lock, just before it is sent.

It splits the text of the statement into words, and does two things by them:

- It drops the cached answers (`query_cache`) that depend on a table which the statement may write.
- It changes the settings of PostgreSQL's planner to those that the caller has asked for
  (`queries.avoiding_plans`), but only when a statement needs that. So a block that sends nothing
  costs no round trip.

No SQL is parsed. A wrong guess at a write only drops answers that were still right. `query_cache`
lists the writes that no word shows, and docs/developer/postgresql.md the tests.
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
    """Settings of PostgreSQL's planner."""

    avoided: frozenset[str]
    """The methods that it uses only where no other is possible."""
    plans: str
    """The `plan_cache_mode`."""

    def sql(self, before: frozenset[str]) -> str:
        """Returns the SQL that puts them in effect. The methods `before` may be avoided so far, and
        are allowed again unless these settings avoid them too."""
        statements = []
        for method in sorted(before | self.avoided):
            state = "off" if method in self.avoided else "default"
            statements.append(f"SET LOCAL enable_{method} = {state}")
        statements.append(f"SET LOCAL plan_cache_mode = {self.plans}")
        return "; ".join(statements)


USUAL = PlannerSettings(frozenset(), "force_custom_plan")
"""The settings for a statement that asks for no others. Plans are made for the given
keys: a generic plan for 400 keys may compare each row with each key."""
BY_INDEX = PlannerSettings(NOT_BY_INDEX, "auto")
"""Those for searches by keys. PostgreSQL may keep their plans, which take longer to make than
to run."""


class _Effects(NamedTuple):
    """What the text of a statement tells about it."""

    may_write: frozenset[str]
    """All its words if it may write, and so the names of the tables. Else it is empty."""
    is_rollback: bool
    is_planned: bool
    """Whether settings of the planner can matter to it."""
    runs_well_by_index: bool
    """Whether its plan is good also while the methods NOT_BY_INDEX are avoided."""


@lru_cache(maxsize=1024)
def _effects(statement: str) -> _Effects:
    """Guesses the effects of a statement from its words."""
    words = re.findall(r"\w+", statement.replace(BY_KEY, "")) or [""]
    verb = words[0].upper()
    keywords = {word.upper() for word in words}
    # This also finds a write within a WITH, and the lock of a SELECT ... FOR UPDATE. Any verb that
    # is not known to read counts as a write too, such as COPY or LOCK.
    has_writing_word = not keywords.isdisjoint(_WRITING)
    only_reads = verb in _READING and not has_writing_word
    return _Effects(
        may_write=frozenset() if only_reads else frozenset(words),
        is_rollback=verb == "ROLLBACK",
        is_planned="SELECT" in keywords or has_writing_word,
        runs_well_by_index=BY_KEY in statement or keywords.isdisjoint(_CHOOSING),
    )


class WriterWatch:
    """The cached answers and the planner's settings of one transaction."""

    def __init__(self, sees_one_moment: bool, planner: PlannerSettings) -> None:
        self.sees_one_moment = sees_one_moment
        """Tells whether an answer stays right until the transaction itself writes or locks its
        table."""
        self.is_read_committed = False
        """Whether each statement sees what others have committed since the one before."""
        self.may_have_deferred = True
        """Whether constraints or triggers of the database may run only at the COMMIT."""
        self.statements = 0
        """How many statements it has sent."""
        self.ended = threading.Event()
        self.answers: dict[Tables, dict[Hashable, Any]] = {}
        self.requested: list[PlannerSettings] = []
        """The settings that the open `avoiding_plans` blocks ask for, the innermost last."""
        self._in_effect: Optional[PlannerSettings] = planner
        """None if they are not known."""
        self._ever_avoided = planner.avoided
        """All methods that this transaction has switched off at some time."""

    def before(self, connection: Connection, statement: str) -> None:
        """Drops the answers that a statement may make wrong, and sets the planner for it. Call it
        before the statement is sent."""
        self.statements += 1
        effects = _effects(statement)
        if effects.is_rollback:
            # The rollback of a savepoint undoes writes, and also each SET LOCAL since.
            self.answers.clear()
            self._in_effect = None if self._ever_avoided else USUAL
        elif effects.may_write:
            self._drop_answers_about(effects.may_write)
        if effects.is_planned:
            self._set_planner(connection, effects.runs_well_by_index)

    def _drop_answers_about(self, written_tables: frozenset[str]) -> None:
        for tables in list(self.answers):
            if tables is None or not tables.isdisjoint(written_tables):
                del self.answers[tables]

    def _set_planner(self, connection: Connection, runs_well_by_index: bool) -> None:
        """Puts the requested settings in effect, unless the present ones serve the next statement
        as well. Each change costs a round trip."""
        in_effect, requested = self._in_effect, self._combined_request()
        if in_effect == requested:
            return
        if runs_well_by_index and in_effect is not None:
            avoids_all_requested = requested.avoided <= in_effect.avoided
            allows_search_by_index = in_effect.avoided <= NOT_BY_INDEX
            if avoids_all_requested and allows_search_by_index:
                return
        self._ever_avoided |= requested.avoided
        may_be_avoided = self._ever_avoided if in_effect is None else in_effect.avoided
        connection.exec_driver_sql(requested.sql(may_be_avoided))
        self._in_effect = requested

    def _combined_request(self) -> PlannerSettings:
        """Returns the settings that avoid what any open block avoids, with the `plan_cache_mode` of
        the innermost block."""
        combined = USUAL
        for request in self.requested:
            combined = PlannerSettings(combined.avoided | request.avoided, request.plans)
        return combined


_WATCHES: WeakKeyDictionary[Connection, Optional[WriterWatch]] = WeakKeyDictionary()


def begin(connection: Connection, sees_one_moment: bool, planner: PlannerSettings = USUAL) -> WriterWatch:
    """Follows the present transaction of `connection` until its end. `planner` is in effect."""
    # A connection stays a key when its transaction ends, so it gets its listeners only once.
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
