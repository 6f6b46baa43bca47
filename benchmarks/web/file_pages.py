"""Measures the CPU time of a record's page on PostgreSQL, in the server and the database together:
at the beginning, middle and end of its files, with and without a filter by name.

    python -m benchmarks.web.file_pages [--files 70000]
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks import clocks, instances

REPEATS = 5
FOLDER = "events--"
"""Stands for a folder, so that each file has a true name."""


def _requests(names: Sequence[str]) -> dict[str, dict[str, str]]:
    middle, last = (f"{instances.SCOPE}:{names[index]}" for index in (len(names) // 2, -51))
    places = {"first": {}, "middle": {"after": middle}, "middle, backward": {"before": middle}, "last": {"after": last}}
    return {
        **{f"no filter, {place}": paging for place, paging in places.items()},
        **{f"all match, {place}": {"file": "physlite", **paging} for place, paging in places.items()},
        "one matches": {"file": names[-1].removeprefix(FOLDER)},
        "none matches": {"file": "nothing"},
    }


def _cpu_s() -> float:
    return time.process_time() + clocks.server_cpu_s(instances.server().plan.directory)


def _print_cpu_ms(client: Any, what: str, asked: Mapping[str, str]) -> None:
    spent = []
    for _ in range(REPEATS):
        before = _cpu_s()
        answer = client.get("/nsync/public/page", query_string=asked)
        spent.append(1000 * (_cpu_s() - before))
        assert answer.status_code == 200, answer.text
    print(f"{what}: median {statistics.median(spent):.0f} CPU ms, at most {max(spent):.0f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measures the pages of the files of one record.")
    parser.add_argument("--files", type=int, default=70_000)
    files = [file._replace(name=FOLDER + file.name) for file in instances.files(parser.parse_args().files)]

    instances.home()
    from tests.support.bridge.curating import PUBLIC, compare, set_open_data
    from tests.support.web.guest_server import serving

    from nsync.core.namespace.keys import Did
    from nsync.records.file_lists import ADDED

    did = {"scope": instances.SCOPE, "name": instances.DATASET}
    with instances.on_postgres("atlas", [instances.SCOPE]) as atlas:
        instances.make_seed(atlas)
        atlas.work()
        instances.fill(atlas, files)
        atlas.add_open_data(**did)
        set_open_data(atlas, Did(*did.values()), state=PUBLIC, meta={ADDED: {"folder": ""}})
        atlas.work()
        with atlas.engine.begin() as connection:
            connection.exec_driver_sql("ANALYZE")
        with serving(atlas) as client:
            _print_cpu_ms(client, "before the node has checked the record", did)
            while compare(atlas):
                atlas.work()
            for what, asked in _requests([file.name for file in files]).items():
                _print_cpu_ms(client, what, {**did, **asked})


if __name__ == "__main__":
    main()
