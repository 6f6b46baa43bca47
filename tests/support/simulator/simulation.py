"""Runs one seed: instances on virtual time, first with faults and then without. At the end
everything must be correct.

For FAULTS_S, or until each kind has happened, all faults of this run occur (faults.KINDS), while
users go on publishing. Then the network works again, the clocks are correct, and all processes are
up. Only hostile instances stay hostile, and departed ones stay away. Within HEALED_S_MAX the honest
instances must hold the same logs. Then all clocks move past the latest stamp, and what waited for
its stamp must be applied. All rows must be the same and correct (oracles). The ledger checks every
step of the run.

HEALED_S_MAX is no more than the transport promises: an exchange without an answer (30 s), the
longest waiting time after failures (60 s), the longest interval (7.5 s), and the time of the
messages.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Optional

from nsync.errors import ConfigError
from tests.support.simulator import faults, oracles
from tests.support.simulator.director import Director, Roles, draw_roles
from tests.support.simulator.faults import Dice
from tests.support.simulator.federation import federation
from tests.support.simulator.host import Host, is_quiet
from tests.support.simulator.ledger import BrokenPromise, Ledger, require
from tests.support.simulator.stage import Stage
from tests.support.simulator.trace import Trace
from tests.support.simulator.virtual import run

FAULTS_S = 60.0
HEALED_S_MAX = 110.0
PEERS = (3, 3, 3, 4, 5)
LOOK_S = 0.5
LINES_SHOWN = 40
STAYING_MIN = 2


@dataclass(frozen=True)
class SimulationResult:
    """Holds what happened in one run."""

    seed: int
    peers: int
    faults: Mapping[str, int]
    """How often each kind of fault happened."""
    places: Mapping[str, int]
    """How many processes ended at each failpoint."""
    changesets: int
    requests: int
    held: int
    """How many segments waited for the clock when all instances agreed."""
    healed_s: float
    """The time from the end of the faults until the honest instances agreed."""
    virtual_s: float
    trace: tuple[str, ...]
    trace_hash: str


class Failed(AssertionError):
    """A seed shows a bug. The text describes how it happened, and how to repeat the run."""


class Simulation:
    """Runs one seed with `run`. The number of peers and the kinds of faults follow from the seed,
    unless they are given."""

    def __init__(self, seed: int, peers: Optional[int] = None, kinds: Optional[Collection[str]] = None) -> None:
        """Raises ConfigError for unknown faults, or if there are too few peers for them."""
        rng = random.Random(f"{seed}/plan")
        drawn = faults.draw(rng) if kinds is None else frozenset(kinds)
        unknown = sorted(drawn - set(faults.KINDS))
        if unknown:
            raise ConfigError(f"there are no faults called {', '.join(unknown)}; see tests.support.simulator.faults")
        needed = STAYING_MIN + bool(drawn & set(faults.HOSTILE)) + ("departure" in drawn)
        if peers is not None and peers < needed and kinds is None:
            drawn -= {"departure"} if peers == needed - 1 else drawn
        elif peers is not None and peers < needed:
            raise ConfigError(f"these faults leave fewer than {STAYING_MIN} of {peers} peers; have {needed}")
        self.seed = seed
        self.peers = peers or max(needed, rng.choice(PEERS))
        self.kinds = drawn
        self._rng = rng

    def run(self) -> SimulationResult:
        """Runs the simulation and returns its result. Raises Failed."""
        with _without_gossip_log():
            return run(self._run())

    async def _run(self) -> SimulationResult:
        loop = asyncio.get_running_loop()
        members = federation(self.peers)
        roles = draw_roles(tuple(members.keys), self.kinds, self._rng)
        trace = Trace(loop.time)
        dice = Dice(self.kinds, random.Random(f"{self.seed}/dice"), FAULTS_S / 2, loop.time)
        ledger = Ledger(members, [name for name in roles.names if name != roles.hostile])
        stage = Stage(self.seed, members, dice, trace, ledger)
        try:
            return await self._run_phases(stage, roles)
        except (Exception, asyncio.CancelledError) as error:
            cause = stage.failure or error
            if not isinstance(cause, Exception):
                raise
            raise Failed(self._report(trace, cause)) from cause

    async def _run_phases(self, stage: Stage, roles: Roles) -> SimulationResult:
        trace = stage.trace
        trace.add(f"seed {self.seed}: {roles}, faults: {', '.join(sorted(self.kinds)) or 'none'}")
        director = Director(stage, roles, FAULTS_S)
        staying = [director.hosts[name] for name in roles.staying]
        try:
            await director.play()
            director.heal()
            healed_s = await _agree(stage, staying)
            held = sum(not row.is_applied for row in staying[0].peer.rows())
            _past_the_latest_stamp(stage, list(director.hosts.values()))
            await _agree(stage, staying)
            oracles.check_agreement(staying)
            oracles.check_released(stage.ledger, staying)
            oracles.check_kept(stage.ledger, staying)
            oracles.check_shown(stage.ledger, staying)
            oracles.check_catalogue(staying[0].name, staying[0].peer)
            never = stage.dice.never_happened()
            require(not never, f"the run was to have {', '.join(never)}, and that never happened")
            trace.add(f"all agree on {_digest(staying[0])}")
        finally:
            for host in director.hosts.values():
                host.close()
        return SimulationResult(
            self.seed,
            self.peers,
            dict(sorted(stage.dice.counts.items())),
            dict(sorted(stage.places.items())),
            stage.ledger.published,
            stage.network.carried,
            held,
            healed_s,
            asyncio.get_running_loop().time(),
            tuple(trace.lines),
            trace.hash,
        )

    def _report(self, trace: Trace, cause: Exception) -> str:
        what = str(cause) if isinstance(cause, BrokenPromise) else f"{type(cause).__name__}: {cause}"
        faults = ",".join(sorted(self.kinds))
        again = f"python -m tests.support.simulator {self.seed} --peers {self.peers} --faults {faults}"
        return "\n".join([what, "", *trace.lines[-LINES_SHOWN:], "", f"To see it again: {again}"])


async def _agree(stage: Stage, hosts: Sequence[Host]) -> float:
    """Waits until `hosts` hold the same logs and have nothing to do. Returns the virtual seconds.
    Raises BrokenPromise if it takes too long."""
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    while not is_quiet(hosts) or any([host.work_until_idle() for host in hosts]):
        waited_s = loop.time() - begun_s
        require(
            waited_s < HEALED_S_MAX, f"after {waited_s:.0f} s without faults the logs are not the same: {_heads(hosts)}"
        )
        await asyncio.sleep(LOOK_S)
    stage.trace.add("the honest instances hold the same logs")
    return loop.time() - begun_s


def _past_the_latest_stamp(stage: Stage, hosts: Sequence[Host]) -> None:
    ahead_ms = stage.ledger.max_stamp_ms() - hosts[0].now_ms()
    if ahead_ms > 0:
        stage.trace.add(f"all clocks go on by {ahead_ms} ms")
        for host in hosts:
            host.skew_ms += ahead_ms
            host.wake()


def _digest(host: Host) -> str:
    return hashlib.blake2b(repr(host.peer.tables()).encode(), digest_size=16).hexdigest()


def _heads(hosts: Sequence[Host]) -> str:
    heads = ", ".join
    return "; ".join(
        f"{host.name} has " + heads(f"{h.author.hex()[:8]} {h.seq}" for h in host.peer.heads()) for host in hosts
    )


@contextmanager
def _without_gossip_log() -> Iterator[None]:
    """Switches off the log of the gossip, which would report every fault of the run."""
    logger = logging.getLogger("nsync.transport.gossip")
    before, logger.disabled = logger.disabled, True
    try:
        yield
    finally:
        logger.disabled = before
