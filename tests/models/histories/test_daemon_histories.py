"""Tests that random histories beside all of Rucio's daemons keep three promises: no protected copy
is lost because of another instance, no closed dataset differs from its home's without a report, and
no log stops. tests/support/scenarios/daemons_steps.py checks them."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.completeness.causes import Causes
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import Prepared
from tests.support.plugins.repetitions import seeds
from tests.support.scenarios.daemons_histories import FIRST_STEPS, choose
from tests.support.scenarios.daemons_steps import DaemonStory, check_promises
from tests.support.scenarios.histories import act, everybody_hears, run_history, run_seed


def play(prepared: Prepared, seed: int) -> None:
    done = run_seed(prepared, seed, DaemonStory, check_promises, choose)
    assert done["foreign copies"] >= 3, f"the rules have copied nearly nothing: {done}"


@pytest.mark.parametrize("seed", seeds(1, 60))
def test_any_history_beside_the_daemons_on_sqlite(prepared_sqlite: Prepared, seed: int) -> None:
    play(prepared_sqlite, seed)


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize("seed", range(1000, 1020))
def test_any_history_beside_the_daemons_on_postgresql(prepared_postgresql: Prepared, seed: int) -> None:
    play(prepared_postgresql, seed)


LOSS = (
    *FIRST_STEPS,
    ("add_rule", "cms", Did("atlas", "d1"), "DISK", True),
    ("run", "cms", "conveyor"),
    ("lose", "atlas", Did("atlas", "f1")),
    ("run_all", "atlas"),
    *everybody_hears(),
    act("belle2", "detach", Did("atlas", "d1"), Did("atlas", "f2")),
)
"""atlas loses a file that a locked rule protects at cms, and belle2 takes out another one."""

LATE_COPY = (
    *FIRST_STEPS,
    ("add_rule", "cms", Did("atlas", "d1"), "DISK", True),
    ("run", "cms", "submitter"),
    ("lose", "atlas", Did("atlas", "f1")),
    ("run_all", "atlas"),
    *everybody_hears(),
    ("run", "cms", "finisher"),
    ("run_all", "cms"),
)
"""The same loss, between the end of the transfer and the moment when the conveyor learns of it."""

FAULTS = {
    "not protected any more": (Keeper, "note_detaching", lambda *_: None),
    "at its home": (Causes, "verdict", lambda *_: None),
    "has the last changeset only of": (Instance, "pull", lambda *_: (0, ())),
}
"""What the checks must say, and the method whose replacement breaks that promise."""


@pytest.mark.long
def test_a_loss_at_home_keeps_the_promises(prepared_sqlite: Prepared) -> None:
    assert run_history(prepared_sqlite, LOSS, DaemonStory, check_promises)["reaped"] == 1


def test_a_copy_that_arrives_just_after_the_loss_is_kept(prepared_sqlite: Prepared) -> None:
    done = run_history(prepared_sqlite, LATE_COPY, DaemonStory, check_promises)
    assert done["reaped"] == 1, "only the bad replica of atlas is deleted"


@pytest.mark.long
@pytest.mark.parametrize("said", FAULTS)
def test_a_broken_promise_is_found(prepared_sqlite: Prepared, monkeypatch: pytest.MonkeyPatch, said: str) -> None:
    monkeypatch.setattr(*FAULTS[said])
    with pytest.raises(AssertionError, match=said):
        run_history(prepared_sqlite, LOSS, DaemonStory, check_promises)
