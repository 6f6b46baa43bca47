"""Measures what capture costs Rucio. Rucio's own core writes files into a dataset of a shared
scope, with the triggers of nsync and without them.

A call is add_replicas and attach_dids, each in its own transaction, as in Rucio's server. The two
databases write in turn, and the medians of their calls are compared. The PostgreSQL server
itself counts the time in the functions of the triggers (track_functions).
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.instances import BATCH, DATASET, SCOPE, File
from benchmarks.results import Row, Spent, timed

NAMES = ("capture_trigger_share_pg", "capture_wall_ratio_pg")
FILES_MAX = 10_000

_IN_TRIGGERS = "SELECT coalesce(sum(total_time), 0) FROM pg_stat_user_functions WHERE funcname LIKE 'nsync_capture_%'"


def measure(directory: Path, entries: int) -> Iterator[Row]:
    made = instances.files(max(5 * BATCH, min(entries // 20, FILES_MAX)))
    with (
        instances.on_postgres("atlas", [SCOPE]) as with_triggers,
        instances.on_postgres("atlas", [SCOPE]) as without_triggers,
    ):
        instances.server().execute(f"ALTER DATABASE {with_triggers.engine.url.database} SET track_functions = 'pl'")
        with_triggers.engine.dispose()  # only new connections use this setting
        ours, theirs = _in_turn(with_triggers, without_triggers, made)
        with_triggers.engine.dispose()  # a connection reports its counts when it closes
        in_triggers_s = float(with_triggers.query(_IN_TRIGGERS)[0][0]) / 1000
        what = f"of the time of Rucio's core is in the triggers: {in_triggers_s:.3g} of {sum(ours):.3g} s for {len(made):,} files"
        yield Row(NAMES[0], in_triggers_s / sum(ours), what)
        yield _ratio(NAMES[1], ours, theirs)


def _ratio(name: str, ours: Sequence[float], theirs: Sequence[float]) -> Row:
    with_them, without = statistics.median(ours), statistics.median(theirs)
    what = f"times the seconds of a call of {BATCH:,} files without triggers: {with_them:.3g} and {without:.3g}, medians of {len(ours)}"
    return Row(name, with_them / without, what, {"ours": with_them, "rival": without, "units": BATCH})


def _in_turn(with_triggers: Any, without_triggers: Any, made: Sequence[File]) -> tuple[list[float], list[float]]:
    """Returns the seconds of each call, with triggers and without."""
    instances.remove_triggers(without_triggers)
    pairs = [
        (ours.wall_s, theirs.wall_s)
        for ours, theirs in zip(core_writes(with_triggers, made), core_writes(without_triggers, made))
    ]
    captured = with_triggers.query("SELECT count(*) FROM nsync_outbox WHERE kind = 'replica'")[0][0]
    assert captured == len(made), f"{captured} replicas were captured"
    assert without_triggers.query("SELECT count(*) FROM nsync_outbox WHERE kind = 'replica'") == [(0,)]
    return [ours for ours, _ in pairs], [theirs for _, theirs in pairs]


def core_writes(instance: Any, made: Sequence[File]) -> Iterator[Spent]:
    """Lets Rucio's core write a dataset of the files `made`. Yields the time of each call of
    BATCH files."""
    from rucio.common.types import InternalScope
    from rucio.core.replica import add_replicas
    from rucio.core.rse import get_rse_id
    from tests.support.databases.instances import ROOT

    scope = InternalScope(SCOPE)
    instance.add_scope(SCOPE)
    instance.add_did(SCOPE, DATASET)
    for start in range(0, len(made), BATCH):
        files = made[start : start + BATCH]

        def write() -> None:
            rows = [{"scope": scope, **file._asdict()} for file in files]  # noqa: B023
            with instance.session() as session:
                add_replicas(get_rse_id("DISK", session=session), rows, ROOT, session=session)
            instance.attach(SCOPE, DATASET, [(SCOPE, file.name) for file in files])  # noqa: B023

        yield timed(write)
