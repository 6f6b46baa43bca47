"""`rucio-nsync-follow`: writes the shared namespace into a Rucio that has no node."""

from __future__ import annotations

import signal
import sys
import time
from contextlib import redirect_stdout
from typing import TYPE_CHECKING, Any, Optional

import click

from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json
from nsync.common import exit_codes
from nsync.errors import ConfigError
from nsync.rucio_access.host import release

if TYPE_CHECKING:
    from nsync.follower.daemon import Status


@click.command(
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog=examples("rucio-nsync-follow", "rucio-nsync-follow --status"),
)
@click.option("--run-once", is_flag=True, help="Write all that the sidecar has now, show the status, and exit.")
@click.option(
    "--status", "only_status", is_flag=True, help="Show the lag, the daemons and what cannot be written, and exit."
)
@click.option("--compare", is_flag=True, help="Begin by comparing all foreign rows, which undoes local edits.")
@click.option("--accept-restore", is_flag=True, help="Go on although the sidecar has lost changes in a restore.")
@click.option(
    "--sleep-time",
    type=click.IntRange(2, 86_400),
    default=10,
    show_default=True,
    metavar="S",
    help="Seconds between two looks at the sidecar.",
)
@click.option(
    "--bulk", type=click.IntRange(1, 100_000), default=5000, show_default=True, metavar="N", help="DIDs in one round."
)
@json_option("With --run-once or --status: print JSON.")
def follow(
    run_once: bool, only_status: bool, compare: bool, accept_restore: bool, sleep_time: int, bulk: int, json_: bool
) -> None:
    """Write the other members' shared data from a sidecar into this Rucio.

    It reads the [nsync-follow] section of this Rucio's rucio.cfg, and logs as Rucio's daemons do.
    SIGTERM and Ctrl-C stop it after the current round.

    Exit codes: 0 stopped normally or up to date, 1 failed, 2 wrong usage. With --run-once or
    --status also 3 changes are not written yet, the sidecar's node is down, or --status finds no
    daemon, 4 something cannot be written into this Rucio.
    """
    if only_status and (run_once or compare or accept_restore):
        raise click.UsageError("--status changes nothing, so it goes with no option that writes")
    if json_ and not (run_once or only_status):
        raise click.UsageError("--json needs --run-once or --status")
    daemon = _load_daemon(serves_metrics=not (run_once or only_status))
    if not only_status:
        _set_up_logging(to_stderr=run_once)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, daemon.stop)
        daemon.run(run_once, sleep_time, bulk, compare, accept_restore)
    if only_status or run_once:
        status = daemon.status()
        if json_:
            as_json(_as_dict(status))
        else:
            _print(status)
        sys.exit(_exit_code(status, needs_daemon=only_status))


def _load_daemon(serves_metrics: bool) -> Any:
    """Imports Rucio's server code, which reads rucio.cfg. `--help` must work without both."""
    try:
        release.require_supported()
        from rucio.common.config import get_config

        if not serves_metrics:  # Rucio opens their port when it is imported, and the daemon has that
            get_config().read_dict({"monitor": {"enable_metrics": "False"}})
        from nsync.follower import daemon
    except ModuleNotFoundError as error:
        raise ConfigError(f"the module {error.name} is missing; install nsync where Rucio's daemons run") from error
    return daemon


def _set_up_logging(to_stderr: bool) -> None:
    """Rucio's daemons log to standard output. If the status goes there, the log must not."""
    from rucio.common.logging import setup_logging

    with redirect_stdout(sys.stderr if to_stderr else sys.stdout):
        setup_logging(process_name="nsync-follow")


def _lag_s(status: Status) -> Optional[int]:
    """Returns for how long changes have waited; None if no round has seen them yet."""
    since_s = status.position.behind_since_s
    if not status.is_behind:
        return 0
    return None if since_s is None else round(time.time() - since_s)


def _as_dict(status: Status) -> dict[str, Any]:
    return {
        "daemon_running": bool(status.daemons),
        "behind": status.is_behind,
        "lag_s": _lag_s(status),
        "sidecar_catching_up": status.waits_for_sidecar,
        "sidecar_running": status.sidecar_runs,
        "misfits": [
            {"kind": misfit.kind.value, "subject": misfit.subject, "code": misfit.code.value, "reason": misfit.reason}
            for misfit in status.misfits
        ],
        "more_misfits": status.position.has_unlisted,
    }


def _print(status: Status) -> None:
    if not status.has_run:
        click.echo("Nothing is written yet.")
    elif status.sidecar_has_gone_back:
        click.echo("The sidecar has fewer changes than it had before, as after a restore, so nothing is written.")
        click.echo("Run its node. If no peer has the lost changes, run: rucio-nsync-follow --run-once --accept-restore")
    elif status.waits_for_sidecar:
        click.echo("The sidecar is catching up with its peers. Until then, only suspensions are written.")
    elif not status.is_behind:
        click.echo("All changes that the sidecar has are read.")
    elif (lag_s := _lag_s(status)) is None:
        click.echo("There are changes that no round has written yet.")
    else:
        click.echo(f"Changes have been waiting for {lag_s} s. Next: {status.position.task or 'reading them'}.")
    for daemon in status.daemons:
        click.echo(f"A daemon runs: {daemon}.")
    if not status.daemons:
        click.echo("No daemon runs, so no later change or suspension arrives. Start it: rucio-nsync-follow")
    if not status.sidecar_runs:
        click.echo("The sidecar's node is not running, so no change of other members arrives. Start it: nsync serve")
    if status.misfits:
        more = ", and more that are not listed" if status.position.has_unlisted else ""
        click.echo(f"Misfits: {len(status.misfits)}{more}")
    for misfit in status.misfits:
        click.echo(f"  {misfit.kind.value} {misfit.subject}: {misfit.reason} [{misfit.code.value}]")


def _exit_code(status: Status, needs_daemon: bool) -> int:
    if status.misfits or status.position.has_unlisted:
        return exit_codes.ATTENTION
    if needs_daemon and not status.daemons:
        return exit_codes.UNFINISHED
    is_up_to_date = status.sidecar_runs and not status.is_behind and not status.waits_for_sidecar
    return exit_codes.OK if is_up_to_date else exit_codes.UNFINISHED
