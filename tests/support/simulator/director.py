"""Plans and runs the events of a simulation: who does what, and when. The plan is drawn from the
seed before the run.

If an event is not possible at its time, because the process is down, it is tried again a second
later. The dice decide about faults of single messages.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Callable, NamedTuple, Optional

from nsync.core.charter.charter import Place
from nsync.core.log.segment import NO_HASH
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Assert, decode_op
from tests.support.simulator.faults import ATTACKS, HOSTILE
from tests.support.simulator.federation import amended
from tests.support.simulator.host import PLACES, Host
from tests.support.simulator.hostile import HostileHost
from tests.support.simulator.peer import Image, Row
from tests.support.simulator.stage import Stage
from tests.support.simulator.workload import Workload

CHANGESETS = (6, 11)
"""The range of the number of changesets in one run."""
LONG_SHARE = 0.1
"""The share of runs with a changeset of several segments. One of these costs as much time as dozens
of others."""
SKEWS_MS = (1_000, 59_000, 61_000, 300_000, 3_600_000, 31_536_000_000)
STEPS_MAX = 12
"""After how many steps at most a planned crash happens."""
OPENING_S_MAX = 10.0
"""The time until which the first instance grants the others their rights in its scopes."""
RETRY_S = 1.0
BURSTS_MAX = 20
BURST_S = 5.0
ALONE_S = 5.0
"""How long a restored instance is cut off from the others, so that it signs before it hears from
them."""

Act = Callable[[], bool]
"""Carries out an event. Tells whether this was possible."""


class Event(NamedTuple):
    at_s: float
    act: Act


class Roles(NamedTuple):
    """Names the hostile and the departing instance. All others are honest and stay."""

    names: tuple[str, ...]
    hostile: Optional[str]
    departing: Optional[str]

    @property
    def staying(self) -> list[str]:
        """Returns the honest instances that are there at the end."""
        return [name for name in self.names if name not in (self.hostile, self.departing)]


def draw_roles(names: Sequence[str], kinds: frozenset[str], rng: random.Random) -> Roles:
    """Draws the roles that `kinds` need."""
    hostile = rng.choice(names) if kinds & set(HOSTILE) else None
    departing = rng.choice([name for name in names if name != hostile]) if "departure" in kinds else None
    return Roles(tuple(names), hostile, departing)


class Director:
    """Creates the hosts, and runs the events."""

    def __init__(self, stage: Stage, roles: Roles, until_s: float) -> None:
        self._stage = stage
        self._rng = stage.rng("director")
        self._until_s = until_s
        self._workload = Workload(stage.rng("workload"), roles.names)
        self._images: dict[str, Image] = {}
        self.hosts = {name: self._host(name, name == roles.hostile) for name in roles.names}
        stage.network.hosts.update(self.hosts)
        self._hostile = self.hosts.get(roles.hostile or "")
        self._departing = self.hosts.get(roles.departing or "")
        self._honest = [host for host in self.hosts.values() if host is not self._hostile]

    def _host(self, name: str, hostile: bool) -> Host:
        return HostileHost(self._stage, name, self._workload) if hostile else Host(self._stage, name)

    async def play(self) -> None:
        """Starts all hosts, and runs all events."""
        for host in self.hosts.values():
            host.boot()
        events = sorted((*self._users(), *self._faults()), key=lambda event: event.at_s)
        loop = asyncio.get_running_loop()
        while events:
            event = events.pop(0)
            await asyncio.sleep(max(0.0, event.at_s - loop.time()))
            if not event.act() and event.at_s < self._until_s - RETRY_S:
                events = sorted([*events, event._replace(at_s=loop.time() + RETRY_S)], key=lambda e: e.at_s)
        await asyncio.sleep(self._until_s - loop.time())
        for _ in range(BURSTS_MAX):
            if not self._stage.dice.never_happened():
                break
            await self._burst()

    async def _burst(self) -> None:
        """Publishes some changesets, so that faults of messages that did not happen yet get an
        opportunity."""
        for host in [host for host in self.hosts.values() for _ in range(3)]:
            self._publish(host, False)
        await asyncio.sleep(BURST_S)

    def heal(self) -> None:
        """Ends all faults: the network works, the clocks are correct, and all processes run except
        the departed one."""
        self._stage.trace.add("everything is healed")
        self._stage.dice.is_healed = True
        self._stage.network.heal()
        for host in self.hosts.values():
            host.heal()

    # ---- events

    def _users(self) -> Iterator[Event]:
        first = next(iter(self.hosts.values()))
        yield Event(self._rng.uniform(0, OPENING_S_MAX), partial(self._open, first))
        count = self._rng.randint(*CHANGESETS)
        long = self._rng.randrange(count) if self._rng.random() < LONG_SHARE else None
        for index in range(count):
            host = self._rng.choice(list(self.hosts.values()))
            yield Event(self._rng.uniform(0, 0.95 * self._until_s), partial(self._publish, host, index == long))

    def _faults(self) -> Iterator[Event]:
        """Plans each kind of fault one to three times. Crashes are planned twice as often, because
        they can happen at many places."""
        plans: dict[str, Act] = {"partition": self._partition, "crash": self._crash, "skew": self._skew}
        plans.update({kind: partial(self._attack, kind) for kind in ATTACKS})
        for kind, act in plans.items():
            times = self._rng.randint(1, 3) * (1 + (kind == "crash"))
            for _ in range(times if kind in self._stage.dice.kinds else 0):
                yield Event(self._rng.uniform(0.05, 0.8) * self._until_s, act)
        for kind in ("restore", "amnesia"):
            if kind in self._stage.dice.kinds:
                host = self._rng.choice([host for host in self._honest if host is not self._departing])
                yield Event(self._rng.uniform(0.05, 0.3) * self._until_s, partial(self._back_up, kind, host))
                yield Event(self._rng.uniform(0.5, 0.8) * self._until_s, partial(self._restore, kind, host))
        if "replacement" in self._stage.dice.kinds:
            yield Event(self._rng.uniform(0.3, 0.8) * self._until_s, self._replace)
        if self._departing is not None:
            yield Event(self._rng.uniform(0.3, 0.9) * self._until_s, self._depart)

    def _open(self, host: Host) -> bool:
        return self._publish_ops(host, self._workload.opening(host.name))

    def _publish(self, host: Host, long: bool) -> bool:
        return self._publish_ops(host, self._workload.changeset(host.name, long))

    def _publish_ops(self, host: Host, ops: Sequence[bytes]) -> bool:
        ledger = self._stage.ledger
        if host.author in ledger.closed:
            ledger.void |= {
                f"{said.key.scope}:{said.key.name}"
                for op in ops
                for said in decode_op(op)
                if isinstance(said, Assert) and isinstance(said.key, Did)
            }
        published = host.publish(ops)
        if published is not None:
            self._workload.granted(host.name, host.peer.revocable(host.name))
        return host.up

    def _partition(self) -> bool:
        """Cuts off one instance, or some links, in one direction or in both."""
        names = list(self.hosts)
        alone = self._rng.choice(names)
        links = [(a, b) for a in names for b in names if a != b]
        shapes = (
            [link for link in links if alone in link],
            [link for link in links if link[0] == alone],
            [link for link in links if link[1] == alone],
            self._rng.sample(links, self._rng.randint(1, len(links) - 1)),
        )
        cut, seconds = self._rng.choice(shapes), self._rng.uniform(3, 20)
        self._stage.trace.add(f"for {seconds:.1f} s no way from " + ", ".join(f"{a} to {b}" for a, b in cut))
        self._stage.dice.counts["partition"] += 1
        self._stage.network.cut(cut, seconds)
        return True

    def _crash(self) -> bool:
        up = [host for host in self._honest if host.up and not host.is_armed]
        if up:
            aimed = self._rng.randrange(2)
            host, steps, place = self._rng.choice(up), self._rng.randint(1, STEPS_MAX), self._rng.choice(PLACES)
            host.arm(*((1, place) if aimed else (steps,)))
        return bool(up)

    def _skew(self) -> bool:
        host = self._rng.choice(self._honest)
        host.skew_ms = (
            self._rng.choice(SKEWS_MS) * self._rng.choice((1, 1, -1))
            if self._rng.randrange(4) or not host.skew_ms
            else 0
        )
        self._stage.trace.add(f"the clock of {host.name} is {host.skew_ms} ms ahead")
        self._stage.dice.counts["skew"] += 1
        return True

    def _attack(self, kind: str) -> bool:
        assert isinstance(self._hostile, HostileHost), "a run with attacks has a hostile instance"
        self._hostile.attack(kind)
        return True

    def _back_up(self, kind: str, host: Host) -> bool:
        self._images[kind] = host.peer.image()
        return True

    def _restore(self, kind: str, host: Host) -> bool:
        """Replaces the database by the backup. For amnesia, the users of the instance continue at
        once, while it is cut off."""
        self._stage.dice.counts[kind] += 1
        host.restore(self._images[kind])
        if kind == "restore":
            asyncio.get_running_loop().call_later(self._rng.uniform(0.5, 5), host.restart, host.life)
            return True
        links = [link for other in self.hosts for link in ((host.name, other), (other, host.name))]
        self._stage.network.cut(links, ALONE_S)
        host.boot()
        return self._publish(host, False)

    def _replace(self) -> bool:
        """Closes the key of an instance at all known ends of its log. The instance continues with
        another key."""
        ledger, staying = self._stage.ledger, [host for host in self._honest if host is not self._departing]
        chosen = self._rng.choice(staying)
        before = chosen.author
        there = [host for host in self.hosts.values() if not host.gone]
        log = {row.hash: row for host in there for row in host.peer.rows() if row.author == before}
        said = [row for row in log.values() if row.header.commit]
        continued = {hash_ for row in said for hash_ in _before(log, row.hash)}
        ends = [Place(row.last, row.hash) for row in said if row.hash not in continued]
        members = amended(self._stage.federation, chosen.name, ends)
        self._stage.trace.add(f"the next manifest closes the key of {chosen.name} at {sorted(end.seq for end in ends)}")
        self._stage.dice.counts["replacement"] += 1
        ledger.replaced(chosen.name, members.instance(chosen.name).author, before)
        chosen.replace_key(members.keys[chosen.name], members.documents)
        return True

    def _depart(self) -> bool:
        assert self._departing is not None, "a run with a departure has a departing instance"
        self._departing.depart()
        self._stage.dice.counts["departure"] += 1
        return True


def _before(log: Mapping[bytes, Row], hash_: bytes) -> Iterator[bytes]:
    """Yields the segments before one on its own branch."""
    while (hash_ := log[hash_].header.prev) != NO_HASH:
        yield hash_
