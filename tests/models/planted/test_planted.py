"""Tests that each planted fault is found by the test that the list names for it.

Only an assertion of that test counts. A time-out does not, nor does a fixture that fails, and the
same test with the same fixtures must pass without the fault.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import subprocess
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from tests.models.planted.deletion_faults import DELETION_FAULTS
from tests.models.planted.divergence_faults import DIVERGENCES
from tests.models.planted.faults import FAULTS, Fault
from tests.models.planted.follower_faults import FOLLOWER_FAULTS
from tests.models.planted.guest_faults import GUEST_FAULTS
from tests.models.planted.keeping_faults import KEEPING_FAULTS
from tests.models.planted.log_faults import LOG_FAULTS
from tests.models.planted.public_faults import PUBLIC_FAULTS
from tests.models.planted.redaction_faults import REDACTION_FAULTS
from tests.models.planted.sharing_faults import GRANTEE_FAULTS, SHARING_FAULTS
from tests.models.planted.storage_faults import STORAGE_FAULTS
from tests.models.planted.twin_faults import TWIN_FAULTS
from tests.models.planted.verify_faults import VERIFY_FAULTS
from tests.models.planted.whole_faults import PRIVATE_VALUE_FAULTS, WHOLE_FAULTS
from tests.support.plugins.repetitions import sampled
from tests.support.waiting import TimedOut, wait_until

ALL = [
    *FAULTS,
    *DIVERGENCES,
    *LOG_FAULTS,
    *GUEST_FAULTS,
    *WHOLE_FAULTS,
    *STORAGE_FAULTS,
    *KEEPING_FAULTS,
    *DELETION_FAULTS,
    *SHARING_FAULTS,
    *TWIN_FAULTS,
    *VERIFY_FAULTS,
    *PUBLIC_FAULTS,
    *FOLLOWER_FAULTS,
    *REDACTION_FAULTS,
]
FAULT_BY_TEST = {fault.caught_by: fault for fault in ALL}
TIME_OUTS = (TimedOut, TimeoutError, asyncio.TimeoutError, subprocess.TimeoutExpired)


def find_test(fault: Fault) -> Callable[..., None]:
    """Returns the test that must find `fault`. Raises an error if there is no test of this name."""
    where, _, name = fault.caught_by.partition("::")
    module = importlib.import_module(f"tests.{where}")
    name, _, case = name.partition("[")
    test: Callable[..., None] = getattr(module, name)
    if not case:
        return test
    arguments = module.ALONE[case[:-1]]
    return partial(test, **arguments) if isinstance(arguments, dict) else partial(test, *arguments)


class CheckingPatch(pytest.MonkeyPatch):
    """Raises TypeError if the replacement of a function of nsync does not take all its arguments.
    Optional ones may come by position or by name."""

    def setattr(self, owner: Any, name: str, fake: Any) -> None:  # type: ignore[override]
        original = getattr(owner, name)
        if inspect.isfunction(original) and original.__module__.startswith("nsync."):
            parameters = inspect.signature(original).parameters.values()
            positional = [one for one in parameters if one.kind is one.POSITIONAL_OR_KEYWORD]
            required = [one for one in positional if one.default is one.empty]
            optional = {one.name: None for one in positional if one.default is not one.empty}
            by_name = {one.name: None for one in parameters if one.kind is one.KEYWORD_ONLY}
            inspect.signature(fake).bind(*positional, **by_name)
            inspect.signature(fake).bind(*required, **optional, **by_name)
        super().setattr(owner, name, fake)


@pytest.mark.parametrize("fault", ALL, ids=lambda fault: fault.name)
def test_a_fault_can_be_planted_and_names_its_test(fault: Fault) -> None:
    """It is cheap, and finds what a new name or parameter would break only in the long run."""
    with CheckingPatch.context() as patch:
        fault.plant(patch)
    assert callable(find_test(fault))


def with_fixtures(fault: Fault, request: pytest.FixtureRequest) -> Callable[[], None]:
    """Makes the fixtures of a fault's test now, and returns the test with them as arguments."""
    test = find_test(fault)
    renamed = {"site": "following_site"} if fault in FOLLOWER_FAULTS else {}
    required = [name for name, one in inspect.signature(test).parameters.items() if one.default is one.empty]
    return partial(test, **{name: request.getfixturevalue(renamed.get(name, name)) for name in required})


def is_caught(test: Callable[[], None]) -> bool:
    """Runs a test, and tells whether an assertion has failed. Raises any other error, and an
    AssertionError that only reports a time-out."""
    try:
        test()
    except AssertionError as error:
        cause = error
        while cause is not None:
            if isinstance(cause, TIME_OUTS):
                raise
            cause = cause.__cause__ or cause.__context__
        return True
    return False


@pytest.mark.parametrize(
    "fault",
    sampled(
        [
            *DIVERGENCES[:5],
            *DELETION_FAULTS[:3],
            *GRANTEE_FAULTS,
            *PRIVATE_VALUE_FAULTS,
            *TWIN_FAULTS,
            *REDACTION_FAULTS,
        ],
        ALL,
    ),
    ids=lambda fault: f"{fault.name} -> {fault.caught_by}",
)
def test_a_planted_fault_is_caught(
    fault: Fault, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    # The fixtures come first, so that none is made with the fault.
    test = with_fixtures(fault, request)
    fault.plant(monkeypatch)
    assert is_caught(test)


@pytest.mark.long
@pytest.mark.parametrize("name", FAULT_BY_TEST)
def test_without_the_fault_its_test_passes(name: str, request: pytest.FixtureRequest) -> None:
    with_fixtures(FAULT_BY_TEST[name], request)()


def test_a_time_out_is_no_caught_fault() -> None:
    def times_out() -> None:
        wait_until(lambda: False, "nothing", seconds_max=0)

    def reports_a_time_out() -> None:
        raise AssertionError("a step has failed") from TimedOut()

    def fails() -> None:
        raise AssertionError

    assert is_caught(fails)
    assert not is_caught(lambda: None)
    with pytest.raises(TimedOut):
        is_caught(times_out)
    with pytest.raises(AssertionError, match="a step"):
        is_caught(reports_a_time_out)
