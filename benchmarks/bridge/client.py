"""Measures the alternative to the bridge: a dataset is copied with Rucio's own client, as sites do
it without nsync.

There are two real Rucio servers on PostgreSQL, each with one worker. The client lists the dataset
with its replicas at one of them. It registers the replicas, the dataset and its content at the
other one, a thousand files in a call. Like nsync, it copies the GUID and the events of each file.

    python -m benchmarks.bridge.client SERVER_FROM SERVER_TO DATASET    # only the client, in an
                                                                        # environment of its own
"""

from __future__ import annotations

import configparser
import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.bridge import baseline
from benchmarks.instances import BATCH, DATASET, SCOPE, File, count, fill, make_seed
from benchmarks.memory import in_own_process

START_S_MAX = 120


def copied_per_s(directory: Path, n: int) -> float:
    """Returns how many files a second the client copies between two empty instances."""
    with instances.on_postgres("atlas") as atlas, instances.on_postgres("cms") as cms:
        make_seed(atlas)
        cms.add_scope(SCOPE)
        for instance in (atlas, cms):
            baseline.remove_triggers(instance)
        return copied_between(directory, atlas, cms, instances.files(n))


def copied_between(directory: Path, atlas: Any, cms: Any, files: Sequence[File], dataset: str = DATASET) -> float:
    """Makes a dataset at atlas, and returns how many of its files a second the client copies to
    cms."""
    fill(atlas, files, dataset)
    with ExitStack() as stack:
        urls = [stack.enter_context(_server(directory / instance.name, instance)) for instance in (atlas, cms)]
        environment = _client_environment(directory / "cms")
        found = in_own_process("benchmarks.bridge.client", *urls, dataset, environment=environment)
    assert count(cms, dataset) == len(files)
    return len(files) / float(found["s"])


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
    kept = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
    return {
        **kept,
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
