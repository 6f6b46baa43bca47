"""Compares what real records cost with a release of plain files: the family `life.records`.

Each record has the same number of files, in a scope of which only public data are shared. The
workloads follow each other in the same databases, and VACUUM ANALYZE runs between them. A figure is
the CPU of both nodes and their database server, with comparing and counting afterwards. The plain
release runs first and last, and the mean counts.

    json_keys, many_json_keys   a release of new files with 4 or 10 JSON keys each, all different
    erratum                     a new version of the record with 4 keys: its files and one new one
    audit                       the daily audit at the home of these files, which finds nothing
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.support.programs.postgres import serve

from benchmarks.life import rows
from benchmarks.life.lab import SETTINGS
from benchmarks.life.nodes import FIRST, UNSHARED, Federation, exchange
from benchmarks.life.workloads import Writer
from benchmarks.results import Goal, Row, number

FILES_MIN, WARM_UP_FILES = 500, 40
FEW_KEYS, MANY_KEYS = 4, 10
TITLES = {
    "life_json_keys": f"a release of files with {FEW_KEYS} JSON keys each",
    "life_many_json_keys": f"a release of files with {MANY_KEYS} JSON keys each",
    "life_erratum": "a new version of a record, with the same files",
    "life_audit": "an audit that finds nothing",
}
NAMES = tuple(TITLES)
GOALS = {"life_json_keys": Goal(most=3)}

_JSON_DIGEST = "SELECT count(*), sum(hashtext(concat_ws('|', scope, name, meta))) FROM did_meta"


def measure(directory: Path, entries: int) -> Iterator[Row]:
    del directory  # the server has its own
    files = max(FILES_MIN, entries // 500)
    with ExitStack() as stack:
        server = stack.enter_context(serve(durable=True, settings=SETTINGS))
        home = _Home(Federation(stack, server, "records"), files_max=4 * files + WARM_UP_FILES + 1)
        home.release("warm_up", home.writer.take(WARM_UP_FILES), keys=1)
        plain_s = [home.release("plain", home.writer.take(files), keys=0)]
        first_version = home.writer.take(files)
        seconds = {
            "life_json_keys": home.release("few_keys", first_version, FEW_KEYS),
            "life_erratum": home.erratum("few_keys.v2", first_version),
            "life_audit": home.audit() / 2,  # it reads the files of two releases
            "life_many_json_keys": home.release("many_keys", home.writer.take(files), MANY_KEYS),
        }
        plain_s.append(home.release("plain_again", home.writer.take(files), keys=0))
    rival = statistics.mean(plain_s) / files * 1e6
    for name, title in TITLES.items():
        ours = seconds[name] / files * 1e6
        what = f"times a release of plain files: {title}, {number(ours)} µs a file"
        yield Row(name, ours / rival, what, {"ours": ours, "rival": rival, "units": files})


class _Home:
    """Makes changes at atlas. Each method returns the CPU seconds of both nodes."""

    def __init__(self, federation: Federation, files_max: int) -> None:
        self._atlas, self._cms, self.writer = federation.atlas, federation.cms, Writer()
        rows.stage(self._atlas.user, files_max)

    def release(self, name: str, numbers: range, keys: int) -> float:
        self._atlas.user.execute(rows.dataset(UNSHARED, name, FIRST, numbers, public=False))
        if keys:
            self._atlas.user.execute(rows.add_json_keys(UNSHARED, keys, numbers))
        self._atlas.user.execute(rows.publish(UNSHARED, name))
        return self._settle()

    def erratum(self, name: str, numbers: range) -> float:
        self._atlas.user.execute(rows.dataset(UNSHARED, name, FIRST, self.writer.take(1), closed=False, public=False))
        self._atlas.user.execute(rows.attach(UNSHARED, name, numbers))
        self._atlas.user.execute(rows.publish(UNSHARED, name))
        return self._settle()

    def audit(self) -> float:
        logged = self._atlas.call("wire_bytes")
        self._atlas.call("request_daily_audit")
        cpu_s = self._settle()
        assert self._atlas.call("wire_bytes") == logged, "the audit has published something"
        return cpu_s

    def _settle(self) -> float:
        """Lets the nodes do all that is due, and fails unless their rows are equal then."""
        atlas, cms = self._atlas, self._cms
        cpu_s = exchange(atlas, cms).cpu_s + atlas.check() + exchange(atlas, cms).cpu_s + cms.check()
        assert not atlas.user.execute("SELECT * FROM nsync_audit").fetchall(), "an audit has not ended"
        ours, theirs = ((rows.digest(node.user), node.user.execute(_JSON_DIGEST).fetchall()) for node in (atlas, cms))
        assert ours == theirs, "the two Rucios have different rows"
        for node in (atlas, cms):
            node.user.execute("VACUUM ANALYZE")
        return cpu_s
