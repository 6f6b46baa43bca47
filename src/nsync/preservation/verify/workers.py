"""Keeps one worker of a run in Rucio's table of heartbeats, and tells which others are alive.

The workers of a run are the processes that were asked for the same (`VerifyRequest.key`). To take
a living one for dead costs only work that is done twice: `pages` counts each file once.
"""

from __future__ import annotations

import os
import socket
import threading
import uuid
from contextlib import suppress
from hashlib import blake2b

from rucio.core import heartbeat
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did, key_bytes
from nsync.rucio_bridge.database import RucioDatabase

EXECUTABLE = "nsync-verify"
BEAT_S = 20
"""The time between two heartbeats."""
DEAD_S = 10 * BEAT_S
"""After how long without one a worker is taken for dead, as Rucio's daemons are."""


class VerifyWorker:
    """Stands for this process among the workers of a run."""

    def __init__(self, run_key: str) -> None:
        self.run_key = run_key
        self.name = uuid.uuid4().hex[:16]
        """The payload of its heartbeat. A restarted container has the same host and process id."""
        self._group = heartbeat.calc_hash(f"{EXECUTABLE} {run_key}")
        self._host = socket.getfqdn()
        self._process = (self._host, os.getpid(), threading.current_thread())
        self._number, self._workers = 0, 1

    def beat(self, session: Session) -> None:
        """Renews the heartbeat, and removes those of workers that have died on this machine."""
        heartbeat.sanity_check(EXECUTABLE, self._host, self._group, expiration_delay=0, session=session)
        place = heartbeat.live(EXECUTABLE, *self._process, DEAD_S, self._group, self.name, session=session)
        self._number, self._workers = place["assign_thread"], max(1, place["nr_threads"])

    def leave(self, database: RucioDatabase) -> None:
        """Removes the heartbeat, so that the others take over at once. If it cannot, that
        expires."""
        with suppress(SQLAlchemyError), Session(database.engine) as session, session.begin():
            heartbeat.die(EXECUTABLE, *self._process, hash_executable=self._group, session=session)

    def living(self, session: Session) -> set[str]:
        """Returns the names of the workers of this run that are alive."""
        return {self.name, *heartbeat.list_payload_counts(EXECUTABLE, DEAD_S, self._group, session=session)}

    def is_assigned(self, did: Did) -> bool:
        """Tells whether a DID is in this worker's share, by the hash of its name."""
        digest = blake2b(key_bytes(did), digest_size=4).digest()
        return int.from_bytes(digest, "big") % self._workers == self._number
