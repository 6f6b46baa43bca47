"""Measures how soon a new changeset is visible at all of eight instances. These are real processes
on this machine, without Rucio and without faults.

The processes are those of the tests (tests.support.network.bare_federation), and each one reaches
the others directly. The time begins when an author gets its ops, before it signs them. It ends with
the commit that applies them at the last instance.
"""

from __future__ import annotations

import asyncio
import random
import statistics
from collections.abc import Iterator
from pathlib import Path

from tests.support.network.bare_federation import EIGHT, BareFederation

from benchmarks.results import Row

NAMES = ("push_visible_p99_ms_8_nodes",)
PUBLICATIONS, QUICK_PUBLICATIONS = 120, 40
PAUSE_S = 1.0
"""Lies between two publications. The delay of a single one is measured, and not how much eight
processes on one machine can do."""
SETTLE_S_MAX = 60.0
SEED = 8


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Measures the same for any number of `entries`. If there are few, there are fewer
    publications."""
    found = sorted(asyncio.run(_delays_ms(directory, PUBLICATIONS if entries > 100_000 else QUICK_PUBLICATIONS)))
    p99 = found[int(0.99 * len(found))]
    what = f"ms until the last of 8 processes has applied a changeset: 99th percentile of {len(found)}; median {statistics.median(found):.0f}"
    yield Row(NAMES[0], p99, what)


async def _delays_ms(directory: Path, publications: int) -> list[float]:
    """Returns for each publication the delay until it is visible at the last instance."""
    rng = random.Random(SEED)
    async with BareFederation(directory, EIGHT, SEED, proxied=False, interval_s=5.0) as federation:
        await federation.start()
        await federation.settled(SETTLE_S_MAX)
        said = []
        for _ in range(publications):
            said.append(await federation[rng.choice(EIGHT)].ask("publish"))
            await asyncio.sleep(PAUSE_S)
        await federation.settled(SETTLE_S_MAX)
        seen = [
            {(author, last): ns for author, last, ns in (await each.ask("visible"))["visible"]}
            for each in federation.all
        ]
    return [(max(at[one["author"], one["last"]] for at in seen) - one["began_ns"]) / 1e6 for one in said]
