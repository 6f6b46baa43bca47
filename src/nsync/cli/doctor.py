"""`nsync doctor`: checks all that can keep data from being shared, and says how to fix it."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Callable

import click

from nsync.cli import library
from nsync.cli.options import examples, json_option
from nsync.cli.output import as_json
from nsync.common import exit_codes

if TYPE_CHECKING:
    from nsync.monitoring.doctor import CheckResult


@click.command(epilog=examples("nsync doctor", "nsync doctor --segments"))
@click.option("--segments", is_flag=True, help="Read every stored segment, and verify its author's signature.")
@json_option()
def doctor(segments: bool, json_: bool) -> None:
    """Check the installation, and show how to fix each problem.

    The command runs all checks of 'nsync status', and also checks Rucio's release, the
    configuration, the key files, the triggers, the address and TLS of the node, and whether others
    can read your public files. Each problem ends with its code, which 'nsync status' and the manual
    use too.

    With --segments it also verifies the signatures of the stored logs, and records damaged
    segments. This takes a minute for 5 million ops, and the node can stay running.

    Exit codes: 0 no problems, 1 failed, 4 something needs attention.
    """
    results = library.doctor.report(_progress() if segments else None)
    if json_:
        as_json([result.as_json() for result in results])
    else:
        for result in results:
            _print(result)
    if any(result.needs_attention for result in results):
        raise SystemExit(exit_codes.ATTENTION)


def _print(result: CheckResult) -> None:
    if result.problem is None:
        release = f": release {result.release}" if result.release else ""
        click.echo(f"{'ok':8}{result.check}{release}")
    mark = "note" if result.is_note else "PROBLEM"
    for code, text in result.parts:
        click.echo(f"{mark:8}{result.check}: {text} [{code}]")


def _progress() -> Callable[[int, int], None]:
    """Returns a callback that shows a progress bar on a terminal, and nothing elsewhere."""
    if not sys.stderr.isatty():
        return lambda read, total: None
    bar = click.progressbar(length=1, label="reading segments", file=sys.stderr)

    def on_progress(read: int, total: int) -> None:
        bar.length = total
        bar.update(read - bar.pos)
        if read >= total:
            bar.render_finish()

    return on_progress
