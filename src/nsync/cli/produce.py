"""`nsync produce`: fill Rucio instances with releases of open data."""

from __future__ import annotations

import json
import shlex
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Callable, Optional

import click

from nsync.cli import param_types
from nsync.cli.options import examples, json_option
from nsync.common import exit_codes
from nsync.errors import ConfigError, NsyncError
from nsync.producer import profiles
from nsync.producer.release import BULK, NO_BYTES, UPLOAD, ReleaseOrder, Site, prepare, takes_flat_names
from nsync.producer.schedule import Producer, SiteProgress


def _number(name: str, type_: click.ParamType[Any], default: float, help_: str) -> Callable[..., Any]:
    return click.option(name, type=type_, default=default, show_default=True, help=help_)


@click.command(epilog=examples("nsync produce --count 2 --files 5"))
@click.option(
    "--testbed",
    "directory",
    type=click.Path(file_okay=False, path_type=Path, resolve_path=True),
    default="testbed",
    show_default=True,
    help="Fill the instances of this testbed.",
)
@click.option(
    "--site",
    "sites",
    multiple=True,
    metavar="NAME=RUCIO.CFG",
    help="Fill this instance instead, by the configuration of its client.",
)
@click.option(
    "--profile",
    type=click.Choice(list(profiles.PROFILES)),
    help="Which experiment's naming scheme to use; by default each instance uses its own.",
)
@_number("--count", click.IntRange(1, profiles.RELEASES_MAX), 10, "Records at each instance.")
@_number("--files", click.IntRange(1, 100_000), 10, "Files in each record.")
@_number("--events", click.IntRange(1, 10_000_000), 1000, "Collisions in each file.")
@_number(
    "--rate",
    param_types.Quantity("a number of files per second", 0, min_open=True),
    5.0,
    "Maximum files per second at each instance.",
)
@_number("--seed", click.IntRange(0), 1, "The seed of the generated records.")
@_number("--workers", click.IntRange(1, 64), 2, "Processes on this machine.")
@click.option(
    "--dask", metavar="ADDRESS", help="Use the workers of this Dask scheduler instead, such as tcp://host:8786."
)
@click.option(
    "--via",
    type=click.Choice([BULK, UPLOAD]),
    default=BULK,
    show_default=True,
    help="Register whole datasets, or each file as 'rucio upload' does.",
)
@click.option("--no-bytes", is_flag=True, help="Register large files without storing them, for load tests.")
@json_option("Print a line of JSON for each record, and one for each instance at the end.")
def produce(
    directory: Path,
    sites: tuple[str, ...],
    profile: Optional[str],
    count: int,
    files: int,
    events: int,
    rate: float,
    seed: int,
    workers: int,
    dask: Optional[str],
    via: str,
    no_bytes: bool,
    json_: bool,
) -> None:
    """Publish generated open data at several Rucio instances at once.

    Each record has a DOI, and consists of a container, a dataset and readable files.
    The same command with the same seed generates the same data, and resumes after an interruption.

    Exit codes: 0 all records are public, 1 some are not (the message says why), 2 wrong usage, 130
    interrupted.
    """
    instances = [_site(text) for text in sites] or _testbed_sites(directory)
    profile_of = {site.name: profile or profiles.profile_of(site.name) for site in instances}
    way = NO_BYTES if no_bytes else via

    def order_of(site: Site, number: int, is_flat: bool = True) -> ReleaseOrder:
        return ReleaseOrder(site, profile_of[site.name], seed, number, files, events, way, is_flat)

    with _executor(workers, dask) as (executor, worker_count):
        is_flat = {site.name: _prepare_site(executor, order_of(site, 1)) for site in instances}
        producer = Producer(executor, worker_count, rate, partial(_print_release, count, json_))
        # Release by release, so that all instances are filled at the same time.
        is_complete = producer.run(
            order_of(site, number, is_flat[site.name]) for number in range(1, count + 1) for site in instances
        )
    for progress in producer.sites.values():
        _print_site(progress, json_)
    if no_bytes:
        click.echo("These files exist only in Rucio: nobody can download them.", err=True)
    if not is_complete:
        click.echo(f"interrupted; resume with: {shlex.join(['nsync', *sys.argv[1:]])}", err=True)
        sys.exit(exit_codes.INTERRUPTED)
    if any(progress.failed for progress in producer.sites.values()):
        click.echo("Run the same command to retry what failed.", err=True)
        sys.exit(exit_codes.FAILED)


def _prepare_site(executor: Executor, first_order: ReleaseOrder) -> bool:
    """Prepares the instance of an order for releases. Tells whether it takes flat names."""
    site = first_order.site
    try:
        executor.submit(prepare, site, first_order.profile).result()
        return executor.submit(takes_flat_names, first_order).result()
    except Exception as error:  # whatever Rucio's client raises
        raise NsyncError(f"{site.name} cannot be filled: {_first_line(error)}") from error


def _print_release(
    count: int, json_: bool, progress: SiteProgress, order: ReleaseOrder, error: Optional[BaseException]
) -> None:
    """Prints how one of the `count` releases of an instance has ended."""
    if json_:
        _print_json({"release": order.release.record, **asdict(progress), "error": error and _first_line(error)})
    elif error is not None:
        click.echo(f"{order.site.name}: {order.release.record} failed: {_first_line(error)}", err=True)
    else:
        click.echo(f"{_text(progress, count)}: {order.release.did} is public")
    sys.stdout.flush()


def _print_site(progress: SiteProgress, json_: bool) -> None:
    if json_:
        _print_json(asdict(progress))
    else:
        click.echo(_summary(progress))
    if progress.without_document:
        click.echo(f"The records of {progress.site} have no title: Rucio on SQLite stores no documents.", err=True)


def _site(text: str) -> Site:
    name, equals, config = text.partition("=")
    if not (name and equals and Path(config).is_file()):
        raise click.BadParameter(f"{text!r}: write it as NAME=FILE, where FILE is a rucio.cfg for clients")
    return Site(name, {"RUCIO_CONFIG": str(Path(config).resolve())})


def _testbed_sites(directory: Path) -> list[Site]:
    from nsync.testbed import layout
    from nsync.testbed.instance import producer_site

    testbed = layout.load(directory)
    if not testbed.running:
        raise ConfigError(
            f"the testbed in {directory} is not running; start it with 'nsync testbed up --detach --dir {directory}'"
        )
    return [producer_site(instance) for instance in testbed.instances]


@contextmanager
def _executor(workers: int, dask: Optional[str]) -> Iterator[tuple[Executor, int]]:
    """Returns what carries out the orders, and how many it carries out at once."""
    if dask is None:
        # Each worker is a fresh process, since Rucio reads its configuration when it is imported.
        with ProcessPoolExecutor(workers, get_context("spawn"), _ignore_ctrl_c) as pool:
            yield pool, workers
        return
    from distributed import Client

    try:
        client = Client(dask)
    except OSError as error:
        raise ConfigError(f"--dask {dask}: {error}") from error
    with client, client.get_executor(pure=False) as executor:
        yield executor, len(client.scheduler_info()["workers"])


def _ignore_ctrl_c() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _text(progress: SiteProgress, count: int) -> str:
    behind = f", {progress.behind_s:.0f} s behind" if progress.behind_s >= 1 else ""
    return f"{progress.site}: {progress.releases} of {count}{behind}"


def _summary(progress: SiteProgress) -> str:
    return (
        f"{progress.site}: {progress.releases} records are public, {progress.failed} failed; added {progress.files} "
        f"files, {progress.bytes / 1e6:.1f} MB"
    )


def _first_line(error: BaseException) -> str:
    """Returns a short text. A refused call can repeat megabytes of Rucio's schema."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0][:300]


def _print_json(value: dict[str, Any]) -> None:
    click.echo(json.dumps(value))
