"""Tests that the producer keeps to its rate, says how far behind it is, and ends in order."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Optional

import pytest

from nsync.producer import schedule
from nsync.producer.release import Made, ReleaseOrder, Site
from nsync.producer.schedule import ORDERS_A_WORKER, Producer, SiteProgress

SITES = (Site("atlas", {}), Site("cms", {}))


class Orders:
    """Hands out orders, and carries them out in threads. It notes when each one begins."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, takes_s: float = 0) -> None:
        self.takes_s, self.began = takes_s, list[tuple[str, int, float]]()
        self.errors = list[Optional[BaseException]]()
        self.taken = 0
        self._started = time.monotonic()
        monkeypatch.setattr(schedule, "make", self.make)

    def __call__(self, count: int) -> Iterator[ReleaseOrder]:
        for number in range(1, count + 1):
            for site in SITES:
                self.taken += 1
                yield ReleaseOrder(site, "atlas", 1, number, file_count=10, events=1)

    def make(self, order: ReleaseOrder) -> Made:
        self.began.append((order.site.name, order.number, time.monotonic() - self._started))
        time.sleep(self.takes_s)
        if (order.site.name, order.number) == ("cms", 2):
            raise RuntimeError("the server of cms is away")
        return Made(order.file_count, 1000)

    def report(self, _progress: SiteProgress, _order: ReleaseOrder, error: Optional[BaseException]) -> None:
        self.errors.append(error)


def test_each_site_gets_its_rate_and_a_failure_stops_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    orders = Orders(monkeypatch)
    with ThreadPoolExecutor(4) as pool:
        producer = Producer(pool, 4, 100, orders.report)
        assert producer.run(orders(4))
    assert all(begun >= (number - 1) * 0.1 for _, number, begun in orders.began), "10 files at 100 a second take 0.1 s"
    atlas, cms = (producer.sites[site.name] for site in SITES)
    assert (atlas.releases, atlas.failed, atlas.files) == (4, 0, 40)
    assert (cms.releases, cms.failed, cms.files) == (3, 1, 30)
    assert [str(error) for error in orders.errors if error] == ["the server of cms is away"]


def test_a_rate_that_cannot_be_kept_is_reported_and_needs_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    orders = Orders(monkeypatch, takes_s=0.05)
    with ThreadPoolExecutor(1) as pool:
        ahead = list[int]()
        producer = Producer(pool, 1, 1000, lambda *_: ahead.append(orders.taken - len(orders.began)))
        producer.run(orders(6))
    assert producer.sites["atlas"].behind_s > 0.2
    assert max(ahead) <= ORDERS_A_WORKER + 1, "orders are made when there is somebody to carry them out"


def test_ctrl_c_begins_nothing_more_and_finishes_what_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    orders = Orders(monkeypatch, takes_s=0.05)

    def report(progress: SiteProgress, order: ReleaseOrder, error: Optional[BaseException]) -> None:
        orders.report(progress, order, error)
        if len(orders.errors) == 1:
            raise KeyboardInterrupt

    with ThreadPoolExecutor(2) as pool:
        assert not Producer(pool, 2, 1000, report).run(orders(100))
    assert len(orders.errors) == len(orders.began) <= 2 * ORDERS_A_WORKER
