"""Tests that each planted fault is found by the test that the list names for it.

Without the fault this test passes, as the rest of the suite shows.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.planted.faults import FAULTS, Fault
from tests.planted.guest_faults import GUEST_FAULTS
from tests.planted.keeping_faults import KEEPING_FAULTS
from tests.planted.log_faults import LOG_FAULTS
from tests.planted.storage_faults import STORAGE_FAULTS
from tests.planted.verify_faults import VERIFY_FAULTS
from tests.planted.whole_faults import WHOLE_FAULTS
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import SHARED, Prepared

ALL = [*FAULTS, *LOG_FAULTS, *GUEST_FAULTS, *WHOLE_FAULTS, *STORAGE_FAULTS, *KEEPING_FAULTS, *VERIFY_FAULTS]


def find_test(fault: Fault) -> Callable[..., None]:
    """Returns the test that must find `fault`. Raises an error if there is no test of this name."""
    where, _, name = fault.caught_by.partition("::")
    module = importlib.import_module(f"tests.{where}")
    name, _, case = name.partition("[")
    test: Callable[..., None] = getattr(module, name)
    return partial(test, *module.ALONE[case[:-1]]) if case else test


@pytest.mark.parametrize("fault", ALL, ids=lambda fault: fault.name)
def test_a_fault_can_be_planted_and_names_its_test(fault: Fault, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is cheap, and finds what a renamed function or test would break only in the long run."""
    fault.plant(monkeypatch)
    find_test(fault)


@pytest.mark.long
@pytest.mark.parametrize("fault", ALL, ids=lambda fault: f"{fault.name} -> {fault.caught_by}")
def test_a_planted_fault_is_caught(
    fault: Fault,
    prepared: dict[str, Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    test = find_test(fault)
    federation = [Instance(prepared[who], tmp_path, who, shared, durable=False) for who, shared in SHARED.items()]
    given = {
        "federation": federation,
        "either": federation,
        "prepared_sqlite": Prepared(prepared),
        "monkeypatch": monkeypatch,
        "tmp_path": tmp_path,
    }
    fault.plant(monkeypatch)
    try:
        with pytest.raises(AssertionError):
            test(
                **{
                    name: given.get(name) or request.getfixturevalue(name)
                    for name in inspect.signature(test).parameters
                }
            )
    finally:
        for instance in federation:
            instance.close()
