"""Tests that random histories of three Rucio databases keep every promise.

Users, daemons, bridges and the network act in any order. At the end all instances exchange
everything, and the promises of tests/support/scenarios/invariants.py are checked one by one.

One seed is tried each time, on SQLite and on a federation of both kinds. `make test-long` tries
more. If a history fails, a short one that fails too is printed. Add it here as a test that is named
for the broken promise.
"""

from __future__ import annotations

from collections import Counter

import pytest

from nsync.core.namespace import runs
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.outgoing import new_files
from nsync.store.sql import fact_set
from nsync.store.update import affected, deriver
from tests.support.databases.prepared import Prepared
from tests.support.plugins.repetitions import seeds
from tests.support.scenarios.everything_once import EVERYTHING_ONCE, F2
from tests.support.scenarios.histories import FIRST_STEPS, METADATA, act, everybody_hears, run_history, run_seed
from tests.support.scenarios.user_actions import ACTIONS


def test_everything_done_once_keeps_the_promises(prepared_sqlite: Prepared) -> None:
    done = run_history(prepared_sqlite, EVERYTHING_ONCE)
    assert set(+done) == set(ACTIONS), "Rucio must accept each kind of action at least once"


def test_a_guid_leaves_the_events_of_closed_collections(prepared_sqlite: Prepared) -> None:
    """Rucio writes 0 events when it closes a collection without any. When a grantee set a GUID,
    nsync once computed the sum again and wrote NULL."""
    run_history(prepared_sqlite, (*FIRST_STEPS, *everybody_hears(), act("belle2", "meta", F2, METADATA[1])))


def test_a_constituent_gets_its_events_and_guid_after_it_was_packed(prepared_sqlite: Prepared) -> None:
    later = [act("atlas", "meta", F2, value) for value in METADATA[:2]]
    done = run_history(prepared_sqlite, (*FIRST_STEPS, act("atlas", "pack", Did(F2.scope, "a1.zip"), F2), *later))
    assert (done["pack"], done["meta"]) == (2, 2)


@pytest.fixture
def sheets(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Publishes each new file in a sheet and its changes in runs if the seed is odd. For two
    seeds of three, all else is compared and derived in tiny parts."""
    if seed % 3:
        monkeypatch.setattr(fact_set, "PART_FACTS", seed % 3 * 3)
        monkeypatch.setattr(deriver, "PART_LINKS", seed % 3)
        monkeypatch.setattr(affected, "PART_OPS", seed % 3)
    monkeypatch.setattr(new_files, "FILES_MIN", 1 if seed % 2 else 1_000_000)
    monkeypatch.setattr(runs, "STATEMENTS_MIN", 1)


@pytest.mark.parametrize("seed", seeds(1, 150))
def test_any_history_on_sqlite_keeps_the_promises(prepared_sqlite: Prepared, seed: int, sheets: None) -> None:
    assert_busy(run_seed(prepared_sqlite, seed))


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize("seed", seeds(1, 25, first=1000))
def test_any_history_on_both_kinds_keeps_the_promises(prepared_mixed: Prepared, seed: int, sheets: None) -> None:
    assert_busy(run_seed(prepared_mixed, seed))


def assert_busy(done: Counter[str]) -> None:
    assert sum(done.values()) >= 5, f"Rucio refused nearly everything: {done}"
