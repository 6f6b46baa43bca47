"""Tests that random histories of three Rucio databases keep every promise.

Users, daemons, bridges and the network act in any order. At the end all instances exchange
everything, and the promises of tests/support/scenarios/invariants.py are checked one by one.

A few seeds are tried each time, on SQLite and on a federation of both kinds. `make test-long` tries
more. If a history fails, a short one that fails too is printed. Add it here as a test that is named
for the broken promise.
"""

from __future__ import annotations

from collections import Counter

import pytest

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.capture import new_files
from nsync.store.catalogue import catalogue
from nsync.store.sql import fact_set
from tests.support.databases.prepared import Prepared
from tests.support.plugins.repetitions import times
from tests.support.scenarios.histories import FIRST_STEPS, METADATA, act, everybody_hears, run_history, run_seed
from tests.support.scenarios.user_actions import ACTIONS, DAEMONS

SEEDS = {"sqlite": range(times(4, 150)), "mixed": range(1000, 1000 + times(2, 25))}

SHARED, C1, D1, D2, F1, F2, F3 = (
    "atlas.shared",
    *(Did("atlas.shared", name) for name in ("c1", "d1", "d2", "f1", "f2", "f3")),
)
PRIVATE = Did("cms.private", "f1")

EVERYTHING_ONCE = (
    act("atlas", "dataset", D1, ("f1", "f2")),
    act("cms", "files", PRIVATE, 1),
    act("cms", "dataset", Did("cms.private", "d1"), ("f2", "f3")),
    act("belle2", "publish", Did("belle2.private", "d2"), ("f1",)),
    ("settle",),
    act("cms", "attach", D1, PRIVATE),
    act("atlas", "close", D1),
    act("belle2", "files", F3, 1),
    ("settle",),
    act("atlas", "detach", D1, F2),
    ("settle",),
    act("atlas", "reopen", D1),
    act("atlas", "attach", D1, F3),
    act("atlas", "close", D1),
    act("atlas", "doi", D1, "10.5072/ATLAS.1"),
    act("atlas", "record", D1, 1),
    act("atlas", "document", D1, {"title": "Higgs"}),
    act("atlas", "public", D1),
    ("settle",),
    act("atlas", "suspended", D1),
    act("belle2", "nest", C1, Did(SHARED, "c2")),
    act("belle2", "collection", Did(SHARED, "d2")),
    act("cms", "monotonic", Did("cms", "d2")),
    act("cms", "pack", Did("cms", "a1.zip"), Did("cms", "f3")),
    act("cms", "draft", Did("cms", "d2")),
    ("settle",),
    act("cms", "attach", C1, Did("cms.private", "d1")),
    act("cms", "delete", D2),
    act("belle2", "unreplicate", F3),
    act("belle2", "tape", Did("belle2", "f1"), 1),
    act("belle2", "meta", Did("belle2", "f1"), METADATA[2]),
    act("belle2", "rule", Did("belle2", "f1")),
    ("settle",),
    act("belle2", "unrule", Did("belle2", "f1")),
    act("belle2", "untape", Did("belle2", "f1")),
    act("atlas", "bad", F1),
    act("atlas", "available", F1),
    act("atlas", "tombstone", F1),
    act("atlas", "move door", F1, 1),
    act("atlas", "forget", F1, "colour"),
    act("cms", "declare bad", F1),
    act("atlas", "expire", D1),
    *(("run", "atlas", daemon) for daemon in sorted(DAEMONS)),
)
"""A history in which users do everything that they can do, and each daemon runs once."""


def test_everything_done_once_keeps_the_promises(prepared_sqlite: Prepared) -> None:
    done = run_history(prepared_sqlite, EVERYTHING_ONCE)
    assert set(+done) == set(ACTIONS), "Rucio must accept each kind of action at least once"


def test_a_guid_leaves_the_events_of_closed_collections(prepared_sqlite: Prepared) -> None:
    """Rucio writes 0 events when it closes a collection without any. When a grantee set a GUID,
    nsync once computed the sum again and wrote NULL."""
    run_history(prepared_sqlite, (*FIRST_STEPS, *everybody_hears(), act("belle2", "meta", F2, METADATA[1])))


@pytest.fixture
def sheets(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Publishes each new file in a sheet if the seed is odd, and alone if it is even. For two
    seeds of three, all else is compared and derived in tiny parts."""
    if seed % 3:
        monkeypatch.setattr(fact_set, "PART_FACTS", seed % 3 * 3)
        monkeypatch.setattr(catalogue, "PART_OPS", seed % 3)
    monkeypatch.setattr(new_files, "FILES_MIN", 1 if seed % 2 else 1_000_000)


@pytest.mark.parametrize("seed", SEEDS["sqlite"])
def test_any_history_on_sqlite_keeps_the_promises(prepared_sqlite: Prepared, seed: int, sheets: None) -> None:
    assert_busy(run_seed(prepared_sqlite, seed))


@pytest.mark.postgres
@pytest.mark.parametrize("seed", SEEDS["mixed"])
def test_any_history_on_both_kinds_keeps_the_promises(prepared_mixed: Prepared, seed: int, sheets: None) -> None:
    assert_busy(run_seed(prepared_mixed, seed))


def assert_busy(done: Counter[str]) -> None:
    assert sum(done.values()) >= 5, f"Rucio refused nearly everything: {done}"
