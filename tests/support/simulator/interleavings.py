"""Tries all orders in which a few changesets can be published and delivered.

A script gives the changesets of each author, in their order. Each step is one of these: an author
publishes its next changeset, or an instance receives the next one of another author's log, and
applies what it can.

The orders form a graph. The state of an instance is what its logs hold. If two orders lead to the
same state, they must lead to the same rows, and the rest is tried only once. Every state is
compared with the reference. At the end all instances must hold the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from tests.support.simulator import oracles
from tests.support.simulator.federation import NAMES, federation
from tests.support.simulator.host import BEGINNING_MS
from tests.support.simulator.ledger import require
from tests.support.simulator.peer import Image, Peer
from tests.support.simulator.workload import sharing

OPS_MAX, PEERS_MAX = 6, 3
"""How many changesets and instances can be tried within minutes."""

Logs = tuple[tuple[bytes, ...], ...]
"""What an instance holds: the frames of each author, in their order."""

State = tuple[Logs, ...]
"""What each instance holds."""


class ScriptedChangeset(NamedTuple):
    """Describes a changeset that `author` publishes when its clock shows `at_ms` since the
    beginning."""

    author: str
    ops: tuple[bytes, ...]
    at_ms: int


class Explored(NamedTuple):
    """Tells how many orders, states and transitions there were."""

    orders: int
    """In how many orders all steps can happen."""
    states: int
    """The number of states of all instances together."""
    transitions: int
    """The number of transitions of single instances, each run on a database."""


class _StoredState(NamedTuple):
    image: Image
    tables: dict[str, list[tuple[Any, ...]]]


class Explorer:
    """Tries all orders of one script."""

    def __init__(self, script: Sequence[ScriptedChangeset], peers: int = PEERS_MAX) -> None:
        """Takes the first `peers` names of federation.NAMES. An instance without changesets only
        receives."""
        assert len(script) <= OPS_MAX
        assert 2 <= peers <= PEERS_MAX
        members = federation(peers)
        self._names = NAMES[:peers]
        assert {changeset.author for changeset in script} <= set(self._names), "every author is an instance"
        home, *others = self._names
        script = [ScriptedChangeset(home, tuple(sharing(home, others)), 0), *script]
        self._scripts = [[changeset for changeset in script if changeset.author == name] for name in self._names]
        self._last_ms = BEGINNING_MS + max((changeset.at_ms for changeset in script), default=0)
        self._peers = [
            Peer(members.charter, members.instance(name).author, members.keys[name].sign) for name in self._names
        ]
        nothing: Logs = tuple(() for _ in self._names)
        self._stored_states: list[dict[Logs, _StoredState]] = [{nothing: _state_of(peer)} for peer in self._peers]
        self._transitions: dict[tuple[int, Logs, Any], Logs] = {}
        granted = self._publish(0, nothing, 0)
        self._start: State = (granted, *(self._deliver(me, nothing, 0, granted[0][0]) for me in range(1, peers)))
        self._orders: dict[State, int] = {}

    def run(self) -> Explored:
        """Raises BrokenPromise if two orders disagree, or if a state differs from the reference."""
        orders = self._walk(self._start)
        for peer in self._peers:
            peer.close()
        return Explored(orders, len(self._orders), len(self._transitions))

    def _walk(self, state: State) -> int:
        """Returns in how many orders the remaining steps can happen."""
        if state not in self._orders:
            self._orders[state] = 0  # no step leads back
            self._orders[state] = sum(map(self._walk, self._steps(state))) or self._end(state)
        return self._orders[state]

    def _steps(self, state: State) -> Iterator[State]:
        for me, logs in enumerate(state):
            if len(logs[me]) < len(self._scripts[me]):
                yield _with(state, me, self._publish(me, logs, len(logs[me])))
            for other, log in enumerate(logs):
                if other != me and len(log) < len(state[other][other]):
                    yield _with(state, me, self._deliver(me, logs, other, state[other][other][len(log)]))

    def _end(self, state: State) -> int:
        first = self._stored_states[0][state[0]].tables
        for name, logs, held in zip(self._names, state, self._stored_states):
            require(
                held[logs].tables == first, f"after all was delivered {name} holds other rows than {self._names[0]}"
            )
        return 1

    def _publish(self, me: int, logs: Logs, index: int) -> Logs:
        def step(peer: Peer) -> Logs:
            changeset = self._scripts[me][index]
            peer.work(BEGINNING_MS + changeset.at_ms, changeset.ops, 0, acknowledges=False)
            return _with(logs, me, tuple(said.frame for said in peer.segments() if said.header.author == peer.author))

        return self._move(me, logs, index, step)

    def _deliver(self, me: int, logs: Logs, other: int, frame: bytes) -> Logs:
        def step(peer: Peer) -> Logs:
            receipt = peer.receive([frame], self._names[other])
            require(
                receipt == (1, ()),
                f"{self._names[me]} does not take the next segment of {self._names[other]}: {receipt.refusals}",
            )
            peer.work(self._last_ms, changesets_max=OPS_MAX, acknowledges=False)
            return _with(logs, other, (*logs[other], frame))

        return self._move(me, logs, frame, step)

    def _move(self, me: int, logs: Logs, what: object, step: Callable[[Peer], Logs]) -> Logs:
        """Returns the logs after `step`. Runs each step once for each state, and compares the
        result with other orders that led there."""
        known = self._transitions.get((me, logs, what))
        if known is None:
            peer = self._peers[me]
            peer.restore(self._stored_states[me][logs].image)
            known = self._transitions[me, logs, what] = step(peer)
            before, now = self._stored_states[me].get(known), _state_of(peer)
            if before is None:
                oracles.check_catalogue(self._names[me], peer)
            else:
                require(
                    before.tables == now.tables,
                    f"{self._names[me]} holds the same segments and other rows when they come in another order",
                )
            self._stored_states[me].setdefault(known, now)
        return known


def _with(values: tuple[Any, ...], index: int, value: Any) -> tuple[Any, ...]:
    return (*values[:index], value, *values[index + 1 :])


def _state_of(peer: Peer) -> _StoredState:
    return _StoredState(peer.image(), peer.tables())
