"""Measures a guest's upload of small files to a server and a storage that are far away."""

from __future__ import annotations

import configparser
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from benchmarks.results import Goal, Row
from benchmarks.web.relay import relay
from benchmarks.web.uploads import NSYNC, SCOPE, SMALL_BYTES, seconds_of, testbed

if TYPE_CHECKING:
    from nsync.testbed.layout import RucioInstance

NAMES = ("upload_far", "upload_far_few")
GOALS = {"upload_far": Goal(least=10)}
ROUND_TRIP_S = 0.28
FILES_MAX, FEW_FILES, FILES_MIN = 1000, 100, 8
RSE = "FAR"

_WITH_FOUR_THREADS = (
    sys.executable,
    "-c",
    "from nsync.client.upload import steps; steps.SMALL_BYTES = -1; from nsync.cli.main import main; main()",
)
_ADD_RSE = """
import json, sys
from rucio.client import Client
client, (rse, like, port) = Client(), json.loads(sys.argv[1])
client.add_rse(rse)
client.add_protocol(rse, {**client.get_protocols(like)[0], "port": port})
client.set_local_account_limit("guest-cms", rse, 10**9)
"""


def measure(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    many, few = (max(FILES_MIN, most * min(entries, 10**7) // 10**7) for most in (FILES_MAX, FEW_FILES))
    with testbed(directory, 2) as bed:
        atlas, cms = bed.instances
        stock.nsync(atlas, None, "grant", "add", "cms", SCOPE, "write")
        with (
            relay(urlsplit(atlas.server_url).port, ROUND_TRIP_S) as server,
            relay(atlas.storage_port, ROUND_TRIP_S) as storage,
        ):
            guest = _far_guest(cms, directory, server.port)
            seconds_of(guest, stock.RUCIO, "whoami")  # the first visit makes the account
            rse_json = json.dumps([RSE, lent_rse(atlas), storage.port])
            seconds_of(client_environment(atlas), sys.executable, "-c", _ADD_RSE, rse_json)
            baseline = _rate(guest, _WITH_FOUR_THREADS, directory / "baseline", few)
            for name, count in zip(NAMES, (many, few)):
                what = f"files a second for a guest's {count:,} files of 1 kB, at a round trip of 280 ms"
                beside = f"{baseline:.3g} for {few} files with four threads, as for large files"
                rate = _rate(guest, NSYNC, directory / name, count)
                yield Row(name, rate, f"{what}; {beside}", {"rival": baseline, "units": count})


def _far_guest(home: RucioInstance, directory: Path, port: int) -> dict[str, str]:
    """Returns the environment of alice after `nsync login atlas`, with atlas at this port."""
    from nsync.testbed.instance import client_environment

    environment = {**client_environment(home, "alice"), "XDG_CONFIG_HOME": str(directory)}
    printed = subprocess.run([*NSYNC, "login", "atlas"], env=environment, capture_output=True, text=True, check=True)
    for line in printed.stdout.splitlines():
        if line.startswith("export "):
            name, _, value = shlex.split(line)[1].partition("=")
            environment[name] = value
    config = configparser.ConfigParser(interpolation=None)
    config.read(environment["RUCIO_CONFIG"])
    config["client"]["rucio_host"] = f"http://127.0.0.1:{port}"
    with Path(environment["RUCIO_CONFIG"]).open("w") as file:
        config.write(file)
    return environment


def _rate(environment: Mapping[str, str], program: tuple[str, ...], folder: Path, count: int) -> float:
    folder.mkdir()
    for number in range(count):
        (folder / f"{folder.name}.{number}").write_bytes(os.urandom(SMALL_BYTES))
    where = ("--rse", RSE, "--create", f"{SCOPE}:{folder.name}")
    return count / seconds_of(environment, *program, "upload", *where, str(folder))
