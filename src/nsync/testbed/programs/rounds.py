"""Runs one round of each of Rucio's own daemons, on the database of this process.

A daemon of Rucio is a loop around one function, with waits of 10 to 600 seconds. `ROUNDS` calls
these functions without the waits. Each round begins anew. So it does not skip for half an hour
what it once found locked, and the poller asks again for a transfer that it has just asked for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from rucio.daemons.abacus import account, collection_replica, rse
from rucio.daemons.badreplicas import minos, minos_temporary_expiration, necromancer
from rucio.daemons.conveyor import finisher, poller, submitter
from rucio.daemons.judge import cleaner, evaluator, injector, repairer
from rucio.daemons.reaper import reaper
from rucio.daemons.transmogrifier import transmogrifier
from rucio.daemons.undertaker import undertaker

BULK = 1000
"""How many rows a daemon takes in one round."""

TRANSFER_TOOL = "fts3"


class OnlyWorker:
    """Tells a daemon that it is the only one of its kind, in place of Rucio's heartbeats."""

    older_than = 600
    """The age in seconds from which the reaper takes the heartbeat of another one as dead."""

    def __init__(self, name: str) -> None:
        self.executable = name

    def live(self, **_: Any) -> tuple[int, int, Callable[..., None]]:
        """Returns the number of this worker, how many there are, and its log."""
        return 0, 1, logging.getLogger(self.executable).log


def _round(daemon: Any, **arguments: Any) -> Callable[[], object]:
    """Returns one round of the module `daemon`. An argument `dict` is made anew for each round."""

    def run() -> object:
        fresh: dict[str, Any] = {name: {} if value is dict else value for name, value in arguments.items()}
        return daemon.run_once(heartbeat_handler=OnlyWorker(daemon.DAEMON_NAME), **fresh)

    return run


_ONCE = {"once": True, "partition_wait_time": 0}
_EVERY_RSE = {"rses": None, "include_rses": None, "exclude_rses": None, "vos": None, "scheme": None}
_NEVER_EXCLUDED = {"auto_exclude_threshold": BULK, "auto_exclude_timeout": 0}

ROUNDS: Mapping[str, Callable[[], object]] = {
    "judge-injector": _round(injector, paused_rules=dict),
    "judge-evaluator": _round(evaluator, paused_dids=dict, did_limit=BULK),
    "judge-repairer": _round(repairer, paused_rules=dict, delta=-1),
    "judge-cleaner": _round(cleaner, paused_rules=dict),
    "conveyor-submitter": partial(submitter.submitter, **_ONCE, bulk=BULK, transfertools=[TRANSFER_TOOL]),
    "conveyor-poller": partial(poller.poller, **_ONCE, older_than=0, transfertool=TRANSFER_TOOL),
    "conveyor-finisher": partial(finisher.finisher, **_ONCE),
    "reaper": _round(reaper, **_EVERY_RSE, **_NEVER_EXCLUDED, chunk_size=BULK, greedy=True, delay_seconds=0),
    "undertaker": _round(undertaker, paused_dids=dict, chunk_size=1),
    "minos": _round(minos, bulk=BULK),
    "minos-temporary-expiration": _round(minos_temporary_expiration, bulk=BULK),
    "necromancer": _round(necromancer, bulk=BULK),
    "abacus-rse": _round(rse),
    "abacus-account": _round(account),
    "abacus-collection-replica": _round(collection_replica, limit=BULK),
    "transmogrifier": _round(transmogrifier, bulk=BULK),
}
"""One round of each daemon, by the name of its command without `rucio-`. The reaper is greedy: it
deletes every replica whose tombstone has passed, however much space is free."""
