"""Lets two instances make one change each at the same time, with chosen authors and stamps.

At each step, what nsync shows is compared with the reference. The two instances get the changes in
opposite orders.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Optional, Union

from sqlalchemy import Engine

from nsync.core.log.segment import Segment
from nsync.core.namespace.keys import Scope
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Statement, encode_op
from nsync.store import schema
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.fixed_keys import AUTHOR, CHARTER, GRANTS, Writer
from tests.support.stores.database import all_entries, apply_all, empty, receive
from tests.support.stores.memory_federation import SHARED
from tests.support.stores.outcomes import Outcome, by_the_rules, outcome_of
from tests.support.stores.stored_keys import keys_in

HOME = "atlas"
MEETING_MS = 1_700_000_100_000
"""The time of the concurrent changes. It is after all that they have seen."""

Change = Sequence[Union[Statement, bytes]]
"""The statements or ops of one changeset."""


class Order(NamedTuple):
    """Says who makes the one change and who the other, and how much later the other one is stamped.
    Two equal names mean an instance and its clone."""

    one: str
    other: str
    later_ms: int

    def __str__(self) -> str:
        return f"{self.one}{'<' if self.later_ms > 0 else '>' if self.later_ms < 0 else '='}{self.other}"

    @property
    def is_one_older(self) -> bool:
        return (0, AUTHOR[self.one]) < (self.later_ms, AUTHOR[self.other])


def orders(authors: Iterable[tuple[str, str]]) -> list[Order]:
    """Returns each pair of authors with both orders of stamps, and with equal stamps."""
    return [Order(one, other, later_ms) for one, other in authors for later_ms in (-1000, 0, 1000)]


class Meeting:
    """Holds the two instances and the home. With `engine`, an SQL store gets their changes too."""

    def __init__(self, order: Order, engine: Optional[Engine] = None) -> None:
        self.order = order
        self.one, self.other = Writer(order.one), Writer(order.other)
        self.home = next((writer for writer in (self.one, self.other) if writer.name == HOME), None) or Writer(HOME)
        self._engine = engine
        self._stored: set[bytes] = set()
        if engine is not None:
            empty(engine)

    def begin(self, by_home: Change, by_one: Change = ()) -> None:
        """Lets the home grant and publish, and then the first instance. All have seen all of it."""
        self._share(_publish(self.home, [*GRANTS, Assert(Scope(SHARED), True), *by_home]))
        if by_one:
            self._share(_publish(self.one, by_one))
            self._share(self.home.publish([ACKNOWLEDGE]))

    def change(self, by_one: Change, by_other: Change) -> None:
        """Lets both instances sign their changes. Nobody receives them yet."""
        self.one.now_ms, self.other.now_ms = MEETING_MS, MEETING_MS + self.order.later_ms
        first, second = _publish(self.one, by_one), _publish(self.other, by_other)
        assert second[0].header.stamp.ms - first[0].header.stamp.ms == self.order.later_ms

    def exchange(self) -> Outcome:
        """Lets all receive everything, and returns what they show. The home signs nothing."""
        self._share([*self.one.log, *self.other.log, *self.home.log])
        wanted = by_the_rules(self.one.state.history)
        assert self.one.state.outcome == wanted, f"at the author of the one change, {self.order}"
        assert self.other.state.outcome == wanted, f"at the author of the other change, {self.order}"
        if self._engine is not None:
            assert self._in_sql(self._engine) == wanted, f"in SQL, {self.order}"
        return wanted

    def confirm(self, by_home: Change = (ACKNOWLEDGE,)) -> Outcome:
        """Lets the home sign a changeset that has seen both changes. Returns what all then show."""
        self.exchange()
        _publish(self.home, by_home)
        return self.exchange()

    def _share(self, segments: Sequence[Segment]) -> None:
        for writer in (self.one, self.other, self.home):
            writer.receive(segments)

    def _in_sql(self, engine: Engine) -> Outcome:
        for segment in self.one.log:
            if segment.hash not in self._stored:
                assert not receive(engine, [segment.frame]).refusals
                apply_all(engine)
                self._stored.add(segment.hash)
        with writing(engine) as connection:
            catalogue = Transaction(connection, CHARTER).catalogue
            return outcome_of(all_entries(catalogue), catalogue.conflicts(keys_in(connection, schema.conflict)))


def _publish(writer: Writer, change: Change) -> list[Segment]:
    return writer.publish([one if isinstance(one, bytes) else encode_op([one]) for one in change])
