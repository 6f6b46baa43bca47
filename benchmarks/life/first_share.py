"""Measures two tasks that read a whole namespace: the first publication of a scope that was there
before nsync, and `nsync bridge rebuild`. Both are taken by the clock.

There is one node, as in `life`. The files are in one dataset, and do not change.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from benchmarks import instances
from benchmarks.life import rows
from benchmarks.life.nodes import FIRST, SHARED, UNSHARED, Federation, exchange
from benchmarks.results import Goal, Row, timed

NAMES = ("first_publish_rows_per_s", "rebuild_files_per_s")
GOALS = {"first_publish_rows_per_s": Goal(least=50_000)}
FILES_MIN, ROWS_A_FILE = 1000, 3


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the server has its own
    files = max(FILES_MIN, entries // 100)
    with ExitStack() as stack:
        federation = Federation(stack, instances.server(), "present")
        atlas, cms = federation.atlas, federation.cms
        rows.stage(atlas.user, files)
        atlas.user.execute(rows.dataset(UNSHARED, "old", FIRST, range(files), public=False))
        exchange(atlas, cms)
        atlas.user.execute("VACUUM ANALYZE")

        def publish() -> None:
            atlas.call("share", [SHARED, UNSHARED])
            while atlas.user.execute("SELECT 1 FROM nsync_audit").fetchall():
                atlas.work(None)

        seconds = timed(publish).wall_s
        what = f"rows a second when a scope of {files:,} files is first shared, {ROWS_A_FILE} rows a file"
        yield Row(NAMES[0], files * ROWS_A_FILE / seconds, f"{what}; the node needs {atlas.peak_mib():.0f} MiB")
        cms.work(atlas)
        assert rows.digest(cms.user) == rows.digest(atlas.user)
        cms.user.execute("VACUUM ANALYZE")
        seconds = timed(lambda: cms.call("rebuild")).wall_s
        yield Row(NAMES[1], files / seconds, "files a second when a receiver derives their catalogue anew")
