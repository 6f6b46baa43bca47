"""Copies a public dataset to another Rucio: with two real nodes, and with Rucio's own client, as
sites do it without nsync.

Both sides speak HTTP on loopback, and get the same files from the same SQL. Each clock runs from
the start of that transaction until the dataset is PUBLIC at the target. Then all four databases
must have equal rows.

    python -m benchmarks.life.stock_client FROM_URL TO_URL DATASET [META ...]    # only the client

The two Rucio servers have two processes, memcached and no triggers. The script lists the files,
knows their RSE, and registers 1000 in a call, two calls at a time. Its start and login are not
counted, nor is nsync's later comparing and counting. The figures are medians of three rounds after
a warm-up. Without GUIDs and events, which Rucio sets file by file, the script runs once, on further
files.
"""

from __future__ import annotations

import configparser
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import instances, live
from benchmarks.instances import BATCH, SCOPE
from benchmarks.life import rows
from benchmarks.memory import in_own_process
from benchmarks.real_size.pair import settle
from benchmarks.results import Row, say, timed
from benchmarks.testbeds import ratio

NAMES = ("release_vs_client",)
MEMBERS, META = ("atlas", "cms"), ("guid", "events")
FILES_MIN, FILES_MAX, ROUNDS, START_S_MAX = 20, 10_000, 3, 120
WORKERS = 2
"""The processes of each Rucio server, and the script's parallel calls: one for each node."""


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Lets the rivals take turns. A smaller first round is not counted: in it the processes compile
    their SQL, and the tables get rows for their statistics."""
    files, ours, theirs = max(FILES_MIN, min(entries // 100, FILES_MAX)), [], []
    with ExitStack() as stack:
        instances.postgres_template()
        staged = files * (ROUNDS + 2)
        members = stack.enter_context(
            live.federation_of(instances.server(), "rucio", directory / "nodes", MEMBERS, staged)
        )
        with_nsync = [member.connection for member in members]
        urls, without = zip(*(stack.enter_context(_plain_rucio(directory / name)) for name in MEMBERS))
        rows.stage(without[0], staged)

        def script_s(release: str, name: str, *meta: str) -> float:
            written_s = timed(partial(without[0].execute, release)).wall_s
            environment = _client_environment(directory / MEMBERS[1])
            return written_s + float(in_own_process(__name__, *urls, name, *meta, environment=environment))

        for turn, size in enumerate([files // 5] + [files] * ROUNDS):
            name = f"release.{turn}"
            release = rows.dataset(SCOPE, name, live.RSE, range(turn * files, turn * files + size))
            written_s = timed(partial(with_nsync[0].execute, release)).wall_s
            ours.append(written_s + live.wait(with_nsync[1], live.IS_PUBLIC, SCOPE, name))
            arrived = rows.digest(with_nsync[1])
            settle(with_nsync, [member.pid for member in members])  # so that their checks do not slow the script
            theirs.append(script_s(release, name, *META))
            say(f"{size:,} files: nsync {ours[-1]:.1f} s, the script {theirs[-1]:.1f} s")
            for user in (*with_nsync, *without):
                assert rows.digest(user) == arrived, f"the rows of {user.info.dbname} differ"
                user.execute("VACUUM ANALYZE")
        # Rucio sets metadata file by file, so a site that needs none has a much faster script.
        no_meta_s = script_s(rows.dataset(SCOPE, "no_meta", live.RSE, range(staged - files, staged)), "no_meta")
    what = f"times the rate of a script with Rucio's client, both over HTTP with the same {files:,} new files"
    row = ratio(NAMES[0], ours[1:], theirs[1:], what, files, "files")
    yield row._replace(figures={**row.figures, "rival_no_meta": files / no_meta_s})


@contextmanager
def _plain_rucio(home: Path) -> Iterator[tuple[str, rows.Connection]]:
    """Runs a Rucio with memcached, and without nsync's triggers. Yields the URL of its server, and
    a connection to its database."""
    from tests.support.programs import memcached

    with instances.on_postgres(home.name) as instance, memcached.serve() as cache:
        instances.remove_triggers(instance)
        instance.add_scope(SCOPE)
        database = instances.server().url(instance.engine.url.database)
        with _server(home, database, cache) as url, rows.connect(database) as user:
            yield url, user


@contextmanager
def _server(home: Path, database: str, cache: str) -> Iterator[str]:
    from nsync.testbed import instance as files
    from nsync.testbed import layout, process
    from nsync.testbed.status import answers

    plan = replace(layout.plan(home.parent, 1).instances[0], name=home.name, home=home)
    files.write_files(plan)
    config = configparser.ConfigParser(interpolation=None)
    config.read(plan.server_config)
    config["database"]["default"] = database
    config["cache"]["url"] = cache
    config.remove_section("metadata")  # these two sections would load nsync into the server
    config.remove_section("api")
    with plan.server_config.open("w", encoding="utf-8") as file:
        config.write(file)
    command = [
        sys.executable,
        "-m",
        "gunicorn",
        "-c",
        str(files.gunicorn_config(plan)),
        f"--workers={WORKERS}",
        "--threads=1",  # so that parallel calls never share a process
        "--timeout=0",
        "rucio.web.rest.main:application",
    ]
    child = process.spawn(home.name, "server", plan.log("server"), command, files.server_environment(plan))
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


def main(here: str, there: str, dataset: str, *meta_keys: str) -> None:
    """Copies a dataset, and prints the seconds, without those for the start and the login. It knows
    the RSE, which spares it the slow listing of replicas."""
    from rucio.client import Client

    source, target = (Client(rucio_host=server, auth_host=server) for server in (here, there))

    def register(listed: list[dict[str, Any]]) -> None:
        files = [{field: file[field] for field in ("scope", "name", "bytes", "adler32")} for file in listed]
        metas = [{field: file[field] for field in meta_keys} for file in listed]
        target.add_replicas(live.RSE, [{**file, "meta": meta} for file, meta in zip(files, metas)])
        target.add_files_to_dataset(SCOPE, dataset, files)

    began = time.perf_counter()
    listed = list(source.list_files(SCOPE, dataset))
    target.add_dataset(SCOPE, dataset)
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(register, (listed[start : start + BATCH] for start in range(0, len(listed), BATCH))))
    target.close(SCOPE, dataset)
    target.add_opendata_did(scope=SCOPE, name=dataset)
    target.update_opendata_did(scope=SCOPE, name=dataset, state="public")
    print(time.perf_counter() - began)


if __name__ == "__main__":
    main(*sys.argv[1:])
