"""Tests that Rucio loses no deadlock to nsync, and that nsync does not starve (R7.3, ADR 49).

Rucio's own bulk functions and daemons work on shared rows, in random order and without a pause.
Meanwhile changesets arrive for the same rows. PostgreSQL's log is the judge.
"""

import logging
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from uuid import uuid4

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica as core_replica
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm.exc import StaleDataError

from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.node.worker import Turn
from nsync.testbed.programs.rounds import ROUNDS
from tests.support.bridge.drift import diff
from tests.support.databases.bulk_rows import load_datasets
from tests.support.databases.deadlocks import DeadlockLog
from tests.support.databases.instances import REFUSALS, ROOT, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import times
from tests.support.scenarios import daemons

pytestmark = [pytest.mark.postgres, pytest.mark.long]

LOG = logging.getLogger(__name__)

FILES = times(2000, 100_000)
DATASETS = FILES // 20
HOT = 8
"""The small changesets are about the first datasets, and so is half of the work of users."""
STEPS_MAX = 10
"""How often the node may give up on a changeset, and take it up again."""
SCOPE = InternalScope("atlas")
DAEMONS = ("judge-evaluator", "judge-repairer", "judge-cleaner", "abacus-collection-replica", "abacus-rse")


def file_of(dataset, number):
    return f"{dataset + number * DATASETS}.load.f"


class Rucio:
    """Does the work of users and daemons, each kind in a thread."""

    def __init__(self, site):
        self.site, self.done = site, Counter()
        ((self._source,),) = site.query("SELECT replace(id::text, '-', '') FROM rses WHERE rse = 'ATLAS_DISK'")

    def _datasets(self, rng, count):
        return rng.sample(range(rng.choice([HOT, DATASETS])), count)

    def _files(self, rng):
        names = [file_of(dataset, n) for dataset in self._datasets(rng, 4) for n in rng.sample(range(20), 3)]
        return [{"scope": SCOPE, "name": name} for name in rng.sample(names, len(names))]

    def set_lifetimes(self, rng, session):
        collections = [f"{dataset}.load" for dataset in self._datasets(rng, 2)] + rng.choice([[], ["record"]])
        dids = [*self._files(rng), *({"scope": SCOPE, "name": name} for name in collections)]
        rng.shuffle(dids)
        core_did.set_dids_metadata_bulk([{**did, "meta": {"lifetime": 10**8}} for did in dids], session=session)

    def add_rules(self, rng, session):
        dids = [{"scope": SCOPE, "name": f"{dataset}.load"} for dataset in self._datasets(rng, 2)]
        core_rule.add_rule(dids, ROOT, 1, "DISK", "DATASET", None, -1, False, None, session=session)  # expired

    def select_files(self, rng, session):
        private, name = InternalScope("cms.private"), uuid4().hex
        core_did.add_did(private, name, DIDType.DATASET, ROOT, session=session)
        core_did.attach_dids(private, name, self._files(rng), ROOT, session=session)

    def download(self, rng, session):
        core_replica.touch_replica({**self._files(rng)[0], "rse_id": self._source}, session=session)
        dids = [{"scope": SCOPE, "name": f"{one}.load", "type": DIDType.DATASET} for one in self._datasets(rng, 3)]
        core_did.touch_dids(dids, session=session)

    def run_daemon(self, rng, _):
        ROUNDS[rng.choice(DAEMONS)]()

    @contextmanager
    def at_work(self):
        stop = threading.Event()

        def repeat(seed, steps):
            rng = random.Random(seed)
            while not stop.is_set():
                step = rng.choice(steps)
                # Rucio's calls also fail at each other: by NOWAIT, and in deadlocks of their own.
                with suppress(*REFUSALS, OperationalError, StaleDataError):
                    with self.site.session() as session:
                        step(rng, session)
                    self.done[step.__name__] += 1

        kinds = [
            [self.set_lifetimes],
            [self.set_lifetimes, self.add_rules, self.select_files, self.download],
            [self.run_daemon],
        ]
        with daemons.as_rucio(self.site), ThreadPoolExecutor(len(kinds)) as threads:
            running = [threads.submit(repeat, *kind) for kind in enumerate(kinds)]
            try:
                yield
            finally:
                stop.set()
        for thread in running:
            thread.result()


def change_at_random(atlas, rng, number):
    dataset = rng.randrange(HOT)
    name, file = f"{dataset}.load", file_of(dataset, rng.randrange(20))
    files = f"name IN (SELECT child_name FROM contents WHERE scope = 'atlas' AND name = '{name}')"
    kind = rng.choice(["dataset", "files", "attach", "detach", "replica"])
    if kind == "dataset":
        atlas.edit(f"UPDATE dids SET campaign = 'c{number}' WHERE scope = 'atlas' AND name = '{name}'")
    elif kind == "files":
        atlas.edit(f"UPDATE dids SET campaign = 'c{number}' WHERE scope = 'atlas' AND {files}")
    elif kind == "attach":
        atlas.add_files("atlas", [f"new{number}"])
        atlas.attach("atlas", name, [("atlas", f"new{number}")])
    elif kind == "detach" and file in atlas.children("atlas", name):
        atlas.detach("atlas", name, [("atlas", file)])
    else:
        atlas.edit(f"UPDATE replicas SET state = '{rng.choice('AT')}' WHERE scope = 'atlas' AND name = '{file}'")
    atlas.work()


def arrives(atlas, cms):
    """Lets cms apply all that atlas has published. Returns how often it had to give up."""
    cms.fetch(atlas)
    failures = 0
    while cms.query("SELECT 1 FROM nsync_branch WHERE applied < last"):
        atlas.now_ms = cms.now_ms = max(cms.now_ms, atlas.now_ms) + 10_000
        cms.bridge.work(cms.now_ms, turn=Turn.LONG)
    while cms.bridge.count_parked():
        failures += 1
        assert failures < STEPS_MAX, "a changeset starves"
        time.sleep(1)
        cms.bridge.retry_parked(cms.now_ms)
    return failures


def test_all_changesets_arrive_and_rucio_loses_no_deadlock_to_them(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(row_locks, "IMPATIENT_S", 0)  # the retries of a node are further apart
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        load_datasets(atlas, "atlas", "load", FILES)
        atlas.add_did("atlas", "record", DIDType.CONTAINER)
        atlas.attach("atlas", "record", [("atlas", f"{dataset}.load") for dataset in range(HOT)])
        atlas.set_open("atlas", "record", False)
        settle([atlas, cms])
        cms.edit("ANALYZE")
        log, rng = DeadlockLog(prepared_postgresql.server, cms.engine), random.Random(0)
        with closing(PostgresInstance(cms.engine.url.render_as_string(False), "cms")) as site:
            rucio = Rucio(site)
            with rucio.at_work():
                for number in range(0, times(30, 150), 3):
                    for one in range(number, number + rng.randint(1, 3)):
                        change_at_random(atlas, rng, one)
                    arrives(atlas, cms)
                atlas.edit("UPDATE dids SET project = 'all' WHERE did_type = 'F'")
                atlas.work()
                began_s = time.monotonic()
                failures = arrives(atlas, cms)
                LOG.warning("%d files took %.0f s and %d failed steps", FILES, time.monotonic() - began_s, failures)
        LOG.warning("%s; %d deadlocks, %d lost to nsync", rucio.done, len(log.all()), len(log.lost_to_nsync()))
        assert log.lost_to_nsync() == []
        assert len(rucio.done) == 5, "each kind of work has succeeded"
        assert cms.query("SELECT count(*) FROM dids WHERE project = 'all' AND name LIKE '%.load.f'") == [(FILES,)]
        assert diff(cms).drifts == set()
