"""Measures the alternative to the bridge: a dataset is copied with Rucio's own client, as sites do
it without nsync.

There are two real Rucio servers on PostgreSQL, each with one worker. The client lists the dataset
with its replicas at one of them. It registers the replicas, the dataset and its content at the
other one, a thousand files in a call. Like nsync, it copies the GUID and the events of each file.

    python -m benchmarks.life.stock_client SERVER_FROM SERVER_TO DATASET    # only the client
"""

from __future__ import annotations

import configparser
import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.instances import BATCH, DATASET, SCOPE, count, fill, make_seed
from benchmarks.life import rows
from benchmarks.life.nodes import SHARED, Federation, exchange
from benchmarks.life.workloads import Writer
from benchmarks.memory import in_own_process
from benchmarks.results import Row, timed
from benchmarks.testbeds import ratio

NAMES = ("release_vs_client",)
FILES_MIN, FILES_MAX, CLIENT_SHARE, ROUNDS, START_S_MAX = 1000, 20_000, 20, 3, 120


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Compares by the clock, because the client waits for its servers. The rivals take turns."""
    files, writer, ours, theirs = max(FILES_MIN, min(entries // 100, FILES_MAX)), Writer(), [], []
    warm_up, releases = writer.warm_up(), [writer.dataset(SHARED, files) for _ in range(ROUNDS)]
    with ExitStack() as stack:
        nodes = Federation(stack, instances.server(), "present")
        rows.stage(nodes.atlas.user, writer.used)
        nodes.atlas.user.execute(";".join(warm_up.transactions))
        exchange(nodes.atlas, nodes.cms)
        for turn, release in enumerate(releases):
            nodes.atlas.user.execute(release)
            ours.append(timed(lambda: exchange(nodes.atlas, nodes.cms)).wall_s)
            assert rows.digest(nodes.cms.user) == rows.digest(nodes.atlas.user)
            theirs.append(_client_s(directory / str(turn), files // CLIENT_SHARE) * CLIENT_SHARE)
    what = f"times the rate of the stock client, {files:,} and {files // CLIENT_SHARE:,} new files"
    yield ratio(NAMES[0], ours, theirs, what, files, "files")


def _client_s(directory: Path, files: int) -> float:
    """Returns the seconds in which the client copies a dataset between two new instances."""
    with instances.on_postgres("atlas") as atlas, instances.on_postgres("cms") as cms, ExitStack() as stack:
        make_seed(atlas)
        cms.add_scope(SCOPE)
        for instance in (atlas, cms):
            instances.remove_triggers(instance)
        fill(atlas, instances.files(files))
        urls = [stack.enter_context(_server(directory / instance.name, instance)) for instance in (atlas, cms)]
        found = in_own_process(__name__, *urls, DATASET, environment=_client_environment(directory / "cms"))
        assert count(cms) == files
    return float(found["s"])


@contextmanager
def _server(home: Path, instance: Any) -> Iterator[str]:
    """Runs a Rucio server on the database of `instance`, and gives its URL."""
    from nsync.testbed import instance as files
    from nsync.testbed import layout, process
    from nsync.testbed.status import answers

    plan = replace(layout.plan(home.parent, 1).instances[0], name=instance.name, home=home)
    files.write_files(plan)
    config = configparser.ConfigParser(interpolation=None)
    config.read(plan.server_config)
    config["database"]["default"] = instances.server().url(instance.engine.url.database)
    with plan.server_config.open("w", encoding="utf-8") as file:
        config.write(file)
    command = [
        sys.executable,
        "-m",
        "gunicorn",
        "-c",
        str(files.gunicorn_config(plan)),
        "rucio.web.rest.main:application",
    ]
    child = process.spawn(instance.name, "server", plan.log("server"), command, files.server_environment(plan))
    try:
        until = time.monotonic() + START_S_MAX
        while not answers(plan.server_url):
            assert child.exit_code is None and time.monotonic() < until, child.last_lines()
            time.sleep(0.2)
        yield plan.server_url
    finally:
        process.stop([child])


def _client_environment(home: Path) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
    return {
        **inherited,
        "RUCIO_HOME": str(home),
        "RUCIO_CONFIG": str(home / "etc" / "client-root.cfg"),
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
    }


def main(here: str, there: str, dataset: str) -> None:
    from rucio.client import Client

    source, target = (Client(rucio_host=server, auth_host=server) for server in (here, there))
    for client in (source, target):
        client.list_scopes()  # so both servers are ready before the clock starts
    began = time.perf_counter()
    meta = {
        file["name"]: {"guid": file["guid"], "events": file["events"]} for file in source.list_files(SCOPE, dataset)
    }
    listed = [
        {field: file[field] for field in ("scope", "name", "bytes", "adler32")}
        for file in source.list_replicas([{"scope": SCOPE, "name": dataset}])
    ]
    target.add_dataset(SCOPE, dataset)
    for start in range(0, len(listed), BATCH):
        some = listed[start : start + BATCH]
        target.add_replicas("DISK", [{**file, "meta": meta[file["name"]]} for file in some])
        target.add_files_to_dataset(SCOPE, dataset, some)
    target.close(SCOPE, dataset)
    print(json.dumps({"files": len(listed), "s": time.perf_counter() - began}))


if __name__ == "__main__":
    main(*sys.argv[1:])
