"""Hands out orders to processes or machines at the rate of each site, and counts what they make.

Whatever runs the orders is an `Executor` of Python: a pool of processes, or Dask on many machines.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Executor, Future, wait
from dataclasses import dataclass
from typing import Callable, Optional

from nsync.producer.release import Made, ReleaseOrder, make

ORDERS_A_WORKER = 2
"""How many orders each worker has: one to carry out, and one that waits."""


@dataclass
class SiteProgress:
    """Counts what this producer made at one site."""

    site: str
    releases: int = 0
    """Releases that are public now, also those that an earlier producer made."""
    failed: int = 0
    files: int = 0
    """Files that this producer added."""
    bytes: int = 0
    behind_s: float = 0.0
    """How much later than planned the last order began."""
    without_document: int = 0
    """Counts the releases whose document Rucio could not store."""

    def add(self, made: Made) -> None:
        self.releases += 1
        self.files += made.files
        self.bytes += made.bytes
        if made.lacks_document:
            self.without_document += 1


OnRelease = Callable[[SiteProgress, ReleaseOrder, Optional[BaseException]], None]
"""Stands for a callback for each order that ended, with the error if it failed."""


class Producer:
    """Carries out orders. A failed order does not stop the others."""

    def __init__(self, executor: Executor, workers: int, rate: float, report: OnRelease) -> None:
        self._executor, self._running_max = executor, ORDERS_A_WORKER * workers
        self._rate, self._report = rate, report
        self._running: dict[Future[Made], ReleaseOrder] = {}
        self.sites: dict[str, SiteProgress] = {}

    def run(self, orders: Iterator[ReleaseOrder]) -> bool:
        """Carries out `orders`, which come by number. Returns False if Ctrl-C ended it early: then
        no new order began, and those that ran were finished."""
        started, is_complete, order = time.monotonic(), True, next(orders, None)
        while order is not None or self._running:
            try:
                if order is not None and len(self._running) < self._running_max:
                    early_s = started + (order.number - 1) * order.file_count / self._rate - time.monotonic()
                    if early_s > 0:
                        self._finish(early_s)
                    else:
                        self._begin(order, -early_s)
                        order = next(orders, None)
                else:
                    self._finish(None)
            except KeyboardInterrupt:
                if order is not None:  # the loop goes on until the running orders have ended
                    is_complete, order = False, None
        return is_complete

    def _begin(self, order: ReleaseOrder, late_s: float) -> None:
        self.sites.setdefault(order.site.name, SiteProgress(order.site.name)).behind_s = late_s
        self._running[self._executor.submit(make, order)] = order

    def _finish(self, timeout_s: Optional[float]) -> None:
        """Waits until an order has ended, or for `timeout_s`."""
        if not self._running:
            time.sleep(timeout_s or 0)
        for future in wait(self._running, timeout_s, FIRST_COMPLETED).done:
            order = self._running.pop(future)
            site, error = self.sites[order.site.name], future.exception()
            if error is None:
                site.add(future.result())
            else:
                site.failed += 1
            self._report(site, order, error)
