"""Measures the comparison of a public dataset beside Rucio's own listing of its files, and
`nsync status` with this dataset beside one of a single file. It takes the CPU seconds of Python and
of PostgreSQL."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.instances import DATASET, SCOPE, SEED, fill, make_seed, timed
from benchmarks.results import Row

NAMES = ("compare_files_per_s_pg", "status_vs_one_file")
ROUNDS, STATUS_ROUNDS = 3, 30


def measure(directory: Path, entries: int) -> Iterator[Row]:
    instances.home()  # Rucio reads its configuration during its import
    from rucio.common.types import InternalScope
    from rucio.core.did import list_files
    from tests.support.bridge.curating import status

    from nsync.core.namespace.keys import Did
    from nsync.rucio_bridge.completeness.inspection import Inspector

    n = max(instances.FILES_MIN, entries // 10)
    with instances.on_postgres("atlas", (SCOPE,)) as small, instances.on_postgres("atlas", (SCOPE,)) as large:
        for one in (small, large):
            make_seed(one)
        fill(large, instances.files(n))
        _publish(small, SEED)
        _publish(large, DATASET)
        with large.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql("VACUUM nsync_outbox")  # as autovacuum does after a publication

        def compare() -> None:
            with large.bridge.database.reading() as tx:
                verdict = Inspector(tx).inspect(Did(SCOPE, DATASET)).verdict
                assert verdict is not None and (verdict.state, verdict.files) == ("complete", n), verdict

        def listing() -> None:
            with large.session() as session:
                assert sum(1 for _ in list_files(InternalScope(SCOPE), DATASET, long=True, session=session)) == n

        turns = [(timed(large, compare).cpu_s, timed(large, listing).cpu_s) for _ in range(ROUNDS)]
        ours, theirs = (n / statistics.median(seconds) for seconds in zip(*turns))
        what = f"files a CPU second are compared, with metadata and replicas, in a dataset of {n:,}"
        yield Row(NAMES[0], ours, f"{what}; Rucio's `list_files`, which reads no replica: {theirs:,.0f}")

        pairs = [[timed(one, lambda: status(one, [one])).cpu_s for one in (large, small)] for _ in range(STATUS_ROUNDS)]  # noqa: B023
        many, one_file = (statistics.median(seconds) * 1000 for seconds in zip(*pairs))
        what = f"times the CPU seconds of the checks of `nsync status`: {many:.0f} ms with {n:,} public files"
        yield Row(NAMES[1], many / one_file, f"{what}, {one_file:.0f} ms with one")


def _publish(instance: Any, dataset: str) -> None:
    from tests.support.bridge.curating import PUBLIC, settle_and_compare

    instance.add_open_data(SCOPE, dataset)
    instance.set_open_data(SCOPE, dataset, state=PUBLIC)
    settle_and_compare([instance])
