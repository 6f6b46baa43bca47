"""Runs Rucio's daemons for one instance, as threads of one process: `daemons TESTBED NAME`.

As processes they would need ten times the memory. Each thread runs the rounds of one family, such
as the judge, and then pauses. A round that fails is logged and runs again, as in Rucio. The
stand-in for FTS is in this process too. Its `/ping` answers once every daemon has had a round, and
as long as no round hangs.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
import sys
import threading
import time
import warnings
from itertools import permutations
from pathlib import Path

from rucio.core import heartbeat
from rucio.core.distance import add_distance, get_distances
from rucio.core.rse import add_rse_attribute, list_rse_attributes, list_rses
from rucio.db.sqla.constants import DatabaseOperationType, RequestState
from rucio.db.sqla.models import Request, RSEFileAssociation
from rucio.db.sqla.session import db_session
from sqlalchemy import select, update

from nsync.testbed import layout
from nsync.testbed.federation import client_certificate
from nsync.testbed.programs import fts
from nsync.testbed.programs.rounds import ROUNDS

PAUSE_S = 2.0
"""The time between two rounds of a daemon. Rounds without work cost processor time too."""

ROUND_S_MAX = 300
"""After this time a round counts as hanging, and `nsync testbed status` says `silent`."""

BEAT_S = 120
"""The time between two heartbeats of a daemon. Rucio counts one for ten minutes."""

REPEAT_S = 60
"""A line is not logged if the same one came within this time."""

_WORK = {
    "conveyor": select(Request.id),
    "reaper": select(RSEFileAssociation.name).where(RSEFileAssociation.tombstone.is_not(None)),
}
"""Finds the rows without which a family has nothing to do. The rounds of these two cost most, so
they are left out then."""

log = logging.getLogger("daemons")


class Family(threading.Thread):
    """Runs the daemons whose names begin with `name`, one after the other, until `stopping`."""

    def __init__(self, name: str, stopping: threading.Event) -> None:
        super().__init__(name=name)
        self._stopping = stopping
        self._ended_s = -float("inf")
        self._next_beat_s: dict[str, float] = {}

    def run(self) -> None:
        while not self._stopping.is_set():
            for name, one_round in ROUNDS.items():
                try:
                    if _family(name) == self.name:
                        self._beat(name)
                        if self._may_have_work():
                            one_round()
                except Exception:
                    log.exception("a round of %s failed", name)
            self._ended_s = time.monotonic()
            self._stopping.wait(PAUSE_S)

    def _beat(self, daemon: str) -> None:
        """Leaves a heartbeat, by which `nsync mirror list` sees that a daemon runs.

        Its name differs from the daemon's own. A round of the conveyor would else take it for
        another worker, and leave a share of the work to it.
        """
        if time.monotonic() >= self._next_beat_s.get(daemon, 0):
            heartbeat.live(f"{daemon} of the testbed", socket.gethostname(), os.getpid(), self)
            self._next_beat_s[daemon] = time.monotonic() + BEAT_S

    def _may_have_work(self) -> bool:
        if self.name not in _WORK:
            return True
        with db_session(DatabaseOperationType.READ) as session:
            return session.execute(_WORK[self.name].limit(1)).first() is not None

    def is_well(self) -> bool:
        return self.is_alive() and time.monotonic() - self._ended_s < ROUND_S_MAX


def _family(daemon: str) -> str:
    return daemon.partition("-")[0]


class NoRepeats(logging.Filter):
    """Drops the lines that come in every round, such as "did not get any work"."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: dict[tuple[object, str], float] = {}
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        line = record.module, re.sub(r"\d+\.\d+(e-\d+)? seconds", "", record.getMessage())
        with self._lock:
            is_new = record.created - self._seen.pop(line, 0) > REPEAT_S
            self._seen[line] = record.created  # so the oldest line is the first
            while record.created - next(iter(self._seen.values())) > REPEAT_S:
                del self._seen[next(iter(self._seen))]
        return is_new


def allow_transfers(url: str) -> None:
    """Gives the local RSEs the attribute `fts`, and distances to each other. What is set stays.

    The RSEs of other instances get both from nsync, because `[nsync] fts` is set.
    """
    with db_session(DatabaseOperationType.WRITE) as session:
        by_rse = {rse["id"]: list_rse_attributes(rse["id"], session=session) for rse in list_rses(session=session)}
        local = [rse_id for rse_id, attributes in by_rse.items() if "nsync_origin" not in attributes]
        for rse_id in local:
            if "fts" not in by_rse[rse_id]:
                add_rse_attribute(rse_id, "fts", url, session=session)
        for source, destination in permutations(local, 2):
            if not get_distances(source, destination, session=session):
                add_distance(source, destination, 1, session=session)


def end_submissions() -> None:
    """Lets the finisher queue again the transfers that a killed submitter had begun to submit.

    Rucio would wait two hours for that submitter. Here it was in this process, so it is gone.
    """
    with db_session(DatabaseOperationType.WRITE) as session:
        begun = update(Request).where(Request.state == RequestState.SUBMITTING)
        session.execute(begun.values(state=RequestState.SUBMISSION_FAILED))


def main(directory: str, name: str) -> None:
    """Runs until SIGTERM or SIGINT. The rounds that have begun are finished."""
    testbed = layout.load(Path(directory))
    instance = testbed.instance(name)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(module)s: %(message)s", force=True)
    logging.getLogger().handlers[0].addFilter(NoRepeats())
    os.environ["X509_USER_PROXY"] = str(client_certificate(instance))  # the reaper's plugin for HTTPS wants one
    warnings.filterwarnings("ignore", "Unverified HTTPS request")
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())

    allow_transfers(instance.fts_url)
    end_submissions()
    families = [Family(family, stopping) for family in dict.fromkeys(map(_family, ROUNDS))]
    jobs = fts.Jobs(testbed.instances)

    def are_well() -> bool:
        return all(family.is_well() for family in families)

    with fts.server(instance.fts_port, jobs, are_well, instance.listen_address) as server:
        for thread in (threading.Thread(target=server.serve_forever), *families):
            thread.start()
        log.info("running %s; the stand-in for FTS is at %s", ", ".join(ROUNDS), instance.fts_url)
        for family in families:
            family.join()
        server.shutdown()
    jobs.close()
    log.info("stopped")


if __name__ == "__main__":
    main(*sys.argv[1:])
