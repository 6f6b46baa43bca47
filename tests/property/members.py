"""Runs `Namespace`s with the real gossip on the simulated network, step by step.

Time is virtual and the databases are in memory, so the same steps always give the same history.
"""

from __future__ import annotations

import asyncio
import random
import warnings
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import cache
from itertools import cycle, islice, product
from typing import NamedTuple
from unittest.mock import patch

import nsync
from nsync.common import clocks
from nsync.library import duties
from nsync.transport.gossip import Gossip
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol.messages import Roster
from nsync.transport.protocol.sync_plan import HelloResponder
from tests.models.reference.world import History
from tests.support.fixed_keys import charter_document, keys_of, load
from tests.support.simulator import network
from tests.support.simulator.host import BEGINNING_MS
from tests.support.simulator.peer import Peer
from tests.support.simulator.virtual import VirtualLoop
from tests.support.stores.outcomes import by_the_rules, outcome_of

NAMES = ("atlas", "cms", "belle2", "dune", "ska")
KEYS = keys_of(NAMES)
FAULT_RATE = 0.15
"""How often each fault strikes a message: loss, duplication, delay and reordering."""
TURNS_MAX = 40
"""How many rounds of anti-entropy may pass after a partition, until all have the same logs."""


class Catalogue(NamedTuple):
    """Holds the entry of each fact that is shown, and the conflicts of each fact that has any."""

    entries: dict
    conflicts: dict


class Member:
    """Holds the database of one member, and the process that runs on it."""

    up = True

    def __init__(self, federation, name, backup):
        self.name = name
        self.life = self.lost_before = 0
        self.roster = Roster(federation.charter)
        self._federation, self._backup = federation, backup
        self._rows_read = self._catalogue = None
        self._log = Peer(federation.charter, federation.charter.by_name(name).author, KEYS[name].sign)
        if backup is not None:
            self._log.restore(backup)
        self.restart()

    def restart(self):
        """Starts a new process, which knows only what is in the database."""
        self.life += 1
        self._log.kill()
        self.namespace = nsync.Namespace(self._log, KEYS[self.name])
        self._server = self._federation.run(self._start_gossip())

    def backup(self):
        return self._log.image()

    def restore(self):
        """Goes back to the backup of the beginning. After a restart, a write may fork its log."""
        self._log.restore(self._backup)
        self.lost_before = self.life + 1

    def write(self, *statements):
        """Publishes one changeset. The library leaves out what would have no effect here."""
        with warnings.catch_warnings(), suppress(nsync.NoEffect):
            warnings.simplefilter("ignore", nsync.NoEffectWarning)
            self.namespace.publish(*statements, strict=False)

    def exchange(self):
        """Runs one round of anti-entropy with all peers. Both sides store what they get."""
        for report in self._federation.run(self._server.gossip.sync_once()):
            assert "a failure here" not in report.error  # the gossip survives even a bug

    def apply(self):
        """Applies all that is stored, and whose causal past is here."""
        while not self.has_applied_all and self.namespace._database.apply_some():
            pass

    def confirm(self):
        """Signs what a home owes its grantees, as its gossip does after it has applied (R5.6)."""
        duties.answer_grantees(self.namespace._database)

    @property
    def has_applied_all(self):
        return all(row.is_applied for row in self._log.rows())

    @property
    def changesets(self):
        """Returns the hashes of all that is applied."""
        return frozenset(row.hash for row in self._log.rows() if row.is_applied)

    def catalogue(self):
        """Returns what is shown. Reads it again only after the database has been written."""
        rows = self._log.rows()
        if rows is not self._rows_read:
            self._rows_read, self._catalogue = rows, Catalogue(*self._log.catalogue())
        return self._catalogue

    def outcome(self):
        """Returns the catalogue in the form of the model."""
        return outcome_of(*self.catalogue())

    def outcome_by_the_model(self):
        """Returns what the rules say of the applied changesets, without the code that merges."""
        segments = sorted(self._log.applied_segments(), key=lambda segment: segment.header.stamp)
        return by_the_rules(History(self._log.charter, segments))

    def answer(self, caller, verb, body):
        return network.answer(self._server, caller, verb, body)

    def close(self):
        self._log.close()

    async def _start_gossip(self):
        charter, log = self._log.charter, self.namespace.log
        gossip = Gossip(charter, charter.by_name(self.name), AsyncLog(log, None), self._connect, random.Random(0))
        return network.ServerParts(log, gossip, HelloResponder(), self.roster)

    @asynccontextmanager
    async def _connect(self):
        yield lambda peer, _: network.Client(self._federation.network, self, peer.name)


class Federation:
    """Holds the members, their network and the wall clock."""

    def __init__(self, size, backups, seed=0):
        self.charter = _charter(size)
        self.now_ms = BEGINNING_MS
        self.events = set()
        """The kinds of faults that have happened."""
        self._rng = random.Random(seed)
        self._resources = ExitStack()
        self._resources.enter_context(patch.object(clocks, "time", self))
        self._loop = self._resources.enter_context(closing(VirtualLoop()))
        self._errors = []
        self._loop.set_exception_handler(lambda _, context: self._errors.append(context))
        self.network = network.Network(self, self._rng)
        self.members = [Member(self, name, backups.get(name)) for name in NAMES[:size]]
        for member in self.members:
            self.network.hosts[member.name] = self._resources.enter_context(closing(member))

    def __getitem__(self, number):
        return self.members[number % len(self.members)]

    def partition(self, group):
        """Separates the members of `group` from the others, in place of an earlier partition."""
        inside = {member.name for member in group}
        outside = set(self.network.hosts) - inside
        self.network.heal()
        self.run(self._cut({*product(inside, outside), *product(outside, inside)}))

    def heal(self):
        """Ends the partition. Lets the members take turns until all have the same logs, and then
        apply them. Messages still get lost."""
        self.network.heal()
        for member in islice(cycle(self.members), TURNS_MAX):
            if len({frozenset(other.namespace.log.heads()) for other in self.members}) == 1:
                break
            member.exchange()
        self.run(asyncio.sleep(2 * network.DELAY_S_MAX))  # repeated messages are still on their way
        for member in self.members:
            member.apply()

    def run(self, coroutine):
        result = self._loop.run_until_complete(coroutine)
        assert not self._errors, "a member has failed to answer"
        return result

    def strike(self, kind):
        """Tells the network whether a fault strikes the present message."""
        strikes = self._rng.random() < FAULT_RATE
        if strikes:
            self.events.add(kind)
        return strikes

    def time_ns(self):
        """Tells nsync the wall time."""
        return self.now_ms * 1_000_000

    def close(self):
        self._resources.close()

    async def _cut(self, links):
        self.network.cut(links, seconds=10**6)


@cache
def _charter(size):
    return load(charter_document(names=NAMES[:size]))


@cache
def backups_after(begin, size):
    """Returns the database of each member, after `begin(members)` has become known to all."""
    with closing(Federation(size, {})) as federation:
        federation.now_ms -= 60_000
        begin(federation.members)
        federation.heal()
        return {member.name: member.backup() for member in federation.members}
