"""Provides the jobs during which a process is killed, and finds how far a job has come."""

from __future__ import annotations

from collections.abc import Sequence

from tests.support.databases.killed_processes import (
    KillableInstance,
    Observed,
    Place,
    difference,
    everything,
)


def receive_and_work(instance: KillableInstance, frames: Sequence[bytes]) -> None:
    assert instance.bridge.peer_log.receive(frames, "atlas").refusals == ()
    instance.work()


def work(instance: KillableInstance) -> None:
    instance.work()


def transactions_done(twin: Observed, survivor: KillableInstance, place: Place) -> int:
    """Returns how many of the twin's transactions the database of the survivor has."""
    found = everything(survivor)
    assert found in twin.states, (
        f"{place}: the database equals no state of its twin; difference from the last one:"
        f" {difference(found, twin.states[-1])}"
    )
    return twin.states.index(found)
