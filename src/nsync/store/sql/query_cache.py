"""Answers a question of a writing transaction from memory if it was asked before.

An answer is cached only where nobody else can change it: in a transaction that sees one moment of
the database or locks the rows that it relies on, or in the table that the write lock is on. It is
forgotten when a statement of the transaction may write or lock a table that it depends on
(`watch`). Elsewhere each question is a query. Callers must not change what they get.

Passing results between steps would need each step to know what the others write, and with manual
invalidation one forgotten call would give wrong data. Callers must allow for the changes that
`watch` cannot see:

- A trigger. Declare answers about the outbox and Rucio's tables as dependent on all tables. An
  audit that a failed trigger requests may appear only in the next transaction.
- A cascade. nsync's tables have none. If you add one, declare the parent table too.
- A function in a `SELECT`, or a raw cursor. Tell the watch of the write.
- Another transaction, in READ COMMITTED. Lock rows before you rely on them; missing rows cannot be
  locked. A reader that calls `allow` accepts answers as old as its transaction.

The random histories look for wrong declarations with `verifying`. That covers neither separate node
processes nor concurrent writers; tests/rucio_bridge/incoming/test_rows_in_use.py has the latter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Optional, TypeVar

from sqlalchemy import Connection, Table, exists, literal_column, select

from nsync.store import schema
from nsync.store.sql import direct, watch
from nsync.store.sql.watch import BY_KEY, Tables

ANSWERS_MAX = 512
"""How many answers of one kind are cached. That is enough for a small changeset, and a large one
gains nothing by them."""

ANSWER_BYTES_MAX = 32 << 10
"""How many bytes of values a cached answer about one key may have."""

LOCKED = frozenset({schema.named_value.name})
"""Names the table of the write lock. A transaction with that lock reads no value there that others
write without the lock."""

_OFTEN_EMPTY = (
    *(schema.audit, schema.comparison, schema.conflict, schema.decider, schema.keeping, schema.outdated, schema.parked),
    *(schema.bad_copy, schema.dataset, schema.replica_mark, schema.scope_name, schema.unwritten, schema.withdrawn),
    schema.withheld,
)
_NAMES = frozenset(table.name for table in _OFTEN_EMPTY)
_HAVE_ROWS = select(*(exists(select(literal_column("1")).select_from(table)) for table in _OFTEN_EMPTY)).suffix_with(
    BY_KEY
)

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")


_verifications: list[list[str]] = []
"""The stale answers that each open `verifying` block has found."""


@contextmanager
def verifying() -> Iterator[None]:
    """Repeats the query behind each cached answer, in all threads. Raises AssertionError if one was
    stale. It does so at the end, since a node catches the errors of a transaction."""
    _verifications.append([])
    try:
        yield
    finally:
        stale = _verifications.pop()
        assert not stale, f"stale answers in the query cache: {len(stale)}. The first: {stale[0]}"


def _verify(question: Hashable, cached: T, read: Callable[[], T]) -> None:
    if (fresh := read()) != cached:
        _verifications[-1].append(f"{question} gave {cached!r}, and the database has {fresh!r}")


def _answers(connection: Connection, tables: Tables) -> Optional[dict[Hashable, Any]]:
    writer = watch.of(connection)
    if writer is None or not (writer.sees_one_moment or tables == LOCKED):
        return None
    return writer.answers.setdefault(tables, {})


def allow(connection: Connection) -> None:
    """Caches answers in a short transaction without the write lock too. Its caller accepts that
    they may be as old as the transaction."""
    watch.begin(connection, sees_one_moment=True)


def remembers(connection: Connection, tables: Tables) -> bool:
    """Tells whether answers that depend on `tables` are cached."""
    return _answers(connection, tables) is not None


def once(connection: Connection, tables: Tables, question: Hashable, read: Callable[[], T]) -> T:
    """Returns what `read` answers to `question`, for which it reads only `tables`."""
    answer = _cached(connection, tables, question, read)
    if _verifications and remembers(connection, tables):
        _verify(question, answer, read)
    return answer


def _cached(connection: Connection, tables: Tables, question: Hashable, read: Callable[[], T]) -> T:
    answers = _answers(connection, tables)
    if answers is None:
        return read()
    if question not in answers:
        if len(answers) >= ANSWERS_MAX:
            answers.clear()
        answers[question] = read()
    answer: T = answers[question]
    return answer


def once_each(
    connection: Connection,
    tables: Tables,
    question: Hashable,
    keys: Collection[K],
    read: Callable[[Collection[K]], Mapping[K, T]],
    size_of: Callable[[T], int],
) -> Mapping[K, T]:
    """Returns what `read` finds for `keys`. It gets only the keys that were not asked for before,
    and leaves out those for which there is nothing. `size_of` gives the bytes of an answer."""
    if not keys:
        return {}
    if len(keys) > ANSWERS_MAX:
        return read(keys)
    answers = _answers_by_key(connection, tables, question, len(keys))
    if _verifications and (cached := [key for key in keys if key in answers]):
        _verify(question, _existing(answers, cached), lambda: _existing(read(cached), cached))
    if unread := [key for key in keys if key not in answers]:
        new_answers = read(unread)
        for key in unread:
            answers[key] = new_answers.get(key)  # None too, so that a missing key is not read again
    found: dict[K, T] = _existing(answers, keys)
    _forget_large(answers, unread, size_of)
    return found


def remember_each(
    connection: Connection,
    tables: Tables,
    question: Hashable,
    written: Mapping[K, Any],
    size_of: Callable[[Any], int],
) -> None:
    """Gives `once_each` the answers that the caller has just written; None for a deleted one."""
    if len(written) <= ANSWERS_MAX:
        answers = _answers_by_key(connection, tables, question, len(written))
        answers.update(written)
        _forget_large(answers, written, size_of)


def _forget_large(answers: dict[K, Optional[T]], keys: Collection[K], size_of: Callable[[T], int]) -> None:
    for key, answer in _existing(answers, keys).items():
        if size_of(answer) > ANSWER_BYTES_MAX:
            del answers[key]


def _answers_by_key(connection: Connection, tables: Tables, question: Hashable, room: int) -> dict[Any, Any]:
    """Returns the answers to `question` by key, with room for this many more."""
    answers: dict[Any, Any] = _cached(connection, tables, question, dict)
    if len(answers) + room > ANSWERS_MAX:
        answers.clear()
    return answers


def _existing(answers: Mapping[K, Optional[T]], keys: Collection[K]) -> dict[K, T]:
    return {key: answer for key in keys if (answer := answers.get(key)) is not None}


def is_known_empty(connection: Connection, table: Table) -> bool:
    """Tells whether a query of `table` can be left out, because it has no row. One statement asks
    for all tables that are often empty. Where answers are not cached, it says no."""
    assert table.name in _NAMES, "add it to _OFTEN_EMPTY"
    writer = watch.of(connection)
    if writer is None or not writer.sees_one_moment:
        return False
    if _HAVE_ROWS not in writer.answers.get(frozenset({table.name}), ()):
        for name, is_filled in _have_rows(connection).items():
            writer.answers.setdefault(frozenset({name}), {})[_HAVE_ROWS] = is_filled
    is_filled = writer.answers[frozenset({table.name})][_HAVE_ROWS]
    if _verifications:
        _verify(f"whether {table.name} has rows", is_filled, lambda: _have_rows(connection)[table.name])
    return not is_filled


def has_rows(connection: Connection, table: Table) -> bool:
    """Tells whether one of these tables has a row, also where answers are not cached."""
    if remembers(connection, frozenset({table.name})):
        return not is_known_empty(connection, table)
    return connection.execute(select(literal_column("1")).select_from(table).limit(1)).first() is not None


def _have_rows(connection: Connection) -> dict[str, bool]:
    (row,) = direct.rows(connection, _HAVE_ROWS)
    return {table.name: is_filled for table, is_filled in zip(_OFTEN_EMPTY, row)}
