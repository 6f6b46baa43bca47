"""`nsync serve`: runs the node of one Rucio instance until it is stopped."""

from __future__ import annotations

from typing import Optional

import click

from nsync import daemon
from nsync.cli import param_types, preview
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json, fail, setup_logging
from nsync.common import exit_codes

SECONDS_MAX, BULK_MAX = 86_400, 100_000
"""The same limits as in `nsync.instance.config`, which is not imported before the command runs."""


@click.command(epilog=examples("nsync serve", "nsync serve --dry-run"))
@click.option(
    "--run-once",
    is_flag=True,
    help="Exchange with every peer until nothing is missing here, publish and apply everything, and exit.",
)
@click.option(
    "--sleep-time",
    type=param_types.Quantity("a number of seconds", 0, SECONDS_MAX, min_open=True),
    metavar="S",
    help="Seconds after which an idle node looks for scheduled work. Overrides [nsync] sleep_time.",
)
@click.option(
    "--bulk",
    type=click.IntRange(1, BULK_MAX),
    metavar="N",
    help="Rows that an audit reads in one transaction. Overrides [nsync] bulk.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the records, RSEs and metadata keys that would be published now, without changing anything or"
    " contacting peers.",
)
@json_option("With --run-once or --dry-run: print JSON.")
@click.option("-v", "--verbose", is_flag=True, help="Log more.")
def serve(
    run_once: bool, sleep_time: Optional[float], bulk: Optional[int], dry_run: bool, json_: bool, verbose: bool
) -> None:
    """Run the node of this Rucio instance: the API for peers, the gossip and the bridge.

    It is configured in the [nsync] section of rucio.cfg, and logs to standard error, as the
    [common] section says. SIGTERM and Ctrl-C stop it after the current transaction. SIGHUP reloads
    rucio.cfg, the key and the TLS files. If a file cannot be read, the node logs an error and
    continues with its previous settings.

    Exit codes: 0 stopped normally, 1 failed, 2 wrong usage, 3 (with --dry-run) the answer is
    incomplete, 5 (with --run-once) an exchange with a peer failed.
    """
    if json_ and not (run_once or dry_run):
        raise click.UsageError("--json needs --run-once or --dry-run")
    setup_logging(verbose)
    if dry_run:
        preview.show(daemon.settings(sleep_time_s=sleep_time, bulk=bulk), json_)
        return
    reports = daemon.run(run_once, sleep_time, bulk)
    if json_:
        as_json([report._asdict() for report in reports])
    else:
        for report in reports:
            moved = f"pulled {report.pulled} segments, pushed {report.pushed}"
            click.echo(f"{report.peer}: {report.error or moved}")
    failed = [report for report in reports if report.error]
    if failed:
        fail("; ".join(report.error for report in failed), exit_codes.UNREACHABLE)
