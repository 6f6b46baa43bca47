"""Tests who gets a thread of a server process, and the options for it."""

from __future__ import annotations

import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from nsync.errors import ConfigError
from nsync.instance import server_limits
from nsync.web.limits import shares
from nsync.web.limits.shares import BURST_S, GuestName, OverLimit, ThreadShares

LIMITS, RATE = server_limits.defaults(4), server_limits.REQUESTS_PER_S
ALICE, BOB, FAR = GuestName("cms", "alice"), GuestName("cms", "bob"), GuestName("dune", "alice")


def admitted(counted: ThreadShares, who: GuestName, now_s: float) -> bool:
    with suppress(OverLimit):
        counted.enter(who, now_s, can_wait=False)
        counted.leave(who)
        return True
    return False


@pytest.mark.parametrize(("names", "rate"), [(1, RATE), (5000, 2 * RATE)])
def test_more_names_give_an_instance_only_twice_the_rate(
    names: int, rate: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, "NAMES_MAX", 100)
    counted = ThreadShares(LIMITS)
    found = sum(admitted(counted, GuestName("cms", f"u{step % names}"), step / 200) for step in range(6000))
    assert found == pytest.approx((30 + BURST_S) * rate, abs=2)
    assert admitted(counted, FAR, 30)
    assert len(counted._paid_s) < 200


def test_a_guest_at_her_limit_leaves_room_for_her_colleague_and_is_told_when_to_come() -> None:
    counted = ThreadShares(LIMITS)
    while admitted(counted, ALICE, 0):
        pass
    with pytest.raises(OverLimit) as refused:
        counted.check(ALICE, 0, can_wait=False)
    assert admitted(counted, BOB, 0)
    assert admitted(counted, ALICE, refused.value.wait_s + 1e-9)


def test_a_client_that_waits_keeps_the_rate_and_is_never_refused() -> None:
    counted, now_s = ThreadShares(LIMITS), 0.0
    for _ in range(1000):
        now_s += counted.enter(ALICE, now_s, can_wait=True)
        counted.leave(ALICE)
    assert now_s == pytest.approx(1000 / RATE - BURST_S, abs=1)


@pytest.mark.parametrize(("took_s", "counts"), [(0.01, 1), (0.1, 4), (60, shares.COUNTS_MAX)])
def test_a_long_request_counts_more(took_s: float, counts: int) -> None:
    counted = ThreadShares(LIMITS)
    for _ in range(200):
        counted.enter(ALICE, 0, can_wait=True)
        counted.leave(ALICE, took_s)
    assert counted.enter(ALICE, 0, can_wait=True) == pytest.approx(200 * counts / RATE - BURST_S)


def test_an_instance_has_half_of_the_threads_and_one_is_never_for_guests() -> None:
    counted = ThreadShares(LIMITS)
    for who, is_admitted in ((ALICE, True), (ALICE, True), (BOB, False), (FAR, True), (FAR, False)):
        assert admitted(counted, who, 0) == is_admitted
        if is_admitted:
            counted.enter(who, 0, can_wait=False)
    counted.begin_question()  # guests cannot keep own users from asking


@pytest.mark.parametrize(("threads", "guests", "questions"), [(4, 0, 2), (4, 2, 1), (16, 0, 8), (2, 0, 1), (1, 0, 1)])
def test_questions_leave_threads_free(threads: int, guests: int, questions: int) -> None:
    counted = ThreadShares(server_limits.defaults(threads))
    for _ in range(guests):
        counted.enter(ALICE, 0, can_wait=False)
    for _ in range(questions):
        counted.begin_question()
    with pytest.raises(OverLimit):
        counted.begin_question()
    counted.end_question()
    counted.begin_question()


def test_the_options_are_checked_and_mod_wsgi_tells_its_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def read(**given: str) -> server_limits.ServerLimits:
        monkeypatch.setattr(server_limits, "config_get", lambda section, name, **_: given.get(name, ""))
        return server_limits.read()

    assert read() == (4, 10, 2, 10, 2)
    monkeypatch.setitem(sys.modules, "mod_wsgi", SimpleNamespace(threads_per_process=16))
    assert read() == (16, 10, 8, 10, 8)
    assert read(server_threads="6", guest_requests_per_s="50") == (6, 50, 3, 10, 3)
    for name in server_limits.OPTIONS:
        for text in ("0", "-1", "1.5", "many", "²", "9" * 5000):
            with pytest.raises(ConfigError, match=f"{name} is .* whole number"):
                read(**{name: text})
