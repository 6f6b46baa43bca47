"""Holds what all parts of a simulation share: the federation, the dice, the ledger, the trace, and
the first failure."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any, Optional

from tests.support.simulator.faults import Dice
from tests.support.simulator.federation import Federation
from tests.support.simulator.ledger import Ledger
from tests.support.simulator.network import Network
from tests.support.simulator.trace import Trace


class Stage:
    """Holds the shared parts of one run. Make it in the task that runs the simulation."""

    def __init__(self, seed: int, federation: Federation, dice: Dice, trace: Trace, ledger: Ledger) -> None:
        self.seed = seed
        self.federation = federation
        self.dice = dice
        self.trace = trace
        self.ledger = ledger
        self.network = Network(dice, self.rng("network"))
        self.places: Counter[str] = Counter()
        """At which failpoints processes ended, and how often."""
        self.failure: Optional[BaseException] = None
        self._main_task = asyncio.current_task()

    def rng(self, *names: object) -> random.Random:
        """Returns a separate stream of random numbers, so that the draws of one part do not change
        those of another."""
        return random.Random("/".join(map(str, (self.seed, *names))))

    def fail(self, error: BaseException) -> None:
        """Ends the run. Only the first failure counts."""
        if self.failure is None and self._main_task is not None:
            self.failure = error
            self._main_task.cancel()

    def ended(self, task: asyncio.Task[Any]) -> None:
        """Handles the end of a host's task, by a crash or by a bug."""
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)
