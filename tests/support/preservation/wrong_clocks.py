"""Adds wrong clocks to the history of all features, at homes and at mirrors (R3.7)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nsync.common.clocks import wall_ms
from nsync.testbed.instance import server_environment
from nsync.testbed.layout import RucioInstance
from tests.support.programs import wrong_clock
from tests.support.programs.wrong_clock import YEAR_S
from tests.support.testbeds import rucio

if TYPE_CHECKING:
    from tests.support.preservation.histories import History


def clock_behind(history: History) -> str:
    """Lets a member sign with a clock that is a year behind, which holds up nothing."""
    at = history.rng.choice(history.members)
    _grant(history, at, -YEAR_S, is_alone=True)
    history.world.wait_for_logs(history.members)
    return f"at {at.name}"


def clock_ahead(history: History) -> str:
    """Lets a member try to sign on a host that is a year ahead. That stamp may not get out."""
    at = history.rng.choice(history.members)
    done = wrong_clock.nsync(server_environment(at), YEAR_S, *_grant_arguments(history, at))
    assert done.returncode == 0 or "more than 30 s ahead" in done.stderr, done.stderr
    assert history.world.query(at, "SELECT max(stamp_ms) FROM nsync_branch")[0][0] <= wall_ms()
    return f"at {at.name}: code {done.returncode}"


def wrong_stamp_at_a_home(history: History) -> str:
    """Lets a stamp get out, suspends a dataset behind it, and goes back."""
    if not history.public:
        return ""
    data = history.rng.choice(history.public)
    history.rest()
    _grant(history, data.home, YEAR_S, is_alone=True)
    if suspends := history.world.bed.db == "postgresql":
        rucio(data.home, "opendata", "did", "update", data.did, "--state", "suspended")
        history.hidden[data] = "suspended"
    _go_back(history, data.home)
    history.world.wait_for_content(data, is_public=not suspends)
    return data.did


def wrong_stamp_at_a_mirror(history: History) -> str:
    """Lets a stamp get out at belle2, which then copies a new dataset and goes back."""
    at = history.world.belle2
    history.publish()
    _grant(history, at, YEAR_S, is_alone=True)
    added = history.mirror_at(at, history.datasets[-1])
    history.world.rest()
    _go_back(history, at)
    return added or at.name


def _grant_arguments(history: History, at: RucioInstance) -> tuple[str, ...]:
    other = next(one for one in history.world.instances if one != at)
    return "grant", "add", other.name, history.world.new_scope(at), "read"


def _grant(history: History, at: RucioInstance, error_s: int, is_alone: bool) -> None:
    done = wrong_clock.nsync(server_environment(at), error_s, *_grant_arguments(history, at), is_alone=is_alone)
    assert done.returncode == 0, done.stderr


def _go_back(history: History, at: RucioInstance) -> None:
    world = history.world

    def commands(member: RucioInstance) -> list[str]:
        return [one["command"] for one in world.ask(member, "status")[1]["problems"] if one["code"] == "stamp-ahead"]

    world.wait(lambda: all(map(commands, history.members)) and not world.query(at, "SELECT 1 FROM nsync_outbox"))
    (command,) = commands(at)
    rows = [sorted(world.rows(at, data)) for data in history.datasets]
    world.operate(at, *command.split()[1:], "--yes")
    world.wait_for_logs(history.members)
    assert [sorted(world.rows(at, data)) for data in history.datasets] == rows
    assert not any(map(commands, history.members))
