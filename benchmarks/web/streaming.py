"""Measures uproot through `nsync://` beside uproot on the replica's own address, and a download
beside `xrdcp`. A real XRootD and a real nginx stand behind a relay. The rivals take turns.

The member is a stand-in, and the lookup is not counted. uproot reads 2 of 40 branches from a new
file in each round, over persistent connections.
"""

from __future__ import annotations

import os
import ssl
import statistics
import sys
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import instances
from benchmarks.results import Goal, Row, timed
from benchmarks.testbeds import run
from benchmarks.web.relay import LOOPBACK, ROUND_TRIP_S, far_port

NAMES = ("stream_vs_uproot_root", "stream_vs_uproot_https", "download_vs_xrdcp")
GOALS = dict.fromkeys(NAMES, Goal(most=1.25))
BRANCHES, BASKETS, BASKET_ENTRIES = 40, 100, 2000
READ_BRANCHES = ["b3", "b23"]
ROUNDS, DOWNLOAD_ROUNDS = 5, 3
LARGE_BYTES_MAX, BLOCK_BYTES = 2_000_000_000, 1_000_000


def measure(directory: Path, entries: int) -> Iterator[Row]:
    instances.home()  # the helpers of the tests import Rucio
    from tests.support.programs import storage_servers
    from tests.support.web.made_up_members import made_up
    from tests.system.sites import servers

    from nsync.testbed.layout import free_ports

    for name in ("etc", "log", "tmp"):
        (directory / name).mkdir()
    (port,), tls = free_ports(1), servers.certificates(directory)
    with (
        made_up() as members,
        storage_servers.xrootd() as xrootd,
        servers.nginx_with(directory, port, tls, f"root {xrootd.directory};"),
        far_port(xrootd.port) as root_port,
        far_port(port) as https_port,
    ):
        os.environ.update(
            NSYNC_FROM=members.ska.url, NSYNC_STORAGE_CA=str(tls.authority), XDG_CACHE_HOME=str(directory)
        )
        root_url, https_url = f"root://{LOOPBACK}:{root_port}/", f"https://{LOOPBACK}:{https_port}"
        _write_events(events := xrootd.directory / "events.root")
        yield _stream(members, events, root_url)
        yield _stream(members, events, https_url, ssl=ssl.create_default_context(cafile=tls.authority))
        _write_large(large := xrootd.directory / "large", min(entries * 200, LARGE_BYTES_MAX))
        yield _download(members, large, root_url, directory)


def _stream(members: Any, events: Path, url: str, **direct_options: Any) -> Row:
    """Reads a file of a new name in each round, so that it has to be opened."""
    import fsspec
    import uproot

    def read(addresses: list[str], **options: Any) -> None:
        with uproot.open(f"{addresses.pop()}:Events", **options) as tree:
            assert len(tree.arrays(READ_BRANCHES)) == BASKETS * BASKET_ENTRIES

    scheme = url.partition(":")[0]
    ours, direct = [], []
    for number in range(ROUNDS + 1):
        os.link(events, link := events.with_name(f"{scheme}{number}.root"))
        ours.append(f"nsync://{_publish(members, link, url)}")
        direct.append(f"{url}/{link.name}")
    assert all(map(fsspec.filesystem("nsync").isfile, ours)), "the lookup is not measured"
    rivals = (lambda: read(ours), lambda: read(direct, **direct_options))
    for connect in rivals:
        connect()
    what = f"uproot alone, for {len(READ_BRANCHES) * BASKETS} baskets by `{scheme}://`"
    row = _compare(f"stream_vs_uproot_{scheme}", *rivals, ROUNDS, what)
    fsspec.filesystem("nsync").clear_instance_cache()
    if scheme == "root":  # closes its files while the server runs
        fsspec.url_to_fs(f"{url}/")[0].invalidate_cache()
    return row


def _download(members: Any, large: Path, url: str, directory: Path) -> Row:
    def fetch(*command: str) -> None:
        with TemporaryDirectory(dir=directory) as target:
            run(command, os.environ, Path(target))

    did = _publish(members, large, url)
    row = _compare(
        "download_vs_xrdcp",
        lambda: fetch(sys.executable, "-m", "nsync", "download", did),
        lambda: fetch("xrdcp", "--silent", f"{url}/{large.name}", "."),
        DOWNLOAD_ROUNDS,
        f"`xrdcp`, for {large.stat().st_size / 1e9:g} GB with start and checksum",
    )
    return row._replace(figures={**row.figures, "units": large.stat().st_size / 1e6})


def _compare(name: str, ours: Callable[[], None], rival: Callable[[], None], rounds: int, what: str) -> Row:
    pairs = [(timed(ours).wall_s, timed(rival).wall_s) for _ in range(rounds)]
    ratios = sorted(ours_s / rival_s for ours_s, rival_s in pairs)
    our_median_s, rival_median_s = (statistics.median(seconds) for seconds in zip(*pairs))
    medians = f"{our_median_s:.2f} and {rival_median_s:.2f}"
    extremes = f"{ratios[0]:.3g} to {ratios[-1]:.3g} in {rounds} rounds"
    what = f"times the time of {what}, at a round trip of {1000 * ROUND_TRIP_S:.0f} ms: {medians} s; {extremes}"
    return Row(name, statistics.median(ratios), what, {"ours": our_median_s, "rival": rival_median_s})


def _publish(members: Any, path: Path, url: str) -> str:
    adler32 = 1
    with path.open("rb") as stored:
        while block := stored.read(BLOCK_BYTES):
            adler32 = zlib.adler32(block, adler32)
    replica = {"rse": "FAR", "instance": "atlas", "pfn": f"{url}/{path.name}"}
    (file,) = members.publish(f"bench:of-{path.name}", {path.name: b""}).values()
    file.update(bytes=path.stat().st_size, adler32=f"{adler32:08x}", replicas=[replica])
    return f"bench:{path.name}"


def _write_events(path: Path) -> None:
    import numpy as np
    import uproot

    basket = {f"b{number}": np.random.default_rng(number).random(BASKET_ENTRIES) for number in range(BRANCHES)}
    with uproot.recreate(path, compression=None) as file:
        tree = file.mktree("Events", dict.fromkeys(basket, "f8"))
        for _ in range(BASKETS):
            tree.extend(basket)


def _write_large(path: Path, size: int) -> None:
    block = os.urandom(BLOCK_BYTES)
    with path.open("wb") as file:
        for start in range(0, size, BLOCK_BYTES):
            file.write(block[: size - start])
