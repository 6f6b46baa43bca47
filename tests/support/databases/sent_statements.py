"""Counts the SQL statements of a piece of work, whatever the speed of the machine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from sqlalchemy import Engine, event


def statements_of(work: Callable[[], object]) -> Counter[str]:
    """Returns how often `work` sends each statement, to any database and from any thread of this
    process. While somebody listens, `store.sql.direct` sends its statements through SQLAlchemy."""
    sent: Counter[str] = Counter()

    def note(connection: Any, cursor: Any, statement: str, *others: Any) -> None:
        sent[" ".join(statement.split())[:200]] += 1

    event.listen(Engine, "before_cursor_execute", note)
    try:
        work()
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    return sent


def require_asking_for_sets(work: Callable[[int], object], each_max: float, few: int = 2, many: int = 6) -> None:
    """Fails if each further record costs more than `each_max` statements, and names these.

    `work(count)` runs a command for so many records. It is called with 1, which fills the caches,
    then with `few` and with `many`.
    """
    work(1)
    for_few, for_many = statements_of(lambda: work(few)), statements_of(lambda: work(many))
    assert for_few, "no statement was seen; does the command run in another process?"
    each = (sum(for_many.values()) - sum(for_few.values())) / (many - few)
    repeated = [f"{count / (many - few):.1f} x {sql}" for sql, count in (for_many - for_few).most_common(30)]
    assert each <= each_max, "\n".join([f"each further record takes {each:.1f} statements:", *repeated])
